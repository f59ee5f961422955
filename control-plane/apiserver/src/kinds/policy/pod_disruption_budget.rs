//! The PodDisruptionBudget kind.

use k8s_openapi::api::policy::v1::{
    PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus,
};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Rules, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::validation::{meta, not_negative, workload};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Value, json};

pub(crate) fn resource() -> Resource {
    Resource::of::<PodDisruptionBudget>(PodDisruptionBudgetStrategy, TABLE)
        .short_name("pdb")
        .with_generation()
        .with_status()
        .require_resource_version()
}

struct PodDisruptionBudgetStrategy;

impl Strategy for PodDisruptionBudgetStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }

    fn validate_name(&self, name: &str, _: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], initial_status());
    }
}

/// The status of a budget that no controller has looked at.
fn initial_status() -> Value {
    json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0})
}

/// Who evicts pods that are not ready.
const UNHEALTHY_POLICIES: [&str; 2] = ["AlwaysAllow", "IfHealthyBudget"];

const RULES: Rules<PodDisruptionBudget> = Rules {
    create: |new, errors| budget(new, errors),
    update: |new, _, errors| budget(new, errors),
    status: |new, _, errors| {
        if let Some(status) = &new.status {
            budget_status(status, errors);
        }
    },
};

fn budget(budget: &PodDisruptionBudget, errors: &mut ErrorList) {
    if let Some(spec) = &budget.spec {
        budget_spec(spec, errors);
    }
}

fn budget_spec(spec: &PodDisruptionBudgetSpec, errors: &mut ErrorList) {
    let path = Path::new("spec");
    if spec.min_available.is_some() && spec.max_unavailable.is_some() {
        errors.push(FieldError::invalid(
            &path,
            spec,
            "minAvailable and maxUnavailable cannot be both set",
        ));
    }
    for (field, limit) in [
        ("minAvailable", &spec.min_available),
        ("maxUnavailable", &spec.max_unavailable),
    ] {
        if let Some(limit) = limit {
            let path = path.child(field);
            workload::int_or_percent(limit, &path, errors);
            workload::at_most_all(limit, &path, errors);
        }
    }
    if let Some(selector) = &spec.selector {
        meta::label_selector(selector, &path.child("selector"), errors);
    }
    if let Some(policy) = spec.unhealthy_pod_eviction_policy.as_deref()
        && !UNHEALTHY_POLICIES.contains(&policy)
    {
        errors.push(FieldError::not_supported(
            &path.child("unhealthyPodEvictionPolicy"),
            policy,
            &UNHEALTHY_POLICIES,
        ));
    }
}

fn budget_status(status: &PodDisruptionBudgetStatus, errors: &mut ErrorList) {
    let path = Path::new("status");
    meta::conditions(
        status.conditions.as_deref().unwrap_or_default(),
        &path.child("conditions"),
        errors,
    );
    for (field, value) in [
        ("disruptionsAllowed", status.disruptions_allowed),
        ("currentHealthy", status.current_healthy),
        ("desiredHealthy", status.desired_healthy),
        ("expectedPods", status.expected_pods),
    ] {
        not_negative(errors, &path.child(field), value.unwrap_or(0).into());
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column(
        "Min Available",
        "string",
        "Pods that must be available, as a number or a percentage.",
    )
    .with(|it| limit_cell(it, "/spec/minAvailable")),
    column(
        "Max Unavailable",
        "string",
        "Pods that may be unavailable, as a number or a percentage.",
    )
    .with(|it| limit_cell(it, "/spec/maxUnavailable")),
    column(
        "Allowed Disruptions",
        "integer",
        "Pods that may be evicted now.",
    )
    .number("/status/disruptionsAllowed"),
    AGE,
];

fn limit_cell(budget: &Object, pointer: &str) -> Value {
    match budget.pointer(pointer) {
        None | Some(Value::Null) => "N/A".into(),
        Some(Value::String(text)) => text.as_str().into(),
        Some(number) => number.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use pintle_api::table::Table as _;

    use super::*;

    #[test]
    fn a_budget_shows_the_limit_it_has() {
        let object = Object::from_value(json!({
            "metadata": {"name": "web", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"maxUnavailable": "25%"}, "status": {"disruptionsAllowed": 1},
        }))
        .unwrap();
        assert_eq!(
            TABLE.cells(&object, "2026-01-01T00:00:05Z".parse().unwrap()),
            [
                json!("web"),
                json!("N/A"),
                json!("25%"),
                json!(1),
                json!("5s")
            ]
        );
    }
}
