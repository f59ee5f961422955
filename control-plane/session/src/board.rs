//! What all node sessions share: one look at each change, however many nodes there are.
//!
//! Watches the API's informers, once for all sessions. Changes nothing in the cluster; it tells
//! each session what concerns its node and no more, so that a pod's status costs the one session
//! of its node and a node's heartbeat none of the others'. Who reacts next: the [`super::feed`]
//! of each session.
//!
//! - What every node is told of (the other nodes, Services, EndpointSlices, CSIDrivers, network policies and,
//!   while there are any, their [`peers`]) is encoded once and numbered ([`Posts`]); a session
//!   remembers the one number up to which its node knows all.
//! - What concerns a node alone (its object, its pods, what they use, its [`storage`] and [`certificates`]) goes to the
//!   inboxes of its sessions as keys.

mod bgp;
mod certificates;
mod cluster_policies;
pub(crate) mod data;
mod pacing;
mod peers;
mod posts;
mod settings;
pub(crate) mod stale;
mod storage;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream, SelectAll};
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{NetworkPolicy, ServiceCIDR};
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use parking_lot::Mutex;
use pintle_api::auth::graph::Graph;
use pintle_client::{
    Cached, Client, DynamicObject, Informer, InformerEvent, Kind, PodView, View, object_key,
};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::cluster_policy::{self, Addresses};
use pintle_kube_types::nat;
use pintle_kube_types::node_frontends::{self, NodeFrontends};
use pintle_kube_types::wireguard;
use pintle_supervisor::{Supervisor, contain_sync};
use pintle_util::sort::CollectTree as _;
use tokio::sync::{Notify, watch};

use super::view::News;
use super::watched::{Entry, Watched};
use posts::Posts;

/// The board. Cheap to clone; clones are the same board.
#[derive(Clone)]
pub(crate) struct Board {
    inner: Arc<Inner>,
}

struct Inner {
    informers: Informers,
    cluster_dns: ClusterDns,
    file_protections: Protections,
    addresses: Addresses,
    state: Mutex<State>,
    /// Number of the newest post that the sessions were woken for.
    newest: watch::Sender<u64>,
    peers_changed: Notify,
    complete: watch::Sender<bool>,
    stale_nodes: stale::Cache,
}

/// The objects as they are now.
pub(super) struct Informers {
    client: Client,
    pub(super) nodes: Informer<Node>,
    leases: Informer<Lease>,
    pub(super) pods: Informer<PodView>,
    pub(super) services: Informer<Service>,
    pub(super) endpoint_slices: Informer<EndpointSlice>,
    pub(super) network_policies: Informer<NetworkPolicy>,
    cluster_policies: Informer<DynamicObject>,
    pub(super) namespaces: Informer<Namespace>,
    pub(super) config_maps: Informer<Cached<ConfigMap>>,
    pub(super) secrets: Informer<Cached<Secret>>,
    pub(super) graph: Graph,
    pub(super) attachments: Informer<VolumeAttachment>,
    pub(super) csi_nodes: Informer<CSINode>,
    pub(super) trust_bundles: Informer<ClusterTrustBundle>,
    pub(super) certificate_requests: Informer<PodCertificateRequest>,
    pub(super) service_cidrs: Informer<ServiceCIDR>,
    pub(super) bgp: bgp::Bgp,
}

impl Informers {
    /// The newest revision that is in.
    pub(super) fn revision(&self) -> u64 {
        [
            self.nodes.resource_version(),
            self.pods.resource_version(),
            self.services.resource_version(),
            self.endpoint_slices.resource_version(),
            self.network_policies.resource_version(),
        ]
        .into_iter()
        .max()
        .unwrap_or_default()
    }
}

#[derive(Default)]
struct State {
    posts: Posts,
    /// Keys of the NetworkPolicies and ClusterNetworkPolicies: without any, nobody is told of their peers.
    policies: HashSet<String>,
    /// The label keys of nodes that each ClusterNetworkPolicy reads.
    node_selectors: HashMap<String, BTreeSet<String>>,
    /// Keys of the pods of each node.
    pods: HashMap<String, BTreeSet<Arc<str>>>,
    readers: HashMap<u64, (Arc<str>, Arc<Inbox>)>,
    /// Readers of each node: more than one while a session takes over from another.
    of_node: HashMap<Arc<str>, Vec<u64>>,
    /// Who is to hear of a ConfigMap, Secret, claim or volume.
    users: HashMap<Entry, HashSet<u64>>,
    readers_so_far: u64,
}

