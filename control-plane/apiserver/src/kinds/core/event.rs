//! The Event kind.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::format::{name, object_number, object_text, or, parse_time, since};
use pintle_api::table::{Column, NAME, Printer, column, no_conditions, wide};
use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::Value;

pub(crate) fn resource() -> Resource {
    Resource::of::<Event>(EventStrategy, &TABLE)
        .short_name("ev")
        .create_on_update()
        .expires_after(EVENT_TTL)
        .field("involvedObject.kind")
        .field("involvedObject.namespace")
        .indexed_field("involvedObject.name")
        .indexed_field("involvedObject.uid")
        .field("involvedObject.apiVersion")
        .field("involvedObject.resourceVersion")
        .field("involvedObject.fieldPath")
        .field("reason")
        .field("reportingComponent")
        .field("type")
        .field_at("source", "source.component", "")
        .field_at("source", "reportingComponent", "")
}

struct EventStrategy;

impl Strategy for EventStrategy {
    fn validate(&self, new: &Object, _: Change<'_>, errors: &mut ErrorList) {
        validate(new, "reportingComponent", errors);
    }

    fn validate_name(&self, name: &str, _: bool) -> Vec<String> {
        names::path_segment(name)
    }
}

/// How long an Event is kept, unless the cluster sets `eventTtl`.
const EVENT_TTL: Duration = Duration::from_hours(1);

/// The rules of both API groups; `controller_field` is the group's name for `reportingComponent`.
pub(crate) fn validate(event: &Object, controller_field: &str, errors: &mut ErrorList) {
    let text = |field: &str| event.str_at(&[field]).unwrap_or_default();
    let has_time = !text("eventTime").is_empty();
    let involved = object_text(event, "/involvedObject/namespace");
    let fits = match (involved, event.namespace().unwrap_or_default()) {
        ("", own) => matches!(own, "" | "default") || (has_time && own == "kube-system"),
        (_, own) => has_time || own == involved,
    };
    if !fits {
        errors.push(FieldError::invalid(
            &Path::new("involvedObject.namespace"),
            involved,
            "does not match event.namespace",
        ));
    }
    if !has_time {
        return;
    }
    let (path, controller) = (Path::new(controller_field), text("reportingComponent"));
    if controller.is_empty() {
        errors.push(FieldError::required(&path, ""));
    }
    invalid_each(errors, &path, controller, names::qualified_name(controller));
    for (field, limit) in [
        ("reportingInstance", 128),
        ("action", 128),
        ("reason", 128),
        ("message", 1024),
    ] {
        if text(field).is_empty() && field != "message" {
            errors.push(FieldError::required(&Path::new(field), ""));
        } else if text(field).len() > limit {
            errors.push(FieldError::invalid(
                &Path::new(field),
                "",
                format!("can have at most {limit} characters"),
            ));
        }
    }
}

pub(crate) static TABLE: Printer = Printer {
    columns: &[
        column("Last Seen", "string", "Time since it last happened."),
        column("Type", "string", "Normal or Warning."),
        column("Reason", "string", "Machine-readable reason."),
        column("Object", "string", "The involved object."),
        wide(
            "Subobject",
            "string",
            "Field path within the involved object.",
        ),
        wide("Source", "string", "The reporting component."),
        column("Message", "string", "Human-readable description."),
        wide("First Seen", "string", "Time since it first happened."),
        wide("Count", "string", "How often it happened."),
        Column {
            priority: 1,
            ..NAME.column
        },
    ],
    cells,
    conditions: no_conditions,
};

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let time = |pointer: &str| parse_time(object.pointer(pointer).and_then(Value::as_str));
    let first = since(time("/firstTimestamp").or_else(|| time("/eventTime")), now);
    let last = time("/lastTimestamp");
    let mut last_shown = last.map_or_else(|| first.clone(), |last| since(Some(last), now));
    let mut count = object_number(object, "/count").max(1);
    if object.pointer("/series").is_some_and(|s| !s.is_null()) {
        last_shown = since(time("/series/lastObservedTime"), now);
        count = object_number(object, "/series/count");
    }
    let kind = object_text(object, "/involvedObject/kind").to_lowercase();
    let target = match object_text(object, "/involvedObject/name") {
        "" => kind,
        name => format!("{kind}/{name}"),
    };
    vec![
        last_shown.into(),
        object_text(object, "/type").into(),
        object_text(object, "/reason").into(),
        target.into(),
        object_text(object, "/involvedObject/fieldPath").into(),
        source(object).into(),
        object_text(object, "/message").trim().into(),
        first.into(),
        count.into(),
        name(object),
    ]
}

fn source(object: &Object) -> String {
    let component = or(
        object_text(object, "/source/component"),
        object_text(object, "/reportingComponent"),
    );
    let host = or(
        object_text(object, "/source/host"),
        object_text(object, "/reportingInstance"),
    );
    if host.is_empty() {
        component.to_owned()
    } else {
        format!("{component}, {host}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_event_is_shown_with_times_and_target() {
        let object = Object::from_value(json!({
            "metadata": {"name": "web.1"},
            "involvedObject": {"kind": "Pod", "name": "web", "fieldPath": "spec.containers{a}"},
            "type": "Normal", "reason": "Started", "message": "Started container a\n",
            "source": {"component": "kubelet", "host": "n1"}, "count": 3,
            "firstTimestamp": "2026-01-01T00:00:00Z", "lastTimestamp": "2026-01-01T00:01:00Z",
        }))
        .unwrap();
        let cells = cells(&object, "2026-01-01T00:01:30Z".parse().unwrap());
        assert_eq!(
            cells,
            [
                json!("30s"),
                json!("Normal"),
                json!("Started"),
                json!("pod/web"),
                json!("spec.containers{a}"),
                json!("kubelet, n1"),
                json!("Started container a"),
                json!("90s"),
                json!(3),
                json!("web.1"),
            ]
        );
    }
}
