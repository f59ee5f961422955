//! `NodeRestriction` for pods: a node creates mirror pods, and reports on, evicts and deletes the pods bound to it.

use pintle_api::admission::{Operation, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{GroupResource, Object, Status, references};

use crate::admission::MIRROR;
use crate::admission::service_account::pod_spec;

/// Annotation of a Namespace: the workers that may create mirror pods in it, comma-separated, or `*`.
const STATIC_POD_NODES: &str = "pintle.io/static-pod-nodes";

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
        (None, None) => match mirror_fault(node, object)? {
            None => stored_fault(lister, review.namespace(), node, object).await?,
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

fn mirror_fault(node: &str, pod: &Object) -> Result<Option<String>, Status> {
    if pod.annotation(MIRROR).is_none() {
        return Ok(Some(format!(
            "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
        )));
    }
    // A node may read what its pods use, so it must not choose what that is.
    let resource = references::first_api_resource(&pod_spec(pod)?);
    Ok(foreign(node, pod, "create")
        .or_else(|| Some(format!("node {node:?} {}", owner_fault(node, pod)?)))
        .or_else(|| {
            Some(format!(
                "node {node:?} can not create pods that reference {}",
                resource?
            ))
        }))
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

/// Checks a mirror pod against its Node and its Namespace.
async fn stored_fault(
    lister: &Lister,
    namespace: Option<&str>,
    node: &str,
    pod: &Object,
) -> Result<Option<String>, Status> {
    let stored = lister.get_or_catch_up("", "nodes", node).await?;
    let stored = stored.ok_or_else(|| Status::not_found(&GroupResource::new("", "nodes"), node))?;
    let sent = text(at(pod, "/metadata/ownerReferences/0/uid"));
    let uid = stored.uid().unwrap_or_default();
    // Controllers and the garbage collector match an owner by its UID.
    if sent != uid {
        return Ok(Some(format!(
            "node {node} UID mismatch: expected {sent} got {uid}"
        )));
    }
    if stored
        .label("node-role.kubernetes.io/control-plane")
        .is_some()
    {
        return Ok(None);
    }
    let name = namespace.unwrap_or_default();
    let namespace = lister.get_or_catch_up("", "namespaces", name).await?;
    let namespace = namespace
        .map(|it| lister.with_default_level(it))
        .transpose()?;
    Ok(namespace.filter(|it| !admits_mirror(it, node)).map(|_| {
        format!(
            "namespace {name} admits mirror pods only from the nodes in its annotation {STATIC_POD_NODES}, which lacks {node}"
        )
    }))
}

/// A mirror pod can join its namespace's Services and pass its NetworkPolicies, so a tenant's namespace has to invite
/// the node. As in the threat model, that is one with a Pod Security level.
fn admits_mirror(namespace: &Object, node: &str) -> bool {
    if let Some(list) = namespace.annotation(STATIC_POD_NODES) {
        return list.split(',').any(|it| [node, "*"].contains(&it.trim()));
    }
    let level = namespace.label("pod-security.kubernetes.io/enforce");
    matches!(namespace.name(), Some("default" | "kube-system"))
        || !matches!(level, Some("baseline" | "restricted"))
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
