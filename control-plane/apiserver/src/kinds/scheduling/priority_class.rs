//! The PriorityClass kind, and the two classes that every cluster has.

use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::format::object_number;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::default;
use pintle_kube_types::lookup::at;
use pintle_kube_types::validation::{immutable, one_of};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::{Map, Value};

use crate::admission::priority::{DEFAULT_POLICY, SYSTEM_PREFIX, is_default};

const HIGHEST_USER_VALUE: i64 = 1_000_000_000;

const SYSTEM_CLASSES: [(&str, i32, &str); 2] = [
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
];

pub(crate) fn resource() -> Resource {
    Resource::of::<PriorityClass>(PriorityClassStrategy, TABLE)
        .short_name("pc")
        .with_generation()
}

/// The classes that the server creates at startup.
pub(crate) fn system_classes() -> Vec<PriorityClass> {
    let classes = SYSTEM_CLASSES.map(|(name, value, description)| PriorityClass {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        value: Some(value),
        description: Some(description.to_owned()),
        ..PriorityClass::default()
    });
    classes.into()
}

struct PriorityClassStrategy;

impl Strategy for PriorityClassStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        default(root, "value", 0);
        root.entry("preemptionPolicy")
            .or_insert_with(|| DEFAULT_POLICY.into());
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let (name, value) = (new.name().unwrap_or_default(), object_number(new, "/value"));
        let (policy, policy_path) = (at(new, "/preemptionPolicy"), Path::new("preemptionPolicy"));
        if let Change::Update(old) = change {
            if value != object_number(old, "/value") {
                errors.push(FieldError::forbidden(
                    &Path::new("value"),
                    "may not be changed in an update.",
                ));
            }
            immutable(errors, &policy_path, policy, at(old, "/preemptionPolicy"));
        } else {
            if !name.starts_with(SYSTEM_PREFIX) && value > HIGHEST_USER_VALUE {
                let detail = format!(
                    "maximum allowed value of a user defined priority is {HIGHEST_USER_VALUE}"
                );
                errors.push(FieldError::forbidden(&Path::new("value"), detail));
            }
            one_of(
                errors,
                &policy_path,
                policy.as_str(),
                &[DEFAULT_POLICY, "Never"],
            );
        }
        let fault = match SYSTEM_CLASSES.iter().find(|class| class.0 == name) {
            None if name.starts_with(SYSTEM_PREFIX) => {
                format!("{name} is not a known system priority class")
            }
            Some((_, fixed, _)) if value != i64::from(*fixed) => {
                format!("value of {name} PriorityClass must be {fixed}")
            }
            Some(_) if is_default(new) => {
                format!("globalDefault of {name} PriorityClass must be false")
            }
            _ => return,
        };
        let detail = format!(
            "priority class names with '{SYSTEM_PREFIX}' prefix are reserved for system use only. error: {fault}"
        );
        errors.push(FieldError::forbidden(&Path::new("metadata.name"), detail));
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Value", "integer", "Priority of the pods in the class.").number("/value"),
    column(
        "Global-Default",
        "boolean",
        "Whether pods without a class get this one.",
    )
    .with(|it| is_default(it).into()),
    AGE,
    column(
        "PreemptionPolicy",
        "string",
        "Whether its pods may preempt others.",
    )
    .value("/preemptionPolicy"),
];
