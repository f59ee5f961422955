//! Validation of a definition, apart from the inside of its schemas.
//!
//! Kubernetes validates an internal form, in which a part that all versions share is a field of the spec. The paths
//! of the errors follow that form.

use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pintle_api::outbound::validation::{ca_bundle, client_config};
use pintle_api::table::format::{object_list, object_text, text};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::names::{dns1035_label, dns1123_subdomain};
use pintle_kube_types::validation::{immutable, invalid_each, one_of};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use pintle_structural::{DefinitionOptions, Structural, validate_definition};
use serde_json::{Value, json};

use super::condition::ESTABLISHED;
use super::{SCHEMA, approval};

const CA_BUNDLE: &str = "/spec/conversion/webhook/clientConfig/caBundle";
const MAX_SELECTABLE_FIELDS: usize = 8;
const MAX_WARNING_BYTES: usize = 256;
const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &[
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];
const REVIEW_VERSIONS: &[&str] = &["v1", "v1beta1"];

/// Validates a create, or an update of `old`.
pub(super) fn definition(new: &Object, old: Option<&Object>, errors: &mut ErrorList) {
    let spec = new.0.get("spec").unwrap_or(&Value::Null);
    let (group, plural) = (text(spec, "/group"), text(spec, "/names/plural"));
    for field in ["generateName", "name"] {
        if let Some(name) = new.str_at(&["metadata", field]).filter(|_| old.is_none())
            && name != format!("{plural}.{group}")
        {
            let rule = r#"must be spec.names.plural+"."+spec.group"#;
            errors.push(FieldError::invalid(
                &Path::new("metadata").child(field),
                name,
                rule,
            ));
        }
    }
    let path = Path::new("spec.group");
    if group.is_empty() {
        errors.push(FieldError::required(&path, ""));
    } else if !dns1123_subdomain(group).is_empty() {
        let why = dns1123_subdomain(group).join(",");
        errors.push(FieldError::invalid(&path, group, why));
    } else if !group.contains('.') {
        let rule = "should be a domain with at least one dot";
        errors.push(FieldError::invalid(&path, group, rule));
    }
    let (path, scope) = (Path::new("spec.scope"), spec["scope"].as_str());
    one_of(errors, &path, scope, &["Cluster", "Namespaced"]);

    let all = list(&spec["versions"]);
    versions(all, errors);
    let path = Path::new("spec.names");
    for field in ["plural", "singular", "kind", "listKind"] {
        if spec["names"][field].as_str().is_none_or(str::is_empty) {
            errors.push(FieldError::required(&path.child(field), ""));
        }
    }
    names(&spec["names"], &path, errors);
    let before = old.map_or(&[][..], |old| object_list(old, "/spec/versions"));
    schemas(all, before, errors);
    for (path, part, _) in parts(all, "subresources", "subresources") {
        if let Some(paths) = part.get("scale") {
            scale(paths, &path.child("scale"), errors);
        }
    }
    for (path, part, _) in parts(all, "additionalPrinterColumns", "additionalPrinterColumns") {
        for (i, it) in list(part).iter().enumerate() {
            column(it, &path.index(i), errors);
        }
    }
    for (path, part, owners) in parts(all, "selectableFields", "selectableFields") {
        for schema in owners.iter().filter_map(|it| it.pointer(SCHEMA)) {
            selectable_fields(list(part), &Structural::new(schema), &path, errors);
        }
    }
    conversion(&spec["conversion"], errors);
    if let Some(old) = old {
        update(new, old, errors);
    }
    stored_versions(object_list(new, "/status/storedVersions"), all, errors);
    approval::validate(new, old, errors);
    if spec["preserveUnknownFields"] == true {
        preserve_unknown_fields(spec, errors);
    }
}

pub(super) fn accepted_names(definition: &Object, errors: &mut ErrorList) {
    if let Some(accepted) = definition.pointer("/status/acceptedNames") {
        names(accepted, &Path::new("status.acceptedNames"), errors);
    }
}

