//! The node's copy of its share of the API.
//!
//! Watches the Deltas of the session, changes the copy, and tells subscribers what changed.
//! No I/O. Who reacts next: the pod manager ([`PodChange`]), the service data path and DNS
//! ([`ClusterChange`]), the pod network ([`ClusterState::watch_peers`], [`PolicyChange`]).

mod bgp;
mod certificates;
mod cluster_config;
mod policies;
mod settings;
mod static_pods;
mod storage;
mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Secret, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_policy::{self, ClusterPolicy};
use pintle_kube_types::node_session::NetworkSettings;
use pintle_proto::node::{Change, Delta, Resource};
use pintle_util::sort::CollectTree as _;
use tokio::sync::{mpsc, watch};

use crate::journal::{Changes, Cursor, Journal};
use crate::settings::Settings;
use crate::{ClusterChange, PodChange, PolicyChange, StorageChange};
pub use bgp::BgpState;
use policies::Policies;
use static_pods::StaticPods;
pub use storage::RESOURCES;
use storage::Storage;
pub use unreadable::Unreadable;

/// Label of nodes.
const ZONE: &str = "topology.kubernetes.io/zone";

/// The copy. Cheap to clone; clones are the same copy.
#[derive(Clone, Debug, Default)]
pub struct ClusterState(Arc<Mutex<Inner>>, watch::Sender<u64>, watch::Sender<()>);

#[derive(Debug, Default)]
struct Inner {
    revision: u64,
    synced: bool,
    /// The control plane has said what is so now; what the copy on disk has may be long past.
    is_current: bool,
    /// The pods that the node runs: see [`static_pods`].
    pods: BTreeMap<String, Arc<Pod>>,
    api_pods: BTreeMap<String, Arc<Pod>>,
    static_pods: StaticPods,
    services: BTreeMap<String, Arc<Service>>,
    slices: BTreeMap<String, Arc<EndpointSlice>>,
    secrets: BTreeMap<String, Arc<Secret>>,
    config_maps: BTreeMap<String, Arc<ConfigMap>>,
    unreadable: BTreeSet<(Resource, String)>,
    nodes: BTreeMap<String, Arc<Node>>,
    /// The other nodes, as far as they are told of.
    peers: BTreeMap<String, Arc<Node>>,
    peer_changes: Journal<String>,
    node_changes: watch::Sender<()>,
    resyncs: watch::Sender<()>,
    policies: Policies,
    storage: Storage,
    certificates: certificates::Certificates,
    bgp: bgp::Bgp,
    settings: Settings,
    cluster_config: cluster_config::ClusterConfig,
    /// The server sends them. Otherwise they are read from the objects.
    receives_settings: bool,
    cluster_subscribers: Vec<mpsc::UnboundedSender<ClusterChange>>,
    pod_subscribers: Vec<mpsc::UnboundedSender<PodChange>>,
}

/// What a batch changes, for each kind of subscriber.
#[derive(Default)]
struct News {
    cluster: Vec<ClusterChange>,
    pods: Vec<PodChange>,
    policies: Vec<PolicyChange>,
    storage: Vec<StorageChange>,
    /// A pod of the API changed, though perhaps none that the node runs.
    has_api_pods: bool,
    /// A ClusterTrustBundle or PodCertificateRequest changed.
    has_certificates: bool,
    /// The UIDs of the pods whose volumes that affects.
    certificate_users: BTreeSet<String>,
}

impl News {
    fn pod(&mut self, key: String, pod: Option<Arc<Pod>>) {
        self.cluster
            .push(ClusterChange::Pod(key.clone(), pod.clone()));
        self.policies
            .push(PolicyChange::Pod(key.clone(), pod.clone()));
        self.pods.push(PodChange::Pod(key, pod));
    }
}

impl ClusterState {
    /// An empty copy that knows nothing yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Highest revision applied in full; 0 before the first Delta.
    pub fn revision(&self) -> u64 {
        self.0.lock().revision
    }

    /// A pod of this node.
    pub fn pod(&self, key: &str) -> Option<Arc<Pod>> {
        self.0.lock().pods.get(key).cloned()
    }

