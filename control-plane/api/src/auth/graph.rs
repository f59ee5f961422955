//! The objects that a node's pods use.
//!
//! ```text
//! pod ─┬─▶ ServiceAccount, ConfigMap, Secret, ResourceClaim, NetworkAttachmentDefinition
//!      └─▶ claim ─▶ the volume that is bound to it ─▶ the Secrets of the volume's node operations
//! ```
//!
//! The node authorizer and the node sessions follow these edges over the same informers, so a node may read what it is
//! sent, and no other object of these kinds.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::CSIDriver;
use pintle_client::{Informer, PodView};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::references::{self, NodeAccess};
use pintle_kube_types::{networks, storage};
use pintle_util::sort::CollectTree as _;

use crate::storage::lister::Lister;

/// Index of pods by `spec.nodeName`.
const PODS_BY_NODE: &str = "graph-node";

/// The kind of object that an edge leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// A ServiceAccount.
    ServiceAccount,
    /// A ConfigMap.
    ConfigMap,
    /// A Secret.
    Secret,
    /// A PersistentVolumeClaim.
    Claim,
    /// A PersistentVolume.
    Volume,
    /// A ResourceClaim. A node reads it when a pod starts, so no session sends it.
    ResourceClaim,
    /// A NetworkAttachmentDefinition, which is read in the same way.
    Network,
    /// The Namespace of a pod that selects a definition of another one.
    Namespace,
}

/// Objects by kind and key: `namespace/name`, or the name of a volume or namespace.
pub type Edges = BTreeSet<(Target, String)>;

/// The objects that a node may read because of a pod.
pub fn pod_edges(pod: &PodView) -> Edges {
    let namespace = pod.namespace();
    let mut edges = Edges::new();
    if let Some(spec) = &pod.spec {
        references::readable_by_node(pod, spec, &mut |kind, name| {
            let target = match kind {
                NodeAccess::ServiceAccount => Target::ServiceAccount,
                NodeAccess::ConfigMap => Target::ConfigMap,
                NodeAccess::Secret => Target::Secret,
                NodeAccess::Claim => Target::Claim,
                NodeAccess::ResourceClaim => Target::ResourceClaim,
            };
            edges.insert((target, format!("{namespace}/{name}")));
        });
    }
    for network in networks::of_pod(pod).unwrap_or_default() {
        if network.namespace != namespace {
            edges.insert((Target::Namespace, namespace.to_owned()));
        }
        let key = format!("{}/{}", network.namespace, network.name);
        edges.insert((Target::Network, key));
    }
    edges
}

/// The key of the claim that a volume refers to.
pub fn claim_key(volume: &PersistentVolume) -> Option<String> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let (namespace, name) = claim.namespace.as_ref().zip(claim.name.as_ref())?;
    Some(format!("{namespace}/{name}"))
}

/// The informers that the edges lead through.
#[derive(Clone, Debug)]
pub struct Graph {
    /// All pods.
    pub pods: Informer<PodView>,
    /// All claims.
    pub claims: Informer<PersistentVolumeClaim>,
    /// All volumes.
    pub volumes: Informer<PersistentVolume>,
    /// All CSIDrivers.
    pub drivers: Informer<CSIDriver>,
}

impl Graph {
    /// The graph of this server, once its informers have listed.
    pub async fn synced(lister: &Lister) -> Self {
        let graph = Self {
            pods: lister.informer(),
            claims: lister.informer(),
            volumes: lister.informer(),
            drivers: lister.informer(),
        };
        graph.pods.synced().await;
        graph.claims.synced().await;
        graph.volumes.synced().await;
        graph.drivers.synced().await;
        graph
    }

    /// A claim's volume and the Secrets that a node needs for it. The controller's Secrets are not among them.
    pub fn claim_edges(&self, claim: &str) -> Edges {
        let Some(volume) = self.bound_volume(claim) else {
            return Edges::new();
        };
        let secrets = references::volume_secrets_for_node(&volume)
            .map(|(namespace, name)| (Target::Secret, format!("{namespace}/{name}")));
        let name = volume.name().to_owned();
        secrets.chain([(Target::Volume, name)]).collect_tree()
    }

    /// The pods that are bound to a node.
    pub fn pods_on(&self, node: &str) -> Vec<Arc<PodView>> {
        // Added at first use: a server that only serves sessions does not pay for it.
        self.pods.add_index(PODS_BY_NODE, |pod| {
            let nodes = pod.spec.iter().filter_map(|spec| spec.node_name.clone());
            nodes.collect()
        });
        self.pods.by_index(PODS_BY_NODE, node)
    }

    /// The namespaces of the node's pods that select a NetworkAttachmentDefinition.
    pub(crate) fn network_users(&self, node: &str, key: String) -> BTreeSet<String> {
        let (pods, wanted) = (self.pods_on(node), (Target::Network, key));
        let users = pods.iter().filter(|pod| pod_edges(pod).contains(&wanted));
        let namespaces = users.filter_map(|pod| pod.metadata.namespace.clone());
        namespaces.collect_tree()
    }

