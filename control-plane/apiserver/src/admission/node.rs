//! `NodeRestriction`: a node's agent writes its own node and the pods on it, nothing else. And
//! `TaintNodesByCondition`: no pod is placed on a node before it is ready.

mod pod;
mod pod_certificate;
mod storage;

use std::collections::BTreeSet;

use k8s_openapi::api::authentication::v1::TokenRequest;
use pintle_api::access::Access;
use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::auth::authorize::Authorizers;
use pintle_api::auth::graph::{Graph, requested_audience};
use pintle_api::auth::node::LEASES;
use pintle_api::auth::pkcs10::CertificateRequest;
use pintle_api::registry::Attributes;
use pintle_api::storage::lister::Lister;
use pintle_client::from_object;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::status::Status;
use pintle_kube_types::{GroupResource, Object};
use pintle_macros::async_trait;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

/// Taint of a node that is not ready; the node life cycle takes it away.
const NOT_READY: &str = "node.kubernetes.io/not-ready";

pub(crate) struct TaintNodesByCondition;

#[async_trait]
impl Plugin for TaintNodesByCondition {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("", "nodes")
    }

    async fn mutate(&self, _: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        taint_new(object);
        Ok(())
    }
}

pub(crate) struct NodeRestriction(pub(crate) Lister, pub(crate) Authorizers);

#[async_trait]
impl Plugin for NodeRestriction {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.attributes.user.node_name().is_some() && review.operation != Operation::Connect
    }

    async fn mutate(&self, review: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        self.restrict(review, object).await
    }

    async fn mutate_delete(&self, review: &mut Review<'_>) -> Result<(), Status> {
        match review.old {
            Some(old) => self.restrict(review, old).await,
            None => Ok(()),
        }
    }
}

impl NodeRestriction {
    /// Checks a write before other plugins add to it, whatever roles the node has. For a delete, `object` is the
    /// stored one.
    async fn restrict(&self, review: &Review<'_>, object: &Object) -> Result<(), Status> {
        let attributes = review.attributes;
        let node = attributes.user.node_name().unwrap_or_default();
        let name = review.name(Some(object));
        let fault = match attributes.target() {
            _ if node.is_empty() => Some(format!(
                "could not determine node from user {:?}",
                attributes.user.name
            )),
            ("", "pods", _) => pod::fault(&self.0, review, node, object).await?,
            ("", "nodes", _) if name != node => Some(format!(
                "node {node:?} is not allowed to modify node {name:?}"
            )),
            ("", "nodes", _) => node_fault(review, node, object),
            ("", "serviceaccounts", Some("token")) => {
                let pod = restrict_token(&self.0, attributes, object)?;
                return self.restrict_audience(attributes, object, &pod).await;
            }
            ("coordination.k8s.io", "leases", _) if review.namespace() != Some(LEASES) => Some(
                format!("can only access leases in the {LEASES:?} system namespace"),
            ),
            ("coordination.k8s.io", "leases", _) if name != node => Some(
                "can only access node lease with the same name as the requesting node".to_owned(),
            ),
            ("resource.k8s.io", "resourceslices", _)
                if at(review.old.unwrap_or(object), "/spec/nodeName") != node =>
            {
                let verb = review.operation.as_str().to_ascii_lowercase();
                Some(format!(
                    "can only {verb} ResourceSlice with the same NodeName as the requesting node"
                ))
            }
            ("certificates.k8s.io", "certificatesigningrequests", _) if review.old.is_none() => {
                signing_request_fault(&attributes.user.name, object)
            }
            ("certificates.k8s.io", "podcertificaterequests", _) => {
                pod_certificate::fault(self, review, node, object).await?
            }
            _ if review.reinvocation.is_second_pass() => None,
            _ => return storage::restrict(review, object),
        };
        fault.map_or(Ok(()), |why| Err(review.refuse(object, &why)))
    }

    /// A token's audience must be one that the pod uses, unless a role grants it to the node.
    async fn restrict_audience(
        &self,
        attributes: &Attributes,
        request: &Object,
        pod: &Object,
    ) -> Result<(), Status> {
        let account = attributes.name.as_deref();
        let resource = attributes.resource.group_resource();
        let refuse = |why: &str| Status::forbidden(&resource, account.unwrap_or_default(), why);
        let request: TokenRequest = from_object(request)?;
        let audiences = request.spec.and_then(|spec| spec.audiences);
        let audiences = audiences.unwrap_or_default();
        let audience = requested_audience(&audiences).map_err(refuse)?;
        let graph = Graph::synced(&self.0).await;
        if graph.uses_audience(&from_object(pod)?, audience) {
            return Ok(());
        }
        let user = &attributes.user;
        let access = Access {
            version: "v1",
            namespace: attributes.namespace.as_deref(),
            name: account,
            ..Access::resource(user, "request-serviceaccounts-token-audience", "", audience)
        };
        if self.1.allows(&access).await {
            return Ok(());
        }
        Err(refuse(&format!(
            "{} is not authorized to request tokens for audience {audience:?}",
            user.name
        )))
    }
}

/// A new node waits for its first report: without the taint it could get pods before anybody has
/// looked at it.
fn taint_new(node: &mut Object) {
    let mut taints = match node.get_path(&["spec", "taints"]) {
        Some(Value::Array(list)) => list.clone(),
        _ => Vec::new(),
    };
    let tainted = taints
        .iter()
        .any(|taint| taint["key"] == NOT_READY && taint["effect"] == "NoSchedule");
    if !tainted {
        taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
        node.set_path(&["spec", "taints"], Value::Array(taints));
    }
}

