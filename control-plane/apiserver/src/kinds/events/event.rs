//! The Event kind of `events.k8s.io`: core Events with other field names and stricter validation.

use jiff::Timestamp;
use k8s_openapi::api::events::v1::Event;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::storage::convert::Conversion;
use pintle_api::table::format::{object_number, object_text};
use pintle_api::table::{Printer, no_conditions};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::{self, KindSchema};
use pintle_kube_types::validation::immutable;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};
use pintle_macros::async_trait;
use serde_json::{Map, Value};

use crate::kinds::core::event as core_event;

/// Field names in the core group and in this one.
const RENAMED: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("reportingComponent", "reportingController"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
];

const IMMUTABLE: [&str; 13] = [
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
];

pub(crate) fn resource() -> Resource {
    let core = core_event::resource();
    let conversion = Rename {
        core: core.schema.clone(),
        events: KindSchema::of::<Event>(),
    };
    let mut resource = Resource::of::<Event>(EventStrategy, &TABLE)
        .stored_as(&core, conversion)
        .short_name("ev")
        .create_on_update()
        .field("reason")
        .field("type")
        .field_at("reportingController", "reportingComponent", "");
    for field in core.fields.iter() {
        if let Some(name) = field.name.strip_prefix("involvedObject.") {
            let name = format!("regarding.{name}");
            resource = if field.indexed {
                resource.indexed_field_at(&name, &field.name)
            } else {
                resource.field_at(&name, &field.name, "")
            };
        }
    }
    resource
}

#[derive(Debug)]
struct Rename {
    core: KindSchema,
    events: KindSchema,
}

#[async_trait]
impl Conversion for Rename {
    async fn convert(&self, objects: &mut [Object], api_version: &str) -> Result<(), Status> {
        let to_core = api_version == "v1";
        let target = if to_core { &self.core } else { &self.events };
        for object in objects {
            object.set_gvk(&target.gvk);
            let mut value = renamed(std::mem::take(object), to_core).into_value();
            schema::normalise(target.get(), &mut value);
            *object = Object::from_value(value).unwrap_or_default();
        }
        Ok(())
    }
}

fn renamed(mut event: Object, to_core: bool) -> Object {
    for (core, events) in RENAMED {
        let (from, to) = if to_core {
            (events, core)
        } else {
            (core, events)
        };
        if let Some(value) = event.0.remove(from) {
            event.0.insert(to.to_owned(), value);
        }
    }
    event
}

struct EventStrategy;

impl Strategy for EventStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        // Its counterpart in the core group is a required field.
        object_entry(root, "regarding");
    }

    /// As in Kubernetes, errors use the core group's field names.
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let new = renamed(new.clone(), true);
        core_event::validate(&new, "reportingController", errors);
        let Change::Update(old) = change else {
            return validate_create(&new, errors);
        };
        let old = renamed(old.clone(), true);
        if field(&new, "series") != field(&old, "series") {
            validate_series(&new, errors);
        }
        for name in IMMUTABLE {
            let path = Path::new(&name.replace("Component", "Controller"));
            immutable(errors, &path, &field(&new, name), &field(&old, name));
        }
    }
}

fn validate_create(event: &Object, errors: &mut ErrorList) {
    validate_series(event, errors);
    if field(event, "eventTime").is_none() {
        errors.push(FieldError::required(&Path::new("eventTime"), ""));
    }
    let type_ = object_text(event, "/type");
    if !matches!(type_, "Normal" | "Warning") {
        errors.push(FieldError::invalid(
            &Path::new("type"),
            "",
            format!("has invalid value: {type_}"),
        ));
    }
    for name in ["firstTimestamp", "lastTimestamp", "count", "source"] {
        if field(event, name).is_some() {
            errors.push(FieldError::invalid(
                &Path::new(name),
                "",
                "needs to be unset",
            ));
        }
    }
}

fn validate_series(event: &Object, errors: &mut ErrorList) {
    if !event.0.contains_key("series") {
        return;
    }
    if object_number(event, "/series/count") < 2 {
        errors.push(FieldError::invalid(
            &Path::new("series.count"),
            "",
            "should be at least 2",
        ));
    }
    if object_text(event, "/series/lastObservedTime").is_empty() {
        errors.push(FieldError::required(
            &Path::new("series.lastObservedTime"),
            "",
        ));
    }
}

/// A top-level field, unless it has its zero value.
fn field<'a>(event: &'a Object, name: &str) -> Option<&'a Value> {
    fn is_zero(value: &Value) -> bool {
        match value {
            Value::Object(fields) => fields.values().all(is_zero),
            Value::String(text) => text.is_empty(),
            other => other.is_null() || *other == 0,
        }
    }
    event.0.get(name).filter(|value| !is_zero(value))
}

static TABLE: Printer = Printer {
    columns: core_event::TABLE.columns,
    cells,
    conditions: no_conditions,
};

fn cells(event: &Object, now: Timestamp) -> Vec<Value> {
    (core_event::TABLE.cells)(&renamed(event.clone(), true), now)
}
