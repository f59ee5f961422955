//! Defaulting: fills in absent fields and replaces the nulls of those that are not nullable.

use serde_json::{Map, Value};

use crate::node::Node;

/// Defaulting stops after it has added this many bytes of JSON to one object, which is then too large to be
/// stored. Without a limit, a large default for the items of a long list would exhaust the memory.
const MAX_ADDED_BYTES: usize = 4 << 20;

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
        if *added > MAX_ADDED_BYTES {
            return;
        }
        let (name, child) = &node.properties[*index];
        if let Some((default, size)) = child.default()
            && !fields.contains_key(&**name)
        {
            fields.insert(name.to_string(), default.clone());
            *added += name.len() + size + r#""":"#.len();
        }
    }
    for (name, field) in fields {
        if let Some(child) = node.member(name) {
            value(child, field, added);
        }
    }
}

fn value(node: &Node, json: &mut Value, added: &mut usize) {
    if !node.contains.defaults || *added > MAX_ADDED_BYTES {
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
