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
//! - What concerns a node alone (its object, its pods, what they use, its [`storage`]) goes to the inboxes of its
//!   sessions as keys.

mod bgp;
mod cluster_policies;
pub(crate) mod data;
mod pacing;
mod peers;
mod settings;
mod storage;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream, SelectAll};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{NetworkPolicy, ServiceCIDR};
use k8s_openapi::api::storage::v1::{CSINode, VolumeAttachment};
use parking_lot::Mutex;
use pintle_api::auth::graph::Graph;
use pintle_client::{
    Cached, Client, DynamicObject, Informer, InformerEvent, Kind, PodView, View, object_key,
};
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::cluster_policy::{self, Addresses};
use pintle_kube_types::nat;
use pintle_kube_types::wireguard;
use pintle_supervisor::{Supervisor, contain_sync};
use pintle_util::sort::CollectTree as _;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Notify, watch};

use super::view::{Entry, News, Watched};

/// Deletions that are remembered; a session that missed more gets a snapshot.
const DELETIONS: usize = 4096;

/// Key of what is said of all objects of a kind.
const ALL: &str = "";

/// The board. Cheap to clone; clones are the same board.
#[derive(Clone)]
pub(crate) struct Board {
    inner: Arc<Inner>,
}

struct Inner {
    informers: Informers,
    /// Cluster DNS, with `strictNetworkPolicy`.
    strict_dns: Option<ClusterDns>,
    addresses: Addresses,
    state: Mutex<State>,
    /// Number of the newest post that the sessions were woken for.
    newest: watch::Sender<u64>,
    peers_changed: Notify,
    complete: watch::Sender<bool>,
}

/// The objects as they are now.
pub(super) struct Informers {
    client: Client,
    pub(super) nodes: Informer<Node>,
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

/// What every node is told of: the newest state of each object, in the order of change. Pure.
#[derive(Debug, Default)]
struct Posts {
    newest: u64,
    order: BTreeMap<u64, Post>,
    /// The number of each object's post.
    posted: HashMap<Entry, u64>,
    /// The sum of the peer nodes' hashes: equal on servers that have the same ones.
    peers_digest: u128,
    peer_count: usize,
    deletions: VecDeque<u64>,
    /// Number of the newest deletion that is no longer remembered.
    forgotten: u64,
}

#[derive(Debug)]
struct Post {
    entry: Entry,
    /// JSON; `None`: deleted.
    object: Option<Bytes>,
}

impl Posts {
    /// Posts an object as it is now; false when that is known.
    fn put(&mut self, kind: Watched, key: &str, object: Option<Bytes>) -> bool {
        let entry = (kind, Arc::<str>::from(key));
        let previous = self.posted.get(&entry);
        let old = previous.and_then(|number| self.order.get(number)?.object.as_ref());
        if old == object.as_ref() {
            return false;
        }
        if kind == Watched::PeerNode {
            self.peer_count += usize::from(object.is_some());
            self.peer_count -= usize::from(old.is_some());
            let others = self.peers_digest.wrapping_sub(hash(old));
            self.peers_digest = others.wrapping_add(hash(object.as_ref()));
        }
        if let Some(number) = previous {
            self.order.remove(number);
        }
        self.newest += 1;
        let number = self.newest;
        if object.is_none() {
            self.deletions.push_back(number);
        }
        self.posted.insert(entry.clone(), number);
        self.order.insert(number, Post { entry, object });
        while self.deletions.len() > DELETIONS {
            self.forget_deletion();
        }
        true
    }

    /// Posts that there are no objects of a kind any more: one change, however many there were.
    fn withdraw(&mut self, kind: Watched) {
        let gone: Vec<Entry> = self
            .posted
            .keys()
            .filter(|(posted, _)| *posted == kind)
            .cloned()
            .collect();
        for entry in gone {
            if let Some(number) = self.posted.remove(&entry) {
                self.order.remove(&number);
            }
        }
        self.put(kind, ALL, Some(Bytes::new()));
    }

    fn forget_deletion(&mut self) {
        let Some(number) = self.deletions.pop_front() else {
            return;
        };
        // One that was posted anew since is a deletion no more, and has another number.
        if let Some(post) = self.order.remove(&number) {
            self.posted.remove(&post.entry);
        }
        self.forgotten = number;
    }