    /// All pods of this node.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        self.0.lock().pods.values().cloned().collect()
    }

    /// A Secret, when some pod here uses it.
    pub fn secret(&self, namespace: &str, name: &str) -> Option<Arc<Secret>> {
        self.0
            .lock()
            .secrets
            .get(&format!("{namespace}/{name}"))
            .cloned()
    }

    /// A ConfigMap, when some pod here uses it.
    pub fn config_map(&self, namespace: &str, name: &str) -> Option<Arc<ConfigMap>> {
        self.0
            .lock()
            .config_maps
            .get(&format!("{namespace}/{name}"))
            .cloned()
    }

    /// The Services of a namespace.
    pub fn services(&self, namespace: &str) -> Vec<Arc<Service>> {
        in_namespace(&self.0.lock().services, namespace)
    }

    /// The EndpointSlices of a namespace.
    pub fn endpoint_slices(&self, namespace: &str) -> Vec<Arc<EndpointSlice>> {
        in_namespace(&self.0.lock().slices, namespace)
    }

    /// The JSON of one EndpointSlice.
    pub fn encoded_slice(&self, key: &str) -> Option<bytes::Bytes> {
        let slice = self.0.lock().slices.get(key).cloned()?;
        slice.to_json().ok().map(Into::into)
    }

    /// The EndpointSlices of all namespaces.
    pub fn all_endpoint_slices(&self) -> Vec<Arc<EndpointSlice>> {
        self.0.lock().slices.values().cloned().collect()
    }

    /// Waits until no EndpointSlice has the pod as a ready endpoint, and the data path has applied that. Returns whether
    /// the pod is or was an endpoint: its slice may arrive before its deletion does.
    pub async fn withdrawn(&self, pod_uid: &str) -> bool {
        let mut changes = self.1.subscribe();
        let readiness = || self.0.lock().readiness(pod_uid);
        if readiness().is_none() {
            return false;
        }
        while readiness() == Some(true) && changes.changed().await.is_ok() {}
        let (barrier, mut passed) = mpsc::channel(1);
        for subscriber in &self.0.lock().cluster_subscribers {
            deliver(subscriber, ClusterChange::Barrier(barrier.clone()));
        }
        drop(barrier);
        passed.recv().await;
        true
    }

    /// This node's object.
    pub fn node(&self) -> Option<Arc<Node>> {
        self.0.lock().nodes.values().next().cloned()
    }

    /// Sees each change of [`node`](Self::node).
    pub fn watch_node(&self) -> watch::Receiver<()> {
        self.0.lock().node_changes.subscribe()
    }

    /// Sees each time that a server replaces the state of an earlier session. The cluster may have been restored from a
    /// snapshot, and have lost writes that it had acknowledged.
    pub fn watch_resyncs(&self) -> watch::Receiver<()> {
        self.0.lock().resyncs.subscribe()
    }

    /// This node's pods as the API has them: with mirror pods, without static pods.
    pub fn api_pods(&self) -> Vec<Arc<Pod>> {
        self.0.lock().api_pods.values().cloned().collect()
    }

    /// The other nodes: names, InternalIPs and PodCIDRs.
    pub fn peers(&self) -> Vec<Arc<Node>> {
        self.0.lock().peers.values().cloned().collect()
    }

    /// One of them.
    pub fn peer(&self, name: &str) -> Option<Arc<Node>> {
        self.0.lock().peers.get(name).cloned()
    }

    /// Whether the cluster has other nodes.
    pub fn has_peers(&self) -> bool {
        !self.0.lock().peers.is_empty()
    }

    /// The other nodes that have changed after `cursor`.
    pub fn peers_since(&self, cursor: &mut Cursor) -> Changes<String, Arc<Node>> {
        self.0.lock().peers_since(cursor)
    }

    /// The cluster's `wireGuard` setting, if it is known.
    pub fn wireguard(&self) -> Option<bool> {
        self.0.lock().wireguard()
    }

    /// Sees each change of [`peers`](Self::peers) and [`wireguard`](Self::wireguard).
    pub fn watch_peers(&self) -> watch::Receiver<()> {
        self.2.subscribe()
    }

    /// Follows Services, EndpointSlices, the pods of this node and its zone.
    pub fn subscribe_cluster(&self) -> mpsc::UnboundedReceiver<ClusterChange> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut inner = self.0.lock();
        for change in inner.cluster() {
            deliver(&sender, change);
        }
        inner.cluster_subscribers.push(sender);
        receiver
    }

    /// What such a subscription would begin with.
    pub fn cluster(&self) -> Vec<ClusterChange> {
        self.0.lock().cluster()
    }

    /// Follows the pods of this node and what they use.
    pub fn subscribe_pods(&self) -> mpsc::UnboundedReceiver<PodChange> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut inner = self.0.lock();
        let nodes = inner
            .nodes
            .values()
            .map(|node| PodChange::Node(Some(node.clone())));
        let pods = inner
            .pods
            .iter()
            .map(|(key, object)| PodChange::Pod(key.clone(), Some(object.clone())));
        let synced = inner.is_current.then_some(PodChange::Synced);
        for change in nodes.chain(pods).chain(synced) {
            deliver(&sender, change);
        }
        inner.pod_subscribers.push(sender);
        receiver
    }

    /// Follows NetworkPolicies, whom they speak of, and the pods of this node. A subscriber hears
    /// of a pod before those of [`subscribe_pods`](Self::subscribe_pods) do, and of a batch as a
    /// whole: a policy without those it allows would cut them off.
    pub fn subscribe_policies(&self) -> mpsc::UnboundedReceiver<Vec<PolicyChange>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut inner = self.0.lock();
        let present = inner.policies();
        if !present.is_empty() {
            deliver(&sender, present);
        }
        inner.policies.subscribe(sender);
        receiver
    }

    /// What such a subscription would begin with.
    pub fn policies(&self) -> Vec<PolicyChange> {
        self.0.lock().policies()
    }

    /// The pods of this node, and as far as they are told of those of others.
    pub fn pods_of_all_nodes(&self) -> Vec<(String, Arc<Pod>)> {
        let inner = self.0.lock();
        let own = inner.pods.iter();
        let own = own.map(|(key, pod)| (key.clone(), pod.clone()));
        own.chain(inner.policies.peers()).collect()
    }

    /// The UID of a namespace, if the server sends it.
    pub fn namespace_uid(&self, name: &str) -> Option<String> {
        self.0.lock().policies.namespace_uid(name)
    }

    /// The UIDs of all namespaces.
    pub fn namespace_uids(&self) -> std::collections::BTreeSet<String> {
        self.0.lock().policies.namespace_uids()
    }

    /// Changes when a namespace is deleted, or replaced by another of its name.
    pub fn watch_ended_namespaces(&self) -> watch::Receiver<()> {
        self.0.lock().policies.watch_ended_namespaces()
    }

    /// The NetworkPolicies of a namespace.
    pub fn network_policies(&self, namespace: &str) -> Vec<Arc<NetworkPolicy>> {
        self.0.lock().policies.of_namespace(namespace)
    }

    /// The ClusterNetworkPolicies that select a pod, with their names, in the order of evaluation.
    pub fn cluster_policies(&self, pod: &Pod) -> Vec<(String, Arc<ClusterPolicy>)> {
        self.0.lock().policies.selecting(pod)
    }

    /// Applies a batch of the control plane and tells the subscribers; true when it changed anything.
    pub fn apply(&self, delta: &Delta) -> bool {
        self.take(delta, true)
    }

    /// Applies a batch of the copy on disk, which may be older than what the control plane knows.
    pub fn recall(&self, delta: &Delta) {
        self.take(delta, false);
    }

    fn take(&self, delta: &Delta, is_current: bool) -> bool {
        let mut inner = self.0.lock();
        let mut news = News::default();
        let peers_before = inner.peer_changes.end();
        let wireguard_before = inner.wireguard();
        // A snapshot without a revision is the node's own: another machine runs its pods, so they stop at once.
        let is_from_server = delta.snapshot && delta.revision > 0;
        let earlier_pods = is_from_server.then(|| inner.pod_uids());
        if delta.snapshot {
            inner.drop_missing(delta, &mut news);
        }
        for change in &delta.changes {
            // A panic would otherwise keep the changes before it from the subscribers for good.
            let apply = || inner.change(change, &mut news);
            drop(pintle_supervisor::contain_sync(&change.key, apply));
        }
        if let Some(earlier) = earlier_pods {
            let present = inner.pod_uids();
            let vanished = earlier.difference(&present).cloned();
            news.pods.splice(..0, vanished.map(PodChange::Vanished));
        }
        inner.note_unreadable(delta, &mut news);
        let users = std::mem::take(&mut news.certificate_users).into_iter();
        news.pods.extend(users.map(PodChange::Certificates));
        inner.apply_settings(delta, &mut news);
        inner.apply_cluster_config(delta);
        inner.revision = if delta.snapshot {
            delta.revision
        } else {
            inner.revision.max(delta.revision)
        };
        let peers = inner.peer_changes.end();
        let changed = inner.apply_bgp(delta)
            || delta.settings.is_some()
            || news.has_api_pods
            || news.has_certificates
            || !news.cluster.is_empty()
            || !news.pods.is_empty()
            || !news.policies.is_empty()
            || !news.storage.is_empty()
            || peers != peers_before;
        let is_node = |change: &PodChange| matches!(change, PodChange::Node(_));
        if inner.policies.has_subscribers()
            && (peers != peers_before || news.pods.iter().any(is_node))
        {
            news.policies.push(inner.nodes_since(peers_before));
        }
        let endpoints_changed = news
            .cluster
            .iter()
            .any(|change| matches!(change, ClusterChange::EndpointSlice(..)));
        if !inner.synced {
            inner.synced = true;
            news.cluster.push(ClusterChange::Synced);
            news.policies.push(PolicyChange::Synced);
        }
        if news.pods.iter().any(is_node) {
            inner.node_changes.send_replace(());
        }
        if delta.snapshot && inner.is_current {
            inner.resyncs.send_replace(());
        }
        if is_current && !inner.is_current {
            inner.is_current = true;
            news.pods.push(PodChange::Synced);
        }
        if !news.pods.is_empty() {
            inner.static_pods.wake();
        }
        inner.notify(news, is_current);
        let is_switched = inner.wireguard() != wireguard_before;
        drop(inner);
        if endpoints_changed {
            self.1.send_modify(|count| *count += 1);
        }
        if peers != peers_before || is_switched {
            self.2.send_replace(());
        }
        changed || delta.snapshot
    }

    /// The whole copy as one snapshot Delta.
    pub fn snapshot(&self) -> Delta {
        let inner = self.0.lock();
        let mut changes = Vec::new();
        encode(&mut changes, Resource::Node, &inner.nodes);
        encode(&mut changes, Resource::PeerNode, &inner.peers);
        encode(&mut changes, Resource::Secret, &inner.secrets);
        encode(&mut changes, Resource::ConfigMap, &inner.config_maps);
        changes.extend(inner.unreadable_changes());
        encode(&mut changes, Resource::Service, &inner.services);
        encode(&mut changes, Resource::EndpointSlice, &inner.slices);
        inner.policies.snapshot(&mut changes);
        inner.storage.snapshot(&mut changes);
        inner.certificates.snapshot(&mut changes);
        inner.bgp.snapshot(&mut changes);
        encode(&mut changes, Resource::Pod, &inner.api_pods);
        Delta {
            revision: inner.revision,
            snapshot: true,
            changes,
            ..Delta::default()
        }
    }
}