/// Why a node may not write its own Node like this.
fn node_fault(review: &Review<'_>, node: &str, new: &Object) -> Option<String> {
    let old = review.old;
    let changes = |list| items(at(new, list)) != old.map_or_default(|old| items(at(old, list)));
    // Other nodes route this CIDR to the node. Defaulting has put `podCIDR` into the list, and validation refuses
    // its removal. In the second pass the value is a webhook's.
    let chooses_cidr = changes("/spec/podCIDRs")
        && !items(at(new, "/spec/podCIDRs")).is_empty()
        && !review.reinvocation.is_second_pass();
    let labels = forbidden_labels(new, old).join(", ");
    let field = if chooses_cidr {
        "spec.podCIDR or spec.podCIDRs"
    } else if old.is_some() && changes("/spec/taints") {
        "taints"
    } else if changes("/metadata/ownerReferences") {
        // The garbage collector would delete the Node, and with it the taints of administrators.
        "ownerReferences"
    } else if labels.is_empty() {
        return None;
    } else if old.is_some() {
        return Some(format!("is not allowed to modify labels: {labels}"));
    } else {
        &format!("the following labels: {labels}")
    };
    let verb = if old.is_some() { "modify" } else { "set" };
    Some(format!("node {node:?} is not allowed to {verb} {field}"))
}

/// A node requests a kubelet's certificates only for itself.
fn signing_request_fault(user: &str, request: &Object) -> Option<String> {
    let signer = text(at(request, "/spec/signerName"));
    if !matches!(
        signer,
        "kubernetes.io/kubelet-serving" | "kubernetes.io/kube-apiserver-client-kubelet"
    ) {
        return None;
    }
    match CertificateRequest::of(request) {
        Ok(request) if request.common_names == [user] => None,
        Ok(_) => Some(format!("can only create a node CSR with CN={user}")),
        Err(error) => Some(format!("unable to parse csr: {error}")),
    }
}

/// A token that a node asks for must be bound to a pod on it. Returns that pod.
fn restrict_token(
    lister: &Lister,
    attributes: &Attributes,
    request: &Object,
) -> Result<Object, Status> {
    let node = attributes.user.node_name().unwrap_or_default();
    let bound = |field| {
        request
            .str_at(&["spec", "boundObjectRef", field])
            .unwrap_or_default()
    };
    let why = if bound("apiVersion") != "v1" || bound("kind") != "Pod" || bound("name").is_empty() {
        "node requested token not bound to a pod"
    } else if bound("uid").is_empty() {
        "node requested token with a pod binding without a uid"
    } else {
        let pod = lister
            .get("", "pods", attributes.namespace.as_deref(), bound("name"))?
            .ok_or_else(|| Status::not_found(&GroupResource::new("", "pods"), bound("name")))?;
        // Otherwise the token could be bound to a pod that replaces this one before it is issued.
        if pod.uid() != Some(bound("uid")) {
            return Err(Status::forbidden(
                &attributes.resource.group_resource(),
                attributes.name()?,
                format!(
                    "the UID in the bound object reference ({}) does not match the UID in record. The object might have been deleted and then recreated",
                    bound("uid")
                ),
            ));
        }
        if pod.str_at(&["spec", "nodeName"]) == Some(node) {
            return Ok(pod);
        }
        "node requested token bound to a pod scheduled on a different node"
    };
    Err(Status::forbidden(
        &attributes.resource.group_resource(),
        attributes.name.as_deref().unwrap_or_default(),
        why,
    ))
}

/// Labels an agent may set although they are of Kubernetes' own domains.
const KUBELET_LABELS: &[&str] = &[
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
];

/// Labels that were set, changed or removed and are not an agent's to touch: workloads that
/// must not run on a node that was broken into are kept away by them.
fn forbidden_labels(object: &Object, old: Option<&Object>) -> Vec<String> {
    let (new, old) = (object.labels(), old.map_or_default(Object::labels));
    let names: BTreeSet<&str> = new.keys().chain(old.keys()).copied().collect_tree();
    names
        .into_iter()
        .filter(|name| new.get(name) != old.get(name) && !is_agents(name))
        .map(str::to_owned)
        .collect()
}

fn is_agents(label: &str) -> bool {
    let domain = label.split_once('/').map_or("", |(domain, _)| domain);
    let within = |parent: &str| {
        domain
            .strip_suffix(parent)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    if within("node-restriction.kubernetes.io") {
        return false;
    }
    let is_kubernetes = within("kubernetes.io") || within("k8s.io");
    !is_kubernetes
        || KUBELET_LABELS.contains(&label)
        || within("kubelet.kubernetes.io")
        || within("node.kubernetes.io")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_is_tainted_once() {
        let mut node = Object::default();
        node.set_path(
            &["spec", "taints"],
            json!([{"key": "gpu", "effect": "NoExecute"}]),
        );
        taint_new(&mut node);
        taint_new(&mut node);
        assert_eq!(
            node.get_path(&["spec", "taints"]),
            Some(&json!([
                {"key": "gpu", "effect": "NoExecute"},
                {"key": NOT_READY, "effect": "NoSchedule"},
            ]))
        );
    }

    #[test]
    fn labels_of_kubernetes_own_domains_are_mostly_not_an_agents() {
        for (label, may) in [
            ("disk", true),
            ("example.com/rack", true),
            ("kubernetes.io/hostname", true),
            ("node.kubernetes.io/anything", true),
            ("a.kubelet.kubernetes.io/b", true),
            ("xkubernetes.io/b", true),
            ("node-role.kubernetes.io/control-plane", false),
            ("node-restriction.kubernetes.io/pci", false),
            ("example.com.node-restriction.kubernetes.io/fips", false),
            ("k8s.io/a", false),
        ] {
            assert_eq!(is_agents(label), may, "{label}");
        }
    }
}
