//! The fields of an object that field selectors may name.

use std::collections::BTreeMap;

use pintle_kube_types::Object;
use serde_json::Value;

/// A field that field selectors may name, besides the name and the namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectableField {
    /// Its name in selectors.
    pub name: String,
    /// The JSON pointer to its value.
    pub pointer: String,
    /// Its value when it is unset.
    pub missing: &'static str,
    /// Whether the watch cache indexes objects by it.
    pub indexed: bool,
}

impl SelectableField {
    /// The value that a selector compares with.
    pub(super) fn value(&self, object: &Object) -> String {
        match object.pointer(&self.pointer) {
            None | Some(Value::Null) => self.missing.to_owned(),
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
        }
    }
}

/// The values that field selectors compare with.
pub(super) fn values(fields: &[SelectableField], object: &Object) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for (name, value) in [
        ("metadata.name", object.name()),
        ("metadata.namespace", object.namespace()),
    ] {
        values.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }
    for field in fields {
        if values.get(&field.name).is_none_or(String::is_empty) {
            values.insert(field.name.clone(), field.value(object));
        }
    }
    values
}