fn in_namespace<T>(objects: &BTreeMap<String, Arc<T>>, namespace: &str) -> Vec<Arc<T>> {
    let prefix = format!("{namespace}/");
    objects
        .range(prefix.clone()..)
        .take_while(|(key, _)| key.starts_with(&prefix))
        .map(|(_, object)| object.clone())
        .collect()
}

/// A subscriber that went away is dropped at the next change.
fn deliver<T>(to: &mpsc::UnboundedSender<T>, change: T) {
    if to.send(change).is_err() {
        tracing::debug!("subscriber was dropped");
    }
}

fn encode<T: Codec>(
    changes: &mut Vec<Change>,
    resource: Resource,
    objects: &BTreeMap<String, Arc<T>>,
) {
    for (key, object) in objects {
        match object.to_json() {
            Ok(object) => changes.push(Change {
                group_resource: String::new(),
                resource: resource.into(),
                key: key.clone(),
                object: object.into(),
            }),
            Err(error) => tracing::warn!(%key, %error, "failed to encode object"),
        }
    }
}

fn decode<T: Codec>(change: &Change) -> Option<Arc<T>> {
    match T::from_json(&change.object) {
        Ok(object) => Some(Arc::new(object)),
        Err(error) => {
            tracing::warn!(key = change.key, %error, "failed to decode object from the control plane; keeping the previous version");
            None
        }
    }
}

