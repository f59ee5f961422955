//! Decoding and validation of the schema in a CRD.

use pintle_kube_types::schema::SchemaReport;

use super::*;
use crate::unrecognized_formats;

/// The errors for the schema of `spec`, without the common part of their paths.
fn spec_errors(spec: &Value) -> Vec<String> {
    let errors = definition_errors(&with_spec(spec), DefinitionOptions::default());
    errors
        .iter()
        .map(|error| error.replace("s.properties[spec].", ""))
        .collect()
}

#[test]
fn decoding_reports_as_go_does() {
    let mut report = SchemaReport::default();
    let schema = json!({
        "additionalProperties": 1,
        "items": {"ignored": 1},
        "properties": {"a": {"maxLength": 1.5, "required": true, "typo": 1}},
    });
    props::check(&schema, "v[0].s", &mut report);
    assert_eq!(
        report.unknown,
        [r#"unknown field "v[0].s.properties.a.typo""#]
    );
    assert_eq!(
        report.type_errors,
        [
            "boolean or JSON schema expected",
            "json: cannot unmarshal number 1.5 into Go struct field JSONSchemaProps.v.s.properties.maxLength of type int64",
            "json: cannot unmarshal bool into Go struct field JSONSchemaProps.v.s.properties.required of type []string",
        ]
    );
}

#[test]
fn normalising_drops_what_go_omits() {
    let mut schema = json!({
        "typo": 1, "title": "", "nullable": false, "required": [], "default": null, "items": [], "enum": [null, 1.0],
        "minLength": 0, "minimum": 0.0, "maximum": i64::MAX, "additionalProperties": false,
        "properties": {"a": null, "b": {"default": {"c": ""}, "properties": {}}},
        "x-kubernetes-validations": [{"message": "", "optionalOldSelf": false}],
    });
    props::normalise(&mut schema);
    assert_eq!(
        schema,
        json!({
            "enum": [null, 1], "minLength": 0, "minimum": 0, "maximum": 9_223_372_036_854_776_000_u64,
            "additionalProperties": false, "properties": {"a": {}, "b": {"default": {"c": ""}}},
            "x-kubernetes-validations": [{"rule": "", "optionalOldSelf": false}],
        })
    );
}

#[test]
fn invalid_schemas_are_refused() {
    let keyed = |key: Value| {
        json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"type": "object", "properties": {"k": key}}})
    };
    let resource = |metadata: Value| {
        json!({"type": "object", "x-kubernetes-embedded-resource": true,
            "properties": {"metadata": {"type": "object", "properties": metadata}}})
    };
    for (schema, expected) in [
        (
            json!({}),
            "type: Required value: must not be empty for specified object fields",
        ),
        (
            json!({"type": "array"}),
            "items: Required value: must be specified",
        ),
        (
            json!({"$ref": "#/a"}),
            "$ref: Forbidden: $ref is not supported",
        ),
        (
            json!({"$schema": "a"}),
            r#"s: Invalid value: "": OpenAPIV3Schema 'schema' is not supported"#,
        ),
        (
            json!({"type": "int"}),
            r#"type: Unsupported value: "int": supported values: "array", "boolean", "integer", "number", "object", "string""#,
        ),
        (
            json!({"type": "string", "anyOf": [{"type": "string"}]}),
            "anyOf[0].type: Forbidden: must be empty to be structural",
        ),
        (
            json!({"type": "string", "pattern": "(?!a)"}),
            r#"pattern: Invalid value: "(?!a)": must be a valid regular expression, but isn't: error parsing regexp: invalid or unsupported Perl syntax: `(?!`"#,
        ),
        (
            json!({"type": "string", "x-kubernetes-list-type": "set"}),
            r#"type: Invalid value: "string": must be array if x-kubernetes-list-type is specified"#,
        ),
        (
            keyed(json!({"type": "string"})),
            "items.properties[k].default: Required value: this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property",
        ),
        (
            json!({"type": "object", "default": {"a": 1}}),
            r#"default: Invalid value: {"a":1}: must not have unknown fields"#,
        ),
        (
            json!({"type": "integer", "default": 1, "minimum": 2}),
            "default: Invalid value: 1:  in body should be greater than or equal to 2",
        ),
        (
            resource(json!({"name": {"type": "string", "default": "a/b"}})),
            r#"properties[metadata].properties[name].default: Invalid value: "a/b": must result in valid metadata: metadata.name: Invalid value: "a/b": may not contain '/'"#,
        ),
        (
            json!({"type": "object", "x-kubernetes-validations": [{"rule": "true", "fieldPath": ".a"}]}),
            r#"x-kubernetes-validations[0].fieldPath: Invalid value: ".a": must be a valid path"#,
        ),
    ] {
        assert_eq!(spec_errors(&schema), [expected]);
    }
}

#[test]
fn int_or_string_may_be_spelled_out() {
    let any_of = json!([{"type": "integer"}, {"type": "string"}]);
    compile(&with_spec(
        &json!({"x-kubernetes-int-or-string": true, "anyOf": any_of}),
    ));
    compile(&with_spec(
        &json!({"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": any_of}, {"pattern": "a"}]}),
    ));
}

#[test]
fn the_root_is_restricted() {
    let root = json!({
        "type": "object",
        "anyOf": [{"properties": {"a": {}}}],
        "properties": {"kind": {"type": "string", "default": "K"}, "metadata": {"type": "object", "required": ["name"]}},
    });
    let errors = definition_errors(
        &root,
        DefinitionOptions {
            status_enabled: true,
            unchanged: false,
        },
    );
    assert!(
        errors[0].starts_with("s: Invalid value: only [Description Type Format"),
        "{errors:?}"
    );
    assert_eq!(
        errors[1..],
        [
            "s.properties[a]: Required value: because it is defined in s.anyOf[0].properties[a]",
            "s.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but metadata is implicitly specified",
            "s.properties[kind].default: Forbidden: must not be set in top-level kind",
        ]
    );
}

#[test]
fn formats_are_recognized_by_type() {
    let root = json!({"properties": {
        "a": {"type": "string", "format": "date-time"},
        "b": {"type": "string", "format": "int32"},
        "c": {"items": {"type": "integer", "format": "uint32"}},
        "d": {"type": "integer", "format": "int64"},
    }});
    assert_eq!(unrecognized_formats(&root), ["int32", "uint32"]);
}

#[test]
fn json_paths_lead_to_fields() {
    let schema = compile(&with_spec(
        &json!({"type": "object", "additionalProperties": {"type": "string"}}),
    ));
    let found = schema.field(".spec.a").unwrap();
    assert_eq!(
        (found.path.as_str(), found.type_name),
        ("spec[a]", "string")
    );
    for (path, error) in [
        (".status", "does not refer to a valid field"),
        (".spec['a']", "array notation is not allowed"),
        (".spec.", "unexpected end of JSON path"),
        ("spec", "expected [ or . but got: spec"),
    ] {
        assert_eq!(schema.field(path).unwrap_err().to_string(), error);
    }
}
