//! Every default must be pruned and valid. Kubernetes does not check those below `additionalProperties`.

use pintle_kube_types::FieldError;
use serde_json::{Map, Value};

use crate::json::Json;
use crate::node::{Node, is_meta_field};
use crate::prune::Pruner;
use crate::report::{At, Errors};
use crate::rules::Evaluator;
use crate::{Malformed, embedded, values};

pub(super) fn validate(root: &Node, at: &At<'_>, errors: &mut Errors) {
    let mut checker = Checker {
        errors,
        rules: Evaluator::new(false),
        exhausted: false,
    };
    checker.schema(root, None, at);
}

/// A position in the `apiVersion`, `kind` or `metadata` of a resource.
#[derive(Clone, Copy)]
struct InMeta<'a> {
    resource: &'a Node,
    at: At<'a>,
}

struct Checker<'e> {
    errors: &'e mut Errors,
    /// All defaults share one cost budget.
    rules: Evaluator,
    exhausted: bool,
}

impl Checker<'_> {
    fn schema(&mut self, node: &Node, meta: Option<InMeta<'_>>, at: &At<'_>) {
        if !node.contains.defaults || self.exhausted {
            return;
        }
        let is_resource = node.embedded || at.is_base();
        let meta = meta.filter(|_| !is_resource);
        if let Some((default, _)) = node.default() {
            let at = at.field("default");
            let (value, mut before) = (Json::Value(default), self.errors.count);
            if let Some(meta) = meta {
                self.metadata(default, meta, &at);
            } else {
                let malformed = self.prune(node, is_resource, default, &at);
                // Unknown fields do not end the checks.
                before = self.errors.count;
                match malformed {
                    Some(error) => self.errors.add(&at, |_| error),
                    None => embedded::validate(node, is_resource, value, &at, self.errors),
                }
            }
            if self.errors.count == before {
                values::validate(node, value, None, &at, self.errors);
            }
            // The rules must hold for a default that stays, and for one that is new.
            for old in [Some(value), None] {
                if self.errors.count == before {
                    self.exhausted = self.rules.run(node, value, old, &at).is_break();
                    self.errors.append(std::mem::take(&mut self.rules.errors));
                }
            }
        }
        if let Some(items) = &node.items {
            let meta = meta.as_ref().map(|meta| InMeta {
                resource: meta.resource,
                at: meta.at.index(0),
            });
            self.schema(items, meta, &at.field("items"));
        }
        for (name, property) in &node.properties {
            let meta = match &meta {
                Some(meta) => Some(InMeta {
                    resource: meta.resource,
                    at: meta.at.field(name),
                }),
                None => (is_resource && is_meta_field(name)).then(|| InMeta {
                    resource: node,
                    at: At::ROOT.field(name),
                }),
            };
            self.schema(property, meta, &at.field("properties").key(name));
        }
    }

    /// Checks that a default is pruned. Returns the error of a malformed resource in it.
    fn prune(
        &mut self,
        node: &Node,
        is_resource: bool,
        default: &Value,
        at: &At<'_>,
    ) -> Option<FieldError> {
        let mut pruner = Pruner::new(Malformed::Reject);
        match &mut default.clone() {
            Value::Object(fields) if is_resource => {
                pruner.resource(node, node.preserve_unknown, fields, at);
            }
            value => pruner.value(Some(node), false, value, at),
        }
        if !pruner.unknown.is_empty() {
            self.errors
                .invalid(at, default, "must not have unknown fields");
        }
        pruner.error
    }

    /// Checks a default as part of a resource that has nothing else.
    fn metadata(&mut self, default: &Value, meta: InMeta<'_>, at: &At<'_>) {
        let Value::Object(mut fields) = surround(default.clone(), &meta.at) else {
            return;
        };
        fields
            .entry("apiVersion")
            .or_insert_with(|| "validation/v1".into());
        fields.entry("kind").or_insert_with(|| "Validation".into());
        let mut pruner = Pruner::new(Malformed::Reject);
        pruner.resource(meta.resource, true, &mut fields, &At::ROOT);
        let mut found = Errors::default();
        match pruner.error {
            Some(error) => found.add(&At::ROOT, |_| error),
            None => embedded::validate(
                meta.resource,
                true,
                Json::Root(&fields),
                &At::ROOT,
                &mut found,
            ),
        }
        if found.count > 0 {
            self.errors.invalid(
                at,
                default,
                &format!("must result in valid metadata: {}", found.into_list()),
            );
        }
    }
}

/// The smallest document that has `value` at a position.
fn surround(value: Value, at: &At<'_>) -> Value {
    match at {
        At::Base(_) => value,
        At::Field(parent, name) | At::Key(parent, name) => surround(
            Value::Object(Map::from_iter([((*name).to_owned(), value)])),
            parent,
        ),
        At::Index(parent, _) => surround(Value::Array(vec![value]), parent),
    }
}