/// Puts or removes; `None`: nothing changed, `Some(None)`: removed.
#[expect(
    clippy::option_option,
    reason = "the outer says whether, the inner what"
)]
fn put<T: Codec + PartialEq>(
    objects: &mut BTreeMap<String, Arc<T>>,
    change: &Change,
) -> Option<Option<Arc<T>>> {
    if change.object.is_empty() {
        return objects.remove(&change.key).map(|_| None);
    }
    let object = decode::<T>(change)?;
    if objects.get(&change.key).is_some_and(|old| *old == object) {
        return None;
    }
    objects.insert(change.key.clone(), object.clone());
    Some(Some(object))
}

fn missing<T>(
    objects: &mut BTreeMap<String, Arc<T>>,
    delta: &Delta,
    resource: Resource,
) -> Vec<String> {
    let named: BTreeSet<&str> = delta
        .changes
        .iter()
        .filter(|change| change.resource() == resource && !change.object.is_empty())
        .map(|change| change.key.as_str())
        .collect_tree();
    let gone: Vec<String> = objects
        .keys()
        .filter(|key| !named.contains(key.as_str()))
        .cloned()
        .collect();
    for key in &gone {
        objects.remove(key);
    }
    gone
}

impl Inner {
    fn notify(&mut self, news: News, is_current: bool) {
        let (cluster, pods) = (news.cluster, news.pods);
        self.policies.tell(&news.policies);
        self.storage.notify(news.storage, &pods, is_current);
        self.cluster_subscribers
            .retain(|to| cluster.iter().all(|change| to.send(change.clone()).is_ok()));
        self.pod_subscribers
            .retain(|to| pods.iter().all(|change| to.send(change.clone()).is_ok()));
    }