/// Why the CA bundle of the conversion webhook is unusable.
pub(super) fn ca_bundle_error(definition: &Object) -> Option<String> {
    ca_bundle(&STANDARD.decode(object_text(definition, CA_BUNDLE)).ok()?).err()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The values of a field of the versions, each with its path and the versions that have it.
fn parts<'a>(
    versions: &'a [Value],
    field: &str,
    shared: &str,
) -> Vec<(Path, &'a Value, &'a [Value])> {
    if let [first, others @ ..] = versions
        && others.iter().all(|other| other[field] == first[field])
    {
        let part = first.get(field);
        let part = part.map(|part| (Path::new("spec").child(shared), part, versions));
        return part.into_iter().collect();
    }
    let own = |(i, version): (usize, &'a Value)| {
        let path = Path::new("spec.versions").index(i).child(field);
        Some((path, version.get(field)?, &versions[i..=i]))
    };
    versions.iter().enumerate().filter_map(own).collect()
}

/// Refuses a name unless `checked`, its form without capitals, is a DNS-1035 label.
fn label(name: &str, checked: &str, hint: &str, path: &Path, errors: &mut ErrorList) {
    let faults = dns1035_label(checked);
    if !faults.is_empty() {
        let why = format!("{hint}{}", faults.join(","));
        errors.push(FieldError::invalid(path, name, why));
    }
}

fn names(names: &Value, path: &Path, errors: &mut ErrorList) {
    let given = |field: &str| names[field].as_str().filter(|name| !name.is_empty());
    for field in ["plural", "singular"] {
        if let Some(name) = given(field) {
            label(name, name, "", &path.child(field), errors);
        }
    }
    for field in ["kind", "listKind"] {
        if let Some(name) = given(field) {
            let hint = "may have mixed case, but should otherwise match: ";
            label(
                name,
                &name.to_ascii_lowercase(),
                hint,
                &path.child(field),
                errors,
            );
        }
    }
    for field in ["shortNames", "categories"] {
        for (i, name) in list(&names[field]).iter().enumerate() {
            let name = text(name, "");
            label(name, name, "", &path.child(field).index(i), errors);
        }
    }
    if let Some(kind) = given("kind").filter(|kind| given("listKind") == Some(kind)) {
        let rule = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(&path.child("listKind"), kind, rule));
    }
}

fn versions(versions: &[Value], errors: &mut ErrorList) {
    let path = Path::new("spec.versions");
    for (i, version) in versions.iter().enumerate() {
        let (path, name) = (path.index(i), text(version, "/name"));
        if version.pointer(SCHEMA).is_none() {
            let path = path.child("schema.openAPIV3Schema");
            errors.push(FieldError::required(&path, ""));
        }
        label(name, name, "", &path.child("name"), errors);
        if i == 0 && !name.is_empty() {
            label(name, name, "", &Path::new("spec.version"), errors);
        }
        if let Some(warning) = version["deprecationWarning"].as_str() {
            let faults = deprecation_warning(warning, version["deprecated"] == true);
            invalid_each(errors, &path.child("deprecationWarning"), warning, faults);
        }
    }
    let mut refuse = |rule: &str| {
        let brief = |it: &Value| json!({"name": it["name"], "served": it["served"], "storage": it["storage"]});
        let shown: Value = versions.iter().map(brief).collect();
        errors.push(FieldError::invalid(&path, shown, rule));
    };
    let unique: HashSet<&str> = versions.iter().map(|it| text(it, "/name")).collect();
    if unique.len() < versions.len() {
        refuse("must contain unique version names");
    }
    if versions.iter().filter(|it| it["storage"] == true).count() != 1 {
        refuse("must have exactly one version marked as storage version");
    }
}

fn deprecation_warning(warning: &str, deprecated: bool) -> Vec<String> {
    if !deprecated {
        return vec!["can only be set for deprecated versions".to_owned()];
    }
    let mut faults = Vec::new();
    if warning.len() > MAX_WARNING_BYTES {
        faults.push(format!("must be <= {MAX_WARNING_BYTES} characters long"));
    }
    if warning.is_empty() {
        faults.push("must not be an empty string".to_owned());
    }
    // Beyond ASCII and after the first character, Rust escapes what Go calls not printable.
    let is_printable = |c: char| {
        matches!(c, ' '..='~') || (!c.is_ascii() && format!(" {c}").escape_debug().count() == 2)
    };
    if let Some(i) = warning.find(|c| !is_printable(c)) {
        faults.push(format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {i}"
        ));
    }
    faults
}

