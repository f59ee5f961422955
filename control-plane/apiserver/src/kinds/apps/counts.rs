//! The counts in a workload's status: their validation and their table cell.

use pintle_api::table::format::object_number;
use pintle_kube_types::validation::not_negative;
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::Value;

/// A count, the count that it may not exceed, and that one's name in messages.
pub(crate) type Bound = (&'static str, &'static str, &'static str);

/// No count is negative or above its bound, and `collisionCount` does not decrease.
pub(crate) fn validate(new: &Object, old: &Object, bounds: &[Bound], errors: &mut ErrorList) {
    let path = Path::new("status");
    let count = |object: &Object, field: &str| {
        object
            .get_path(&["status", field])
            .and_then(Value::as_i64)
            .unwrap_or(0)
    };
    for (field, value) in new
        .0
        .get("status")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
    {
        not_negative(errors, &path.child(field), value.as_i64().unwrap_or(0));
    }
    for &(field, limit, name) in bounds {
        let value = count(new, field);
        if value > count(new, limit) {
            errors.push(FieldError::invalid(
                &path.child(field),
                value,
                format!("cannot be greater than {name}"),
            ));
        }
    }
    let collisions = count(new, "collisionCount");
    if collisions < count(old, "collisionCount") {
        errors.push(FieldError::invalid(
            &path.child("collisionCount"),
            collisions,
            "cannot be decremented",
        ));
    }
}

/// The Ready column: ready out of desired replicas.
pub(super) fn ready(workload: &Object) -> Value {
    let ready = object_number(workload, "/status/readyReplicas");
    format!("{ready}/{}", object_number(workload, "/spec/replicas")).into()
}