/// Keys that concern one reader's node.
#[derive(Debug, Default)]
struct Inbox {
    keys: Mutex<BTreeSet<Entry>>,
    /// The ClusterConfig has changed.
    has_new_config: AtomicBool,
    wake: Notify,
}

impl Inbox {
    fn put(&self, entry: Entry) {
        self.keys.lock().insert(entry);
        self.wake.notify_one();
    }
}

impl State {
    /// The keys of the labels that peer nodes are posted with.
    fn node_labels(&self) -> BTreeSet<String> {
        self.node_selectors
            .values()
            .flatten()
            .cloned()
            .collect_tree()
    }

    fn tell_node(&self, node: &str, kind: Watched, key: &str) {
        for id in self.of_node.get(node).into_iter().flatten() {
            if let Some((_, inbox)) = self.readers.get(id) {
                inbox.put((kind, key.into()));
            }
        }
    }

    fn tell_users(&self, kind: Watched, key: &str) {
        let entry = (kind, Arc::<str>::from(key));
        for id in self.users.get(&entry).into_iter().flatten() {
            if let Some((_, inbox)) = self.readers.get(id) {
                inbox.put(entry.clone());
            }
        }
    }

    fn remove_user(&mut self, id: u64, entry: &Entry) {
        if let Some(users) = self.users.get_mut(entry) {
            users.remove(&id);
            if users.is_empty() {
                self.users.remove(entry);
            }
        }
    }

    fn move_pod(&mut self, key: &str, old: Option<&str>, new: Option<&str>) {
        if old != new
            && let Some(old) = old
            && let Some(pods) = self.pods.get_mut(old)
        {
            pods.remove(key);
            if pods.is_empty() {
                self.pods.remove(old);
            }
        }
        if let Some(new) = new {
            let pods = self.pods.entry(new.to_owned()).or_default();
            if !pods.contains(key) {
                pods.insert(key.into());
            }
        }
        for node in [old, new.filter(|new| old != Some(*new))]
            .into_iter()
            .flatten()
        {
            self.tell_node(node, Watched::Pod, key);
        }
    }
}

