//! Pruning, defaulting and value validation of custom resources.

use super::*;
use crate::Malformed;

fn embedded() -> Value {
    json!({"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true})
}

fn ports() -> Value {
    json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items": {
        "type": "object", "required": ["name"],
        "properties": {"name": {"type": "string"}, "port": {"type": "integer", "minimum": 1}},
    }})
}

#[test]
fn pruning_drops_unknown_fields_and_nulls() {
    let schema = compile(&with_spec(&json!({"type": "object", "properties": {
        "ports": ports(),
        "plain": {"type": "string"},
        "nullable": {"type": "string", "nullable": true},
        "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"closed": {"type": "object"}}},
        "resource": embedded(),
    }})));
    let mut value = object(&json!({
        "typo": 1, "ports": [{"name": "a", "x": 1}], "plain": null, "nullable": null,
        "open": {"a": {"b": null}, "closed": {"c": 1}},
        "resource": {"kind": "K", "metadata": {"name": "n", "labels": {}, "y": 1}, "z": 1},
    }));
    let pruned = schema.prune(&mut value, Malformed::Reject).unwrap();
    assert_eq!(
        pruned.unknown,
        [
            "spec.open.closed.c",
            "spec.ports[0].x",
            "spec.resource.metadata.y",
            "spec.typo"
        ]
    );
    let expected = json!({
        "ports": [{"name": "a"}], "nullable": null, "open": {"a": {"b": null}, "closed": {}},
        "resource": {"kind": "K", "metadata": {"name": "n"}, "z": 1},
    });
    assert_eq!(value, object(&expected));
    assert!(pruned.changed);
    assert!(!schema.prune(&mut value, Malformed::Reject).unwrap().changed);
}

#[test]
fn malformed_embedded_metadata_is_rejected_or_dropped() {
    let schema = compile(&with_spec(&embedded()));
    let mut value = object(&json!({"kind": 1, "metadata": {"name": "n", "labels": 1}}));
    let error = schema
        .prune(&mut value.clone(), Malformed::Reject)
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "spec.kind: Invalid value: 1: must be a string"
    );
    schema.prune(&mut value, Malformed::Drop).unwrap();
    assert_eq!(value, object(&json!({"metadata": {"name": "n"}})));
}

#[test]
fn defaults_apply_from_the_top_down() {
    let text = json!({"type": "string", "default": "d"});
    let schema = compile(&with_spec(&json!({"type": "object", "properties": {
        "absent": {"type": "object", "properties": {"a": text}},
        "filled": {"type": "object", "default": {}, "properties": {"a": text}},
        "list": {"type": "array", "items": text},
        "map": {"type": "object", "additionalProperties": text},
        "null": text,
        "nullable": {"type": "string", "default": "d", "nullable": true},
    }})));
    let mut value =
        object(&json!({"list": [null, ""], "map": {"a": null}, "null": null, "nullable": null}));
    assert!(schema.apply_defaults(&mut value));
    let expected = json!({"filled": {"a": "d"}, "list": ["d", ""], "map": {"a": "d"}, "null": "d", "nullable": null});
    assert_eq!(value, object(&expected));
    assert!(!schema.apply_defaults(&mut value));
}

#[test]
fn defaults_cannot_exhaust_the_memory() {
    let item = json!({"type": "string", "default": "x".repeat(1 << 20)});
    let schema = Structural::new(&with_spec(&json!({"type": "array", "items": item})));
    let mut value = object(&json!(vec![Value::Null; 10_000]));
    schema.apply_defaults(&mut value);
    assert_eq!(
        value.0["spec"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|item| item.is_string())
            .count(),
        4
    );
    assert_eq!(
        errors(&schema, &value, Operation::Create)[0],
        "<nil>: Too long: may not be more than 4194304 bytes"
    );
}

