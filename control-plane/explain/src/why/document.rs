//! An object of any kind as JSON, and the lookups that all kinds share.

use std::net::IpAddr;
use std::ops::Index;

use jiff::Timestamp;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::LabelSelector;
use pintle_kube_types::lookup::{entries, items, text};
use pintle_rest::{ApiError, Meta, Object, Resource};
use serde_json::Value;

use super::Link;
use super::words::{Command, kubectl};

/// A decoded object. Indexing gives null for a missing field.
#[derive(Clone, Debug)]
pub(super) struct Document {
    pub(super) resource: Resource,
    pub(super) meta: Meta,
    pub(super) json: Value,
}

impl Index<&str> for Document {
    type Output = Value;

    fn index(&self, field: &str) -> &Value {
        &self.json[field]
    }
}

impl pintle_kube_types::access::ObjectExt for Document {
    fn object_meta(&self) -> &dyn pintle_kube_types::access::Meta {
        &self.meta
    }
}

impl Document {
    pub(super) fn new(resource: &Resource, object: &Object) -> Result<Self, ApiError> {
        Ok(Self {
            resource: resource.clone(),
            meta: object.meta.clone(),
            json: object.decode()?,
        })
    }

    pub(super) fn kind(&self) -> &str {
        &self.resource.kind
    }

    pub(super) fn name(&self) -> &str {
        &self.meta.name
    }

    pub(super) fn namespace(&self) -> &str {
        &self.meta.namespace
    }

    pub(super) fn link(&self) -> Link {
        Link::new(self.kind(), self.namespace(), self.name())
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.meta.deletion_timestamp.is_some()
    }

    pub(super) fn created(&self) -> Option<Timestamp> {
        time(&self["metadata"]["creationTimestamp"])
    }

    /// The condition of this type, or null.
    pub(super) fn condition(&self, type_: &str) -> &Value {
        find(&self["status"]["conditions"], "type", type_)
    }

    /// Whether the controller has seen the current spec.
    pub(super) fn is_observed(&self) -> bool {
        number(&self["status"]["observedGeneration"]) >= self.meta.generation
    }

    /// The selector of a workload's pods, as a query; empty if it has none.
    pub(super) fn selector(&self) -> String {
        let selector = &self["spec"]["selector"];
        if self.resource.group.is_empty() {
            return pairs(selector);
        }
        let typed = k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector::from_json_value(
            selector,
        );
        let selector = typed
            .ok()
            .and_then(|it| LabelSelector::from_typed(Some(&it)).ok());
        selector.map_or_default(|it| it.to_string())
    }

    /// `kubectl VERB KIND/NAME -n NAMESPACE MORE…`. `verb` may be several words.
    pub(super) fn kubectl(&self, verb: &str, more: &[&str]) -> Option<Command> {
        let (kind, group) = (self.kind().to_lowercase(), &*self.resource.group);
        let object = match group {
            "" | "apps" | "batch" => format!("{kind}/{}", self.name()),
            _ => format!("{kind}.{group}/{}", self.name()),
        };
        let words: Vec<&str> = verb.split(' ').chain([object.as_str()]).collect();
        kubectl(&words, self.namespace(), more)
    }
}

/// The item of a list whose field has this value, or null.
pub(super) fn find<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    let mut all = items(list).iter();
    all.find(|it| it[field] == value).unwrap_or(&Value::Null)
}

/// A missing selector matches everything.
pub(super) fn selector(value: &Value) -> LabelSelector {
    let typed =
        k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector::from_json_value(value);
    LabelSelector::from_typed(Some(&typed.unwrap_or_default()))
        .unwrap_or_else(|_| LabelSelector::everything())
}

/// An integer; 0 if it is missing.
pub(super) fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}

pub(super) fn time(value: &Value) -> Option<Timestamp> {
    text(value).parse().ok()
}

/// A string without quotes, any other value as JSON.
pub(super) fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// A map as `a=b,c=d`.
pub(super) fn pairs(map: &Value) -> String {
    let pairs = entries(map).map(|(key, value)| format!("{key}={}", plain(value)));
    pairs.collect::<Vec<_>>().join(",")
}

/// A condition as `Ready=False (Reason): message`; empty for null.
pub(super) fn describe(condition: &Value) -> String {
    if condition.is_null() {
        return String::new();
    }
    let [type_, status, reason, message] =
        ["type", "status", "reason", "message"].map(|field| text(&condition[field]));
    match (reason, message) {
        ("", "") => format!("{type_}={status}"),
        (_, "") => format!("{type_}={status} ({reason})"),
        ("", _) => format!("{type_}={status}: {message}"),
        _ => format!("{type_}={status} ({reason}): {message}"),
    }
}

/// A pod's init containers, then its other containers.
pub(super) fn containers(pod: &Document) -> impl Iterator<Item = &Value> {
    let spec = &pod["spec"];
    items(&spec["initContainers"])
        .iter()
        .chain(items(&spec["containers"]))
}

/// Whether a pod has succeeded or failed.
pub(super) fn has_ended(pod: &Document) -> bool {
    matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed")
}

/// A pod's addresses. One that has ended has released them.
pub(super) fn addresses(pod: &Document) -> Vec<IpAddr> {
    let all = items(&pod["status"]["podIPs"])
        .iter()
        .filter(|_| !has_ended(pod));
    all.filter_map(|it| text(&it["ip"]).parse().ok()).collect()
}
