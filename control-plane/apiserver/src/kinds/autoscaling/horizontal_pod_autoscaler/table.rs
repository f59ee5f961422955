//! The columns of `kubectl get hpa`.

use jiff::Timestamp;
use pintle_api::table::format::{age, name, object_list, object_number, object_text, or, text};
use pintle_api::table::{AGE, NAME, Printer, column, no_conditions};
use pintle_kube_types::Object;
use serde_json::Value;

/// Further metrics are only counted.
const SHOWN: usize = 2;

pub(super) static TABLE: Printer = Printer {
    columns: &[
        NAME.column,
        column("Reference", "string", "The object that is scaled."),
        column("Targets", "string", "Current and target value by metric."),
        column("MinPods", "string", "Lower limit of the replicas."),
        column("MaxPods", "string", "Upper limit of the replicas."),
        column("Replicas", "string", "Replicas as last seen."),
        AGE.column,
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let kind = object_text(object, "/spec/scaleTargetRef/kind");
    let target = object_text(object, "/spec/scaleTargetRef/name");
    let metrics = object_list(object, "/spec/metrics");
    let statuses = object_list(object, "/status/currentMetrics");
    let shown = metrics.iter().take(SHOWN).enumerate();
    let shown: Vec<String> = shown
        .map(|(i, spec)| metric(spec, statuses.get(i).unwrap_or(&Value::Null)))
        .collect();
    let targets = match metrics.len().saturating_sub(SHOWN) {
        0 => shown.join(", "),
        more => format!("{} + {more} more...", shown.join(", ")),
    };
    vec![
        name(object),
        format!("{kind}/{target}").into(),
        targets.into(),
        object_number(object, "/spec/minReplicas")
            .to_string()
            .into(),
        object_number(object, "/spec/maxReplicas").into(),
        object_number(object, "/status/currentReplicas").into(),
        age(object, now),
    ]
}

fn metric(spec: &Value, status: &Value) -> String {
    let source = match text(spec, "/type") {
        "Object" => "object",
        "Pods" => "pods",
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "External" => "external",
        _ => return "<unknown type>".to_owned(),
    };
    let (target, current) = (&spec[source]["target"], &status[source]["current"]);
    let pair = |field: &str| {
        let show = |value: &Value| match &value[field] {
            Value::Number(percentage) => format!("{percentage}%"),
            quantity => or(text(quantity, ""), "<unknown>").to_owned(),
        };
        format!("{}/{}", show(current), show(target))
    };
    let resource = text(&spec[source], "/name");
    match (source, target.get("averageValue")) {
        ("pods", _) => pair("averageValue"),
        ("object" | "external", Some(_)) => format!("{} (avg)", pair("averageValue")),
        ("object" | "external", None) => pair("value"),
        (_, Some(_)) => format!("{resource}: {}", pair("averageValue")),
        (_, None) => format!("{resource}: {}", pair("averageUtilization")),
    }
}
