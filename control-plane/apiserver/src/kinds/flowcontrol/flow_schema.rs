//! The FlowSchema kind.

use k8s_openapi::api::flowcontrol::v1::FlowSchema;
use pintle_api::flow_control::defaults::{EXEMPT, mandatory_schemas};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::format::object_number;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::default_nonzero;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{invalid_each, one_of_if_set, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

const VERBS: [&str; 9] = [
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];
/// Each kind of subject with its field.
const SUBJECTS: [(&str, &str); 3] = [
    ("Group", "group"),
    ("ServiceAccount", "serviceAccount"),
    ("User", "user"),
];

pub(crate) fn resource() -> Resource {
    Resource::of::<FlowSchema>(FlowSchemaStrategy, TABLE)
        .with_status()
        .with_generation()
        .rows_sorted_by("/spec/matchingPrecedence")
}

struct FlowSchemaStrategy;

impl Strategy for FlowSchemaStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        default_nonzero(object_entry(root, "spec"), "matchingPrecedence", 1000);
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return super::validate_status(new, errors);
        }
        validate_spec(new, errors);
        super::validate_mandatory(new, &mandatory_schemas(), errors);
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        super::prepare_status(new, old);
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        super::RESET_BY_STATUS
    }
}

fn validate_spec(object: &Object, errors: &mut ErrorList) {
    let (spec, path) = (at(object, "/spec"), Path::new("spec"));
    let precedence = object_number(object, "/spec/matchingPrecedence");
    let fault = match precedence {
        ..=0 => Some("must be a positive value"),
        1 if object.name() != Some(EXEMPT) => {
            Some("only the schema named 'exempt' may have matchingPrecedence 1")
        }
        10_001.. => Some("must not be greater than 10000"),
        _ => None,
    };
    if let Some(fault) = fault {
        errors.push(FieldError::invalid(
            &path.child("matchingPrecedence"),
            precedence,
            fault,
        ));
    }
    let method = spec.get("distinguisherMethod").map(|it| text(&it["type"]));
    one_of_if_set(
        errors,
        &path.child("distinguisherMethod.type"),
        method,
        &["ByNamespace", "ByUser"],
    );
    let level = path.child("priorityLevelConfiguration.name");
    match text(&spec["priorityLevelConfiguration"]["name"]) {
        "" => errors.push(FieldError::required(
            &level,
            "must reference a priority level",
        )),
        name => invalid_each(errors, &level, name, names::dns1123_subdomain(name)),
    }
    each(spec, &path, "rules", errors, validate_rule);
}

fn each(
    parent: &Value,
    path: &Path,
    field: &str,
    errors: &mut ErrorList,
    rule: fn(&Value, &Path, &mut ErrorList),
) {
    for (index, item) in items(&parent[field]).iter().enumerate() {
        rule(item, &path.child(field).index(index), errors);
    }
}

fn validate_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let lacks = |field: &str| items(&rule[field]).is_empty();
    if lacks("subjects") {
        errors.push(FieldError::required(
            &path.child("subjects"),
            "subjects must contain at least one value",
        ));
    }
    each(rule, path, "subjects", errors, validate_subject);
    if lacks("resourceRules") && lacks("nonResourceRules") {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(path, detail));
    }
    each(rule, path, "resourceRules", errors, validate_resource_rule);
    each(rule, path, "nonResourceRules", errors, validate_path_rule);
}

fn validate_subject(subject: &Value, path: &Path, errors: &mut ErrorList) {
    let (chosen, kinds) = (text(&subject["kind"]), SUBJECTS.map(|it| it.0));
    if !kinds.contains(&chosen) {
        return errors.push(FieldError::not_supported(
            &path.child("kind"),
            chosen,
            &kinds,
        ));
    }
    for (kind, field) in SUBJECTS {
        let path = path.child(field);
        match (subject.get(field), kind == chosen) {
            (None, false) => {}
            (Some(_), false) => {
                let detail = format!("{field} is forbidden when subject kind is not '{kind}'");
                errors.push(FieldError::forbidden(&path, detail));
            }
            (None, true) => {
                let detail = format!("{field} is required when subject kind is '{kind}'");
                errors.push(FieldError::required(&path, detail));
            }
            (Some(account), true) if kind == "ServiceAccount" => {
                let (name, namespace) = (text(&account["name"]), path.child("namespace"));
                if name != "*" {
                    required_name(errors, &path.child("name"), name, names::dns1123_subdomain);
                }
                match text(&account["namespace"]) {
                    "" => errors.push(FieldError::required(
                        &namespace,
                        "must specify namespace for service account",
                    )),
                    name => invalid_each(errors, &namespace, name, names::dns1123_label(name)),
                }
            }
            (Some(named), true) => {
                required_name(errors, &path.child("name"), text(&named["name"]), |_| {
                    Vec::new()
                });
            }
        }
    }
}