    /// What was posted after `told`, deletions as empty objects. `node` is no peer of its own, and needs no peers if it
    /// has those of `known_peers`.
    fn news(&self, told: u64, node: &str, known_peers: &[u8]) -> News {
        let peers_digest = self.peers_digest.to_le_bytes();
        let keeps_peers = known_peers == peers_digest;
        let is_due =
            |(kind, key): &Entry| *kind != Watched::PeerNode || (!keeps_peers && **key != *node);
        let changes = self
            .order
            .range(told + 1..)
            .filter(|(_, post)| is_due(&post.entry))
            .map(|(_, post)| (post.entry.clone(), post.object.clone().unwrap_or_default()));
        News {
            changes: changes.collect(),
            newest: self.newest,
            has_gap: told < self.forgotten,
            peers_digest,
            keeps_peers,
            settings: None,
        }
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
        strict_dns: Option<ClusterDns>,
        addresses: Addresses,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                strict_dns,
                addresses,
                informers: Informers {
                    client: client.clone(),
                    nodes: client.informer(),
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
                    service_cidrs: client.informer(),
                    bgp: bgp::Bgp::new(client),
                },
                state: Mutex::default(),
                newest: watch::Sender::new(0),
                peers_changed: Notify::new(),
                complete: watch::Sender::new(false),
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
        for entry in self.inner.informers.storage_of(&node).chain([bgp::entry()]) {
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
    pub(super) fn news(&self, told: u64, known_peers: &[u8]) -> News {
        let state = self.board.inner.state.lock();
        state.posts.news(told, &self.node, known_peers)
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

fn hash(object: Option<&Bytes>) -> u128 {
    let digest = object.and_then(|it| Sha256::digest(it).first_chunk().copied());
    digest.map_or(0, u128::from_le_bytes)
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
    if let Some(key) = wireguard::PublicKey::of(node) {
        object["metadata"]["annotations"][wireguard::KEY] = key.to_string().into();
        if wireguard::is_disconnected(node) {
            object["status"]["conditions"] =
                serde_json::json!([{"type": "Ready", "status": "Unknown"}]);
        }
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
        let told: Node = serde_json::from_slice(&posts.news(0, "", &[]).changes[0].1).unwrap();
        assert_eq!(told.status.unwrap().addresses.unwrap().len(), 1);
    }

    fn shown(posts: &Posts, told: u64) -> Vec<String> {
        let posts = posts.news(told, "", &[]).changes;
        let mut shown: Vec<String> = posts
            .iter()
            .map(|((_, key), object)| format!("{key}={}", String::from_utf8_lossy(object)))
            .collect();
        shown.sort();
        shown
    }

    #[test]
    fn each_is_told_the_newest_state_of_what_it_missed_and_deletions_too() {
        let mut posts = Posts::default();
        let mut put = |key: &str, object: &str| {
            let object = (!object.is_empty()).then(|| Bytes::copy_from_slice(object.as_bytes()));
            posts.put(Watched::Service, key, object);
        };
        put("a", "1");
        put("b", "1");
        put("a", "2");
        put("c", "1");
        put("b", "");
        put("never", "");
        assert_eq!(shown(&posts, 0), ["a=2", "b=", "c=1"]);
        assert_eq!(shown(&posts, 3), ["b=", "c=1"]);
        assert_eq!(shown(&posts, posts.newest), Vec::<String>::new());
        assert_eq!(posts.forgotten, 0);
    }

    #[test]
    fn old_deletions_are_forgotten_but_not_that_they_were() {
        let mut posts = Posts::default();
        for number in 0..=DELETIONS {
            let key = number.to_string();
            posts.put(Watched::Service, &key, Some(Bytes::from_static(b"x")));
            posts.put(Watched::Service, &key, None);
        }
        assert_eq!(posts.news(0, "", &[]).changes.len(), DELETIONS);
        assert_eq!(posts.forgotten, 2, "the number of the first deletion");
        assert_eq!(posts.posted.len(), DELETIONS);
    }

    #[test]
    fn all_of_a_kind_go_by_one_change() {
        let mut posts = Posts::default();
        let mut put = |kind, key: &str| posts.put(kind, key, Some(Bytes::from_static(b"1")));
        put(Watched::Service, "a");
        for pod in 0..=DELETIONS {
            put(Watched::PeerPod, &pod.to_string());
        }
        let told = posts.newest;
        posts.withdraw(Watched::PeerPod);
        assert_eq!(shown(&posts, told), ["="]);
        assert_eq!(shown(&posts, 0), ["=", "a=1"]);
        assert_eq!(posts.forgotten, 0);
        posts.put(Watched::PeerPod, "b", Some(Bytes::from_static(b"2")));
        assert_eq!(shown(&posts, told), ["=", "b=2"]);
        posts.withdraw(Watched::PeerPod);
        assert_eq!(shown(&posts, told), ["="]);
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

    #[test]
    fn peers_are_left_out_exactly_if_another_server_sent_the_same_ones() {
        use rand::{Rng as _, SeedableRng as _};
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let mut servers = [Posts::default(), Posts::default()];
        servers[1].put(Watched::Service, "s", Some(Bytes::from_static(b"1")));
        let (mut peers, mut kept) = ([[0; 3]; 2], 0);
        for _ in 0..2000 {
            let [server, node, version] = [2_usize, 3, 3].map(|end| random.random_range(0..end));
            peers[server][node] = version;
            let object = (version > 0).then(|| format!("{node}/{version}").into());
            servers[server].put(Watched::PeerNode, &node.to_string(), object);
            let news = servers[1].news(0, "", &servers[0].news(0, "", &[]).peers_digest);
            assert_eq!(news.keeps_peers, peers[0] == peers[1]);
            assert_eq!(
                news.changes.len(),
                if news.keeps_peers {
                    1
                } else {
                    servers[1].order.len()
                }
            );
            kept += usize::from(news.keeps_peers);
        }
        assert!(kept > 10);
    }
}
