//! The `openAPIV3Schema` of a CustomResourceDefinition, without I/O.
//!
//! ```text
//!   CRD write:      props::check ──► props::normalise ──► validate_definition, unrecognized_formats
//!   custom write:   Structural::prune ──► Structural::apply_defaults ──► Structural::validate
//!   custom read:    Structural::prune ──► Structural::apply_defaults
//! ```
//!
//! Behaviour, error texts and field paths are those of `k8s.io/apiextensions-apiserver`. Recursion is
//! bounded by the depth of the JSON values passed in, which the API's decoder limits.

use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::Value;

use crate::json::Json;
use crate::node::Node;
use crate::prune::Pruner;
use crate::report::{At, Errors};

// Layer: input and errors
pub mod props;
mod report;

// Layer: the schema tree, whose nodes hold their defaults, formats and rules (cyclic)
mod defaults;
mod field_path;
mod formats;
mod json;
mod lists;
mod node;
mod rules;

// Layer: pruning and validation
mod definition;
mod embedded;
pub mod fuzzing;
mod prune;
mod values;

#[cfg(test)]
mod tests;

pub use definition::{DefinitionOptions, unrecognized_formats, validate_definition};
pub use field_path::FieldPathError;

/// A compiled schema: immutable, `Send + Sync`, and without descriptions. Patterns and rules are
/// compiled at first use.
#[derive(Debug)]
pub struct Structural {
    root: Node,
}

/// What [`Structural::prune`] does with malformed `apiVersion`, `kind` or `metadata` of an embedded resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Malformed {
    /// Fail: for request bodies.
    Reject,
    /// Drop the field: for stored objects and conversion results. `prune` then never fails.
    Drop,
}

/// What [`Structural::prune`] did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Sorted paths of the unknown fields that were dropped, such as `spec.ports[0].nmae`; at most 200.
    pub unknown: Vec<String>,
    /// Whether the object changed at all.
    pub changed: bool,
}

/// The write that [`Structural::validate`] checks.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// A new object.
    Create,
    /// An update of this old object, which must be pruned and defaulted by the same schema.
    Update(&'a Object),
    /// The same through the status subresource.
    UpdateStatus(&'a Object),
}

/// The field that a JSON path leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundField {
    /// The normalised path: `spec.color`, `spec.labels[app]`.
    pub path: Path,
    /// Its `type`; empty if it has none.
    pub type_name: &'static str,
}

impl Structural {
    /// Compiles an `openAPIV3Schema` in time linear in its size. Never fails: what
    /// [`validate_definition`] would reject is ignored.
    pub fn new(schema: &Value) -> Self {
        Self {
            root: Node::root(schema),
        }
    }

    /// Drops unknown fields and the nulls of fields that are neither nullable nor defaulted, and
    /// normalises the metadata of embedded resources. The object's own `apiVersion`, `kind` and
    /// `metadata` are left to the caller. The error is a decoding error (400) with the text of the `FieldError`.
    pub fn prune(&self, object: &mut Object, malformed: Malformed) -> Result<Pruned, FieldError> {
        let mut pruner = Pruner::new(malformed);
        pruner.root(&self.root, &mut object.0);
        let mut unknown = pruner.unknown;
        unknown.append(&mut pruner.unknown_metadata);
        unknown.sort_unstable();
        pruner.error.map_or(
            Ok(Pruned {
                unknown,
                changed: pruner.changed,
            }),
            Err,
        )
    }

    /// Whether the schema has any default.
    pub fn has_defaults(&self) -> bool {
        self.root.contains.defaults
    }

    /// Fills in defaults. Returns whether the object changed.
    pub fn apply_defaults(&self, object: &mut Object) -> bool {
        let changed = self.has_defaults() && defaults::apply(&self.root, &mut object.0);
        // A default may have unknown fields in embedded metadata and below `additionalProperties`.
        if changed {
            Pruner::new(Malformed::Drop).root(&self.root, &mut object.0);
        }
        changed
    }

    /// Validates values, embedded resources, list types and rules, with ratcheting on updates.
    /// Call it last: rules are skipped if `errors` has a blocking error, the caller's own (metadata, scale)
    /// included. Returns warnings for the client: failed rules that ratcheting let pass.
    pub fn validate(
        &self,
        object: &Object,
        operation: Operation<'_>,
        errors: &mut ErrorList,
    ) -> Vec<String> {
        let (root, new) = (&self.root, Json::Root(&object.0));
        let old = match operation {
            Operation::Create => None,
            Operation::Update(old) | Operation::UpdateStatus(old) => Some(Json::Root(&old.0)),
        };
        let mut found = Errors::default();
        let is_too_large = |object| defaults::size(object) > defaults::MAX_SIZE;
        if self.has_defaults() && is_too_large(new) && !old.is_some_and(is_too_large) {
            found.add(&At::ROOT, |path| {
                FieldError::too_long(path, defaults::MAX_SIZE)
            });
        }
        if !matches!(operation, Operation::UpdateStatus(_)) {
            values::validate(root, new, old, &At::ROOT, &mut found);
            embedded::validate(root, false, new, &At::ROOT, &mut found);
        } else if let Some((node, status)) = root.property("status").zip(new.get("status")) {
            let old = old.and_then(|old| old.get("status"));
            values::validate(node, status, old, &At::ROOT.field("status"), &mut found);
        }
        let duplicates = |object| {
            let mut found = Errors::default();
            lists::validate(root, object, &At::ROOT, &mut found);
            found
        };
        if !found.is_full() {
            let new = duplicates(new);
            // An object that has any duplicate may keep it, and get more.
            if new.count > 0 && old.is_none_or(|old| duplicates(old).count == 0) {
                found.append(new);
            }
        }
        errors.extend(found.into_list());
        if root.contains.rules {
            rules::validate(root, new, old, errors)
        } else {
            Vec::new()
        }
    }

    /// Resolves the `jsonPath` of a selectable field, such as `.spec.color`.
    pub fn field(&self, json_path: &str) -> Result<FoundField, FieldPathError> {
        let (path, node) = field_path::resolve(&self.root, json_path, false)?;
        Ok(FoundField {
            path,
            type_name: node.map_or("", |node| node.kind.name()),
        })
    }
}
