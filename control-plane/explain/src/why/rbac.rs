//! Roles and bindings that do not grant what they name.

use pintle_kube_types::lookup::{items, text};
use pintle_rest::BUILT_IN;
use pintle_rest::Resource;
use serde_json::Value;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::words::some;
use super::{Cause, Code, Link, pod, referent};

/// The default roles and bindings also name components that a cluster need not run.
fn is_default(object: &Document) -> bool {
    object["metadata"]["labels"]["kubernetes.io/bootstrapping"] == "rbac-defaults"
}

pub(super) async fn binding(inquiry: &mut Inquiry<'_>, binding: &Document) -> Vec<Cause> {
    if is_default(binding) {
        return Vec::new();
    }
    let (subjects, resource) = (items(&binding["subjects"]), Resource::SERVICE_ACCOUNT);
    let mut causes = Vec::new();
    for subject in subjects {
        let name = text(&subject["name"]);
        let namespace = match text(&subject["namespace"]) {
            "" => binding.namespace(),
            namespace => namespace,
        };
        if subject["kind"] != "ServiceAccount"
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
    let role = &binding["roleRef"];
    let resource = if role["kind"] == "Role" {
        Resource::ROLE
    } else {
        Resource::CLUSTER_ROLE
    };
    let name = text(&role["name"]);
    if let Some(cause) = referent::check(inquiry, binding, "roleRef", &resource, name).await {
        causes.push(
            cause.fact("the binding grants nothing; to change roleRef, it must be recreated"),
        );
    } else if let Some(role) = inquiry
        .get(&resource, binding.namespace(), name, Need::Detail)
        .await
        .found()
    {
        causes.extend(inquiry.follow(&role).await);
    }
    causes
}

/// Rules that name a built-in resource in the wrong API group, or by its kind, unless another rule grants it.
pub(super) fn role(role: &Document) -> Vec<Cause> {
    if is_default(role) || !role["aggregationRule"].is_null() {
        return Vec::new();
    }
    let rules = items(&role["rules"]);
    let has = |list: &Value, wanted: &str| items(list).iter().any(|it| it == wanted || it == "*");
    let misnamed = |resource: &Resource| {
        let (group, plural) = (&*resource.group, &*resource.plural);
        if rules
            .iter()
            .any(|it| has(&it["apiGroups"], group) && has(&it["resources"], plural))
        {
            return None;
        }
        let (groups, name) = rules.iter().find_map(|rule| {
            let mut names = items(&rule["resources"]).iter().map(text);
            let name = names.find(|it| {
                it.eq_ignore_ascii_case(plural) || it.eq_ignore_ascii_case(&resource.kind)
            })?;
            // A custom group, which has a dot, can have its own resource of that name.
            let is_built_in = |it: &Value| it == group || !text(it).contains(['.', '*']);
            let groups = &rule["apiGroups"];
            items(groups)
                .iter()
                .all(is_built_in)
                .then_some((groups, name))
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