fn schemas(versions: &[Value], before: &[Value], errors: &mut ErrorList) {
    let has_status = |version: &Value| version.pointer("/subresources/status").is_some();
    let before: HashMap<_, _> = before
        .iter()
        .rev()
        .map(|old| (&old["schema"], old))
        .collect();
    for (path, part, owners) in parts(versions, "schema", "validation") {
        let Some(schema) = part.get("openAPIV3Schema") else {
            continue;
        };
        let same = before.get(part).copied();
        let status_enabled = owners.iter().any(has_status);
        // It passed these checks when it was stored, and compiling its rules again is most of an update's cost.
        if same.is_some_and(|old| has_status(old) || !status_enabled) {
            continue;
        }
        let options = DefinitionOptions {
            status_enabled,
            unchanged: same.is_some(),
        };
        validate_definition(schema, &path.child("openAPIV3Schema"), options, errors);
    }
}

/// Whether a path is given and starts with a dot.
fn json_path(value: &str, path: &Path, errors: &mut ErrorList) -> bool {
    if value.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if !value.starts_with('.') {
        let rule = "must be a simple json path starting with .";
        errors.push(FieldError::invalid(path, value, rule));
    }
    value.starts_with('.')
}

fn scale(scale: &Value, path: &Path, errors: &mut ErrorList) {
    for (field, roots, place) in [
        ("specReplicasPath", &[".spec."][..], ".spec"),
        ("statusReplicasPath", &[".status."], ".status"),
        (
            "labelSelectorPath",
            &[".spec.", ".status."],
            "either .spec or .status",
        ),
    ] {
        let (path, value) = (path.child(field), text(&scale[field], ""));
        let is_omitted = field == "labelSelectorPath" && value.is_empty();
        if !is_omitted
            && json_path(value, &path, errors)
            && !roots.iter().any(|root| value.starts_with(root))
        {
            let rule = format!("should be a json path under {place}");
            errors.push(FieldError::invalid(&path, value, rule));
        }
    }
}

fn column(column: &Value, path: &Path, errors: &mut ErrorList) {
    let rule = |choices: &[&str]| format!("must be one of {}", choices.join(","));
    if text(column, "/name").is_empty() {
        errors.push(FieldError::required(&path.child("name"), ""));
    }
    if text(column, "/type").is_empty() {
        errors.push(FieldError::required(
            &path.child("type"),
            rule(COLUMN_TYPES),
        ));
    }
    for (field, choices) in [("type", COLUMN_TYPES), ("format", COLUMN_FORMATS)] {
        let value = text(&column[field], "");
        if !value.is_empty() && !choices.contains(&value) {
            errors.push(FieldError::invalid(
                &path.child(field),
                value,
                rule(choices),
            ));
        }
    }
    json_path(text(column, "/jsonPath"), &path.child("JSONPath"), errors);
}

fn selectable_fields(fields: &[Value], schema: &Structural, path: &Path, errors: &mut ErrorList) {
    let mut unique = HashSet::new();
    for (i, field) in fields.iter().enumerate() {
        let (path, value) = (path.index(i).child("jsonPath"), text(field, "/jsonPath"));
        if value.is_empty() {
            errors.push(FieldError::required(&path, ""));
            continue;
        }
        let mut refuse = |why: &str| errors.push(FieldError::invalid(&path, value, why));
        let found = match schema.field(value) {
            Ok(found) => found,
            Err(error) => {
                refuse(&format!("is an invalid path: {error}"));
                continue;
            }
        };
        if found.path.as_str().split(['.', '[']).next() == Some("metadata") {
            refuse("must not point to fields in metadata");
        }
        if !matches!(found.type_name, "string" | "boolean" | "integer") {
            refuse(
                "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.",
            );
        }
        if !unique.insert(found.path.to_string()) {
            errors.push(FieldError::duplicate(&path, value));
        }
    }
    if unique.len() > MAX_SELECTABLE_FIELDS {
        errors.push(FieldError::too_many(
            path,
            unique.len(),
            MAX_SELECTABLE_FIELDS,
        ));
    }
}

