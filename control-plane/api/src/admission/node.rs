//! `NodeRestriction`: a node's agent writes its own node and the pods on it, nothing else. And
//! `TaintNodesByCondition`: no pod is placed on a node before it is ready.

mod storage;

use std::collections::BTreeSet;

use async_trait::async_trait;
use k8s_openapi::api::authentication::v1::TokenRequest;
use pintle_client::from_object;
use pintle_kube_types::status::Status;
use pintle_kube_types::{GroupResource, Object};
use serde_json::{Value, json};

use super::display_name;
use crate::admission::{Operation, Plugin, Review};
use crate::auth::authorize::{Access, Authorizers};
use crate::auth::graph::{Graph, requested_audience};
use crate::registry::Attributes;
use crate::storage::lister::Lister;

/// Annotation of a pod that mirrors a static one.
const MIRROR: &str = "kubernetes.io/config.mirror";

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
        review.attributes.user.node_name().is_some()
    }

    async fn mutate(&self, review: &mut Review<'_>, object: &mut Object) -> Result<(), Status> {
        if !review.reinvocation.is_second_pass() {
            storage::restrict(review, object)?;
        }
        // New objects are checked as the node sent them, before other plugins add to them.
        match (review.operation, review.attributes.target()) {
            (Operation::Create, ("", "serviceaccounts", Some("token"))) => {
                let pod = restrict_token(&self.0, review.attributes, object)?;
                self.restrict_audience(review.attributes, object, &pod)
                    .await
            }
            (Operation::Create, (_, _, None)) => restrict_create(review.attributes, object),
            _ => Ok(()),
        }
    }

    async fn mutate_delete(&self, review: &mut Review<'_>) -> Result<(), Status> {
        review
            .old
            .map_or(Ok(()), |old| storage::restrict(review, old))
    }

    async fn validate(
        &self,
        review: &mut Review<'_>,
        object: Option<&Object>,
    ) -> Result<(), Status> {
        if let Some(old) = review.old {
            restrict_to_own(review.attributes, old)?;
        }
        match object.zip(review.old) {
            Some((new, old)) => restrict_update(review.attributes, new, old),
            None => Ok(()),
        }
    }
}

