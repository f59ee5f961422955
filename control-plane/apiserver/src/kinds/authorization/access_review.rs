//! SubjectAccessReview and its self and local variants: the authorizers' decision on a described request.

use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, SelfSubjectAccessReview, SubjectAccessReview,
};
use pintle_api::access::{Access, Decision};
use pintle_api::auth::UserInfo;
use pintle_api::auth::rbac::{items, strings};
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::registry::{Attributes, Context, Handler, Resource};
use pintle_api::request::options::WriteOptions;
use pintle_api::table::DEFAULT;
use pintle_api::table::format::{object_text, text};
use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, FieldSelector, Object, Path, Status, names};
use pintle_macros::async_trait;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

pub(crate) fn resource() -> Resource {
    Resource::of::<SubjectAccessReview>(Variant::Any, &DEFAULT).served_by(&["create"], Variant::Any)
}

pub(crate) fn self_resource() -> Resource {
    Resource::of::<SelfSubjectAccessReview>(Variant::Caller, &DEFAULT)
        .served_by(&["create"], Variant::Caller)
}

pub(crate) fn local_resource() -> Resource {
    Resource::of::<LocalSubjectAccessReview>(Variant::Local, &DEFAULT)
        .served_by(&["create"], Variant::Local)
}

#[derive(PartialEq, Eq)]
enum Variant {
    /// About any user and request.
    Any,
    /// About the caller.
    Caller,
    /// About any user, within the review's namespace.
    Local,
}

impl Strategy for Variant {
    fn validate(&self, review: &Object, _: Change<'_>, errors: &mut ErrorList) {
        let resource = review.pointer("/spec/resourceAttributes");
        let url = review.pointer("/spec/nonResourceAttributes");
        let url = url.map(|url| json!({"Path": text(url, "/path"), "Verb": text(url, "/verb")}));
        let mut invalid = |field: &str, value: Value, why: &str| {
            errors.push(FieldError::invalid(&Path::new(field), value, why));
        };
        if resource.is_some() && url.is_some() {
            let why = "cannot be specified in combination with resourceAttributes";
            invalid("spec.nonResourceAttributes", json!(url), why);
        }
        if resource.is_none() && url.is_none() {
            let why =
                "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            invalid("spec.resourceAttributes", Value::Null, why);
        }
        let user = subject(review);
        if *self != Self::Caller && user.name.is_empty() && user.groups.is_empty() {
            invalid(
                "spec.user",
                json!(""),
                "at least one of user or group must be specified",
            );
        }
        let is_local = *self == Self::Local;
        let zero = [Value::Null, json!(""), json!(0), json!({}), json!([])];
        let mut metadata = review.metadata().into_iter().flatten();
        if metadata.any(|(field, value)| {
            !matches!(field.as_str(), "namespace" | "managedFields") && !zero.contains(value)
        }) {
            let why = if is_local {
                "must be empty except for namespace"
            } else {
                "must be empty"
            };
            invalid("metadata", json!(review.metadata()), why);
        }
        let namespace = object_text(review, "/spec/resourceAttributes/namespace");
        if is_local && resource.is_some() && Some(namespace) != review.namespace() {
            invalid(
                "spec.resourceAttributes.namespace",
                json!(namespace),
                "must match metadata.namespace",
            );
        }
        if is_local && url.is_some() {
            invalid(
                "spec.nonResourceAttributes",
                json!(url),
                "disallowed on this kind of request",
            );
        }
        for field in ["fieldSelector", "labelSelector"] {
            if let Some(selector) = resource.and_then(|resource| resource.get(field)) {
                validate_selector(selector, field, errors);
            }
        }
    }
}

