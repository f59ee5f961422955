//! Validation of a pod's status.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec, PodStatus};
use pintle_kube_codec::Codec;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::validation::{invalid_each, ip_address, is_one_per_family, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};

/// Converts only what [`validate`] reads of two pods. `None` if it needs all, as [`transitions`] does once a
/// container has terminated, and [`claims`] for a pod that has any.
pub(super) fn parts(new: &Object, old: &Object) -> Option<(Pod, Pod)> {
    let mut containers = items(at(old, "/status/containerStatuses")).iter();
    let has_claims = ["resourceClaimStatuses", "extendedResourceClaimStatus"]
        .iter()
        .any(|it| !at(new, "/status")[it].is_null());
    if has_claims || containers.any(|it| !it["state"]["terminated"].is_null()) {
        return None;
    }
    let part = |pod: &Object, status| {
        Some(Pod {
            metadata: Codec::from_json_map(pod.metadata()?).ok()?,
            spec: None,
            status,
        })
    };
    let status = Codec::from_json_value(new.0.get("status")?).ok()?;
    part(new, Some(status)).zip(part(old, None))
}

pub(super) fn validate(new: &Pod, old: &Pod, errors: &mut ErrorList) {
    super::update::fixed_annotations(&new.metadata, &old.metadata, errors);
    let path = Path::new("status");
    let Some(status) = &new.status else { return };
    if let Some(name) = &status.nominated_node_name {
        let messages = names::dns1123_subdomain(name);
        invalid_each(errors, &path.child("nominatedNodeName"), name, messages);
    }
    generation(status.observed_generation, &path, errors);
    for (i, condition) in status.conditions.iter().flatten().enumerate() {
        let (path, type_) = (path.child("conditions").index(i), &condition.type_);
        invalid_each(
            errors,
            &path.child("Type"),
            type_,
            names::qualified_name(type_),
        );
        generation(condition.observed_generation, &path, errors);
    }
    let pod_ips: Vec<&str> = status.pod_ips.iter().flatten().map(|it| &*it.ip).collect();
    addresses(&pod_ips, &path.child("podIPs"), errors);
    let host_ips: Vec<&str> = status.host_ips.iter().flatten().map(|it| &*it.ip).collect();
    addresses(&host_ips, &path.child("hostIPs"), errors);
    if let Some(&first) = host_ips.first()
        && status.host_ip.as_deref() != Some(first)
    {
        let path = path.child("hostIPs[0].ip");
        errors.push(FieldError::invalid(
            &path,
            first,
            "must be equal to `hostIP`",
        ));
    }
    if let Some(spec) = &old.spec {
        claims(spec, status, &path.child("resourceClaimStatuses"), errors);
        extended_claim(
            spec,
            status,
            &path.child("extendedResourceClaimStatus"),
            errors,
        );
    }
    if let (Some(spec), Some(old)) = (&old.spec, &old.status) {
        transitions(spec, status, old, &path.child("containerStatuses"), errors);
    }
}

fn claims(spec: &PodSpec, status: &PodStatus, path: &Path, errors: &mut ErrorList) {
    let entries = spec.resource_claims.iter().flatten();
    let (entries, mut seen): (HashSet<_>, _) =
        (entries.map(|it| &it.name).collect(), HashSet::new());
    for (i, claim) in status.resource_claim_statuses.iter().flatten().enumerate() {
        let path = path.index(i);
        if !entries.contains(&claim.name) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errors.push(FieldError::invalid(
                &path.child("name"),
                &claim.name,
                detail,
            ));
        }
        if !seen.insert(&claim.name) {
            errors.push(FieldError::duplicate(&path.child("name"), &claim.name));
        }
        if let Some(name) = &claim.resource_claim_name {
            invalid_each(
                errors,
                &path.child("name"),
                name,
                names::dns1123_subdomain(name),
            );
        }
    }
}