impl NodeRestriction {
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

/// Even with a role that allows more, a node updates and deletes only its own Node, Lease and pods.
fn restrict_to_own(attributes: &Attributes, stored: &Object) -> Result<(), Status> {
    let node = attributes.user.node_name().unwrap_or_default();
    let name = display_name(stored);
    let why = match attributes.target() {
        ("", "nodes", _) if name != node => {
            format!("node {node:?} is not allowed to modify node {name:?}")
        }
        ("", "pods", _) if stored.str_at(&["spec", "nodeName"]) != Some(node) => {
            format!("node {node:?} can only modify pods with spec.nodeName set to itself")
        }
        ("coordination.k8s.io", "leases", _) if name != node => {
            "can only access node lease with the same name as the requesting node".to_owned()
        }
        _ => return Ok(()),
    };
    let resource = attributes.resource.group_resource();
    Err(Status::forbidden(&resource, name, why))
}

fn restrict_create(attributes: &Attributes, object: &Object) -> Result<(), Status> {
    let Some(node) = attributes.user.node_name() else {
        return Ok(());
    };
    let refuse = |why: String| {
        Err(Status::forbidden(
            &attributes.resource.group_resource(),
            display_name(object),
            why,
        ))
    };
    match attributes.target() {
        ("", "nodes", _) if object.name() != Some(node) => refuse(format!(
            "node {node:?} is not allowed to modify node {:?}",
            object.name().unwrap_or_default()
        )),
        // The garbage collector would take the node away, and with it the taints of administrators.
        ("", "nodes", _) if owners(object).is_some() => refuse(format!(
            "node {node:?} is not allowed to set ownerReferences"
        )),
        ("", "nodes", _) => {
            let labels = forbidden_labels(object, None);
            if labels.is_empty() {
                return Ok(());
            }
            refuse(format!(
                "node {node:?} is not allowed to set the following labels: {}",
                labels.join(", ")
            ))
        }
        ("", "pods", _) if object.annotation(MIRROR).is_none() => refuse(format!(
            "pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"
        )),
        ("", "pods", _) if object.str_at(&["spec", "nodeName"]) != Some(node) => refuse(format!(
            "node {node:?} can only create pods with spec.nodeName set to itself"
        )),
        ("", "pods", _) if object.str_at(&["spec", "serviceAccountName"]).is_some() => refuse(
            format!("node {node:?} can not create pods that reference a service account"),
        ),
        // A controller would count the pod as its own, and delete one on another node.
        ("", "pods", _) if !is_controlled_by_node(object, node) => refuse(format!(
            "node {node:?} can only create pods with a controller owner reference set to itself"
        )),
        ("", "pods", _) => match object.get_path(&["spec"]).and_then(referred) {
            Some(what) => refuse(format!(
                "node {node:?} can not create pods that reference {what}"
            )),
            None => Ok(()),
        },
        ("coordination.k8s.io", "leases", _) if object.name() != Some(node) => refuse(format!(
            "node {node:?} can only access leases in the \"kube-node-lease\" namespace with the same name as the node"
        )),
        _ => Ok(()),
    }
}

fn restrict_update(attributes: &Attributes, object: &Object, old: &Object) -> Result<(), Status> {
    let Some(node) = attributes.user.node_name() else {
        return Ok(());
    };
    let refuse = |why: String| {
        Err(Status::forbidden(
            &attributes.resource.group_resource(),
            display_name(object),
            why,
        ))
    };
    // Its pods would be part of other Services.
    if matches!(attributes.target(), ("", "pods", _)) && object.labels() != old.labels() {
        return refuse(format!(
            "node {node:?} cannot update labels through pod status"
        ));
    }
    if !matches!(attributes.target(), ("", "nodes", _)) {
        return Ok(());
    }
    // As in Kubernetes since CVE-2025-5187.
    if owners(object) != owners(old) {
        return refuse(format!(
            "node {node:?} is not allowed to modify ownerReferences"
        ));
    }
    let tainted = attributes.subresource.is_none()
        && object.get_path(&["spec", "taints"]) != old.get_path(&["spec", "taints"]);
    if tainted {
        return refuse(format!("node {node:?} is not allowed to modify taints"));
    }
    let labels = forbidden_labels(object, Some(old));
    if !labels.is_empty() {
        return refuse(format!(
            "is not allowed to modify labels: {}",
            labels.join(", ")
        ));
    }
    Ok(())
}

fn owners(object: &Object) -> Option<&Value> {
    let owners = object.get_path(&["metadata", "ownerReferences"])?;
    (!owners.as_array().is_some_and(Vec::is_empty)).then_some(owners)
}

fn is_controlled_by_node(pod: &Object, node: &str) -> bool {
    let owners = owners(pod).and_then(Value::as_array);
    matches!(owners.map(Vec::as_slice), Some([owner])
        if owner["apiVersion"] == "v1" && owner["kind"] == "Node" && owner["name"] == node
            && owner["controller"] == true && owner["blockOwnerDeletion"] != true)
}

/// What of the cluster's the spec of a pod has a node read: a node may read what its pods use, so
/// it must not say itself what that is.
fn referred(value: &Value) -> Option<&'static str> {
    match value {
        Value::Object(fields) => fields.iter().find_map(|(field, value)| {
            // Empty ones come from clients that write every field.
            if value.is_null() || value.as_array().is_some_and(Vec::is_empty) {
                return None;
            }
            match field.as_str() {
                "secret"
                | "secretRef"
                | "secretKeyRef"
                | "imagePullSecrets"
                | "nodePublishSecretRef" => Some("secrets"),
                "configMap" | "configMapRef" | "configMapKeyRef" => Some("configmaps"),
                "persistentVolumeClaim" => Some("persistentvolumeclaims"),
                "ephemeral" if value.is_object() => {
                    Some("persistentvolumeclaims (via ephemeral volumes)")
                }
                "csi" if value.is_object() => Some("csidrivers (via CSI volumes)"),
                "resourceClaims" => Some("resourceclaims"),
                "serviceAccountToken" if value.is_object() => {
                    Some("serviceaccounts (via projected volumes)")
                }
                _ => referred(value),
            }
        }),
        Value::Array(list) => list.iter().find_map(referred),
        _ => None,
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
    let why = if bound("kind") != "Pod" {
        "node requested token not bound to a pod"
    } else if bound("uid").is_empty() {
        "node requested token with a pod binding without a uid"
    } else {
        let pod = lister
            .get("", "pods", attributes.namespace.as_deref(), bound("name"))?
            .ok_or_else(|| Status::not_found(&GroupResource::new("", "pods"), bound("name")))?;
        // Otherwise the token could be bound to a pod that replaces this one before it is issued.
        if pod.uid() != Some(bound("uid")) {
            return Err(Status::conflict(
                &GroupResource::new("", "pods"),
                bound("name"),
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
    let (new, old) = (object.labels(), old.map(Object::labels).unwrap_or_default());
    let names: BTreeSet<&str> = new.keys().chain(old.keys()).copied().collect();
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
    fn only_its_node_owns_a_mirror_pod() {
        let owner = |kind, name| json!({"apiVersion": "v1", "kind": kind, "name": name, "controller": true});
        for (owners, expected) in [
            (json!([owner("Node", "n1")]), true),
            (json!([]), false),
            (json!([owner("Node", "n2")]), false),
            (json!([owner("ReplicationController", "n1")]), false),
            (json!([owner("Node", "n1"), owner("Node", "n2")]), false),
        ] {
            let mut pod = Object::default();
            pod.set_path(&["metadata", "ownerReferences"], owners.clone());
            assert_eq!(is_controlled_by_node(&pod, "n1"), expected, "{owners}");
        }
    }

    #[test]
    fn what_a_pod_has_a_node_read_is_found_wherever_it_is() {
        let container = |part: Value| json!({"containers": [part]});
        for (spec, want) in [
            (
                json!({"volumes": [{"name": "a", "secret": {"secretName": "x"}}]}),
                Some("secrets"),
            ),
            (
                json!({"volumes": [{"name": "a", "projected": {"sources": [{"configMap": {"name": "x"}}]}}]}),
                Some("configmaps"),
            ),
            (
                json!({"volumes": [{"persistentVolumeClaim": {"claimName": "x"}}]}),
                Some("persistentvolumeclaims"),
            ),
            (
                json!({"volumes": [{"ephemeral": {"volumeClaimTemplate": {}}}]}),
                Some("persistentvolumeclaims (via ephemeral volumes)"),
            ),
            (
                container(json!({"envFrom": [{"secretRef": {"name": "x"}}]})),
                Some("secrets"),
            ),
            (
                container(json!({"env": [{"valueFrom": {"secretKeyRef": {"name": "x"}}}]})),
                Some("secrets"),
            ),
            (
                json!({"imagePullSecrets": [{"name": "x"}]}),
                Some("secrets"),
            ),
            (
                json!({"imagePullSecrets": [], "volumes": [{"emptyDir": {}}]}),
                None,
            ),
            (
                container(json!({"image": "secret", "env": [{"name": "secret"}]})),
                None,
            ),
        ] {
            assert_eq!(referred(&spec), want, "{spec}");
        }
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
