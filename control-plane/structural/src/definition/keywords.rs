//! The keywords that a CRD may not use or combine, and the `x-kubernetes-*` extensions.

use std::collections::HashSet;

use pintle_kube_types::FieldError;
use serde_json::Value;

use super::rules::{Placement, RuleChecker};
use super::{DefinitionOptions, expect_keyword};
use crate::field_path;
use crate::node::{Kind, Node, is_meta_field};
use crate::props::{COMBINATORS, Props};
use crate::report::{At, Errors};

const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const REASONS: [&str; 4] = [
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// Rules are compiled only with `options`.
pub(super) fn validate(
    props: Props<'_>,
    node: &Node,
    at: &At<'_>,
    options: Option<DefinitionOptions>,
    errors: &mut Errors,
) {
    let rules = options.map(|options| RuleChecker::new(!options.unchanged));
    let mut checker = Checker { errors, rules };
    let placement = Placement {
        cardinality: Some(1),
        uncorrelatable: None,
    };
    checker.schema(
        props,
        Some(node),
        Scope {
            in_meta: false,
            no_defaults: None,
            placement,
        },
        at,
    );
    if let Some(rules) = checker.rules {
        errors.append(rules.finish(at));
    }
}

/// What a schema inherits from those around it.
#[derive(Clone, Copy)]
struct Scope<'a> {
    in_meta: bool,
    /// Where defaults are forbidden, in two parts of an error's text.
    no_defaults: Option<(&'static str, &'a str)>,
    placement: Placement<'a>,
}

struct Checker<'e> {
    errors: &'e mut Errors,
    rules: Option<RuleChecker>,
}

impl Checker<'_> {
    /// `node` is the compiled schema, except in a branch.
    fn schema(&mut self, props: Props<'_>, node: Option<&Node>, scope: Scope<'_>, at: &At<'_>) {
        let before = self.errors.count;
        forbidden(props, scope, at, self.errors);
        self.children(props, node, scope, at);
        extensions(props, at, self.errors);
        for (index, rule) in props.schemas("x-kubernetes-validations") {
            rule_fields(
                rule,
                node,
                &at.field("x-kubernetes-validations").index(index),
                self.errors,
            );
        }
        // An invalid schema would make the errors of its rules misleading.
        if let (Some(rules), Some(node)) = (&mut self.rules, node)
            && self.errors.count == before
        {
            rules.schema(props, node, scope.placement, at);
        }
    }

    fn children<'a>(
        &mut self,
        props: Props<'a>,
        node: Option<&Node>,
        mut scope: Scope<'a>,
        at: &'a At<'a>,
    ) {
        scope.placement.cardinality = scope
            .placement
            .cardinality
            .zip(max_children(props))
            .map(|(outer, own)| outer.saturating_mul(own));
        if let Some(values) = props.schema("additionalProperties") {
            let mut scope = scope;
            if scope.in_meta {
                scope.no_defaults =
                    Some(("inside additionalProperties applying to object", "metadata"));
            }
            let node = node.and_then(|node| node.values.as_deref());
            self.schema(values, node, scope, &at.field("additionalProperties"));
        }
        for (name, property) in props.named("properties") {
            let mut scope = scope;
            if is_meta_field(name) && at.is_base() {
                (scope.in_meta, scope.no_defaults) = (true, Some(("in top-level", name)));
            } else if is_meta_field(name) && props.flag("x-kubernetes-embedded-resource") {
                scope.in_meta = true;
            }
            let node = node.and_then(|node| node.property(name));
            self.schema(property, node, scope, &at.field("properties").key(name));
        }
        if let Some(branch) = props.schema("not") {
            self.schema(branch, None, scope, &at.field("not"));
        }
        for keyword in COMBINATORS.into_iter().chain(["items"]) {
            for (index, branch) in props.schemas(keyword) {
                self.schema(branch, None, scope, &at.field(keyword).index(index));
            }
        }
        for keyword in ["definitions", "dependencies"] {
            for (name, child) in props.named(keyword) {
                self.schema(child, None, scope, &at.field(keyword).key(name));
            }
        }
        if let Some(items) = props.schema("items") {
            if props.text(LIST_TYPE) != "map" {
                scope.placement.uncorrelatable.get_or_insert(at);
            }
            let node = node.and_then(|node| node.items.as_deref());
            self.schema(items, node, scope, &at.field("items"));
        }
    }
}