#[test]
fn values_are_validated() {
    let required = |name| json!({"required": [name]});
    for (schema, valid, invalid, expected) in [
        (
            json!({"type": "number"}),
            json!(1),
            json!("1"),
            vec![r#"spec: Invalid value: "string": spec in body must be of type number: "string""#],
        ),
        (
            json!({"x-kubernetes-int-or-string": true}),
            json!(1.0),
            json!(1.5),
            vec![
                r#"spec: Invalid value: "number": spec in body must be of type integer,string: "number""#,
            ],
        ),
        (
            json!({"type": "integer", "format": "int32", "maximum": u32::MAX}),
            json!(1),
            json!(1_u32 << 31),
            vec![
                r#"<nil>: Invalid value: "": Checked value must be of type integer with format int32 in spec"#,
            ],
        ),
        (
            json!({"type": "number", "maximum": 1.5, "exclusiveMaximum": true}),
            json!(1.25),
            json!(1.5),
            vec!["spec: Invalid value: 1.5: spec in body should be less than 1.5"],
        ),
        (
            json!({"type": "number", "multipleOf": 0.1}),
            json!(0.3),
            json!(0.35),
            vec!["spec: Invalid value: 0.35: spec in body should be a multiple of 0.1"],
        ),
        (
            json!({"type": "string", "maxLength": 2}),
            json!("éé"),
            json!("abc"),
            vec!["spec: Too long: may not be more than 2 bytes"],
        ),
        (
            json!({"type": "string", "pattern": "^a"}),
            json!("ab"),
            json!("ba"),
            vec![r#"spec: Invalid value: "ba": spec in body should match '^a'"#],
        ),
        (
            json!({"type": "string", "format": "ipv4"}),
            json!("1.1.1.1"),
            json!("a"),
            vec![r#"spec: Invalid value: "a": spec in body must be of type ipv4: "a""#],
        ),
        (
            json!({"type": "integer", "enum": [1, 2]}),
            json!(2.0),
            json!(3),
            vec![r#"spec: Unsupported value: 3: supported values: "1", "2""#],
        ),
        (
            json!({"type": "object", "maxProperties": 1, "required": ["a"]}),
            json!({"a": 1}),
            json!({"b": 1, "c": 1}),
            vec![
                "spec: Too many: 2: must have at most 1 item",
                "spec.a: Required value",
            ],
        ),
        (
            json!({"type": "object", "oneOf": [required("a"), required("b")]}),
            json!({"b": 1}),
            json!({}),
            vec![
                r#"<nil>: Invalid value: "": "spec" must validate one and only one schema (oneOf). Found none valid"#,
                "spec.a: Required value",
            ],
        ),
        (
            json!({"type": "object", "not": required("a")}),
            json!({}),
            json!({"a": 1}),
            vec![r#"<nil>: Invalid value: "": "spec" must not validate the schema (not)"#],
        ),
        (
            json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "integer"}}),
            json!([1, 2]),
            json!([1, 1, 1]),
            vec!["spec[1]: Duplicate value: 1"],
        ),
        (
            ports(),
            json!([{"name": "a"}, {"name": "b"}]),
            json!([{"name": "a"}, {"name": "a", "port": 1}]),
            vec![r#"spec[1]: Duplicate value: {"name":"a"}"#],
        ),
        (
            embedded(),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"finalizers": ["a"]}}),
            json!({"kind": "Pod", "metadata": {"name": ".."}}),
            vec![
                "spec.apiVersion: Required value",
                r#"spec.metadata.name: Invalid value: "..": may not be '..'"#,
            ],
        ),
    ] {
        let schema = compile(&with_spec(&schema));
        assert_eq!(create(&schema, &valid), [""; 0]);
        assert_eq!(create(&schema, &invalid), expected);
    }
}

#[test]
fn ratcheting_ignores_errors_in_unchanged_values() {
    let schema = compile(&with_spec(&ports()));
    let old = json!([{"name": "a", "port": 0}]);
    assert_eq!(
        update(
            &schema,
            &old,
            &json!([{"name": "b"}, {"name": "a", "port": 0}])
        ),
        [""; 0]
    );
    assert_eq!(
        update(&schema, &old, &json!([{"name": "b", "port": 0}])),
        [
            "spec[0].port: Invalid value: 0: spec[0].port in body should be greater than or equal to 1"
        ]
    );
    let twice = json!([{"name": "a"}, {"name": "a"}]);
    assert_eq!(update(&schema, &twice, &twice), [""; 0]);
    assert_eq!(update(&schema, &old, &twice).len(), 1);

    // The items of other lists have no identity.
    let schema = compile(&with_spec(
        &json!({"type": "array", "items": {"type": "integer", "minimum": 1}}),
    ));
    assert_eq!(update(&schema, &json!([0]), &json!([0])), [""; 0]);
    assert_eq!(update(&schema, &json!([0]), &json!([0, 1])).len(), 1);
}

#[test]
fn a_status_update_validates_only_the_status() {
    let counts = json!({"type": "object", "properties": {"n": {"type": "integer", "minimum": 1}}});
    let schema = compile(
        &json!({"type": "object", "required": ["other"], "properties": {"spec": counts, "status": counts}}),
    );
    let old = object(&json!({"n": 0}));
    let mut new = old.clone();
    new.0.insert("status".to_owned(), json!({"n": 0}));
    assert_eq!(
        errors(&schema, &new, Operation::UpdateStatus(&old)),
        ["status.n: Invalid value: 0: n in body should be greater than or equal to 1"]
    );
    assert_eq!(
        errors(&schema, &new, Operation::UpdateStatus(&new)),
        [""; 0]
    );
}

#[test]
fn long_lists_take_linear_time_and_report_few_errors() {
    let schema = compile(&with_spec(&ports()));
    let list = |port| {
        (0..20_000)
            .map(|index| json!({"name": index.to_string(), "port": port}))
            .collect::<Value>()
    };
    assert_eq!(update(&schema, &list(0), &list(0)), [""; 0]);
    assert_eq!(create(&schema, &list(0)).len(), 100);
}
