//! Roles and bindings that do not grant what they name.

use k8s_openapi::api::rbac::v1::{self as rbac, ClusterRole, PolicyRule, RoleRef};
use pintle_kube_types::access::prelude::*;
use pintle_rest::{BUILT_IN, Resource};
use serde_json::json;

use super::document::Subject;
use super::inquiry::{Inquiry, Need};
use super::words::some;
use super::{Cause, Code, Link, pod, referent};

/// The default roles and bindings also name components that a cluster need not run.
fn is_default(object: &dyn Subject) -> bool {
    object.label("kubernetes.io/bootstrapping") == Some("rbac-defaults")
}

pub(super) async fn binding(
    inquiry: &mut Inquiry<'_>,
    binding: &dyn Subject,
    subjects: &[rbac::Subject],
    role: &RoleRef,
) -> Vec<Cause> {
    if is_default(binding) {
        return Vec::new();
    }
    let resource = Resource::SERVICE_ACCOUNT;
    let mut causes = Vec::new();
    for subject in subjects {
        let name = subject.name.as_str();
        let namespace = match subject.namespace.or_zero() {
            "" => binding.namespace(),
            namespace => namespace,
        };
        if subject.kind != "ServiceAccount"
            || inquiry
                .exists(&resource, namespace, name, Need::Detail)
                .await
                != Some(false)
        {
            continue;
        }
        let all = inquiry
            .list(&resource, &resource.collection(""), Need::Detail)
            .await
            .unwrap_or_default();
        let elsewhere: Vec<&str> = all
            .iter()
            .filter(|it| it.meta.name == name)
            .map(|it| it.meta.namespace.as_str())
            .collect();
        let hint = (!elsewhere.is_empty())
            .then(|| format!("namespaces that have one of that name: {}", some(elsewhere)));
        let link = Link::new(&resource.kind, namespace, name);
        causes.push(referent::missing(binding, "subjects", link).facts(hint));
    }
    // No pod can use a missing account, so none lacks the permissions.
    pod::demote(&mut causes);
    let resource = if role.kind == "Role" {
        Resource::ROLE
    } else {
        Resource::CLUSTER_ROLE
    };
    let name = &role.name;
    if let Some(cause) = referent::check(inquiry, binding, "roleRef", &resource, name).await {
        causes.push(
            cause.fact("the binding grants nothing; to change roleRef, it must be recreated"),
        );
    } else if let Some(role) = inquiry
        .get_any(&resource, binding.namespace(), name, Need::Detail)
        .await
        .found()
    {
        causes.extend(inquiry.follow(&role).await);
    }
    causes
}

/// The rules of an aggregated role are reported at the roles that they come from.
pub(super) fn cluster_role(cluster_role: &ClusterRole) -> Vec<Cause> {
    match cluster_role.aggregation_rule {
        Some(_) => Vec::new(),
        None => role(cluster_role, cluster_role.rules.or_zero()),
    }
}

/// Rules that name a built-in resource in the wrong API group, or by its kind, unless another rule grants it.
pub(super) fn role(role: &dyn Subject, rules: &[PolicyRule]) -> Vec<Cause> {
    if is_default(role) {
        return Vec::new();
    }
    let has = |list: &[String], wanted: &str| list.iter().any(|name| name == wanted || name == "*");
    let misnamed = |resource: &Resource| {
        let (group, plural) = (&*resource.group, &*resource.plural);
        if rules.iter().any(|rule| {
            has(rule.api_groups.or_zero(), group) && has(rule.resources.or_zero(), plural)
        }) {
            return None;
        }
        let (groups, name) = rules.iter().find_map(|rule| {
            let mut names = rule.resources.or_zero().iter();
            let name = names.find(|it| {
                it.eq_ignore_ascii_case(plural) || it.eq_ignore_ascii_case(&resource.kind)
            })?;
            // A custom group, which has a dot, can have its own resource of that name.
            let is_built_in = |named: &String| named == group || !named.contains(['.', '*']);
            let groups = rule.api_groups.or_zero();
            groups
                .iter()
                .all(is_built_in)
                .then(|| (json!(groups), name))
        })?;
        let summary = format!(
            "a rule of {} names {name} in apiGroups {groups}, which have no such resource",
            role.link()
        );
        let change = format!("Name the resource {plural} in the API group {group:?}");
        Some(Cause::note(Code::NoEffect, summary).step(change, role.kubectl("edit", &[])))
    };
    BUILT_IN.iter().filter_map(misnamed).collect()
}
