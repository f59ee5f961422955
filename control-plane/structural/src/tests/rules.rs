//! `x-kubernetes-validations`, in a CRD and for its objects.

use super::*;

fn with_rules(mut schema: Value, rules: Value) -> Value {
    schema["x-kubernetes-validations"] = rules;
    schema
}

fn range(rules: Value) -> Value {
    let integer = json!({"type": "integer"});
    with_rules(
        json!({"type": "object", "properties": {"min": integer, "max": integer}}),
        rules,
    )
}

fn list(items: &Value, max: Option<u32>) -> Value {
    json!({"type": "array", "items": items, "maxItems": max})
}

#[test]
fn invalid_rules_are_refused() {
    let text = |rule: Value| with_rules(json!({"type": "string"}), json!([rule]));
    for (schema, field, detail) in [
        (
            range(json!([{"rule": "self.mni > 0"}])),
            "[0].rule",
            "compilation failed: ERROR: <input>:1:5: undefined field 'mni'",
        ),
        (
            text(json!({"rule": "self"})),
            "[0].rule",
            "cel expression must evaluate to a bool",
        ),
        (
            text(json!({"rule": "true", "messageExpression": "1"})),
            "[0].messageExpression",
            "messageExpression must evaluate to a string",
        ),
        (
            text(json!({"rule": "true", "optionalOldSelf": true})),
            "[0].optionalOldSelf",
            "may not be set if oldSelf is not used in rule",
        ),
        (
            list(&text(json!({"rule": "self == oldSelf"})), Some(1)),
            "[0].rule",
            "oldSelf cannot be used on the uncorrelatable portion of the schema within s.properties[spec]",
        ),
        (
            with_rules(
                json!({"type": "integer", "default": 0}),
                json!([{"rule": "self > 0"}]),
            ),
            ".default",
            "Invalid value: 0: failed rule: self > 0",
        ),
    ] {
        let errors = definition_errors(&with_spec(&schema), DefinitionOptions::default());
        let [error] = &errors[..] else {
            panic!("{errors:?}")
        };
        assert!(
            error.contains(&format!("{field}: ")) && error.contains(detail),
            "{error}"
        );
    }
}

#[test]
fn the_estimated_cost_grows_with_the_cardinality() {
    let item = with_rules(
        json!({"type": "string", "maxLength": 1000}),
        json!([{"rule": "self.contains('a')"}]),
    );
    let errors = |max, unchanged| {
        definition_errors(
            &with_spec(&list(&item, max)),
            DefinitionOptions {
                status_enabled: false,
                unchanged,
            },
        )
    };
    let advice = "(try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)";
    let rule = "s.properties[spec].items.x-kubernetes-validations[0].rule: Forbidden:";
    assert_eq!(errors(Some(20_000), false), [""; 0]);
    assert_eq!(
        errors(Some(50_000), false),
        [format!(
            "{rule} estimated rule cost exceeds budget by factor of 2.0x {advice}"
        )]
    );
    assert_eq!(errors(Some(50_000), true), [""; 0]);
    assert_eq!(
        errors(None, true),
        [
            format!(
                "{rule} contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema"
            ),
            format!(
                "s: Forbidden: x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema exceeds budget by factor of 4.2x {advice}"
            ),
        ]
    );
}

#[test]
fn a_failed_rule_gives_its_message_reason_and_field() {
    let schema = compile(&with_spec(&range(json!([
        {"rule": "self.min <= self.max"},
        {"rule": "self.min < 2", "message": "unused", "messageExpression": "'min is %d'.format([self.min])"},
        {"rule": "self.min < 2", "message": "fallback", "messageExpression": "string(1 / (self.min - 2))"},
        {"rule": "self.max > 1", "message": "too low", "reason": "FieldValueForbidden", "fieldPath": "['max']"},
    ]))));
    assert_eq!(create(&schema, &json!({"min": 1, "max": 2})), [""; 0]);
    assert_eq!(
        create(&schema, &json!({"min": 2, "max": 1})),
        [
            "spec: Invalid value: failed rule: self.min <= self.max",
            "spec: Invalid value: min is 2",
            "spec: Invalid value: fallback",
            "spec.max: Forbidden: too low",
        ]
    );
    assert_eq!(
        create(&schema, &json!({"min": 1}))[1],
        r#"spec: Invalid value: "object": no such key: max evaluating rule: too low"#
    );
    let errors = create(&schema, &json!({"min": "1"}));
    assert!(
        errors.len() == 2 && errors[1].contains("some validation rules were not checked"),
        "{errors:?}"
    );
}

#[test]
fn rules_at_the_root_see_the_name() {
    let root = with_rules(
        with_spec(&json!({"type": "string"})),
        json!([{"rule": "self.metadata.name == self.spec"}]),
    );
    let schema = compile(&root);
    assert_eq!(create(&schema, &json!("n")), [""; 0]);
    assert_eq!(
        create(&schema, &json!("m")),
        ["<nil>: Invalid value: failed rule: self.metadata.name == self.spec"]
    );
}

#[test]
fn transition_rules_compare_items_by_key() {
    let mut items = range(json!([
        {"rule": "self.max >= oldSelf.max", "message": "shrinks"},
        {"rule": "oldSelf.hasValue() || self.max < 5", "message": "starts high", "optionalOldSelf": true},
    ]));
    items["required"] = json!(["min"]);
    let mut spec = list(&items, Some(9));
    spec["x-kubernetes-list-type"] = "map".into();
    spec["x-kubernetes-list-map-keys"] = json!(["min"]);
    let schema = compile(&with_spec(&spec));
    let old = json!([{"min": 1, "max": 1}, {"min": 2, "max": 4}]);
    assert_eq!(
        update(
            &schema,
            &old,
            &json!([{"min": 2, "max": 9}, {"min": 1, "max": 1}])
        ),
        [""; 0]
    );
    assert_eq!(
        update(
            &schema,
            &old,
            &json!([{"min": 2, "max": 3}, {"min": 3, "max": 9}])
        ),
        [
            "spec[0]: Invalid value: shrinks",
            "spec[1]: Invalid value: starts high"
        ]
    );
}

#[test]
fn a_ratcheted_rule_becomes_a_warning() {
    let item = with_rules(json!({"type": "integer"}), json!([{"rule": "self > 0"}]));
    let schema = compile(&with_spec(&list(&item, Some(9))));
    let (old, mut errors) = (object(&json!([0])), ErrorList::new());
    let failure = ["spec[0]: Invalid value: 0: failed rule: self > 0"];
    assert_eq!(
        schema.validate(&old, Operation::Update(&old), &mut errors),
        failure
    );
    assert!(errors.is_empty());
    assert_eq!(update(&schema, &json!([0]), &json!([0, 1])), failure);
}

#[test]
fn evaluation_stops_at_the_cost_limits() {
    // Kubernetes' own estimate is too low for some rules, so the limits also apply at run time.
    let text = with_rules(
        json!({"type": "string"}),
        json!([{"rule": "self.contains(self)"}]),
    );
    let schema = Structural::new(&with_spec(&list(&text, None)));
    assert_eq!(
        create(&schema, &json!(["a".repeat(20_000), ""])),
        [
            r#"spec[0]: Invalid value: "string": 'operation cancelled: actual cost limit exceeded': no further validation rules will be run due to call cost exceeds limit for rule: self.contains(self)"#
        ]
    );
    assert_eq!(
        create(&schema, &json!(vec!["a".repeat(9_000); 20])),
        [
            r#"spec[12]: Invalid value: "string": validation failed due to running out of cost budget, no further validation rules will be run"#
        ]
    );
}
