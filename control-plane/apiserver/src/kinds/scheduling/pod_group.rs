//! The PodGroup kind. The scheduler maintains its status.

use jiff::Timestamp;
use k8s_openapi::api::scheduling::v1alpha2::PodGroup;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode};
use pintle_api::table::format::{NONE, age, name, or};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions};
use pintle_kube_types::defaults::{default_absent, object_at};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::scheduling::{QUEUE_LABEL, SCHEDULED};
use pintle_kube_types::validation::{immutable, meta, one_of_if_set, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

/// The fields of Kubernetes' further feature gates, with the reason why each is refused.
const UNSUPPORTED: [(&str, &str); 4] = [
    (
        "schedulingConstraints",
        "Pintle has no topology-aware gang scheduling; use pod affinity",
    ),
    ("resourceClaims", "set resourceClaims on the group's pods"),
    ("priorityClassName", OWN_PRIORITY),
    ("priority", OWN_PRIORITY),
];
const OWN_PRIORITY: &str = "a group has the priority of its pods; set priorityClassName on them";

pub(crate) fn resource() -> Resource {
    Resource::of::<PodGroup>(PodGroupStrategy, &TABLE)
        .with_generation()
        .with_status()
        .require_resource_version()
}

struct PodGroupStrategy;

impl Strategy for PodGroupStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        if let Some(spec) = object_at(root, "spec") {
            default_absent(spec, "disruptionMode", "Pod");
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let (spec, path) = (at(new, "/spec"), Path::new("spec"));
        match change {
            Change::Create => {
                template_reference(&spec["podGroupTemplateRef"], errors);
                template_fields(spec, &path, errors);
            }
            Change::Update(old) => {
                let own = ["podGroupTemplateRef", "schedulingPolicy", "disruptionMode"];
                for field in own.into_iter().chain(UNSUPPORTED.map(|(field, _)| field)) {
                    let before = &at(old, "/spec")[field];
                    immutable(errors, &path.child(field), &spec[field], before);
                }
            }
            Change::Status(_) => status(new, errors),
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }
}

fn template_reference(reference: &Value, errors: &mut ErrorList) {
    let (workload, path) = (
        &reference["workload"],
        Path::new("spec.podGroupTemplateRef"),
    );
    if workload.is_object() {
        let mut check = |field: &str, rule: fn(&str) -> Vec<String>| {
            let path = path.child("workload").child(field);
            required_name(errors, &path, text(&workload[field]), rule);
        };
        check("workloadName", names::dns1123_subdomain);
        check("podGroupTemplateName", names::dns1123_label);
    } else if reference.is_object() {
        let detail = "must specify one of: `workload`";
        errors.push(FieldError::invalid(&path, "", detail));
    }
}

/// Validates the fields that a PodGroup's spec shares with a Workload's template.
pub(super) fn template_fields(spec: &Value, path: &Path, errors: &mut ErrorList) {
    let (policy, policy_path) = (&spec["schedulingPolicy"], path.child("schedulingPolicy"));
    match (!policy["basic"].is_null(), !policy["gang"].is_null()) {
        (false, false) => {
            let detail = "must specify one of: `basic`, `gang`";
            errors.push(FieldError::invalid(&policy_path, "", detail));
        }
        (true, true) => {
            let detail = "must specify exactly one of: `basic`, `gang`";
            errors.push(FieldError::invalid(&policy_path, "{basic, gang}", detail));
        }
        (true, false) => {}
        (false, true) => {
            let path = policy_path.child("gang").child("minCount");
            match policy["gang"]["minCount"].as_i64().unwrap_or(0) {
                0 => errors.push(FieldError::required(&path, "")),
                count @ ..0 => {
                    let detail = "must be greater than or equal to 1";
                    errors.push(FieldError::invalid(&path, count, detail));
                }
                _ => {}
            }
        }
    }
    let (mode, mode_path) = (
        spec["disruptionMode"].as_str(),
        path.child("disruptionMode"),
    );
    one_of_if_set(errors, &mode_path, mode, &["Pod", "PodGroup"]);
    for (field, reason) in UNSUPPORTED {
        if !spec[field].is_null() {
            errors.push(FieldError::forbidden(&path.child(field), reason));
        }
    }
}

fn status(group: &Object, errors: &mut ErrorList) {
    let Some(status) = decode::<PodGroup>(group, errors).and_then(|group| group.status) else {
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
    let workload = at(object, "/spec/podGroupTemplateRef/workload/workloadName");
    let queue = &at(object, "/metadata/labels")[QUEUE_LABEL];
    let mut conditions = items(at(object, "/status/conditions")).iter();
    let scheduled = conditions.find(|condition| condition["type"] == SCHEDULED);
    let scheduled = scheduled.unwrap_or(&Value::Null);
    vec![
        name(object),
        policy.into(),
        or(text(workload), NONE).into(),
        or(text(queue), NONE).into(),
        or(text(&scheduled["reason"]), "Pending").into(),
        age(object, now),
        text(&scheduled["message"]).into(),
    ]
}
