//! The PodGroup kind in `v1beta1`. The scheduler maintains its status.

use jiff::Timestamp;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode};
use pintle_api::table::format::{NONE, age, name, or};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions};
use pintle_kube_types::defaults::{default_absent, object_at};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::scheduling::{INITIALLY_SCHEDULED, QUEUE_LABEL, SCHEDULED};
use pintle_kube_types::validation::{immutable, invalid_each, meta, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

/// Higher priorities belong to the system's classes.
const MAX_PRIORITY: i64 = 1_000_000_000;

pub(crate) fn resource() -> Resource {
    let resource = Resource::of::<PodGroup>(PodGroupStrategy, &TABLE)
        .with_generation()
        .with_status()
        .require_resource_version();
    super::storage::converting(resource)
}

struct PodGroupStrategy;

impl Strategy for PodGroupStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        if let Some(spec) = object_at(root, "spec") {
            default_absent(spec, "disruptionMode", json!({"single": {}}));
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let (spec, path) = (at(new, "/spec"), Path::new("spec"));
        match change {
            Change::Create => {
                if spec["workloadRef"].is_object() {
                    let path = path.child("workloadRef");
                    workload_reference(&spec["workloadRef"], &path, errors);
                }
                template_fields(spec, &path, errors);
            }
            Change::Update(old) => {
                let old = at(old, "/spec");
                unchanged(spec, old, &path, &["workloadRef"], errors);
                template_update(spec, old, &path, errors);
            }
            Change::Status(_) => status(new, errors),
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }
}

/// These members of the value at `path` are immutable.
pub(super) fn unchanged(
    new: &Value,
    old: &Value,
    path: &Path,
    fields: &[&str],
    errors: &mut ErrorList,
) {
    for &field in fields {
        immutable(errors, &path.child(field), &new[field], &old[field]);
    }
}

fn workload_reference(reference: &Value, path: &Path, errors: &mut ErrorList) {
    let mut check = |field: &str, rule: fn(&str) -> Vec<String>| {
        required_name(errors, &path.child(field), text(&reference[field]), rule);
    };
    check("workloadName", names::dns1123_subdomain);
    check("templateName", names::dns1123_label);
}

/// Whether exactly one of two members is set.
fn union(value: &Value, [a, b]: [&str; 2], path: &Path, errors: &mut ErrorList) -> bool {
    let (given, how_many) = match (value[a].is_null(), value[b].is_null()) {
        (true, true) => (String::new(), "one"),
        (false, false) => (format!("{{{a}, {b}}}"), "exactly one"),
        _ => return true,
    };
    let detail = format!("must specify {how_many} of: `{a}`, `{b}`");
    errors.push(FieldError::invalid(path, given, detail));
    false
}

/// Validates the `schedulingPolicy` of a PodGroup's spec or of a template.
fn policy(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let (policy, path) = (&spec["schedulingPolicy"], path.child("schedulingPolicy"));
    if !union(policy, ["basic", "gang"], &path, errors) || policy["gang"].is_null() {
        return;
    }
    let path = path.child("gang").child("minCount");
    match policy["gang"]["minCount"].as_i64().unwrap_or(0) {
        0 => errors.push(FieldError::required(&path, "")),
        count @ ..0 => {
            let detail = "must be greater than or equal to 1";
            errors.push(FieldError::invalid(&path, count, detail));
        }
        _ => {}
    }
}

/// Validates the fields that a PodGroup's spec shares with a Workload's template. `support.txt` refuses the others.
pub(super) fn template_fields(spec: &Value, path: &Path, errors: &mut ErrorList) {
    policy(spec, path, errors);
    let mode = &spec["disruptionMode"];
    if mode.is_object() {
        let path = path.child("disruptionMode");
        union(mode, ["single", "all"], &path, errors);
    }
    if let Some(class) = spec["priorityClassName"].as_str() {
        let faults = names::dns1123_subdomain(class);
        invalid_each(errors, &path.child("priorityClassName"), class, faults);
    }
    if let Some(priority) = spec["priority"].as_i64()
        && priority > MAX_PRIORITY
    {
        let detail = format!("must be less than or equal to {MAX_PRIORITY}");
        errors.push(FieldError::invalid(
            &path.child("priority"),
            priority,
            detail,
        ));
    }
}

/// Of those fields, only `minCount` may change.
pub(super) fn template_update(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let fields = ["disruptionMode", "priorityClassName", "priority"];
    unchanged(new, old, path, &fields, errors);
    policy(new, path, errors);
    let (new, old) = (&new["schedulingPolicy"], &old["schedulingPolicy"]);
    let path = path.child("schedulingPolicy");
    unchanged(new, old, &path, &["basic"], errors);
    let detail = match (old["gang"].is_null(), new["gang"].is_null()) {
        (true, false) => "field cannot be set once created",
        (false, true) => "field cannot be cleared once set",
        _ => return,
    };
    errors.push(FieldError::invalid(
        &path.child("gang"),
        Value::Null,
        detail,
    ));
}

fn status(group: &Object, errors: &mut ErrorList) {
    let mut alone = Object::default();
    alone.set_path(&["status"], at(group, "/status").clone());
    let Some(status) = decode::<PodGroup>(&alone, errors).and_then(|group| group.status) else {
        return;
    };
    let conditions = status.conditions.as_deref().unwrap_or_default();
    meta::conditions(conditions, &Path::new("status.conditions"), errors);
    for (i, claim) in status.resource_claim_statuses.iter().flatten().enumerate() {
        errors.push(FieldError::invalid(
            &Path::new("status.resourceClaimStatuses")
                .index(i)
                .child("name"),
            &claim.name,
            "must match the name of an entry in `spec.resourceClaims`",
        ));
    }
}

static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        column("Policy", "string", "Basic, or Gang with its minCount."),
        column("Workload", "string", "Workload with the group's template."),
        column("Queue", "string", "Queue that the group's label names."),
        column("Status", "string", "Reason of PodGroupScheduled."),
        AGE.column,
        column("Message", "string", "What the group waits for."),
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let policy = match at(object, "/spec/schedulingPolicy/gang/minCount").as_i64() {
        Some(count) => format!("Gang({count})"),
        None => "Basic".to_owned(),
    };
    let workload = text(at(object, "/spec/workloadRef/workloadName"));
    let queue = &at(object, "/metadata/labels")[QUEUE_LABEL];
    let condition = |type_: &str| {
        let mut conditions = items(at(object, "/status/conditions")).iter();
        conditions.find(|condition| condition["type"] == type_)
    };
    // kube-scheduler writes only the latter.
    let scheduled = condition(SCHEDULED).or_else(|| condition(INITIALLY_SCHEDULED));
    let scheduled = scheduled.unwrap_or(&Value::Null);
    vec![
        name(object),
        policy.into(),
        or(workload, NONE).into(),
        or(text(queue), NONE).into(),
        or(text(&scheduled["reason"]), "Pending").into(),
        age(object, now),
        text(&scheduled["message"]).into(),
    ]
}
