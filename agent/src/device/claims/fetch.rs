//! Reads a pod's claims from the API, and checks that the pod may use them on this node.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, ClaimName};
use pintle_kube_types::placement;
use pintle_util::sort::CollectTree as _;
use pintle_view::ControlPlane;

use super::records::extended_entry;
use super::{ClaimError, Record};

/// One driver's part of a claim that a pod may use.
#[derive(Debug)]
pub(super) struct Wanted {
    /// The pod's name for the claim.
    pub(super) entry: String,
    /// The UIDs in `reservedFor`.
    pub(super) consumers: BTreeSet<String>,
    /// Without pods.
    pub(super) record: Record,
}

/// How a pod refers to one claim.
struct Reference<'a> {
    name: &'a str,
    /// Whether the pod's status names the claim, which the pod must then own.
    is_generated: bool,
    /// The pod's names for it.
    entries: Vec<String>,
    /// The requests that containers name.
    requests: Vec<&'a str>,
}

fn references(pod: &Pod) -> Result<Vec<Reference<'_>>, ClaimError> {
    let mut references = Vec::new();
    for (entry, name) in device_claims::of_pod(pod) {
        if name == ClaimName::Pending {
            return Err(ClaimError::NotCreated(entry.name.clone()));
        }
        let uses = pod
            .all_containers()
            .filter_map(|it| it.resources.as_ref()?.claims.as_ref());
        let uses = uses.flatten().filter(|it| it.name == entry.name);
        references.extend(name.get().map(|name| Reference {
            name,
            is_generated: entry.resource_claim_name.is_none(),
            entries: vec![entry.name.clone()],
            requests: uses.filter_map(|it| it.request.as_deref()).collect(),
        }));
    }
    references.extend(device_claims::extended(pod).map(|claim| {
        let mappings = claim.request_mappings.iter();
        Reference {
            name: &claim.resource_claim_name,
            is_generated: true,
            entries: (mappings.clone())
                .map(|it| extended_entry(&it.container_name, &it.request_name))
                .collect(),
            requests: mappings.map(|it| it.request_name.as_str()).collect(),
        }
    }));
    Ok(references)
}

/// Only for a pod that `is_new` must the allocations select the node.
pub(super) async fn claims(
    pod: &Pod,
    node: Option<&Node>,
    is_new: bool,
    api: &dyn ControlPlane,
) -> Result<Vec<Wanted>, ClaimError> {
    let mut wanted = Vec::new();
    for reference in references(pod)? {
        let name = reference.name;
        let claim = api.get(pod.metadata.namespace.as_deref(), name).await;
        let claim: ResourceClaim = claim.map_err(|it| ClaimError::Fetch(name.to_owned(), it))?;
        wanted.extend(parts(pod, &reference, &claim)?);
        if is_new && !is_available(&claim, node) {
            return Err(ClaimError::Refused(
                name.to_owned(),
                "is allocated on another node",
            ));
        }
    }
    Ok(wanted)
}

/// A reservation names no node, and a driver may ignore the pool of a device.
fn is_available(claim: &ResourceClaim, node: Option<&Node>) -> bool {
    let status = claim.status.as_ref();
    let Some(selector) = status.and_then(|it| it.allocation.as_ref()?.node_selector.as_ref())
    else {
        return true;
    };
    node.is_some_and(|node| {
        let name = node.name();
        let mut terms = selector.node_selector_terms.iter();
        terms.any(|it| placement::term(it, name, node.metadata.labels.as_ref()))
    })
}

fn parts(
    pod: &Pod,
    reference: &Reference<'_>,
    claim: &ResourceClaim,
) -> Result<Vec<Wanted>, ClaimError> {
    let (meta, status) = (&claim.metadata, claim.status.as_ref());
    let name = meta.name.clone().unwrap_or_default();
    let uid = pod.uid();
    if reference.is_generated && !device_claims::is_for_pod(claim, pod) {
        return Err(ClaimError::Refused(name, "was not created for this pod"));
    }
    let Some(allocation) = status.and_then(|it| it.allocation.as_ref()) else {
        return Err(ClaimError::Refused(name, "is not allocated"));
    };
    let consumers = status.iter().flat_map(|it| &it.reserved_for).flatten();
    let consumers: BTreeSet<String> = consumers.map(|it| it.uid.clone()).collect_tree();
    if !consumers.contains(uid) {
        return Err(ClaimError::Refused(name, "is not reserved for this pod"));
    }
    let requests = claim
        .spec
        .iter()
        .flat_map(|spec| &spec.devices)
        .flat_map(|it| &it.requests)
        .flatten();
    let requests: BTreeSet<&str> = requests
        .map(|it| it.name.as_str())
        .chain([""])
        .collect_tree();
    let mut named = reference.requests.iter().copied();
    if let Some(request) = named.find(|it| !requests.contains(it)) {
        return Err(ClaimError::NoRequest(name, request.to_owned()));
    }
    let mut drivers: BTreeMap<&String, BTreeMap<String, bool>> = BTreeMap::new();
    for it in allocation
        .devices
        .iter()
        .flat_map(|it| &it.results)
        .flatten()
    {
        let devices = drivers.entry(&it.driver).or_default();
        *devices
            .entry(format!("{}/{}", it.pool, it.device))
            .or_default() |= it.admin_access != Some(true) && it.share_id.is_none();
    }
    let mut parts = Vec::new();
    for (driver, allocated) in drivers {
        let record = Record {
            driver: driver.clone(),
            uid: meta.uid.clone().unwrap_or_default(),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: name.clone(),
            allocated,
            ..Record::default()
        };
        parts.extend(reference.entries.iter().map(|entry| Wanted {
            entry: entry.clone(),
            consumers: consumers.clone(),
            record: record.clone(),
        }));
    }
    Ok(parts)
}