    /// Everything there is, for subscribers of these.
    fn cluster(&self) -> Vec<ClusterChange> {
        let services = self
            .services
            .iter()
            .map(|(key, object)| ClusterChange::Service(key.clone(), Some(object.clone())));
        let slices = self
            .slices
            .iter()
            .map(|(key, object)| ClusterChange::EndpointSlice(key.clone(), Some(object.clone())));
        let pods = self
            .pods
            .iter()
            .map(|(key, object)| ClusterChange::Pod(key.clone(), Some(object.clone())));
        let zone = self.zone().map(|zone| ClusterChange::Zone(Some(zone)));
        let synced = self.synced.then_some(ClusterChange::Synced);
        let all = services.chain(slices).chain(pods).chain(zone).chain(synced);
        let settings = self.settings.network.clone();
        let settings = settings.filter(|it| *it != NetworkSettings::default());
        let settings = settings.map(ClusterChange::Settings);
        settings.into_iter().chain(all).collect()
    }

    /// The same for those of policies.
    fn policies(&self) -> Vec<PolicyChange> {
        let pods = self
            .pods
            .iter()
            .map(|(key, object)| PolicyChange::Pod(key.clone(), Some(object.clone())));
        let synced = self.synced.then_some(PolicyChange::Synced);
        let has_nodes = !self.nodes.is_empty() || !self.peers.is_empty();
        let nodes = has_nodes.then(|| self.nodes_since(Cursor::default()));
        let strict = self.settings.strict_dns;
        nodes
            .into_iter()
            .chain(strict.map(|dns| PolicyChange::Strict(Some(dns))))
            .chain(self.policies.all())
            .chain(pods)
            .chain(synced)
            .collect()
    }

    fn peers_since(&self, cursor: &mut Cursor) -> Changes<String, Arc<Node>> {
        let clone = |node: &Arc<Node>| Some(Arc::clone(node));
        self.peer_changes.read(cursor, &self.peers, clone)
    }

    fn nodes_since(&self, mut cursor: Cursor) -> PolicyChange {
        let own = self.nodes.values().next().cloned();
        PolicyChange::Nodes(own, self.peers_since(&mut cursor))
    }

    /// The zone of this node.
    fn zone(&self) -> Option<String> {
        let labels = self.nodes.values().next()?.metadata.labels.as_ref()?;
        labels.get(ZONE).filter(|zone| !zone.is_empty()).cloned()
    }

