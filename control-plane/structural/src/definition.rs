//! Validation of an `openAPIV3Schema` itself, when its CRD is written.
//!
//! Kubernetes relaxes several of these checks on an update if the old CRD violates them, for CRDs that were
//! created through `v1beta1`. Every CRD that Pintle has stored passed them, so those exceptions cannot apply.

use pintle_kube_types::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::formats::Format;
use crate::node::{Kind, Node};
use crate::props::Props;
use crate::report::{At, Errors, MAX_ERRORS};

mod defaults;
mod keywords;
mod rules;
mod structure;

/// The keywords that the root may have with the status subresource, and their names in Go.
const ROOT_KEYWORDS: [(&str, &str); 22] = [
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    (
        "x-kubernetes-preserve-unknown-fields",
        "XPreserveUnknownFields",
    ),
    ("x-kubernetes-validations", "XValidations"),
];

/// What validation of a schema needs to know about the rest of its CRD.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefinitionOptions {
    /// The status subresource is enabled, which restricts the keywords at the root.
    pub status_enabled: bool,
    /// An update leaves this version's schema unchanged, which lifts the cost limit of each rule.
    pub unchanged: bool,
}

/// Validates a normalised `openAPIV3Schema`. `path` is that of the schema itself:
/// `spec.validation.openAPIV3Schema` if all versions have the same one, otherwise
/// `spec.versions[0].schema.openAPIV3Schema`.
pub fn validate_definition(
    schema: &Value,
    path: &Path,
    options: DefinitionOptions,
    errors: &mut ErrorList,
) {
    let (props, at) = (Props(schema), At::Base(Some(path)));
    let mut found = Errors::default();
    if options.status_enabled {
        root_with_status(props, &at, &mut found);
    }
    if props.flag("nullable") {
        found.forbidden(&at.field("nullable"), "nullable cannot be true at the root");
    }
    let node = Node::root(schema);
    let unsupported = structure::unsupported(props);
    let before = found.count;
    if unsupported.is_none() {
        found.append(structure::validate(props, &at));
        if found.count == before {
            defaults::validate(&node, &at, &mut found);
        }
    }
    let compile_rules = unsupported.is_none() && found.count == before;
    keywords::validate(
        props,
        &node,
        &at,
        compile_rules.then_some(options),
        &mut found,
    );
    if let Some(detail) = unsupported.filter(|_| found.count == 0) {
        found.invalid(&at, "", &detail);
    }
    errors.extend(found.into_list());
}

fn root_with_status(props: Props<'_>, at: &At<'_>, errors: &mut Errors) {
    let kind = props.text("type");
    if !matches!(kind, "" | "object") {
        let detail = r#"only "object" is allowed as the type at the root of the schema if the status subresource is enabled"#;
        errors.invalid(&at.field("type"), kind, detail);
    } else if !props
        .keywords()
        .all(|keyword| ROOT_KEYWORDS.iter().any(|(allowed, _)| *allowed == keyword))
    {
        let allowed = ROOT_KEYWORDS.map(|(_, name)| name).join(" ");
        let detail = format!(
            "only [{allowed}] fields are allowed at the root of the schema if the status subresource is enabled"
        );
        errors.add(at, |path| FieldError::invalid_omitted(path, detail));
    }
}

/// The formats that validation ignores, each once. Each is worth the warning `unrecognized format "NAME"`,
/// unless the CRD had it before the update.
pub fn unrecognized_formats(schema: &Value) -> Vec<String> {
    let mut formats = Vec::new();
    Props(schema).walk(&mut |props| {
        if let Some(name) = props.optional_text("format")
            && Format::of(Kind::of(props.text("type")), name).is_none()
            && formats.len() < MAX_ERRORS
            && !formats.iter().any(|other| other == name)
        {
            formats.push(name.to_owned());
        }
    });
    formats
}

/// Reports that `keyword` is absent or has another value than `expected`.
fn expect_keyword(
    props: Props<'_>,
    keyword: &str,
    expected: &str,
    condition: &str,
    at: &At<'_>,
    errors: &mut Errors,
) {
    let detail = || format!("must be {expected} if {condition}");
    match props.optional_text(keyword) {
        None => errors.required(&at.field(keyword), &detail()),
        Some(found) if found != expected => errors.invalid(&at.field(keyword), found, &detail()),
        Some(_) => {}
    }
}
