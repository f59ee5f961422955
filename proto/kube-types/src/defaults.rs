//! Shared helpers for defaults: what Kubernetes fills in where a client said nothing.
//!
//! Runs on every decoded object before validation, and on patched ones again; idempotent. What the
//! API allocates or stamps (cluster IPs, node ports, uid, times) is not a default and not done here.

use serde_json::{Map, Value};

use crate::object::object_entry;

pub mod pod;

/// The object under `name`, where there is one.
pub fn object_at<'a>(
    map: &'a mut Map<String, Value>,
    name: &str,
) -> Option<&'a mut Map<String, Value>> {
    map.get_mut(name)?.as_object_mut()
}

/// The objects of the list under `name`.
pub fn each<'a>(
    map: &'a mut Map<String, Value>,
    name: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    map.get_mut(name)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

/// True where a field is missing, null or empty text: what Go sees as not set.
pub fn is_unset(map: &Map<String, Value>, name: &str) -> bool {
    match map.get(name) {
        None | Some(Value::Null) => true,
        Some(Value::String(text)) => text.is_empty(),
        Some(_) => false,
    }
}

/// True where a field is missing, null, empty text or zero.
pub fn is_zero(map: &Map<String, Value>, name: &str) -> bool {
    is_unset(map, name) || map.get(name).and_then(Value::as_i64) == Some(0)
}

/// Sets a field that is not set.
pub fn default(map: &mut Map<String, Value>, name: &str, value: impl Into<Value>) {
    if is_unset(map, name) {
        map.insert(name.to_owned(), value.into());
    }
}

/// Sets an absent field in which empty text is a value: a pointer or an int-or-string in Go.
pub fn default_absent(map: &mut Map<String, Value>, name: &str, value: impl Into<Value>) {
    if map.get(name).is_none_or(Value::is_null) {
        map.insert(name.to_owned(), value.into());
    }
}

/// Makes a single-valued field and its dual-stack list agree. The single value wins, because an old
/// client may know only that one. `entry` wraps a value as an entry of the list, and `pointer` finds it there.
pub fn align_list(
    map: &mut Map<String, Value>,
    [single, list]: [&str; 2],
    pointer: &str,
    entry: fn(&str) -> Value,
) {
    let first = map
        .get(list)
        .and_then(|it| it.get(0)?.pointer(pointer)?.as_str());
    let (first, value) = (first.unwrap_or("").to_owned(), str_of(map, single));
    if value.is_empty() && !first.is_empty() {
        map.insert(single.to_owned(), first.into());
    } else if value != first {
        let entries = Value::Array(vec![entry(value)]);
        map.insert(list.to_owned(), entries);
    }
}

/// The defaults of a PersistentVolumeClaim's spec.
pub fn claim_spec(spec: &mut Map<String, Value>) {
    default_absent(spec, "volumeMode", "Filesystem");
    if let Some(resources) = object_at(spec, "resources") {
        let lists = resources.values_mut();
        lists.for_each(crate::resource_list::round_up);
    }
}

/// Sets a number that is not set, where zero counts as not set.
pub fn default_nonzero(map: &mut Map<String, Value>, name: &str, value: i64) {
    if is_zero(map, name) {
        map.insert(name.to_owned(), value.into());
    }
}

/// The text under `name`; empty where there is none.
pub fn str_of<'a>(map: &'a Map<String, Value>, name: &str) -> &'a str {
    map.get(name).and_then(Value::as_str).unwrap_or("")
}

/// The spec, with its template defaulted.
pub fn spec_with_template(root: &mut Map<String, Value>) -> &mut Map<String, Value> {
    let spec = object_entry(root, "spec");
    pod::template(object_entry(spec, "template"));
    spec
}
