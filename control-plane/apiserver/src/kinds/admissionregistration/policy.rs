//! The ValidatingAdmissionPolicy and MutatingAdmissionPolicy kinds.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingAdmissionPolicy, MutatingAdmissionPolicySpec, Mutation, ParamKind,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec, Validation, Variable,
};
use pintle_api::admission::matching::validation as criteria;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, decode, keep_metadata};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default_absent, object_at};
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{invalid_each, meta, one_of, one_of_if_set};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

use crate::admission::expression::{Environment, Purpose, validate_conditions_in};

const MAX_AUDIT_ANNOTATIONS: usize = 20;
const MAX_VALUE_EXPRESSION_BYTES: usize = 5 * 1024;

pub(crate) fn validating_resource() -> Resource {
    Resource::of::<ValidatingAdmissionPolicy>(Phase::Validating, VALIDATING_TABLE)
        .category("api-extensions")
        .with_generation()
        .require_resource_version()
        .with_status()
}

pub(crate) fn mutating_resource() -> Resource {
    Resource::of::<MutatingAdmissionPolicy>(Phase::Mutating, MUTATING_TABLE)
        .category("api-extensions")
        .with_generation()
        .require_resource_version()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Validating,
    Mutating,
}

impl Strategy for Phase {
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        super::name::validate(name, prefix)
    }

    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        default_absent(spec, "failurePolicy", "Fail");
        if let Some(constraints) = object_at(spec, "matchConstraints") {
            criteria::defaults(constraints);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return validate_status(new, errors);
        }
        let (constraints, path) = (at(new, "/spec/matchConstraints"), Path::new("spec"));
        if *self == Self::Validating {
            if let Some(policy) = decode::<ValidatingAdmissionPolicy>(new, errors) {
                let spec = policy.spec.unwrap_or_default();
                let name = new.name().unwrap_or_default();
                validate_validating(name, &spec, constraints, &path, errors);
            }
        } else if let Some(policy) = decode::<MutatingAdmissionPolicy>(new, errors) {
            let spec = policy.spec.unwrap_or_default();
            validate_mutating(&spec, constraints, &path, errors);
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        if *self == Self::Validating {
            object.0.insert("status".to_owned(), json!({}));
        }
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
            keep_metadata(new, old, field);
        }
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["spec"], &["metadata"]]
    }
}

/// The fields that both kinds have.
struct Shared<'a> {
    failure_policy: Option<&'a str>,
    param_kind: Option<&'a ParamKind>,
    /// As JSON, because webhooks and bindings share the rules for these.
    constraints: &'a Value,
    conditions: &'a [MatchCondition],
    variables: &'a [Variable],
}

/// Returns the environment of the policy's other expressions.
fn validate_shared(spec: &Shared<'_>, path: &Path, errors: &mut ErrorList) -> Environment {
    let supported = ["Fail", "Ignore"];
    one_of_if_set(
        errors,
        &path.child("failurePolicy"),
        spec.failure_policy,
        &supported,
    );
    if let Some(kind) = spec.param_kind {
        validate_param_kind(kind, &path.child("paramKind"), errors);
    }
    let (constraints, at) = (spec.constraints, path.child("matchConstraints"));
    criteria::match_resources(constraints, &at, errors);
    if constraints.is_null() {
        errors.push(FieldError::required(&at, ""));
    } else if items(&constraints["resourceRules"]).is_empty() {
        errors.push(FieldError::required(&at.child("resourceRules"), ""));
    }

    let mut environment = Environment::new(spec.param_kind.is_some());
    let conditions = spec.conditions.iter();
    let conditions = conditions.map(|it| (it.name.as_str(), it.expression.as_str()));
    let at = path.child("matchConditions");
    validate_conditions_in(&environment, errors, &at, conditions);

    let mut seen = HashSet::new();
    for (index, variable) in spec.variables.iter().enumerate() {
        let path = path.child("variables").index(index);
        let (name, at) = (variable.name.as_str(), path.child("name"));
        if name.trim().is_empty() {
            errors.push(FieldError::required(&at, "name is not specified"));
        } else if !is_identifier(name) {
            let detail = "must be a valid CEL identifier";
            errors.push(FieldError::invalid(&at, name, detail));
        } else if !seen.insert(name) {
            // Kubernetes accepts this, and earlier variables then see the later value.
            errors.push(FieldError::duplicate(&at, name));
        }
        let (source, at) = (variable.expression.as_str(), path.child("expression"));
        if source.trim().is_empty() {
            errors.push(FieldError::required(&at, "expression is not specified"));
        } else {
            environment.declare(name, source).report(errors, &at);
        }
    }
    environment
}

fn is_identifier(name: &str) -> bool {
    // Of names without `__`, only reserved words and those with other characters need escaping.
    let plain = name.replace("__", "_0");
    pintle_cel::escape(&plain).is_some_and(|escaped| escaped == plain)
}