fn validate_selector(selector: &Value, field: &str, errors: &mut ErrorList) {
    let path = Path::new("spec.resourceAttributes").child(field);
    let (raw, requirements) = (
        text(selector, "/rawSelector"),
        items(selector.get("requirements")),
    );
    if raw.is_empty() && requirements.is_empty() {
        let why = format!("when {path} is specified, requirements or rawSelector is required");
        errors.push(FieldError::required(&path.child("requirements"), why));
    } else if !raw.is_empty() && !requirements.is_empty() {
        let why = "may not specified at the same time as requirements";
        errors.push(FieldError::invalid(&path.child("rawSelector"), raw, why));
    }
    for (index, requirement) in requirements.iter().enumerate() {
        let path = path.child("requirements").index(index);
        let (key, values) = (
            text(requirement, "/key"),
            strings(requirement.get("values")),
        );
        // Unknown operators are allowed, for newer clients.
        match (text(requirement, "/operator"), values.is_empty()) {
            ("In" | "NotIn", true) => errors.push(FieldError::required(
                &path.child("values"),
                "must be specified when `operator` is 'In' or 'NotIn'",
            )),
            ("Exists" | "DoesNotExist", false) => errors.push(FieldError::forbidden(
                &path.child("values"),
                "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
            )),
            _ => {}
        }
        if field == "labelSelector" {
            invalid_each(errors, &path.child("key"), key, names::qualified_name(key));
            for (index, value) in values.iter().enumerate() {
                invalid_each(
                    errors,
                    &path.child("values").index(index),
                    value,
                    names::label_value(value),
                );
            }
        } else if key.is_empty() {
            errors.push(FieldError::required(
                &path.child("key"),
                "must be specified",
            ));
        }
    }
}

#[async_trait]
impl Handler for Variant {
    async fn create(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        _: &WriteOptions,
        mut review: Object,
    ) -> Result<Object, Status> {
        let user = if *self == Self::Caller {
            UserInfo::clone(&attributes.user)
        } else {
            subject(&review)
        };
        let selector = field_selector(&review);
        let access = Access {
            field_selector: selector.as_deref().unwrap_or_default(),
            ..request(&review, &user)
        };
        let (mut status, reason) = match context.authorizers().decide(&access).await {
            Decision::Allow(reason) => (json!({"allowed": true}), reason),
            Decision::Deny(reason) => (json!({"allowed": false, "denied": true}), reason),
            Decision::NoOpinion(reason) => (json!({"allowed": false}), reason),
        };
        if !reason.is_empty() {
            status["reason"] = reason.into();
        }
        if selector.is_none() {
            status["evaluationError"] =
                json!("spec.resourceAttributes.fieldSelector ignored due to parse error");
        }
        review.set_path(&["status"], status);
        Ok(review)
    }
}

fn subject(review: &Object) -> UserInfo {
    let extra = review.pointer("/spec/extra").and_then(Value::as_object);
    UserInfo {
        name: object_text(review, "/spec/user").to_owned(),
        uid: object_text(review, "/spec/uid").to_owned(),
        groups: strings(review.pointer("/spec/groups")),
        extra: extra
            .into_iter()
            .flatten()
            .map(|(key, values)| (key.clone(), strings(Some(values))))
            .collect_tree(),
    }
}

fn request<'a>(review: &'a Object, user: &'a UserInfo) -> Access<'a> {
    if let Some(url) = review.pointer("/spec/nonResourceAttributes") {
        return Access::path(user, text(url, "/verb"), text(url, "/path"));
    }
    let optional = |field: &str| {
        review
            .str_at(&["spec", "resourceAttributes", field])
            .filter(|value| !value.is_empty())
    };
    let [verb, group, resource] =
        ["verb", "group", "resource"].map(|field| optional(field).unwrap_or_default());
    Access {
        version: optional("version").unwrap_or("*"),
        subresource: optional("subresource"),
        namespace: optional("namespace"),
        name: optional("name"),
        ..Access::resource(user, verb, group, resource)
    }
}

/// The field selector as text, or `None` if it is invalid. Omitting a selector only widens the request.
fn field_selector(review: &Object) -> Option<String> {
    let Some(selector) = review.pointer("/spec/resourceAttributes/fieldSelector") else {
        return Some(String::new());
    };
    let mut terms = Vec::new();
    for requirement in items(selector.get("requirements")) {
        let key = text(requirement, "/key");
        let term = match (
            text(requirement, "/operator"),
            items(requirement.get("values")),
        ) {
            ("In", [Value::String(value)]) => format!("{key}={value}"),
            ("NotIn", [Value::String(value)]) => format!("{key}!={value}"),
            _ => return None,
        };
        if term.contains(',') {
            return None;
        }
        terms.push(term);
    }
    // Validation allows only one of the two forms.
    let selector = terms.join(",") + text(selector, "/rawSelector");
    FieldSelector::parse(&selector).is_ok().then_some(selector)
}