    /// Whether any endpoint of the pod is ready; `None` if it has none.
    fn readiness(&self, pod_uid: &str) -> Option<bool> {
        let endpoints = self
            .slices
            .values()
            .flat_map(|it| it.endpoints.iter().flatten());
        endpoints
            .filter(|it| it.target_ref.as_ref().and_then(|it| it.uid.as_deref()) == Some(pod_uid))
            .map(Endpoint::is_ready)
            .max()
    }

    fn pod_uids(&self) -> BTreeSet<String> {
        let uids = self.pods.values().filter_map(|it| it.metadata.uid.clone());
        uids.collect_tree()
    }

    fn drop_missing(&mut self, delta: &Delta, news: &mut News) {
        for key in missing(&mut self.api_pods, delta, Resource::Pod) {
            self.merge_pod(key, news);
        }
        self.policies.drop_missing(delta, &mut news.policies);
        news.storage.extend(self.storage.drop_missing(delta));
        self.drop_missing_certificates(delta, news);
        for key in missing(&mut self.services, delta, Resource::Service) {
            news.cluster.push(ClusterChange::Service(key, None));
        }
        for key in missing(&mut self.slices, delta, Resource::EndpointSlice) {
            news.cluster.push(ClusterChange::EndpointSlice(key, None));
        }
        for key in missing(&mut self.secrets, delta, Resource::Secret) {
            news.pods.push(PodChange::Secret(key));
        }
        for key in missing(&mut self.config_maps, delta, Resource::ConfigMap) {
            news.pods.push(PodChange::ConfigMap(key));
        }
        let zone = self.zone();
        if !missing(&mut self.nodes, delta, Resource::Node).is_empty() {
            news.pods.push(PodChange::Node(None));
            if zone.is_some() {
                news.cluster.push(ClusterChange::Zone(None));
            }
        }
        if !delta.keeps_peers {
            for key in missing(&mut self.peers, delta, Resource::PeerNode) {
                self.peer_changes.record(key);
            }
        }
    }