/// Checks a list that is either `["*"]` or names, and returns the names. `missing` is the error for an empty one.
fn names_in<'a>(
    rule: &'a Value,
    path: &Path,
    (field, noun): (&str, &str),
    missing: Option<&str>,
    errors: &mut ErrorList,
) -> Vec<&'a str> {
    let list: Vec<_> = items(&rule[field]).iter().map(text).collect();
    if let Some(detail) = missing.filter(|_| list.is_empty()) {
        errors.push(FieldError::required(&path.child(field), detail));
    }
    if !list.contains(&"*") {
        return list;
    }
    if list.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {noun}");
        errors.push(FieldError::invalid(&path.child(field), list, detail));
    }
    Vec::new()
}

fn validate_verbs(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let missing = Some("verbs must contain at least one value");
    let verbs = names_in(rule, path, ("verbs", "verbs"), missing, errors);
    if !verbs.iter().all(|verb| VERBS.contains(verb)) {
        errors.push(FieldError::not_supported(
            &path.child("verbs"),
            verbs,
            &VERBS,
        ));
    }
}

fn validate_resource_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    validate_verbs(rule, path, errors);
    let missing = Some("resource rules must supply at least one api group");
    names_in(rule, path, ("apiGroups", "api groups"), missing, errors);
    let missing = Some("resource rules must supply at least one resource");
    names_in(rule, path, ("resources", "resources"), missing, errors);
    let missing = (rule["clusterScope"] != true)
        .then_some("resource rules that are not cluster scoped must supply at least one namespace");
    let namespaces = names_in(rule, path, ("namespaces", "namespaces"), missing, errors);
    for (index, name) in namespaces.into_iter().enumerate() {
        for fault in names::dns1123_label(name) {
            let detail =
                format!("each member of this list must be '*' or a DNS-1123 label; {fault}");
            errors.push(FieldError::invalid(
                &path.child("namespaces").index(index),
                name,
                detail,
            ));
        }
    }
}

fn validate_path_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    validate_verbs(rule, path, errors);
    let missing = Some("nonResourceURLs must contain at least one value");
    let urls = names_in(
        rule,
        path,
        ("nonResourceURLs", "non-resource URLs"),
        missing,
        errors,
    );
    for (index, url) in urls.into_iter().enumerate() {
        let fault = match url {
            "" => "must not be empty",
            _ if !url.starts_with('/') => "must start with slash",
            _ if url.contains(' ') => "must not contain white-space",
            _ if url.contains("//") => "must not contain double slash",
            _ if url.strip_suffix("/*").unwrap_or(url).contains('*') => {
                "wildcard can only do suffix matching"
            }
            _ => continue,
        };
        errors.push(FieldError::invalid(
            &path.child("nonResourceURLs").index(index),
            url,
            fault,
        ));
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column(
        "PriorityLevel",
        "string",
        "Priority level of the matching requests.",
    )
    .text("/spec/priorityLevelConfiguration/name"),
    column(
        "MatchingPrecedence",
        "string",
        "The lowest matching schema applies.",
    )
    .number("/spec/matchingPrecedence"),
    column(
        "DistinguisherMethod",
        "string",
        "Flow distinguisher method.",
    )
    .text_or("/spec/distinguisherMethod/type", "<none>"),
    AGE,
    column(
        "MissingPL",
        "string",
        "Whether the priority level is missing.",
    )
    .with(dangling),
];

fn dangling(object: &Object) -> Value {
    let dangling = object.condition("Dangling");
    dangling.map_or("?", Value::status).into()
}
