//! Defaulting: fills in absent fields and replaces the nulls of those that are not nullable.

use serde_json::{Map, Value};

use crate::json::Json;
use crate::node::Node;

/// Defaulting stops after it has added this [`size`] to one object, which validation then refuses. Without a
/// limit, a large default for the items of a long list would exhaust the memory.
pub(crate) const MAX_SIZE: usize = 4 << 20;

/// A lower bound on the length of a value as JSON.
pub(crate) fn size(value: Json<'_>) -> usize {
    let of = |value| size(Json::Value(value));
    match (value, value.as_object()) {
        (_, Some(fields)) => {
            2 + fields
                .iter()
                .map(|(name, value)| field_size(name, of(value)))
                .sum::<usize>()
        }
        (Json::Value(Value::Array(items)), _) => 2 + items.iter().map(of).sum::<usize>(),
        (Json::Value(Value::String(text)), _) => 2 + text.len(),
        _ => 1,
    }
}

fn field_size(name: &str, value_size: usize) -> usize {
    name.len() + r#""":"#.len() + value_size
}

/// Returns whether the object changed.
pub(crate) fn apply(node: &Node, fields: &mut Map<String, Value>) -> bool {
    let mut added = 0;
    object(node, fields, &mut added);
    added > 0
}

fn object(node: &Node, fields: &mut Map<String, Value>, added: &mut usize) {
    for index in node
        .details()
        .into_iter()
        .flat_map(|details| &details.defaulted)
    {
        if *added > MAX_SIZE {
            return;
        }
        let (name, child) = &node.properties[*index];
        if let Some((default, size)) = child.default()
            && !fields.contains_key(&**name)
        {
            fields.insert(name.to_string(), default.clone());
            *added += field_size(name, *size);
        }
    }
    for (name, field) in fields {
        if let Some(child) = node.member(name) {
            value(child, field, added);
        }
    }
}

fn value(node: &Node, json: &mut Value, added: &mut usize) {
    if !node.contains.defaults || *added > MAX_SIZE {
        return;
    }
    if json.is_null()
        && !node.nullable
        && let Some((default, size)) = node.default()
    {
        json.clone_from(default);
        *added += size;
    }
    match (json, &node.items) {
        (Value::Object(fields), _) => object(node, fields, added),
        (Value::Array(items), Some(child)) => {
            for item in items {
                value(child, item, added);
            }
        }
        _ => {}
    }
}