impl Board {
    /// An empty board, which [`run`](Self::run) fills.
    pub(crate) fn new(
        client: &Client,
        cluster_dns: ClusterDns,
        file_protections: Protections,
        addresses: Addresses,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                cluster_dns,
                file_protections,
                addresses,
                informers: Informers {
                    client: client.clone(),
                    nodes: client.informer(),
                    leases: client.informer(),
                    pods: client.informer(),
                    services: client.informer(),
                    endpoint_slices: client.informer(),
                    network_policies: client.informer(),
                    cluster_policies: client.dyn_informer(&cluster_policy::RESOURCE),
                    namespaces: client.informer(),
                    config_maps: client.informer(),
                    secrets: client.informer(),
                    graph: Graph {
                        pods: client.informer(),
                        claims: client.informer(),
                        volumes: client.informer(),
                        drivers: client.informer(),
                    },
                    attachments: client.informer(),
                    csi_nodes: client.informer(),
                    trust_bundles: client.informer(),
                    certificate_requests: client.informer(),
                    service_cidrs: client.informer(),
                    bgp: bgp::Bgp::new(client),
                },
                state: Mutex::default(),
                newest: watch::Sender::new(0),
                peers_changed: Notify::new(),
                complete: watch::Sender::new(false),
                stale_nodes: stale::Cache::default(),
            }),
        }
    }

    /// Follows the informers. The subscriptions outlive a restart, so it misses no deletion.
    pub(crate) fn supervise(&self, supervisor: &Supervisor) {
        let events = self.events();
        let (board, unlisted) = (self.clone(), events.len());
        let component = supervisor.component("server/session-fan-out");
        component.restart_with((board, events, unlisted), |mut state| async move {
            let (board, events, unlisted) = &mut *state;
            let inner = &board.inner;
            let follow = async {
                while let Some(is_list) = events.next().await {
                    *unlisted -= usize::from(is_list);
                    if is_list && *unlisted == 0 {
                        inner.complete.send_replace(true);
                    }
                }
            };
            let announce = pacing::run(&inner.peers_changed, || {
                let state = inner.state.lock();
                let (newest, nodes) = (state.posts.newest, state.posts.peer_count);
                drop(state);
                inner.newest.send_replace(newest);
                nodes
            });
            tokio::join!(
                follow,
                board.follow_bgp(),
                board.follow_cluster_config(),
                announce
            );
        });
    }

    /// Handles an event for each item, which says whether that completed the list of a kind.
    fn events(&self) -> SelectAll<BoxStream<'static, bool>> {
        let informers = &self.inner.informers;
        informers.add_storage_indexes();
        informers.add_certificate_indexes();
        stream::select_all([
            self.handle(&informers.nodes, Self::node),
            self.handle(&informers.pods, Self::pod),
            self.handle(&informers.services, |it, key, event| {
                it.shared(Watched::Service, key, event);
            }),
            self.handle(&informers.endpoint_slices, |it, key, event| {
                it.shared(Watched::EndpointSlice, key, event);
            }),
            self.handle(&informers.network_policies, Self::network_policy),
            self.handle_cluster_policies(),
            self.handle(&informers.namespaces, Self::namespace),
            self.handle(&informers.config_maps, |it, key, _| {
                it.used(Watched::ConfigMap, key);
            }),
            self.handle(&informers.secrets, |it, key, _| {
                it.used(Watched::Secret, key);
            }),
            self.handle(&informers.graph.claims, |it, key, _| {
                it.used(Watched::Claim, key);
            }),
            self.handle(&informers.graph.volumes, Self::volume),
            self.handle(&informers.graph.drivers, |it, key, event| {
                it.shared(Watched::CsiDriver, key, event);
            }),
            self.handle(&informers.attachments, Self::attachment),
            self.handle(&informers.csi_nodes, Self::csi_node),
            self.handle(&informers.trust_bundles, Self::trust_bundle),
            self.handle(&informers.certificate_requests, Self::certificate_request),
        ])
    }

    fn handle<K: View>(
        &self,
        informer: &Informer<K>,
        handle: fn(&Self, &str, &InformerEvent<K>),
    ) -> BoxStream<'static, bool> {
        let state = (self.clone(), informer.subscribe());
        Box::pin(stream::unfold(
            state,
            move |(board, mut events)| async move {
                let event = events.next().await?;
                let Some(key) = key(&event) else {
                    return Some((true, (board, events)));
                };
                let object = std::fmt::from_fn(|f| write!(f, "{} {key}", K::KIND));
                drop(contain_sync(&object, || handle(&board, &key, &event)));
                Some((false, (board, events)))
            },
        ))
    }

    fn node(&self, key: &str, event: &InformerEvent<Node>) {
        let labels = self.inner.state.lock().node_labels();
        let object = present(event).and_then(|node| peer(node, &labels));
        let mut state = self.inner.state.lock();
        state.tell_node(key, Watched::Node, key);
        if state.posts.put(Watched::PeerNode, key, object) {
            self.inner.peers_changed.notify_one();
        }
    }

    fn pod(&self, key: &str, event: &InformerEvent<PodView>) {
        let (old, new) = match event {
            InformerEvent::Added(new) => (None, Some(new)),
            InformerEvent::Updated { old, new } => (Some(old), Some(new)),
            InformerEvent::Deleted(old) => (Some(old), None),
            InformerEvent::Synced => return,
        };
        let (old, new) = (
            old.and_then(|pod| node_of(pod)),
            new.and_then(|pod| node_of(pod)),
        );
        self.inner.state.lock().move_pod(key, old, new);
        self.peer(Watched::PeerPod, key);
    }

    fn shared<K: Kind>(&self, kind: Watched, key: &str, event: &InformerEvent<K>) {
        let object = present(event).and_then(json);
        self.post(|state| {
            state.posts.put(kind, key, object);
        });
    }

    /// Lets the sessions know when something was posted.
    fn post(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.inner.state.lock();
        let before = state.posts.newest;
        change(&mut state);
        let newest = state.posts.newest;
        drop(state);
        if newest != before {
            self.inner.newest.send_replace(newest);
        }
    }

    fn used(&self, kind: Watched, key: &str) {
        self.inner.state.lock().tell_users(kind, key);
    }

    /// The objects behind the board.
    pub(super) fn informers(&self) -> &Informers {
        &self.inner.informers
    }

    /// A reader for a session of `node`, which is told of changes of `uses` from the start, once
    /// everything that existed is on the board.
    pub(super) async fn read(&self, node: &str, uses: impl Iterator<Item = Entry>) -> Reader {
        let mut complete = self.inner.complete.subscribe();
        // The sender lives in `inner`: this cannot fail.
        let _closed = complete.wait_for(|complete| *complete).await.is_err();
        self.inner.informers.bgp.synced().await;
        let inbox = Arc::<Inbox>::default();
        let node: Arc<str> = node.into();
        let mut state = self.inner.state.lock();
        state.readers_so_far += 1;
        let id = state.readers_so_far;
        state
            .readers
            .insert(id, (Arc::clone(&node), Arc::clone(&inbox)));
        state.of_node.entry(Arc::clone(&node)).or_default().push(id);
        inbox.put((Watched::Node, Arc::clone(&node)));
        for key in state.pods.get(&*node).into_iter().flatten() {
            inbox.put((Watched::Pod, Arc::clone(key)));
        }
        drop(state);
        let informers = &self.inner.informers;
        let own = informers.storage_of(&node).chain([bgp::entry()]);
        for entry in own.chain(informers.certificate_requests_of(&node)) {
            inbox.put(entry);
        }
        let mut reader = Reader {
            board: self.clone(),
            id,
            node,
            inbox,
            newest: self.inner.newest.subscribe(),
            uses: HashSet::new(),
        };
        for entry in uses {
            reader.follow(&entry);
        }
        reader
    }
}

