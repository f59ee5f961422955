//! Pruning: drops unknown fields and meaningless nulls, and normalises the metadata of embedded resources.

use pintle_kube_types::FieldError;
use pintle_kube_types::json::has_room;
use serde_json::{Map, Value};

use crate::node::{Node, is_meta_field};
use crate::report::At;
use crate::{Malformed, embedded};

pub(crate) struct Pruner {
    malformed: Malformed,
    pub(crate) changed: bool,
    /// Paths of the fields that the schema does not know.
    pub(crate) unknown: Vec<String>,
    /// Paths of the fields that the metadata of an embedded resource cannot have.
    pub(crate) unknown_metadata: Vec<String>,
    pub(crate) error: Option<FieldError>,
}

impl Pruner {
    pub(crate) fn new(malformed: Malformed) -> Self {
        Self {
            malformed,
            changed: false,
            unknown: Vec::new(),
            unknown_metadata: Vec::new(),
            error: None,
        }
    }

    /// Prunes a custom resource, except for its `apiVersion`, `kind` and `metadata`.
    pub(crate) fn root(&mut self, node: &Node, fields: &mut Map<String, Value>) {
        fields.retain(|name, value| {
            is_meta_field(name)
                || self.field(Some(node), node.preserve_unknown, name, value, &At::ROOT)
        });
    }

    /// Prunes a resource, including its `apiVersion`, `kind` and `metadata`.
    pub(crate) fn resource(
        &mut self,
        node: &Node,
        preserve: bool,
        fields: &mut Map<String, Value>,
        at: &At<'_>,
    ) {
        fields.retain(|name, value| {
            if !is_meta_field(name) {
                return self.field(Some(node), preserve, name, value, at);
            }
            let keep = !is_droppable_null(node.property(name), value)
                && self.meta_field(name, value, &at.field(name));
            self.changed |= !keep;
            keep
        });
    }

    /// The items of a list inherit `preserve` from it.
    pub(crate) fn value(
        &mut self,
        node: Option<&Node>,
        preserve: bool,
        value: &mut Value,
        at: &At<'_>,
    ) {
        let preserve = preserve || node.is_some_and(|node| node.preserve_unknown);
        match (value, node) {
            (_, None) if preserve => {}
            (Value::Object(fields), Some(node)) if node.embedded => {
                self.resource(node, preserve, fields, at);
            }
            (Value::Object(fields), _) => {
                fields.retain(|name, value| self.field(node, preserve, name, value, at));
            }
            (Value::Array(items), _) => {
                let child = node.and_then(|node| node.items.as_deref());
                for (index, item) in items.iter_mut().enumerate() {
                    self.value(child, preserve, item, &at.index(index));
                }
            }
            _ => {}
        }
    }

    /// Prunes a field of the object at `at`, and returns whether it stays.
    fn field(
        &mut self,
        parent: Option<&Node>,
        preserve: bool,
        name: &str,
        value: &mut Value,
        at: &At<'_>,
    ) -> bool {
        let (child, at) = match parent.map(|parent| (parent, parent.property(name))) {
            Some((_, Some(child))) => (Some(child), at.field(name)),
            Some((parent, None)) if parent.has_additional_properties() => {
                (parent.values.as_deref(), at.key(name))
            }
            _ if preserve => return true,
            _ => {
                if has_room(&self.unknown) {
                    self.unknown.push(at.field(name).dotted());
                }
                self.changed = true;
                return false;
            }
        };
        if is_droppable_null(child, value) {
            self.changed = true;
            return false;
        }
        self.value(child, false, value, &at);
        true
    }

    /// Returns whether the field stays.
    fn meta_field(&mut self, name: &str, value: &mut Value, at: &At<'_>) -> bool {
        let result = if name == "metadata" {
            embedded::normalise_metadata(value, self.malformed).map(|(changed, unknown)| {
                self.changed |= changed;
                for field in unknown {
                    if has_room(&self.unknown_metadata) {
                        self.unknown_metadata.push(format!("{}.{field}", at.path()));
                    }
                }
            })
        } else if value.is_string() {
            Ok(())
        } else {
            Err("must be a string".to_owned())
        };
        let Err(detail) = result else { return true };
        if self.malformed == Malformed::Reject && self.error.is_none() {
            self.error = Some(FieldError::invalid(&at.path(), &*value, detail));
        }
        self.malformed == Malformed::Reject
    }
}

/// A null that defaulting would not replace and validation would reject.
fn is_droppable_null(node: Option<&Node>, value: &Value) -> bool {
    value.is_null() && node.is_some_and(|node| !node.nullable && node.default().is_none())
}
