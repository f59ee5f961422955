//! Fields of Kubernetes objects in JSON.

use anyhow::{Context, Result};
use serde_json::Value;

pub(crate) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn text(string: &Value) -> &str {
    string.as_str().unwrap_or_default()
}

pub(crate) fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub(crate) fn revision(object: &Value) -> Result<i64> {
    let version = text(&object["metadata"]["resourceVersion"]);
    version.parse().context("invalid resourceVersion")
}

/// The Ready condition of a node or pod, if it is true.
pub(crate) fn ready(object: &Value) -> Option<&Value> {
    let mut conditions = items(&object["status"]["conditions"]).iter();
    conditions.find(|it| it["type"] == "Ready" && it["status"] == "True")
}