/// One session's eyes on the board.
pub(super) struct Reader {
    board: Board,
    id: u64,
    node: Arc<str>,
    inbox: Arc<Inbox>,
    newest: watch::Receiver<u64>,
    uses: HashSet<Entry>,
}

impl Reader {
    /// Waits until there is something in the inbox, or something newer than `told` for all.
    pub(super) async fn changed(&mut self, told: u64) {
        loop {
            let woken = self.inbox.wake.notified();
            if !self.inbox.keys.lock().is_empty()
                || self.inbox.has_new_config.load(Ordering::Acquire)
                || *self.newest.borrow_and_update() > told
            {
                return;
            }
            tokio::select! {
                () = woken => {}
                // The sender lives in the board, which this reader holds.
                _ = self.newest.changed() => {}
            }
        }
    }

    /// Number of the newest post for all.
    pub(super) fn newest(&self) -> u64 {
        *self.newest.borrow()
    }

    /// Empties the inbox.
    pub(super) fn take(&self) -> BTreeSet<Entry> {
        std::mem::take(&mut *self.inbox.keys.lock())
    }

    /// Whether the ClusterConfig or a ServiceCIDR has changed since the last call.
    pub(super) fn take_config_change(&self) -> bool {
        self.inbox.has_new_config.swap(false, Ordering::AcqRel)
    }

    /// See [`Posts::news`].
    pub(super) fn news(&self, told: u64, known_peers: &[u8], as_patches: bool) -> News {
        let state = self.board.inner.state.lock();
        state.posts.news(told, &self.node, known_peers, as_patches)
    }

    /// From now on changes of an object that pods use come to the inbox.
    pub(super) fn follow(&mut self, entry: &Entry) {
        if self.uses.insert(entry.clone()) {
            let mut state = self.board.inner.state.lock();
            state
                .users
                .entry(entry.clone())
                .or_default()
                .insert(self.id);
        }
    }

    /// And now no more.
    pub(super) fn leave(&mut self, entry: &Entry) {
        if self.uses.remove(entry) {
            self.board.inner.state.lock().remove_user(self.id, entry);
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.board.inner.state.lock();
        state.readers.remove(&self.id);
        if let Some(readers) = state.of_node.get_mut(&self.node) {
            readers.retain(|id| *id != self.id);
            if readers.is_empty() {
                state.of_node.remove(&self.node);
            }
        }
        for entry in &self.uses {
            state.remove_user(self.id, entry);
        }
    }
}

/// The object after an event.
fn present<K>(event: &InformerEvent<K>) -> Option<&K> {
    match event {
        InformerEvent::Added(object) | InformerEvent::Updated { new: object, .. } => Some(object),
        InformerEvent::Deleted(_) | InformerEvent::Synced => None,
    }
}

fn node_of(pod: &PodView) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

/// An object as it is sent.
pub(super) fn json<K: Kind>(object: &K) -> Option<Bytes> {
    match object.to_json() {
        Ok(json) => Some(Bytes::from(json)),
        Err(error) => {
            tracing::error!(%error, kind = K::KIND, key = object_key(object.metadata()), "failed to encode object");
            None
        }
    }
}

/// A node as its peers see it. The same however often its status is refreshed, so that a
/// heartbeat of one node is not sent to all others.
fn peer(node: &Node, labels: &BTreeSet<String>) -> Option<Bytes> {
    let spec = node.spec.as_ref()?;
    let addresses: Vec<_> = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten())
        .filter(|address| matches!(&*address.type_, "InternalIP" | nat::EXTERNAL_IP))
        .collect();
    let mut object = serde_json::json!({
        "metadata": {
            "name": node.metadata.name,
            "uid": node.metadata.uid,
            "creationTimestamp": node.metadata.creation_timestamp,
        },
        "spec": {"podCIDR": spec.pod_cidr, "podCIDRs": spec.pod_cidrs},
        "status": {"addresses": addresses},
    });
    for key in labels {
        if let Some(value) = node.metadata.labels.as_ref().and_then(|it| it.get(key)) {
            object["metadata"]["labels"][key] = value.as_str().into();
        }
    }
    if let Some(address) = nat::observed(node) {
        object["metadata"]["annotations"][nat::OBSERVED] = address.to_string().into();
    }
    let annotations = node.metadata.annotations.as_ref();
    if let Some((key, list)) = annotations.and_then(|it| it.get_key_value(nat::CONTESTED)) {
        object["metadata"]["annotations"][key] = list.as_str().into();
    }
    let report = NodeFrontends::of(node).encode();
    let key = wireguard::PublicKey::of(node);
    if (report.is_some() || key.is_some()) && node.is_disconnected() {
        object["status"]["conditions"] =
            serde_json::json!([{"type": "Ready", "status": "Unknown"}]);
    }
    if let Some(report) = report {
        object["metadata"]["annotations"][node_frontends::ANNOTATION] = report.into();
    }
    if let Some(key) = key {
        object["metadata"]["annotations"][wireguard::KEY] = key.to_string().into();
    }
    Some(Bytes::from(object.to_string()))
}