/// How many values each schema directly below this one describes, if that is bounded.
fn max_children(props: Props<'_>) -> Option<u64> {
    let keyword = match props.text("type") {
        "array" => "maxItems",
        "object" if props.has("additionalProperties") => "maxProperties",
        _ => return Some(1),
    };
    props.get(keyword).map(|max| max.as_u64().unwrap_or(0))
}

fn one_of(props: Props<'_>, keyword: &str, supported: &[&str], at: &At<'_>, errors: &mut Errors) {
    if let Some(found) = props
        .optional_text(keyword)
        .filter(|found| !supported.contains(found))
    {
        errors.add(&at.field(keyword), |path| {
            FieldError::not_supported(path, found, supported)
        });
    }
}

fn forbidden(props: Props<'_>, scope: Scope<'_>, at: &At<'_>, errors: &mut Errors) {
    one_of(props, "type", &Kind::NAMED.map(Kind::name), at, errors);
    if let Some((place, field)) = scope.no_defaults.filter(|_| props.has("default")) {
        errors.forbidden(
            &at.field("default"),
            &format!("must not be set {place} {field}"),
        );
    }
    for keyword in [
        "id",
        "additionalItems",
        "patternProperties",
        "definitions",
        "dependencies",
        "$ref",
    ] {
        if props.has(keyword) {
            errors.forbidden(&at.field(keyword), &format!("{keyword} is not supported"));
        }
    }
    let mut forbid = |keyword, applies, detail| {
        if applies {
            errors.forbidden(&at.field(keyword), detail);
        }
    };
    forbid(
        "type",
        props.text("type") == "null",
        "type cannot be set to null, use nullable as an alternative",
    );
    forbid(
        "items",
        !props.list("items").is_empty(),
        "items must be a schema object and not an array",
    );
    forbid(
        "x-kubernetes-embedded-resource",
        scope.in_meta && props.flag("x-kubernetes-embedded-resource"),
        "must not be used inside of resource meta",
    );
    forbid(
        "uniqueItems",
        props.flag("uniqueItems"),
        "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
    );
    forbid(
        "additionalProperties",
        props.has("properties")
            && props.has("additionalProperties")
            && !props.flag("additionalProperties"),
        "additionalProperties and properties are mutual exclusive",
    );
}

fn extensions(props: Props<'_>, at: &At<'_>, errors: &mut Errors) {
    if props.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(false)) {
        errors.invalid(
            &at.field("x-kubernetes-preserve-unknown-fields"),
            false,
            "must be true or undefined",
        );
    }
    if props.has(MAP_TYPE) {
        expect_keyword(
            props,
            "type",
            "object",
            "x-kubernetes-map-type is specified",
            at,
            errors,
        );
    }
    one_of(props, MAP_TYPE, &["atomic", "granular"], at, errors);
    if props.has(LIST_TYPE) {
        expect_keyword(
            props,
            "type",
            "array",
            "x-kubernetes-list-type is specified",
            at,
            errors,
        );
    }
    one_of(props, LIST_TYPE, &["atomic", "set", "map"], at, errors);
    if props.has(MAP_KEYS) {
        expect_keyword(
            props,
            LIST_TYPE,
            "map",
            "x-kubernetes-list-map-keys is non-empty",
            at,
            errors,
        );
    }
    let list_type = props.text(LIST_TYPE);
    match list_type {
        "set" => set_list(props, at, errors),
        "map" => map_list(props, at, errors),
        _ => return,
    }
    if props
        .schema("items")
        .is_some_and(|items| items.flag("nullable"))
    {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        errors.forbidden(&at.field("items").field("nullable"), &detail);
    }
}

