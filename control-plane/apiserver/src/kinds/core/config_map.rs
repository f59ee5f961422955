//! The ConfigMap kind.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Rules, Strategy};
use pintle_api::table::format::entries;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};

pub(crate) fn resource() -> Resource {
    Resource::of::<ConfigMap>(ConfigMapStrategy, TABLE).short_name("cm")
}

struct ConfigMapStrategy;

impl Strategy for ConfigMapStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }
}

/// How large the data of a ConfigMap or Secret may be.
pub(super) const MAX_SIZE: usize = 1024 * 1024;

const FROZEN: &str = "field is immutable when `immutable` is set";

const RULES: Rules<ConfigMap> = Rules {
    create: |new, errors| config_map(new, errors),
    update: |new, old, errors| {
        if old.immutable == Some(true) {
            frozen(errors, "immutable", new.immutable != Some(true));
            frozen(errors, "data", new.data != old.data);
            frozen(errors, "binaryData", new.binary_data != old.binary_data);
        }
        config_map(new, errors);
    },
    status: |_, _, _| {},
};

pub(super) fn frozen(errors: &mut ErrorList, field: &str, changed: bool) {
    if changed {
        errors.push(FieldError::forbidden(&Path::new(field), FROZEN));
    }
}

fn config_map(map: &ConfigMap, errors: &mut ErrorList) {
    let empty = BTreeMap::new();
    let binary = map.binary_data.as_ref().unwrap_or(&empty);
    let mut size = 0;
    for (key, value) in map.data.iter().flatten() {
        let path = Path::new("data").key(key);
        invalid_each(errors, &path, key, names::config_map_key(key));
        if binary.contains_key(key) {
            errors.push(FieldError::invalid(
                &path,
                key,
                "duplicate of key present in binaryData",
            ));
        }
        size += value.len();
    }
    for (key, value) in binary {
        let path = Path::new("binaryData").key(key);
        invalid_each(errors, &path, key, names::config_map_key(key));
        size += value.0.len();
    }
    if size > MAX_SIZE {
        errors.push(FieldError::too_long(&Path::new("[]"), MAX_SIZE));
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Data", "string", "Number of entries.")
        .with(|it| (entries(it, "/data") + entries(it, "/binaryData")).into()),
    AGE,
];
