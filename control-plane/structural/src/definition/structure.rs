//! What makes a schema structural: every field has a type, and the branches of `allOf`, `anyOf`, `oneOf` and
//! `not` only restrict values.

use pintle_cel::re2;
use pintle_kube_types::FieldError;
use serde_json::{Value, json};

use super::expect_keyword;
use crate::props::{COMBINATORS, Props};
use crate::report::{At, Errors};

/// The keywords that a branch may not have, and what Kubernetes calls their absence.
const NOT_IN_BRANCHES: [(&str, &str); 12] = [
    ("type", "empty"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    ("x-kubernetes-preserve-unknown-fields", "false"),
    ("x-kubernetes-embedded-resource", "false"),
    ("x-kubernetes-int-or-string", "false"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
    ("x-kubernetes-validations", "empty"),
];

/// Why the schema has no structural form at all.
pub(super) fn unsupported(root: Props<'_>) -> Option<String> {
    let mut reason = None;
    root.walk(&mut |props| {
        let keywords = [
            "id",
            "$schema",
            "$ref",
            "patternProperties",
            "dependencies",
            "additionalItems",
            "definitions",
        ];
        let found = if let Some(keyword) = keywords.into_iter().find(|keyword| props.has(keyword)) {
            let name = if keyword == "$schema" {
                "schema"
            } else {
                keyword
            };
            format!("OpenAPIV3Schema '{name}' is not supported")
        } else if props.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
            "internal error: 'x-kubernetes-preserve-unknown-fields' must be true or undefined"
                .to_owned()
        } else if !props.list("items").is_empty() {
            "OpenAPIV3Schema 'items' must be a schema, but is an array".to_owned()
        } else {
            return;
        };
        reason.get_or_insert(found);
    });
    reason
}

pub(super) fn validate(root: Props<'_>, at: &At<'_>) -> Errors {
    let mut errors = Errors::default();
    schema(root, "at the root", at, &mut errors);
    branches_are_specified(root, root, at, at, &mut errors);
    errors.kept.sort_by_cached_key(ToString::to_string);
    errors
}

/// `place` ends the error for a missing type.
fn schema(props: Props<'_>, place: &str, at: &At<'_>, errors: &mut Errors) {
    const FIELD: &str = "for specified object fields";
    let kind = props.text("type");
    match props.schema("items") {
        Some(items) => schema(
            items,
            "for specified array items",
            &at.field("items"),
            errors,
        ),
        None if kind == "array" => errors.required(&at.field("items"), "must be specified"),
        None => {}
    }
    for (name, property) in props.named("properties") {
        schema(property, FIELD, &at.field("properties").key(name), errors);
    }
    if let Some(values) = props.schema("additionalProperties") {
        schema(values, FIELD, &at.field("additionalProperties"), errors);
    }

    let int_or_string = props.flag("x-kubernetes-int-or-string");
    for keyword in [
        "x-kubernetes-preserve-unknown-fields",
        "x-kubernetes-embedded-resource",
    ] {
        if int_or_string && props.flag(keyword) {
            errors.invalid(
                &at.field(keyword),
                true,
                "must be false if x-kubernetes-int-or-string is true",
            );
        }
    }
    constraints(props, true, true, at, errors);

    let preserve = props.flag("x-kubernetes-preserve-unknown-fields");
    let embedded = props.flag("x-kubernetes-embedded-resource");
    if embedded {
        expect_keyword(
            props,
            "type",
            "object",
            "x-kubernetes-embedded-resource is true",
            at,
            errors,
        );
        if props.has("additionalProperties") {
            let detail = "must not be used if x-kubernetes-embedded-resource is set";
            errors.forbidden(&at.field("additionalProperties"), detail);
        }
        if !preserve && !props.has("properties") {
            let detail = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
            errors.required(&at.field("properties"), detail);
        }
    } else if kind.is_empty() && !int_or_string && !preserve {
        errors.required(&at.field("type"), &format!("must not be empty {place}"));
    }
    if embedded || at.is_base() {
        for (name, expected) in [
            ("kind", "string"),
            ("apiVersion", "string"),
            ("metadata", "object"),
        ] {
            if let Some(found) = props.property(name).map(|property| property.text("type"))
                && found != expected
            {
                errors.invalid(
                    &at.field("properties").key(name).field("type"),
                    found,
                    &format!("must be {expected}"),
                );
            }
        }
    }
    if at.is_base() {
        root(props, at, errors);
    }
}

fn root(props: Props<'_>, at: &At<'_>, errors: &mut Errors) {
    if props.has("additionalProperties") {
        errors.forbidden(
            &at.field("additionalProperties"),
            "must not be used at the root",
        );
    }
    if let Some(kind) = props.optional_text("type").filter(|kind| *kind != "object") {
        errors.invalid(&at.field("type"), kind, "must be object at the root");
    }
    if let Some(metadata) = props.property("metadata")
        && !(metadata
            .keywords()
            .all(|keyword| matches!(keyword, "type" | "default" | "properties"))
            && metadata
                .named("properties")
                .all(|(name, _)| matches!(name, "name" | "generateName")))
    {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        errors.forbidden(&at.field("properties").key("metadata"), detail);
    }
}

/// Checks the pattern and the branches. The `anyOf` that spells out int-or-string may have types if it is the
/// schema's own (`typed_any_of`), or that of the first branch of its `allOf` (`typed_all_of`).
fn constraints(
    props: Props<'_>,
    typed_any_of: bool,
    typed_all_of: bool,
    at: &At<'_>,
    errors: &mut Errors,
) {
    let is_int_or_string =
        |any_of: &Value| *any_of == json!([{"type": "integer"}, {"type": "string"}]);
    for keyword in COMBINATORS {
        if keyword == "anyOf" && typed_any_of && props.get(keyword).is_some_and(is_int_or_string) {
            continue;
        }
        for (index, child) in props.schemas(keyword) {
            let typed = typed_all_of && keyword == "allOf" && index == 0;
            branch(child, typed, &at.field(keyword).index(index), errors);
        }
    }
    if let Some(child) = props.schema("not") {
        branch(child, false, &at.field("not"), errors);
    }
    if let Some(pattern) = props.optional_text("pattern")
        && let Err(error) = re2::check(pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.invalid(&at.field("pattern"), pattern, &detail);
    }
}

fn branch(props: Props<'_>, typed_any_of: bool, at: &At<'_>, errors: &mut Errors) {
    constraints(props, typed_any_of, false, at, errors);
    if let Some(items) = props.schema("items") {
        branch(items, false, &at.field("items"), errors);
    }
    for (name, property) in props.named("properties") {
        branch(property, false, &at.field("properties").key(name), errors);
    }
    for (keyword, absent) in NOT_IN_BRANCHES {
        if props.has(keyword) {
            errors.forbidden(
                &at.field(keyword),
                &format!("must be {absent} to be structural"),
            );
        }
    }
    if props
        .get("additionalProperties")
        .is_some_and(|value| value.as_bool() != Some(false))
    {
        errors.forbidden(
            &at.field("additionalProperties"),
            "must be undefined to be structural",
        );
    }
    if props.property("metadata").is_some() {
        errors.forbidden(
            &at.field("properties").key("metadata"),
            "must not be specified in a nested context",
        );
    }
}

/// The fields and items that the branches of `props` mention must be in `outer`. Kubernetes checks this only
/// for the branches of the root.
fn branches_are_specified(
    props: Props<'_>,
    outer: Props<'_>,
    at: &At<'_>,
    outer_at: &At<'_>,
    errors: &mut Errors,
) {
    if let Some(child) = props.schema("not") {
        is_specified(child, Some(outer), &at.field("not"), outer_at, errors);
    }
    for keyword in COMBINATORS {
        for (index, child) in props.schemas(keyword) {
            is_specified(
                child,
                Some(outer),
                &at.field(keyword).index(index),
                outer_at,
                errors,
            );
        }
    }
}

fn is_specified(
    props: Props<'_>,
    outer: Option<Props<'_>>,
    at: &At<'_>,
    outer_at: &At<'_>,
    errors: &mut Errors,
) {
    let Some(outer) = outer else {
        return errors.add(outer_at, |path| {
            FieldError::required(path, format!("because it is defined in {}", at.path()))
        });
    };
    branches_are_specified(props, outer, at, outer_at, errors);
    if let Some(items) = props.schema("items") {
        is_specified(
            items,
            outer.schema("items"),
            &at.field("items"),
            &outer_at.field("items"),
            errors,
        );
    }
    let (properties, outer_properties) = (at.field("properties"), outer_at.field("properties"));
    for (name, property) in props.named("properties") {
        is_specified(
            property,
            outer.property(name),
            &properties.key(name),
            &outer_properties.key(name),
            errors,
        );
    }
}