fn conversion(conversion: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.conversion");
    let strategy = conversion["strategy"].as_str();
    one_of(
        errors,
        &path.child("strategy"),
        strategy,
        &["None", "Webhook"],
    );
    let config = conversion.pointer("/webhook/clientConfig");
    let versions = &conversion["webhook"]["conversionReviewVersions"];
    let config_path = path.child("webhookClientConfig");
    let path = path.child("conversionReviewVersions");
    if strategy != Some("Webhook") {
        let rule = "should not be set when strategy is not set to Webhook";
        if config.is_some() {
            errors.push(FieldError::forbidden(&config_path, rule));
        }
        if !list(versions).is_empty() {
            errors.push(FieldError::forbidden(&path, rule));
        }
        return;
    }
    if let Some(config) = config {
        client_config(config, &config_path, errors);
    } else {
        let rule = "required when strategy is set to Webhook";
        errors.push(FieldError::required(&config_path, rule));
    }
    let mut seen = HashSet::new();
    for (i, version) in list(versions).iter().enumerate() {
        let version = text(version, "");
        let faults = if seen.insert(version) {
            dns1035_label(version)
        } else {
            vec!["duplicate version".to_owned()]
        };
        invalid_each(errors, &path.index(i), version, faults);
    }
    if seen.is_empty() {
        errors.push(FieldError::required(&path, ""));
    } else if !REVIEW_VERSIONS.iter().any(|known| seen.contains(known)) {
        let rule = format!(
            "must include at least one of {}",
            REVIEW_VERSIONS.join(", ")
        );
        errors.push(FieldError::invalid(&path, versions, rule));
    }
}

fn update(new: &Object, old: &Object, errors: &mut ErrorList) {
    let is_established = old.has_condition(ESTABLISHED);
    // Until then the bundle may be a placeholder that a CA injector replaces.
    if is_established
        && ca_bundle_error(old).is_none()
        && let Some(why) = ca_bundle_error(new)
    {
        let path = Path::new("spec.conversion.webhookClientConfig.caBundle");
        errors.push(FieldError::invalid(&path, new.pointer(CA_BUNDLE), why));
    }
    for (field, is_fixed) in [
        (&["spec", "scope"][..], is_established),
        (&["spec", "names", "kind"], is_established),
        (&["spec", "group"], true),
        (&["spec", "names", "plural"], true),
    ] {
        if is_fixed {
            let path = Path::new(&field.join("."));
            immutable(errors, &path, &new.str_at(field), &old.str_at(field));
        }
    }
}

fn stored_versions(stored: &[Value], versions: &[Value], errors: &mut ErrorList) {
    let path = Path::new("status.storedVersions");
    if stored.is_empty() {
        let rule = "must have at least one stored version";
        return errors.push(FieldError::invalid(&path, Value::Null, rule));
    }
    let stored_names: HashSet<&str> = stored.iter().map(|it| text(it, "")).collect();
    for version in versions.iter().filter(|it| it["storage"] == true) {
        let name = text(version, "/name");
        if !stored_names.contains(name) {
            let rule = format!("must have the storage version {name}");
            errors.push(FieldError::invalid(&path, stored, rule));
            // The error quotes the whole list, and a second storage version is refused anyway.
            break;
        }
    }
    let defined: HashSet<&str> = versions.iter().map(|it| text(it, "/name")).collect();
    for (i, name) in stored.iter().map(|it| text(it, "")).enumerate() {
        if !defined.contains(name) {
            let rule = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.push(FieldError::invalid(&path.index(i), name, rule));
        }
    }
}

/// Only a definition that was created through `v1beta1` may set it, and Pintle never served that version.
fn preserve_unknown_fields(spec: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.preserveUnknownFields");
    let strategy = text(spec, "/conversion/strategy");
    if strategy != "None" {
        let rule = "must be None if spec.preserveUnknownFields is true";
        let path = Path::new("spec.conversion.strategy");
        errors.push(FieldError::invalid(&path, strategy, rule));
    }
    let rule = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
    errors.push(FieldError::invalid(&path, true, rule));
}
