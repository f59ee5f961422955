//! Properties of random schemas and objects.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::*;
use crate::{Malformed, fuzzing};

/// Any value, from so few names and scalars that it often fits a schema.
fn value() -> impl Strategy<Value = Value> {
    let scalars = vec![
        json!(null),
        json!(true),
        json!(0),
        json!(7),
        json!(1.5),
        json!(""),
        json!("a"),
        json!("abc"),
    ];
    select(scalars).prop_recursive(4, 24, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            btree_map("a|b|c|kind|metadata", inner, 0..4).prop_map(Value::from_iter),
        ]
    })
}

/// Adds up to two of the keywords to each schema.
fn with_some(schemas: BoxedStrategy<Value>, keywords: &Value) -> BoxedStrategy<Value> {
    let keywords: Vec<_> = keywords.as_object().unwrap().clone().into_iter().collect();
    let extend = |(mut schema, keywords): (Value, Vec<(String, Value)>)| {
        schema.as_object_mut().unwrap().extend(keywords);
        schema
    };
    (schemas, subsequence(keywords, 0..=2))
        .prop_map(extend)
        .boxed()
}

/// Mostly valid schemas. Only `open` ones keep fields that have no schema.
fn schema(open: bool) -> impl Strategy<Value = Value> {
    let scalar = |kind: &str, keywords| with_some(Just(json!({"type": kind})).boxed(), &keywords);
    let rule = |rule: &str| json!([{"rule": rule}]);
    let scalars = prop_oneof![
        scalar(
            "string",
            json!({"default": "a", "nullable": true, "maxLength": 2, "pattern": "^a", "enum": ["a"]})
        ),
        scalar(
            "integer",
            json!({"default": 7, "minimum": 1, "not": {"enum": [0]}, "x-kubernetes-validations": rule("self > 1")})
        ),
    ];
    scalars.prop_recursive(4, 16, 3, move |inner| {
        let mut keywords = json!({"default": {}, "required": ["a"], "maxProperties": 1, "oneOf": [{"required": ["a"]}, {"required": ["b"]}]});
        if open {
            keywords["x-kubernetes-preserve-unknown-fields"] = true.into();
            keywords["x-kubernetes-embedded-resource"] = true.into();
        }
        let properties = btree_map("a|b|c", inner.clone(), 1..4);
        let keyed = |child: Value| {
            json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a"],
                "items": {"type": "object", "properties": {"a": {"type": "string", "default": "a"}, "b": child}}})
        };
        prop_oneof![
            3 => with_some(properties.prop_map(|it| json!({"type": "object", "properties": it})).boxed(), &keywords),
            1 => inner.clone().prop_map(|it| json!({"type": "object", "additionalProperties": it})),
            1 => inner.clone().prop_map(|it| json!({"type": "array", "items": it, "maxItems": 2})),
            1 => inner.prop_map(move |it| if open { keyed(it) } else { it }),
        ]
    })
}

proptest! {
    #![proptest_config(seeded(400))]

    #[test]
    fn pruning_and_defaulting_are_idempotent(spec in schema(true), values in vec(value(), 4)) {
        fuzzing::exercise(with_spec(&spec), values.iter().map(object));
    }

    #[test]
    fn an_unchanged_object_passes_ratcheting(spec in schema(false), value in value()) {
        let (schema, mut value) = (Structural::new(&with_spec(&spec)), object(&value));
        schema.prune(&mut value, Malformed::Reject).unwrap();
        schema.apply_defaults(&mut value);
        // A rule that cannot be evaluated, here for a value of the wrong type, is never ratcheted.
        let mut errors = errors(&schema, &value, Operation::Update(&value));
        errors.retain(|error| !error.contains("rule: self > 1") || error.contains("failed rule"));
        prop_assert_eq!(errors, [""; 0]);
    }

    #[test]
    fn any_value_may_be_given_as_a_schema(keyword in "type|items|properties|allOf|not|default|required|enum|maximum|dependencies|x-kubernetes-validations", value in value()) {
        fuzzing::exercise(with_spec(&json!({"type": "object", keyword: value})), [object(&value)].into_iter());
    }
}

#[test]
fn the_deepest_schema_fits_the_stack() {
    let (mut schema, mut value) = (json!({"type": "integer", "minimum": 1}), json!(0));
    for _ in 0..120 {
        let rules = json!([{"rule": "true"}]);
        schema = json!({"type": "array", "maxItems": 1, "items": schema, "x-kubernetes-validations": rules});
        value = json!([value]);
    }
    assert_eq!(create(&compile(&with_spec(&schema)), &value).len(), 1);
}

#[test]
fn branches_cannot_multiply_the_work_without_bound() {
    let items =
        json!({"type": "string", "allOf": vec![json!({"enum": [""], "maxLength": 1}); 2000]});
    let schema = compile(&with_spec(&json!({"type": "array", "items": items})));
    assert_eq!(
        create(&schema, &json!(["a".repeat(100_000)])),
        ["<nil>: Invalid value: validation against the schema takes more than 10000000 steps"]
    );
}
