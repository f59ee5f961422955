//! Rules of the resources of containers and pods, and of resource claims.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceClaim, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use crate::field::{ErrorList, FieldError, Path};
use crate::names;
use crate::quantity::Quantity;
use crate::resource_list::{self, is_native};
use crate::validation::{invalid_each, one_of, required_name, resource_names};

type Amounts<'a> = BTreeMap<&'a str, Quantity>;

fn parse(list: Option<&BTreeMap<String, Text>>) -> Amounts<'_> {
    let entries = list.into_iter().flatten();
    entries
        .filter_map(|(name, text)| Some((name.as_str(), Quantity::try_from(text).ok()?)))
        .collect_tree()
}

/// Rules of a container's `resources` and `resizePolicy`.
pub(super) fn container(
    item: &Container,
    spec: &PodSpec,
    claims: &BTreeSet<&str>,
    path: &Path,
    errors: &mut ErrorList,
) {
    if let Some(list) = &item.resources {
        let path = path.child("resources");
        requirements(list, resource_names::for_container, &path, errors);
        let used = list.claims.as_deref().unwrap_or_default();
        claim_references(used, claims, &path.child("claims"), errors);
    }
    let policies = item.resize_policy.as_deref().unwrap_or_default();
    let mut resized = BTreeSet::new();
    for (i, policy) in policies.iter().enumerate() {
        let path = path.child("resizePolicy");
        let (name, restart) = (
            policy.resource_name.as_str(),
            policy.restart_policy.as_str(),
        );
        if !resized.insert(name) {
            errors.push(FieldError::duplicate(&path.index(i), name));
        }
        one_of(errors, &path, Some(name), &["cpu", "memory"]);
        one_of(
            errors,
            &path,
            Some(restart),
            &["NotRequired", "RestartContainer"],
        );
        if spec.restart_policy.as_deref() == Some("Never") && restart != "NotRequired" {
            let detail = "must be 'NotRequired' when `restartPolicy` is 'Never'";
            errors.push(FieldError::invalid(&path, restart, detail));
        }
    }
}

fn requirements(
    list: &ResourceRequirements,
    name_rule: fn(&str) -> Vec<String>,
    path: &Path,
    errors: &mut ErrorList,
) {
    let (limits, requests) = (parse(list.limits.as_ref()), parse(list.requests.as_ref()));
    let (limits_path, requests_path) = (path.child("limits"), path.child("requests"));
    for (amounts, path) in [(&limits, &limits_path), (&requests, &requests_path)] {
        for (&name, &amount) in amounts {
            resource_names::entry(name, amount, name_rule, path, errors);
            let Some(size) = name.strip_prefix("hugepages-") else {
                continue;
            };
            let size = Quantity::parse(size).map_or(0, |size| size.value());
            if size <= 0 || amount.value() % size != 0 {
                let detail = format!("{amount} is not positive integer multiple of {name}");
                errors.push(FieldError::invalid(&path.key(name), amount, detail));
            }
        }
    }
    for (&name, request) in &requests {
        let overcommits = is_native(name) && !name.starts_with("hugepages-");
        let detail = match limits.get(name) {
            Some(limit) if !overcommits && request != limit => {
                format!("must be equal to {name} limit of {limit}")
            }
            Some(limit) if request > limit => {
                format!("must be less than or equal to {name} limit of {limit}")
            }
            None if !overcommits => {
                let detail = "Limit must be set for non overcommitable resources";
                errors.push(FieldError::required(&limits_path, detail));
                continue;
            }
            _ => continue,
        };
        errors.push(FieldError::invalid(&requests_path, request, detail));
    }
    let all = || limits.keys().chain(requests.keys());
    if all().any(|name| name.starts_with("hugepages-"))
        && !all().any(|name| matches!(*name, "cpu" | "memory"))
    {
        errors.push(FieldError::forbidden(
            path,
            "HugePages require cpu or memory",
        ));
    }
}