    fn change(&mut self, change: &Change, news: &mut News) {
        let key = change.key.clone();
        match change.resource() {
            Resource::Pod => {
                if let Some(changed) = put(&mut self.api_pods, change) {
                    if let Some(pod) = changed {
                        // A decoded list has capacity for four items or more, which a copy lacks: a third of a pod's size.
                        self.api_pods
                            .insert(key.clone(), Arc::new(Pod::clone(&pod)));
                    }
                    news.has_api_pods = true;
                    self.merge_pod(key, news);
                }
            }
            Resource::Service => {
                if let Some(object) = put(&mut self.services, change) {
                    news.cluster.push(ClusterChange::Service(key, object));
                }
            }
            Resource::EndpointSlice => {
                if let Some(object) = put(&mut self.slices, change) {
                    news.cluster.push(ClusterChange::EndpointSlice(key, object));
                }
            }
            Resource::Secret => {
                if put(&mut self.secrets, change).is_some() {
                    news.pods.push(PodChange::Secret(key));
                }
            }
            Resource::ConfigMap => {
                if put(&mut self.config_maps, change).is_some() {
                    news.pods.push(PodChange::ConfigMap(key));
                }
            }
            Resource::Node => {
                let before = self.zone();
                if let Some(object) = put(&mut self.nodes, change) {
                    news.pods.push(PodChange::Node(object));
                    let zone = self.zone();
                    if zone != before {
                        news.cluster.push(ClusterChange::Zone(zone));
                    }
                }
            }
            Resource::PeerNode => {
                if put(&mut self.peers, change).is_some() {
                    self.peer_changes.record(key);
                }
            }
            Resource::NetworkPolicy | Resource::Namespace | Resource::PeerPod => {
                self.policies.change(change, &mut news.policies);
            }
            Resource::Unspecified if change.group_resource == cluster_policy::GROUP_RESOURCE => {
                news.policies
                    .extend(self.policies.put_cluster_policy(change));
            }
            Resource::Unspecified if bgp::is_config(change) => {}
            Resource::Unspecified if certificates::is_own(change) => {
                self.change_certificates(change, news);
            }
            Resource::Unspecified => news.storage.extend(self.storage.change(change)),
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::external::API_SERVICE;
    use pintle_kube_types::wireguard;

    use super::*;

    fn change(resource: Resource, key: &str, object: &str) -> Change {
        Change {
            group_resource: String::new(),
            resource: resource.into(),
            key: key.into(),
            object: object.as_bytes().to_vec().into(),
        }
    }

    fn delta(revision: u64, snapshot: bool, changes: Vec<Change>) -> Delta {
        Delta {
            revision,
            snapshot,
            changes,
            ..Delta::default()
        }
    }

    const POD: &str = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a","namespace":"d","uid":"1"},"spec":{"containers":[]}}"#;
    const SERVICE: &str =
        r#"{"apiVersion":"v1","kind":"Service","metadata":{"name":"s","namespace":"d"}}"#;

    #[test]
    fn a_pod_is_kept_without_spare_capacity() {
        let state = ClusterState::new();
        let pod = POD.replace("[]", r#"[{"name":"c"}]"#);
        state.apply(&delta(5, true, vec![change(Resource::Pod, "d/a", &pod)]));
        let pod = state.pod("d/a").unwrap();
        assert_eq!(pod.spec.as_ref().unwrap().containers.capacity(), 1);
    }

    #[test]
    fn subscription_replays_then_follows() {
        let state = ClusterState::new();
        let mut early = state.subscribe_pods();
        assert!(early.try_recv().is_err());
        state.apply(&delta(5, true, vec![change(Resource::Pod, "d/a", POD)]));
        assert!(matches!(
            early.try_recv().unwrap(),
            PodChange::Pod(_, Some(_))
        ));
        assert!(matches!(early.try_recv().unwrap(), PodChange::Synced));
        let mut late = state.subscribe_pods();
        assert!(matches!(
            late.try_recv().unwrap(),
            PodChange::Pod(_, Some(_))
        ));
        assert!(matches!(late.try_recv().unwrap(), PodChange::Synced));
        state.apply(&delta(6, false, vec![change(Resource::Pod, "d/a", "")]));
        assert!(matches!(late.try_recv().unwrap(), PodChange::Pod(_, None)));
        assert_eq!(state.revision(), 6);
    }

    #[test]
    fn pods_are_synced_once_the_control_plane_has_spoken() {
        let state = ClusterState::new();
        let mut pods = state.subscribe_pods();
        state.recall(&delta(5, true, vec![change(Resource::Pod, "d/a", POD)]));
        assert!(matches!(pods.try_recv(), Ok(PodChange::Pod(_, Some(_)))));
        assert!(pods.try_recv().is_err(), "it may be gone");
        assert!(!state.apply(&delta(5, false, Vec::new())), "it is not");
        assert!(matches!(pods.try_recv(), Ok(PodChange::Synced)));
    }

    #[test]
    fn snapshot_removes_what_it_does_not_name() {
        let state = ClusterState::new();
        let mut cluster = state.subscribe_cluster();
        state.apply(&delta(
            5,
            true,
            vec![change(Resource::Service, "d/s", SERVICE)],
        ));
        state.apply(&delta(9, true, vec![change(Resource::Pod, "d/a", POD)]));
        let mut seen = Vec::new();
        while let Ok(change) = cluster.try_recv() {
            seen.push(format!("{change:?}").split('(').next().unwrap().to_owned());
        }
        assert_eq!(seen, ["Service", "Synced", "Service", "Pod"]);
        assert!(state.services("d").is_empty());
        assert_eq!(state.pods().len(), 1);
    }

    #[test]
    fn the_nodes_zone_is_told_when_it_changes() {
        let state = ClusterState::new();
        let mut cluster = state.subscribe_cluster();
        let node = |zone: &str, heartbeat: u32| {
            let object = serde_json::json!({"metadata": {
                "name": "n",
                "labels": {ZONE: zone},
                "annotations": {"heartbeat": heartbeat.to_string()},
            }});
            change(Resource::Node, "n", &object.to_string())
        };
        state.apply(&delta(5, true, vec![node("a", 1)]));
        state.apply(&delta(6, false, vec![node("a", 2)]));
        state.apply(&delta(7, false, vec![node("b", 2)]));
        state.apply(&delta(8, true, Vec::new()));
        let mut seen = Vec::new();
        while let Ok(change) = cluster.try_recv() {
            if let ClusterChange::Zone(zone) = change {
                seen.push(zone);
            }
        }
        assert_eq!(seen, [Some("a".to_owned()), Some("b".to_owned()), None]);
        state.apply(&delta(9, false, vec![node("c", 2)]));
        let first = state.subscribe_cluster().try_recv();
        assert!(matches!(first, Ok(ClusterChange::Zone(Some(zone))) if zone == "c"));
    }

    #[test]
    fn snapshot_round_trips() {
        let state = ClusterState::new();
        state.apply(&delta(
            7,
            true,
            vec![
                change(Resource::Pod, "d/a", POD),
                change(Resource::Service, "d/s", SERVICE),
            ],
        ));
        let copy = ClusterState::new();
        copy.apply(&state.snapshot());
        assert_eq!(copy.revision(), 7);
        assert_eq!(copy.pods(), state.pods());
        assert_eq!(copy.services("d"), state.services("d"));
    }

    #[test]
    fn only_a_server_turns_wireguard_off() {
        let setting = |value: &str| {
            let service =
                serde_json::json!({"metadata": {"annotations": {wireguard::ENABLED: value}}});
            delta(
                1,
                true,
                vec![change(Resource::Service, API_SERVICE, &service.to_string())],
            )
        };
        let state = ClusterState::new();
        for (value, known) in [("true", Some(true)), ("false", None)] {
            state.recall(&setting(value));
            assert_eq!(state.wireguard(), known);
        }
        let seen = state.watch_peers();
        state.apply(&delta(2, false, Vec::new()));
        assert!(state.wireguard() == Some(false) && seen.has_changed().unwrap());
        state.apply(&delta(3, true, Vec::new()));
        assert_eq!(state.wireguard(), None);
    }

    #[test]
    fn peers_are_followed_kept_and_forgotten() {
        let state = ClusterState::new();
        let mut seen = state.watch_peers();
        let peer = r#"{"metadata":{"name":"b"},"spec":{"podCIDR":"10.244.1.0/24"}}"#;
        assert!(state.apply(&delta(1, true, vec![change(Resource::PeerNode, "b", peer)])));
        assert!(seen.has_changed().unwrap());
        seen.mark_unchanged();
        assert!(!state.apply(&delta(
            2,
            false,
            vec![change(Resource::PeerNode, "b", peer)]
        )));
        assert!(!seen.has_changed().unwrap());
        let copy = ClusterState::new();
        copy.apply(&state.snapshot());
        copy.apply(&Delta {
            snapshot: true,
            keeps_peers: true,
            ..Delta::default()
        });
        assert_eq!(copy.peers(), state.peers());
        let mut cursor = Cursor::default();
        assert!(state.peers_since(&mut cursor).is_complete);
        state.apply(&delta(3, true, Vec::new()));
        assert!(seen.has_changed().unwrap() && !state.has_peers());
        let removal = Changes::partial([("b".to_owned(), None)]);
        assert_eq!(state.peers_since(&mut cursor), removal);
    }

    #[tokio::test]
    async fn a_pod_is_withdrawn_when_no_slice_offers_it() {
        let state = ClusterState::new();
        let slice = |ready: bool| {
            format!(
                r#"{{"metadata":{{"name":"s","namespace":"d"}},"addressType":"IPv4","endpoints":[{{"addresses":["10.0.0.1"],"conditions":{{"ready":{ready}}},"targetRef":{{"uid":"1"}}}}]}}"#
            )
        };
        assert!(!state.withdrawn("1").await);
        let offered = change(Resource::EndpointSlice, "d/s", &slice(true));
        state.apply(&delta(5, true, vec![offered]));
        let wait = state.withdrawn("1");
        tokio::pin!(wait);
        assert!(futures_util::poll!(&mut wait).is_pending());
        let withdrawn = change(Resource::EndpointSlice, "d/s", &slice(false));
        state.apply(&delta(6, false, vec![withdrawn]));
        assert!(wait.await);

        // The slice came first, and the data path has not applied it yet.
        let mut data_path = state.subscribe_cluster();
        let mut wait = std::pin::pin!(state.withdrawn("1"));
        assert!(futures_util::poll!(&mut wait).is_pending());
        while data_path.try_recv().is_ok() {}
        assert!(wait.await);
    }

    #[test]
    fn broken_object_leaves_the_former_one() {
        let state = ClusterState::new();
        state.apply(&delta(5, true, vec![change(Resource::Pod, "d/a", POD)]));
        state.apply(&delta(6, false, vec![change(Resource::Pod, "d/a", "{")]));
        assert!(state.pod("d/a").is_some());
    }
}
