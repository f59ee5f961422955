//! `NodeRestriction` for pods: a node creates mirror pods, and reports on, evicts and deletes the pods bound to it.

use pintle_api::admission::{Operation, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{GroupResource, Object, Status};

use crate::admission::{MIRROR, references};

/// The status fields that name ResourceClaims, with Kubernetes' words for them (typo included).
const CLAIM_STATUSES: [(&str, &str); 3] = [
    ("/status/resourceClaimStatuses", "resource claim statues"),
    (
        "/status/extendedResourceClaimStatus",
        "extended resource claim status",
    ),
    (
        "/status/nodeAllocatableResourceClaimStatuses",
        "node allocatable resource claim statuses",
    ),
];

/// Why the write is refused, if it is. For a delete, `object` is the stored pod.
pub(super) async fn fault(
    lister: &Lister,
    review: &Review<'_>,
    node: &str,
    object: &Object,
) -> Result<Option<String>, Status> {
    let subresource = review.attributes.subresource.as_deref();
    Ok(match (subresource, review.old) {
        (None, None) => match mirror_fault(node, object) {
            None => owner_uid_fault(lister, node, object).await?,
            fault => fault,
        },
        (None, Some(old)) if review.operation == Operation::Delete => foreign(node, old, "delete"),
        (None, Some(_)) => Some(format!(
            "unexpected operation \"UPDATE\", node {node:?} can only create and delete mirror pods"
        )),
        (Some("status"), Some(old)) => {
            foreign(node, old, "update pod status for").or_else(|| status_fault(node, object, old))
        }
        (Some("eviction"), _) => {
            let pod = review.attributes.read(review.context.storage())?;
            foreign(node, &pod.object()?, "evict")
        }
        (Some(other), _) => Some(format!(
            "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
        )),
    })
}

fn foreign(node: &str, pod: &Object, verb: &str) -> Option<String> {
    (at(pod, "/spec/nodeName") != node)
        .then(|| format!("node {node:?} can only {verb} pods with spec.nodeName set to itself"))
}

fn mirror_fault(node: &str, pod: &Object) -> Option<String> {
    if pod.annotation(MIRROR).is_none() {
        return Some(format!(
            "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
        ));
    }
    foreign(node, pod, "create")
        .or_else(|| Some(format!("node {node:?} {}", owner_fault(node, pod)?)))
        .or_else(|| {
            // A node may read what its pods use, so it must not choose what that is.
            let resource = references::first_resource(at(pod, "/spec"))?;
            Some(format!(
                "node {node:?} can not create pods that reference {resource}"
            ))
        })
}

/// Any other controller would count the pod as its own, and delete one on another node.
fn owner_fault(node: &str, pod: &Object) -> Option<&'static str> {
    match items(at(pod, "/metadata/ownerReferences")) {
        [owner]
            if owner["apiVersion"] == "v1" && owner["kind"] == "Node" && owner["name"] == node =>
        {
            if owner["controller"] != true {
                return Some(
                    "can only create pods with a controller owner reference set to itself",
                );
            }
            (owner["blockOwnerDeletion"] == true)
                .then_some("must not set blockOwnerDeletion on an owner reference")
        }
        [] | [_] => Some("can only create pods with an owner reference set to itself"),
        _ => Some("can only create pods with a single owner reference set to itself"),
    }
}

/// Controllers and the garbage collector match an owner by its UID.
async fn owner_uid_fault(
    lister: &Lister,
    node: &str,
    pod: &Object,
) -> Result<Option<String>, Status> {
    let stored = lister.get_or_catch_up("", "nodes", node).await?;
    let stored = stored.ok_or_else(|| Status::not_found(&GroupResource::new("", "nodes"), node))?;
    let sent = text(at(pod, "/metadata/ownerReferences/0/uid"));
    let uid = stored.uid().unwrap_or_default();
    Ok((sent != uid).then(|| format!("node {node} UID mismatch: expected {sent} got {uid}")))
}

fn status_fault(node: &str, new: &Object, old: &Object) -> Option<String> {
    // Other labels would make the pod an endpoint of other Services.
    if new.labels() != old.labels() {
        return Some(format!(
            "node {node:?} cannot update labels through pod status"
        ));
    }
    let mut fields = CLAIM_STATUSES.into_iter();
    let (_, what) = fields.find(|(field, _)| at(new, field) != at(old, field))?;
    Some(format!("node {node:?} cannot update {what}"))
}