fn validate_param_kind(kind: &ParamKind, path: &Path, errors: &mut ErrorList) {
    let (api_version, at) = (kind.api_version.or_zero(), path.child("apiVersion"));
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if api_version.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else if version.contains('/') {
        let detail = format!("unexpected GroupVersion string: {api_version}");
        errors.push(FieldError::invalid(&at, api_version, detail));
    } else {
        if !group.is_empty() {
            invalid_joined(errors, &at, group, "", &names::dns1123_subdomain(group));
        }
        if version.is_empty() {
            let detail = "version must be specified";
            errors.push(FieldError::invalid(&at, api_version, detail));
        } else {
            invalid_joined(errors, &at, version, "", &names::dns1035_label(version));
        }
    }
    let (kind, at) = (kind.kind.or_zero(), path.child("kind"));
    if kind.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else {
        let prefix = "may have mixed case, but should otherwise match: ";
        let faults = names::dns1035_label(&kind.to_lowercase());
        invalid_joined(errors, &at, kind, prefix, &faults);
    }
}

fn invalid_joined(errors: &mut ErrorList, at: &Path, value: &str, prefix: &str, faults: &[String]) {
    if !faults.is_empty() {
        let detail = format!("{prefix}{}", faults.join(","));
        errors.push(FieldError::invalid(at, value, detail));
    }
}

fn validate_validating(
    name: &str,
    spec: &ValidatingAdmissionPolicySpec,
    constraints: &Value,
    path: &Path,
    errors: &mut ErrorList,
) {
    let shared = Shared {
        failure_policy: spec.failure_policy.as_deref(),
        param_kind: spec.param_kind.as_ref(),
        constraints,
        conditions: spec.match_conditions.or_zero(),
        variables: spec.variables.or_zero(),
    };
    let environment = validate_shared(&shared, path, errors);
    let validations = spec.validations.or_zero();
    let annotations = spec.audit_annotations.or_zero();
    if validations.is_empty() && annotations.is_empty() {
        for field in ["validations", "auditAnnotations"] {
            let detail = "validations or auditAnnotations must contain at least one item";
            errors.push(FieldError::required(&path.child(field), detail));
        }
    }
    for (index, validation) in validations.iter().enumerate() {
        let path = path.child("validations").index(index);
        validate_validation(validation, &path, &environment, errors);
    }
    let path = path.child("auditAnnotations");
    if annotations.len() > MAX_AUDIT_ANNOTATIONS {
        let detail = format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations");
        errors.push(FieldError::invalid(&path, json!(annotations), detail));
    }
    let mut seen = HashSet::new();
    for (index, annotation) in annotations.iter().enumerate() {
        let path = path.index(index);
        let (key, at) = (annotation.key.as_str(), path.child("key"));
        if name.is_empty() {
            let detail = "requires metadata.name be non-empty";
            errors.push(FieldError::invalid(&at, key, detail));
        } else {
            let full = format!("{name}/{key}");
            invalid_each(errors, &at, &full, names::qualified_name(&full));
        }
        if !seen.insert(key) {
            errors.push(FieldError::duplicate(&at, key));
        }
        let at = path.child("valueExpression");
        match annotation.value_expression.trim() {
            "" => errors.push(FieldError::required(
                &at,
                "valueExpression is not specified",
            )),
            source if source.len() > MAX_VALUE_EXPRESSION_BYTES => {
                let detail =
                    format!("must not exceed {MAX_VALUE_EXPRESSION_BYTES} bytes in length");
                errors.push(FieldError::required(&at, detail));
            }
            source => environment.validate(errors, &at, source, Purpose::AuditAnnotation),
        }
    }
}

fn validate_validation(
    validation: &Validation,
    path: &Path,
    environment: &Environment,
    errors: &mut ErrorList,
) {
    const BLANK: &str = "must be non-empty if specified";
    let (source, at) = (validation.expression.as_str(), path.child("expression"));
    if source.trim().is_empty() {
        errors.push(FieldError::required(&at, "expression is not specified"));
    } else {
        environment.validate(errors, &at, source, Purpose::Condition);
    }
    if let Some(source) = validation.message_expression.as_deref() {
        let at = path.child("messageExpression");
        if source.trim().is_empty() {
            errors.push(FieldError::invalid(&at, source, BLANK));
        } else {
            environment.validate(errors, &at, source, Purpose::Message);
        }
    }
    if let Some(message) = validation.message.as_deref() {
        let at = path.child("message");
        if message.trim().is_empty() {
            errors.push(FieldError::invalid(&at, message, BLANK));
        } else if message.trim().contains(['\n', '\r']) {
            let detail = "must not contain line breaks";
            errors.push(FieldError::invalid(&at, message, detail));
        }
    }
    let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
    let reason = validation.reason.as_deref();
    one_of_if_set(errors, &path.child("reason"), reason, &reasons);
}