fn set_list(props: Props<'_>, at: &At<'_>, errors: &mut Errors) {
    let Some(items) = props
        .schema("items")
        .filter(|_| props.text("type") == "array")
    else {
        return;
    };
    let keyword = match items.text("type") {
        "array"
            if items
                .optional_text(LIST_TYPE)
                .is_some_and(|found| found != "atomic") =>
        {
            LIST_TYPE
        }
        "object" if items.text(MAP_TYPE) != "atomic" => MAP_TYPE,
        _ => return,
    };
    let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
    errors.invalid(
        &at.field("items").field(keyword),
        items.get(keyword),
        detail,
    );
}

fn map_list(props: Props<'_>, at: &At<'_>, errors: &mut Errors) {
    let (keys, keys_at, items_at) = (props.list(MAP_KEYS), at.field(MAP_KEYS), at.field("items"));
    if keys.is_empty() {
        errors.required(
            &keys_at,
            "must not be empty if x-kubernetes-list-type is map",
        );
    }
    let Some(items) = props.schema("items") else {
        return match props.get("items") {
            None => errors.required(
                &items_at,
                "must have a schema if x-kubernetes-list-type is map",
            ),
            Some(list) => errors.invalid(
                &items_at,
                list,
                "must only have a single schema if x-kubernetes-list-type is map",
            ),
        };
    };
    let kind = items.text("type");
    if kind != "object" {
        errors.invalid(
            &items_at.field("type"),
            kind,
            "must be object if parent array's x-kubernetes-list-type is map",
        );
    }
    let required: HashSet<&str> = items.texts("required").collect();
    let (mut seen, properties_at) = (HashSet::new(), items_at.field("properties"));
    for name in props.texts(MAP_KEYS) {
        let (key, at) = (items.property(name), properties_at.key(name));
        if kind == "object" {
            match key.map(|key| key.text("type")) {
                None => errors.invalid(
                    &keys_at,
                    keys,
                    "entries must all be names of item properties",
                ),
                Some("array" | "object") => {
                    let detail =
                        "must be a scalar type if parent array's x-kubernetes-list-type is map";
                    errors.invalid(&at.field("type"), kind, detail);
                }
                Some(_) => {}
            }
            if !seen.insert(name) {
                errors.invalid(&keys_at, keys, "must not contain duplicate entries");
            }
        }
        if key.is_some_and(|key| !key.has("default")) && !required.contains(name) {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&at.field("default"), detail);
        }
        if key.is_some_and(|key| key.flag("nullable")) {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.forbidden(&at.field("nullable"), detail);
        }
    }
}

/// What can be checked of a rule without compiling it.
fn rule_fields(rule: Props<'_>, node: Option<&Node>, at: &At<'_>, errors: &mut Errors) {
    const NON_EMPTY: &str = "must be non-empty if specified";
    const ONE_LINE: &str = "must not contain line breaks";
    let is_blank = |field| rule.has(field) && rule.text(field).trim().is_empty();
    let has_breaks = |text: &str| text.contains(['\n', '\r']);
    let (expression, message) = (rule.text("rule").trim(), rule.text("message"));
    if expression.is_empty() {
        errors.required(&at.field("rule"), "rule is not specified");
    } else if is_blank("message") {
        errors.invalid(&at.field("message"), message, NON_EMPTY);
    } else if has_breaks(message.trim()) {
        errors.invalid(&at.field("message"), message, ONE_LINE);
    } else if has_breaks(expression) && message.is_empty() {
        errors.required(
            &at.field("message"),
            "message must be specified if rule contains line breaks",
        );
    }
    if is_blank("messageExpression") {
        errors.required(
            &at.field("messageExpression"),
            "messageExpression must be non-empty if specified",
        );
    }
    one_of(rule, "reason", &REASONS, at, errors);
    let path = rule.text("fieldPath");
    let is_valid = node.is_none_or(|node| field_path::resolve(node, path, true).is_ok());
    for (failed, detail) in [
        (is_blank("fieldPath"), NON_EMPTY),
        (has_breaks(path), ONE_LINE),
        (!is_valid, "must be a valid path"),
    ] {
        if failed {
            errors.invalid(&at.field("fieldPath"), path, detail);
        }
    }
}