fn claim_references(
    used: &[ResourceClaim],
    declared: &BTreeSet<&str>,
    path: &Path,
    errors: &mut ErrorList,
) {
    let mut requests = BTreeMap::<_, BTreeSet<_>>::new();
    for (i, claim) in used.iter().enumerate() {
        let path = path.index(i);
        if claim.name.is_empty() {
            errors.push(FieldError::required(&path, ""));
            continue;
        }
        // A reference without a request stands for all requests of the claim.
        let earlier = requests.entry(&claim.name).or_default();
        let overlaps = earlier.contains(&None) || (claim.request.is_none() && !earlier.is_empty());
        if !earlier.insert(claim.request.as_ref()) || overlaps {
            errors.push(FieldError::duplicate(&path, &claim.name));
        }
        if let Some(request) = &claim.request {
            invalid_each(
                errors,
                &path.child("request"),
                request,
                names::dns1123_label(request),
            );
        }
        if !declared.contains(claim.name.as_str()) {
            let mut error = FieldError::not_found(&path, &claim.name);
            "must be one of the names in pod.spec.resourceClaims".clone_into(&mut error.detail);
            errors.push(error);
        }
    }
}

/// Rules of a pod's own `resourceClaims`, `resources` and `overhead`.
pub(super) fn pod(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    claims(spec, &path.child("resourceClaims"), errors);
    if let Some(list) = &spec.resources {
        pod_level(list, spec, &path.child("resources"), errors);
    }
    if spec.overhead.is_some() {
        let list = ResourceRequirements {
            limits: spec.overhead.clone(),
            ..ResourceRequirements::default()
        };
        requirements(
            &list,
            resource_names::for_container,
            &path.child("overhead"),
            errors,
        );
    }
}

fn claims(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for (i, claim) in spec.resource_claims.iter().flatten().enumerate() {
        let path = path.index(i);
        if claim.name.is_empty() || seen.insert(&claim.name) {
            required_name(
                errors,
                &path.child("name"),
                &claim.name,
                names::dns1123_label,
            );
        } else {
            errors.push(FieldError::duplicate(&path.child("name"), &claim.name));
        }
        let (direct, template) = (
            &claim.resource_claim_name,
            &claim.resource_claim_template_name,
        );
        for (field, name) in [
            ("resourceClaimName", direct),
            ("resourceClaimTemplateName", template),
        ] {
            if let Some(name) = name {
                invalid_each(
                    errors,
                    &path.child(field),
                    name,
                    names::dns1123_subdomain(name),
                );
            }
        }
        let detail = match (direct, template) {
            (None, None) => "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            (Some(_), Some(_)) => {
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified"
            }
            _ => continue,
        };
        errors.push(FieldError::invalid(&path, &claim.name, detail));
    }
}

fn pod_level(list: &ResourceRequirements, spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    if list.claims.is_some() {
        let detail = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(&path.child("claims"), detail));
    }
    requirements(list, resource_names::general, path, errors);
    let (limits, requests) = (parse(list.limits.as_ref()), parse(list.requests.as_ref()));
    for (field, amounts) in [("limits", &limits), ("requests", &requests)] {
        for name in amounts.keys() {
            if !resource_list::is_pod_level(name) && resource_names::general(name).is_empty() {
                let (path, supported) =
                    (path.child(field).key(name), ["cpu", "hugepages-", "memory"]);
                errors.push(FieldError::not_supported(&path, name, &supported));
            }
        }
    }
    let summary = |list: &[Container]| -> Value {
        let one = |item: &Container| {
            let requests = item.resources.as_ref().and_then(|it| it.requests.as_ref());
            json!({"restartPolicy": item.restart_policy, "resources": {"requests": requests}})
        };
        list.iter().map(one).collect()
    };
    let containers = json!({
        "containers": summary(&spec.containers),
        "initContainers": summary(spec.init_containers.as_deref().unwrap_or_default()),
    });
    for (name, total) in resource_list::pod_total(&containers, "requests") {
        if let Some(request) = requests.get(name.as_str()).filter(|it| total > **it) {
            errors.push(FieldError::invalid(
                &path.child("requests").key(&name),
                request,
                format!("must be greater than or equal to aggregate container requests of {total}"),
            ));
        }
    }
    for (i, item) in spec.containers.iter().enumerate() {
        for (name, own) in parse(item.resources.as_ref().and_then(|it| it.limits.as_ref())) {
            if let Some(limit) = limits.get(name).filter(|it| own > **it) {
                errors.push(FieldError::invalid(
                    &path.child("containers").index(i).key(name).child("limits"),
                    own,
                    format!("must be less than or equal to pod limits of {limit}"),
                ));
            }
        }
    }
}