fn key<K: View>(event: &InformerEvent<K>) -> Option<String> {
    match event {
        InformerEvent::Added(object)
        | InformerEvent::Deleted(object)
        | InformerEvent::Updated { new: object, .. } => Some(object_key(object.metadata())),
        InformerEvent::Synced => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_peer_is_told_anew_only_when_the_way_to_it_changes() {
        let node = |version: &str, ready: &str, address: &str| -> Node {
            serde_json::from_value(json!({
                "metadata": {"name": "b", "uid": "u", "resourceVersion": version},
                "spec": {"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]},
                "status": {
                    "addresses": [
                        {"type": "InternalIP", "address": address},
                        {"type": "Hostname", "address": "b"},
                    ],
                    "conditions": [{"type": "Ready", "status": ready}],
                },
            }))
            .unwrap()
        };
        let mut posts = Posts::default();
        let mut put = |node: &Node| posts.put(Watched::PeerNode, "b", peer(node, &BTreeSet::new()));
        assert!(put(&node("1", "True", "192.0.2.2")));
        assert!(!put(&node("2", "False", "192.0.2.2")));
        assert!(put(&node("3", "True", "192.0.2.3")));
        let news = posts.news(0, "", &[], false);
        let told: Node = serde_json::from_slice(&news.changes[0].object).unwrap();
        assert_eq!(told.status.unwrap().addresses.unwrap().len(), 1);
    }

    #[test]
    fn a_peer_has_its_report_and_says_whether_that_may_be_stale() {
        let node = json!({
            "metadata": {"annotations": {node_frontends::ANNOTATION: "10.1.0.2,invalid"}},
            "spec": {},
            "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]},
        });
        let posted = peer(&serde_json::from_value(node).unwrap(), &BTreeSet::new());
        let posted: Node = serde_json::from_slice(&posted.unwrap()).unwrap();
        assert!(posted.is_disconnected());
        let annotations = posted.metadata.annotations.unwrap();
        assert_eq!(annotations[node_frontends::ANNOTATION], "10.1.0.2");
    }

    #[test]
    fn a_pod_concerns_its_node_only() {
        let mut state = State::default();
        let inbox = |state: &mut State, id: u64, node: &str| {
            let inbox = Arc::<Inbox>::default();
            let node = Arc::<str>::from(node);
            state.readers.insert(id, (node.clone(), inbox.clone()));
            state.of_node.entry(node).or_default().push(id);
            inbox
        };
        let (one, two) = (inbox(&mut state, 1, "one"), inbox(&mut state, 2, "two"));
        let taken = |inbox: &Inbox| std::mem::take(&mut *inbox.keys.lock()).len();
        state.move_pod("d/p", None, None);
        assert_eq!((taken(&one), taken(&two)), (0, 0), "not bound yet");
        state.move_pod("d/p", None, Some("one"));
        state.move_pod("d/p", Some("one"), Some("one"));
        assert_eq!((taken(&one), taken(&two)), (1, 0));
        assert_eq!(state.pods["one"].len(), 1);
        state.move_pod("d/p", Some("one"), None);
        assert_eq!((taken(&one), taken(&two)), (1, 0));
        assert!(state.pods.is_empty());
    }
}