fn validate_mutating(
    spec: &MutatingAdmissionPolicySpec,
    constraints: &Value,
    path: &Path,
    errors: &mut ErrorList,
) {
    let shared = Shared {
        failure_policy: spec.failure_policy.as_deref(),
        param_kind: spec.param_kind.as_ref(),
        constraints,
        conditions: spec.match_conditions.or_zero(),
        variables: spec.variables.or_zero(),
    };
    let environment = validate_shared(&shared, path, errors);
    let at = path.child("matchConstraints");
    refuse_delete(constraints, &at, errors);
    let (mutations, at) = (spec.mutations.or_zero(), path.child("mutations"));
    if mutations.is_empty() {
        let detail = "mutations must contain at least one item";
        errors.push(FieldError::required(&at, detail));
    }
    for (index, mutation) in mutations.iter().enumerate() {
        validate_mutation(mutation, &at.index(index), &environment, errors);
    }
    let at = path.child("reinvocationPolicy");
    let reinvocation = spec.reinvocation_policy.as_deref();
    one_of(errors, &at, reinvocation, &["IfNeeded", "Never"]);
}

/// A delete has no object to mutate.
pub(super) fn refuse_delete(resources: &Value, path: &Path, errors: &mut ErrorList) {
    let at = path.child("resourceRules").child("operations");
    let rules = items(&resources["resourceRules"]).iter();
    for operation in rules.flat_map(|rule| items(&rule["operations"])) {
        let supported = ["*", "CONNECT", "CREATE", "UPDATE"];
        one_of_if_set(errors, &at, operation.as_str(), &supported);
    }
}

fn validate_mutation(
    mutation: &Mutation,
    path: &Path,
    environment: &Environment,
    errors: &mut ErrorList,
) {
    let patch_type = mutation.patch_type.as_str();
    // Each member's name, and its expression if the member is there.
    let patch = mutation.json_patch.as_ref();
    let patch = ("jsonPatch", patch.map(|it| it.expression.or_zero()));
    let apply = mutation.apply_configuration.as_ref();
    let apply = (
        "applyConfiguration",
        apply.map(|it| it.expression.or_zero()),
    );
    let ((field, source), (other, unwanted), purpose) = match patch_type {
        "JSONPatch" => (patch, apply, Purpose::JsonPatch),
        "ApplyConfiguration" => (apply, patch, Purpose::ApplyConfiguration),
        _ => {
            let (at, supported) = (path.child("patchType"), ["ApplyConfiguration", "JSONPatch"]);
            return one_of(errors, &at, Some(patch_type), &supported);
        }
    };
    let at = path.child(field);
    match source.map(str::trim) {
        None => {
            let detail = format!("must be specified when patchType is {patch_type}");
            errors.push(FieldError::required(&at, detail));
        }
        Some("") => errors.push(FieldError::required(&at.child("expression"), "")),
        Some(source) => environment.validate(errors, &at.child("expression"), source, purpose),
    }
    if unwanted.is_some() {
        let detail = format!("must not be specified when patchType is {patch_type}");
        let (at, shown) = (path.child(other), format!("{{{other}}}"));
        errors.push(FieldError::invalid(&at, shown, detail));
    }
}

fn validate_status(policy: &Object, errors: &mut ErrorList) {
    let policy = decode::<ValidatingAdmissionPolicy>(policy, errors);
    let status = policy.and_then(|it| it.status).unwrap_or_default();
    let path = Path::new("status.typeChecking.expressionWarnings");
    let warnings = status.type_checking.and_then(|it| it.expression_warnings);
    for (index, warning) in warnings.or_zero().iter().enumerate() {
        let path = path.index(index);
        if warning.warning.is_empty() {
            errors.push(FieldError::required(&path.child("warning"), ""));
        }
        if warning.field_ref.trim().is_empty() {
            errors.push(FieldError::required(&path.child("fieldRef"), ""));
        }
    }
    let conditions = status.conditions.unwrap_or_default();
    meta::conditions(&conditions, &Path::new("status.conditions"), errors);
}

const PARAM_KIND: PrinterColumn =
    column("ParamKind", "string", "The kind of its parameters.").with(param_kind_cell);

static VALIDATING_TABLE: &[PrinterColumn] = &[
    NAME,
    column("Validations", "integer", "The number of validations.").count("/spec/validations"),
    PARAM_KIND,
    AGE,
];

static MUTATING_TABLE: &[PrinterColumn] = &[
    NAME,
    column("Mutations", "integer", "The number of mutations.").count("/spec/mutations"),
    PARAM_KIND,
    AGE,
];

fn param_kind_cell(policy: &Object) -> Value {
    match at(policy, "/spec/paramKind") {
        Value::Null => "<unset>".into(),
        kind => format!("{}/{}", text(&kind["apiVersion"]), text(&kind["kind"])).into(),
    }
}
