//! Validation of resource names and of the quantities in resource lists.

use super::{NOT_NEGATIVE, invalid_each};
use crate::resource_list::is_native;
use crate::{ErrorList, FieldError, Path, Quantity, names, quota};

/// Whether a quota may use the name without a domain.
pub fn is_standard_for_quota(name: &str) -> bool {
    !name.contains('/') && (name == "requests.storage" || quota::consumer(name).is_some())
}

/// Whether it is the valid name of an extended resource.
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// The faults of any resource name.
pub fn general(name: &str) -> Vec<String> {
    let mut faults = names::qualified_name(name);
    if faults.is_empty() && !name.contains('/') && name != "storage" && !is_standard_for_quota(name)
    {
        faults.push("must be a standard resource type or fully qualified".to_owned());
    }
    faults
}

/// The faults of a resource name that applies to containers.
pub fn for_container(name: &str) -> Vec<String> {
    let mut faults = general(name);
    let is_standard =
        matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
    if !name.contains('/') && !is_standard {
        faults.push("must be a standard resource for containers".to_owned());
    } else if !is_native(name) && !is_extended(name) {
        faults.push("doesn't follow extended resource name standard".to_owned());
    }
    faults
}

/// The faults of a resource name in a quota.
pub fn for_quota(name: &str) -> Vec<String> {
    let mut faults = general(name);
    if !name.contains('/') && !is_standard_for_quota(name) {
        faults.push("must be a standard resource for quota".to_owned());
    }
    faults
}

/// Validates one entry of the resource list at `path`.
pub fn entry(
    name: &str,
    amount: Quantity,
    rule: fn(&str) -> Vec<String>,
    path: &Path,
    errors: &mut ErrorList,
) {
    let path = path.key(name);
    invalid_each(errors, &path, name, rule(name));
    quantity(name, amount, &path, errors);
}

/// Validates the amount of a resource, which is at `path`.
pub fn quantity(name: &str, amount: Quantity, path: &Path, errors: &mut ErrorList) {
    if amount.is_negative() {
        errors.push(FieldError::invalid(path, amount, NOT_NEGATIVE));
    }
    let counts_objects = quota::consumer(name).is_some_and(|resource| name.starts_with(resource));
    if (counts_objects || is_extended(name)) && !amount.is_integer() {
        errors.push(FieldError::invalid(path, amount, "must be an integer"));
    }
}
