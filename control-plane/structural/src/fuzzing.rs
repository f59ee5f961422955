//! What the fuzz target `schema` calls.

use pintle_kube_types::schema::SchemaReport;
use pintle_kube_types::{ErrorList, Object, Path, json};
use serde_json::Value;

use crate::{
    DefinitionOptions, Malformed, Operation, Structural, props, unrecognized_formats,
    validate_definition,
};

/// A schema, then any number of objects, as JSON separated by zero bytes. Each object is created, and
/// replaces the one before it.
///
/// # Panics
///
/// If what was accepted is inconsistent.
pub fn schema(input: &[u8]) {
    let mut documents = input
        .split(|byte| *byte == 0)
        .filter_map(|part| Some(json::parse(part).ok()?.0));
    if let Some(schema) = documents.next() {
        exercise(schema, documents.filter_map(Object::from_value));
    }
}

pub(crate) fn exercise(mut source: Value, objects: impl Iterator<Item = Object>) {
    props::check(&source, "schema", &mut SchemaReport::default());
    props::normalise(&mut source);
    let mut again = source.clone();
    props::normalise(&mut again);
    assert_eq!(again, source, "normalising is idempotent");
    unrecognized_formats(&source);
    let mut errors = ErrorList::new();
    validate_definition(
        &source,
        &Path::new("schema"),
        DefinitionOptions::default(),
        &mut errors,
    );
    if !errors.is_empty() {
        return;
    }

    let schema = Structural::new(&source);
    let has_transition_rules = source.to_string().contains("oldSelf");
    let is_valid = |object: &Object, operation: Operation<'_>| {
        let mut errors = ErrorList::new();
        schema.validate(object, operation, &mut errors);
        errors.is_empty()
    };
    let read = |mut object: Object| {
        assert!(schema.prune(&mut object, Malformed::Drop).is_ok());
        schema.apply_defaults(&mut object);
        object
    };
    let mut old = Object::default();
    for object in objects {
        let object = read(object);
        let pruned = schema.prune(&mut object.clone(), Malformed::Reject);
        assert!(
            pruned.is_ok_and(|pruned| !pruned.changed),
            "pruning is idempotent"
        );
        // Defaulting stops at a size limit.
        if object.to_value().to_string().len() < 1 << 20 {
            assert_eq!(read(object.clone()), object, "defaulting is idempotent");
        }
        let valid_update = is_valid(&object, Operation::Update(&old));
        if is_valid(&object, Operation::Create) && !has_transition_rules {
            assert!(valid_update, "ratcheting only removes errors");
        }
        is_valid(&object, Operation::UpdateStatus(&old));
        old = object;
    }
}