fn extended_claim(spec: &PodSpec, status: &PodStatus, path: &Path, errors: &mut ErrorList) {
    let Some(claim) = &status.extended_resource_claim_status else {
        return;
    };
    let list = path.child("requestMappings");
    if claim.request_mappings.is_empty() {
        let detail = "at least one request mapping is required";
        errors.push(FieldError::required(&list, detail));
    }
    let containers = spec.all_containers();
    let requests: HashMap<_, _> = containers
        .map(|it| {
            (
                &it.name,
                it.resources.as_ref().and_then(|it| it.requests.as_ref()),
            )
        })
        .collect();
    let mut seen = HashSet::new();
    for (i, it) in claim.request_mappings.iter().enumerate() {
        let (container, resource, request) =
            (&it.container_name, &it.resource_name, &it.request_name);
        let field = |name: &str| list.index(i).child(name);
        match requests.get(container) {
            None => {
                let detail = "must match the name of an entry in spec.initContainers.name or spec.containers.name";
                errors.push(FieldError::invalid(
                    &field("containerName"),
                    container,
                    detail,
                ));
            }
            Some(requests) if requests.is_none_or(|it| !it.contains_key(resource)) => {
                let detail = "must match the extended resource name of an entry in \
                    spec.initContainers.resources.requests or spec.containers.resources.requests";
                errors.push(FieldError::invalid(
                    &field("resourceName"),
                    resource,
                    detail,
                ));
            }
            Some(_) => {}
        }
        invalid_each(
            errors,
            &path.child("requestName"),
            request,
            names::dns1123_label(request),
        );
        if !seen.insert((container, resource, request)) {
            errors.push(FieldError::duplicate(&field("containerName"), container));
            errors.push(FieldError::duplicate(&field("resourceName"), resource));
            errors.push(FieldError::duplicate(&field("requestName"), request));
        }
    }
    let (path, name) = (path.child("resourceClaimName"), &claim.resource_claim_name);
    required_name(errors, &path, name, names::dns1123_subdomain);
}

fn generation(observed: Option<i64>, parent: &Path, errors: &mut ErrorList) {
    if observed.is_some_and(i64::is_negative) {
        let path = parent.child("observedGeneration");
        errors.push(FieldError::invalid(
            &path,
            observed,
            "must be a non-negative integer",
        ));
    }
}

fn addresses(list: &[&str], path: &Path, errors: &mut ErrorList) {
    for (i, ip) in list.iter().enumerate() {
        invalid_each(errors, &path.index(i), ip, ip_address(ip));
    }
    if !is_one_per_family(list) {
        let detail = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid(path, list, detail));
    }
}

/// A container that no policy or rule restarts stays terminated.
fn transitions(
    spec: &PodSpec,
    new: &PodStatus,
    old: &PodStatus,
    path: &Path,
    errors: &mut ErrorList,
) {
    let all = spec.all_containers();
    let mut rules = all.flat_map(|it| it.restart_policy_rules.iter().flatten());
    if rules.any(|rule| rule.action == "RestartAllContainers") {
        return;
    }
    let never_restarted = spec.containers.iter().filter(|it| {
        let policy = it.restart_policy.as_ref().or(spec.restart_policy.as_ref());
        it.restart_policy_rules.is_none() && policy.is_some_and(|policy| policy == "Never")
    });
    let never_restarted: HashSet<_> = never_restarted.map(|it| &it.name).collect();
    let is_terminated =
        |it: &ContainerStatus| it.state.as_ref().is_some_and(|it| it.terminated.is_some());
    let statuses = new.container_statuses.iter().flatten();
    let running: HashSet<_> = statuses
        .filter(|it| !is_terminated(it))
        .map(|it| &it.name)
        .collect();
    for (i, old) in old.container_statuses.iter().flatten().enumerate() {
        if is_terminated(old) && never_restarted.contains(&old.name) && running.contains(&old.name)
        {
            let detail = "may not be transitioned to non-terminated state";
            errors.push(FieldError::forbidden(&path.index(i).child("state"), detail));
        }
    }
}