    /// Whether a path leads from a pod on the node to the object.
    pub(crate) fn reaches(&self, node: &str, target: Target, key: String) -> bool {
        let wanted = (target, key);
        self.pods_on(node).iter().any(|pod| {
            let edges = pod_edges(pod);
            let mut claims = edges.iter().filter(|(kind, _)| *kind == Target::Claim);
            edges.contains(&wanted)
                || claims.any(|(_, claim)| self.claim_edges(claim).contains(&wanted))
        })
    }

    /// Whether a pod needs tokens for an audience, for a projected volume or for the `tokenRequests` of the CSIDriver of
    /// one of its volumes. The empty audience is the API server's.
    pub fn uses_audience(&self, pod: &Pod, audience: &str) -> bool {
        let mut volumes = (pod.spec.iter()).flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| {
            let mut projected = (volume.projected.iter())
                .flat_map(|projected| projected.sources.iter().flatten())
                .filter_map(|source| source.service_account_token.as_ref());
            projected.any(|token| token.audience.as_deref().unwrap_or_default() == audience)
                || self.driver(pod, volume).is_some_and(|driver| {
                    let mut requests = driver.spec.token_requests.iter().flatten();
                    requests.any(|request| request.audience == audience)
                })
        })
    }

    fn driver(&self, pod: &Pod, volume: &Volume) -> Option<Arc<CSIDriver>> {
        if let Some(inline) = &volume.csi {
            return self.drivers.get(&inline.driver);
        }
        let namespace = pod.metadata.namespace.as_ref()?;
        let claim = storage::claim_name(pod, volume)?;
        let volume = self.bound_volume(&format!("{namespace}/{claim}"))?;
        self.drivers
            .get(&volume.spec.as_ref()?.csi.as_ref()?.driver)
    }

    /// The volume that a claim names, if it refers back to that claim's UID. Any user can name a volume in a claim; only
    /// the binder or an administrator writes `claimRef`.
    fn bound_volume(&self, claim: &str) -> Option<Arc<PersistentVolume>> {
        let claim = self.claims.get(claim)?;
        let volume = self.volumes.get(storage::volume_name(&claim)?)?;
        let reference = volume.spec.as_ref()?.claim_ref.as_ref()?;
        let is_bound =
            reference.uid == claim.metadata.uid && storage::is_reserved_for(&volume, &claim);
        is_bound.then_some(volume)
    }
}

/// The only audience of a node's token request; empty if it names none.
pub fn requested_audience(audiences: &[String]) -> Result<&str, &'static str> {
    match audiences {
        [] => Ok(""),
        [audience] => Ok(audience),
        _ => Err("node may only request 0 or 1 audiences"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_way_to_refer_is_found() {
        let pod: PodView = serde_json::from_value(json!({
            "metadata": {"namespace": "shop", "name": "web"},
            "spec": {
                "serviceAccountName": "builder",
                "imagePullSecrets": [{"name": "pull"}],
                "initContainers": [{"name": "i", "envFrom": [
                    {"configMapRef": {"name": "from-cm"}}, {"secretRef": {"name": "from-secret"}}]}],
                "containers": [{"name": "c", "env": [
                    {"name": "A", "valueFrom": {"configMapKeyRef": {"name": "key-cm", "key": "k"}}},
                    {"name": "B", "valueFrom": {"secretKeyRef": {"name": "key-secret", "key": "k"}}},
                    {"name": "C", "value": "plain"}]}],
                "volumes": [
                    {"name": "v1", "configMap": {"name": "vol-cm"}},
                    {"name": "v2", "secret": {"secretName": "vol-secret"}},
                    {"name": "v3", "projected": {"sources": [
                        {"serviceAccountToken": {"path": "token"}},
                        {"configMap": {"name": "kube-root-ca.crt"}},
                        {"secret": {"name": "proj-secret"}}]}},
                    {"name": "v4", "emptyDir": {}},
                    {"name": "v5", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "inline"}}},
                    {"name": "v6", "persistentVolumeClaim": {"claimName": "data"}},
                    {"name": "v7", "ephemeral": {}},
                    {"name": "v8", "iscsi": {"secretRef": {"name": "chap"}}}]
            }
        }))
        .unwrap();
        let found = pod_edges(&pod);
        let names = |kind| {
            let keys = found.iter().filter(|(of, _)| *of == kind);
            let keys: Vec<_> = keys.map(|(_, key)| key.as_str()).collect();
            keys.join(" ")
        };
        assert_eq!(
            names(Target::ConfigMap),
            "shop/from-cm shop/key-cm shop/kube-root-ca.crt shop/vol-cm"
        );
        assert_eq!(
            names(Target::Secret),
            "shop/chap shop/from-secret shop/inline shop/key-secret shop/proj-secret shop/pull shop/vol-secret"
        );
        assert_eq!(names(Target::Claim), "shop/data shop/web-v7");
        assert_eq!(names(Target::ServiceAccount), "shop/builder");
    }
}
