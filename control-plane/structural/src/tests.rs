//! Tests through the public interface. The expected texts are kube-apiserver's.

use pintle_kube_types::{ErrorList, Object, Path};
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};

use crate::{DefinitionOptions, Operation, Structural, props, validate_definition};

mod definitions;
mod objects;
mod properties;
mod rules;

pub(crate) fn seeded(cases: u32) -> Config {
    Config {
        cases,
        rng_seed: RngSeed::Fixed(22),
        failure_persistence: None,
        ..Config::default()
    }
}

/// The root schema with this one for `spec`.
fn with_spec(spec: &Value) -> Value {
    json!({"type": "object", "properties": {"spec": spec}})
}

fn definition_errors(root: &Value, options: DefinitionOptions) -> Vec<String> {
    let (mut root, mut errors) = (root.clone(), ErrorList::new());
    props::normalise(&mut root);
    validate_definition(&root, &Path::new("s"), options, &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

/// Compiles a valid root schema.
#[track_caller]
fn compile(root: &Value) -> Structural {
    assert_eq!(
        definition_errors(root, DefinitionOptions::default()),
        [""; 0]
    );
    Structural::new(root)
}

fn object(spec: &Value) -> Object {
    Object::from_value(
        json!({"apiVersion": "a.b/v1", "kind": "K", "metadata": {"name": "n"}, "spec": spec}),
    )
    .unwrap()
}

fn errors(schema: &Structural, object: &Object, operation: Operation<'_>) -> Vec<String> {
    let mut errors = ErrorList::new();
    schema.validate(object, operation, &mut errors);
    errors.iter().map(ToString::to_string).collect()
}

fn create(schema: &Structural, spec: &Value) -> Vec<String> {
    errors(schema, &object(spec), Operation::Create)
}

fn update(schema: &Structural, old: &Value, new: &Value) -> Vec<String> {
    errors(schema, &object(new), Operation::Update(&object(old)))
}
