//! Arms the nodes that run protected pods which could move, and taints an armed node `out-of-service` once it has certainly been reset.
//!
//! Watches: Nodes, their Leases, Pods, their volumes and the `fencing` setting. Changes: a Node's record, its taint and, once it is
//! fenced, its conditions. Who reacts next: the agents (record), and taint eviction, pod GC and attach/detach (taint).
//!
//! `pintle_fencing` makes every decision. Each write is conditional on the Node's resourceVersion, so a stale informer or a
//! deposed leader changes nothing.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, Patch, PodView};
use pintle_fencing::inquiry::{Inquiry, Verdict};
use pintle_fencing::message::{Key, Kind, LENGTH, Message};
use pintle_fencing::planning::{Facts, Need, Roster, next};
use pintle_fencing::record::{
    Fence, OUT_OF_SERVICE, Peer, RECORD, REPORT, Record, Report, TAINT_VALUE, is_own_taint,
    is_protected,
};
use pintle_fencing::{Millis, reset_bound};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::external::FENCING_PORT;
use pintle_kube_types::impact::{self, Action, Harm, State, Subject, Volume, assess};
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::lifecycle::{LEASES, mark_unknown};
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods};

const NAME: &str = "node-controller";
/// A node counts as live for this long after it has renewed its Lease.
const LIVE: Duration = Duration::from_secs(2);
/// The silence of a Lease after which the witnesses are queried. No node that still renews its Lease is fenced.
const SUSPECT: Duration = Duration::from_secs(15);
/// Bounds of the time between two rounds of queries.
const QUERY_INTERVAL: (Millis, Millis) = (200, 5_000);
/// Above this many nodes, a change of the roster reaches each one with its next renewal.
const SMALL_CLUSTER: usize = 100;

/// The index of volumes by the node to which they are tied.
const BY_TIED_NODE: &str = "tied-node";

/// What fencing needs to know about the servers.
pub trait FencingContext: std::fmt::Debug + Send + Sync {
    /// The key that the servers share with all nodes.
    fn key(&self) -> Key;
    /// The store's revision.
    fn revision(&self) -> u64;
    /// Whether an upgrade can still be rolled back, perhaps to a release without fencing.
    fn is_upgrading(&self) -> bool;
    /// The names of the servers' nodes.
    fn servers(&self) -> BTreeSet<String>;
}

struct Suspect {
    node: String,
    inquiry: Inquiry,
    /// When the last round of queries was sent.
    queried: Millis,
    is_announced: bool,
}

/// The controller; see the module documentation.
pub(crate) struct Fencing {
    client: Client,
    nodes: Informer<Node>,
    pods: Informer<PodView>,
    volumes: Informer<PersistentVolume>,
    recorder: EventRecorder,
    context: Arc<dyn FencingContext>,
    is_enabled: AtomicBool,
    roster: Mutex<Roster>,
    /// Every server so far: a registration that lapses for a while must not change the plans.
    servers: Mutex<BTreeSet<String>>,
    /// When each node's Lease was last renewed, or else when the node was first reconciled, and which of those.
    heard: Mutex<HashMap<String, (Instant, bool)>>,
    /// By nonce, which `nonces` derives from the node's name.
    suspects: Mutex<HashMap<u64, Suspect>>,
    nonces: RandomState,
    socket: OnceLock<UdpSocket>,
    started: Instant,
    clock: Clock,
    queue: WorkQueue,
}

impl Fencing {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, context: Arc<dyn FencingContext>) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            nodes: client.informer(),
            pods: client.informer(),
            volumes: client.informer(),
            recorder: host.recorder(NAME, NAME),
            context,
            is_enabled: AtomicBool::new(false),
            roster: Mutex::default(),
            servers: Mutex::default(),
            heard: Mutex::default(),
            suspects: Mutex::default(),
            nonces: RandomState::new(),
            socket: OnceLock::new(),
            started: Instant::now(),
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        let enabled = CancellationToken::new();
        host.spawn(Arc::clone(&this).listen(enabled.clone()));
        let controller = Arc::clone(&this);
        host.watch_settings(move |spec| {
            let is_enabled = spec.fencing == Some(true);
            if controller.is_enabled.swap(is_enabled, Ordering::SeqCst) != is_enabled {
                enabled.cancel();
                controller.enqueue(&controller.nodes.list());
            }
        });
        host.route(&this.nodes, &this, Self::on_node);
        let leases: Informer<Lease> = this.client.informer();
        host.route(&leases, &this, Self::on_lease);
        host.route(&this.pods, &this, Self::on_pod);
        this.volumes.add_index(BY_TIED_NODE, tied_node);
        host.route(&this.volumes, &this, Self::on_volume);
        let ready = synced(&[&this.nodes, &this.pods, &this.volumes]);
        host.work(&this, &queue, super::WORKERS, ready);
    }

    fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::SeqCst)
    }

    fn now(&self) -> Millis {
        Millis::try_from(self.started.elapsed().as_millis()).unwrap_or(Millis::MAX)
    }

    fn enqueue(&self, nodes: &[Arc<Node>]) {
        for node in nodes {
            self.queue.add(node.name().to_owned());
        }
    }

    fn on_node(&self, event: &InformerEvent<Node>) {
        let (old, new) = objects::sides(event);
        let Some(node) = new.or(old) else { return };
        let name = node.name();
        let is_changed = self.roster.lock().set(name, new.and_then(as_witness));
        if is_changed && self.heard.lock().len() <= SMALL_CLUSTER {
            self.enqueue(&self.nodes.list());
        }
        if self.is_enabled() || has_annotations(node) {
            self.queue.add(name.to_owned());
        }
    }

    fn on_lease(&self, event: &InformerEvent<Lease>) {
        let renewed = |lease: &Lease| lease.spec.as_ref()?.renew_time.clone();
        if let (Some(old), Some(new)) = objects::sides(event)
            && new.namespace() == LEASES
            && renewed(old) != renewed(new)
            && let Some(heard) = self.heard.lock().get_mut(new.name())
        {
            *heard = (Instant::now(), true);
            self.queue.add(new.name().to_owned());
        }
    }

    fn on_pod(&self, event: &InformerEvent<PodView>) {
        fn protected_on(pod: Option<&PodView>) -> Option<&str> {
            pods::node_name(pod.filter(|it| is_protected(*it))?)
        }
        if !self.is_enabled() {
            return;
        }
        let (old, new) = objects::sides(event);
        let (old, new) = (protected_on(old), protected_on(new));
        if let Some(node) = new.or(old).filter(|_| old != new) {
            self.queue.add(node.to_owned());
        }
    }

    fn on_volume(&self, event: &InformerEvent<PersistentVolume>) {
        if self.is_enabled() {
            let (old, new) = objects::sides(event);
            for node in old.into_iter().chain(new).flat_map(tied_node) {
                self.queue.add(node);
            }
        }
    }

    /// How many of the node's protected pods a fence would let move; `None` if it has none. Only volumes hold a pod
    /// back: capacity, cordons and labels can change after the node is lost, when it can no longer be armed.
    fn movable_pods(&self, node: &str) -> Option<usize> {
        let pods = pods::on_node(&self.pods, node);
        let protected = pods.iter().filter(|it| is_protected(*it));
        let volumes = self.volumes.by_index(BY_TIED_NODE, node);
        let state = State {
            pods: protected
                .filter_map(|it| impact::Pod::of(it, node))
                .collect(),
            volumes: volumes.iter().map(|it| Volume::of(it)).collect(),
            ..State::default()
        };
        let effects = assess(&state, Action::Evict(node)).effects;
        let movable = effects
            .iter()
            .filter(|it| matches!(it.subject, Subject::Pod(_)) && it.harm != Harm::Strands);
        (!state.pods.is_empty()).then(|| movable.count())
    }

    /// Records an Event for a change of the plan that an administrator needs to know of.
    fn announce_plan(&self, node: &Node, old: &Record, new: Option<&Record>, movable: usize) {
        if old.is_fenced() {
            let message = "The machine has started again, and is no longer fenced".to_owned();
            self.announce(node, "Normal", "NodeReturned", message);
        } else if old.is_given_up(Report::of(node).as_ref()) {
            let message = format!(
                "The node hears no witness on UDP port {FENCING_PORT}; it is disarmed until all of them respond"
            );
            self.announce(node, "Warning", "FencingDisarmed", message);
        } else if old.plan.witnesses.is_empty()
            && new.is_some_and(|it| !it.plan.witnesses.is_empty())
        {
            let all = pods::on_node(&self.pods, node.name()).len();
            let message = format!(
                "Arming the watchdog, which lets {movable} of the node's {all} pods move; if the node is isolated, a reset stops all of them"
            );
            self.announce(node, "Normal", "FencingArmed", message);
        }
    }

    /// Receives the testimony, once fencing has been enabled.
    async fn listen(self: Arc<Self>, enabled: CancellationToken) {
        enabled.cancelled().await;
        let socket = loop {
            match UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await {
                Ok(socket) => break self.socket.get_or_init(|| socket),
                Err(error) => {
                    tracing::error!(%error, "failed to open the socket for fencing");
                    pintle_supervisor::retrying("open the socket for fencing", &error, SUSPECT);
                }
            }
            tokio::time::sleep(SUSPECT).await;
        };
        let (key, mut buffer) = (self.context.key(), [0; LENGTH + 1]);
        loop {
            if let Ok(length) = socket.recv(&mut buffer).await
                && let Some(message) = Message::decode(&buffer[..length], &key)
                && let Kind::Testimony { nonce, .. } = message.kind
                && let Some(suspect) = self.suspects.lock().get_mut(&nonce)
            {
                suspect.inquiry.receive(&message, self.now());
                if matches!(suspect.inquiry.verdict(), Some(Verdict::Reset { .. })) {
                    self.queue.add(suspect.node.clone());
                }
            }
        }
    }

    fn announce(&self, node: &Node, type_: &str, reason: &str, message: String) {
        tracing::info!(node = node.name(), "{message}");
        self.recorder
            .record(objects::reference(node), type_, reason, message);
    }

    /// Stores a record, and with it the taint if and only if it says that the node is fenced.
    async fn store(&self, node: &Node, record: Option<&Record>) -> Result<(), ReconcileError> {
        let mut taints = taints(node).to_vec();
        let is_same = |it: &Taint| it.key == OUT_OF_SERVICE && it.effect == "NoExecute";
        if !record.is_some_and(Record::is_fenced) {
            taints.retain(|it| !is_own_taint(it));
        } else if !taints.iter().any(is_same) {
            taints.push(Taint {
                key: OUT_OF_SERVICE.to_owned(),
                value: Some(TAINT_VALUE.to_owned()),
                effect: "NoExecute".to_owned(),
                time_added: Some(Time(self.clock.now())),
            });
        }
        let annotations = match record {
            Some(record) => json!({RECORD: record.encode()}),
            None => json!({RECORD: Value::Null, REPORT: Value::Null}),
        };
        let patch = Patch::Merge(json!({
            "metadata": {
                "uid": node.metadata.uid,
                "resourceVersion": node.metadata.resource_version,
                "annotations": annotations,
            },
            "spec": {"taints": taints},
        }));
        let name = node.name();
        self.client.patch::<Node>(None, name, &patch, None).await?;
        Ok(())
    }

    /// Fences an armed node if the testimony allows it, or else sends another round of queries.
    async fn inquire(
        &self,
        node: &Node,
        mut record: Record,
        bound: Millis,
        silence: Duration,
    ) -> Result<(), ReconcileError> {
        let last_contact = match self.examine(node, &record, bound, silence) {
            Ok(last_contact) => last_contact,
            Err(queries) => {
                let key = self.context.key();
                for (address, query) in queries {
                    if let Some(socket) = self.socket.get()
                        && let Err(error) =
                            (socket.send_to(&query.encode(&key), (address, FENCING_PORT))).await
                    {
                        tracing::debug!(%address, %error, "failed to query a witness");
                    }
                }
                return Ok(());
            }
        };
        let (now, silence) = (self.clock.now(), self.now().saturating_sub(last_contact));
        let last_contact = now.checked_sub(SignedDuration::from_millis(silence));
        record.fence = Some(Fence {
            last_contact: Time(last_contact.unwrap_or(now)),
            fenced: Time(now),
            returned: None,
        });
        self.store(node, Some(&record)).await?;
        let witnesses: Vec<_> = record.plan.witnesses.iter().map(|it| &*it.name).collect();
        let message = format!(
            "Its witnesses ({}) have had no heartbeat for {}s, so it is off or was reset by its watchdog; tainted it out-of-service",
            witnesses.join(", "),
            silence / 1000
        );
        self.announce(node, "Warning", "NodeFenced", message);
        Ok(())
    }

    /// The time of the last contact if the node has been reset, or else the next queries.
    fn examine(
        &self,
        node: &Node,
        record: &Record,
        bound: Millis,
        silence: Duration,
    ) -> Result<Millis, Vec<(Ipv4Addr, Message)>> {
        let name = node.name();
        let nonce = self.nonces.hash_one(name);
        let new = || Suspect {
            node: name.to_owned(),
            inquiry: Inquiry::new(record.plan.clone(), bound, nonce),
            queried: 0,
            is_announced: false,
        };
        let mut suspects = self.suspects.lock();
        let suspect = suspects.entry(nonce).or_insert_with(new);
        if *suspect.inquiry.plan() != record.plan {
            *suspect = new();
        }
        let now = self.now();
        let age = now - std::mem::replace(&mut suspect.queried, now);
        let (obstacle, delay) = match suspect.inquiry.verdict() {
            Some(Verdict::Reset { last_contact }) => return Ok(last_contact),
            Some(Verdict::Heard { by, remaining }) => (
                format!("its witness {} still hears from it", by.name),
                remaining.saturating_sub(age),
            ),
            Some(Verdict::NoResponse(peer)) => {
                (format!("its witness {} does not respond", peer.name), 1_000)
            }
            Some(Verdict::NoTestimony(peer)) => {
                let name = &peer.name;
                (
                    format!("its witness {name} has restarted or stopped since their last contact"),
                    Millis::MAX,
                )
            }
            None => return Err(Vec::new()),
        };
        let is_late = silence > Duration::from_millis(bound.unsigned_abs()) + SUSPECT;
        if is_late && !std::mem::replace(&mut suspect.is_announced, true) {
            let message =
                format!("The node does not renew its Lease, but cannot be fenced: {obstacle}");
            self.announce(node, "Warning", "FencingBlocked", message);
        }
        let delay = delay
            .clamp(QUERY_INTERVAL.0, QUERY_INTERVAL.1)
            .unsigned_abs();
        self.queue
            .add_after(name.to_owned(), Duration::from_millis(delay));
        let queries = suspect.inquiry.queries(now);
        Err(queries.map(|(peer, query)| (peer.address, query)).collect())
    }

    fn witnesses(&self, node: &str) -> Vec<Peer> {
        let mut servers = self.servers.lock();
        servers.extend(self.context.servers());
        self.roster.lock().witnesses(node, &servers)
    }

    fn forget(&self, node: &str) {
        self.heard.lock().remove(node);
        self.suspects.lock().remove(&self.nonces.hash_one(node));
    }
}

impl Reconcile for Fencing {
    const NAME: &'static str = "fencing";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let node = self.nodes.get(key);
        let Some(node) = node.filter(|it| self.is_enabled() || has_annotations(it)) else {
            self.forget(key);
            return Ok(());
        };
        let first = (Instant::now(), false);
        let (heard, is_renewal) = *self.heard.lock().entry(key.to_owned()).or_insert(first);
        let silence = heard.elapsed();
        let (record, report) = match Record::of(&node) {
            Ok(record) => (record, Report::of(&node)),
            Err(newer) => {
                self.forget(key);
                self.announce(&node, "Warning", "FencingBlocked", newer.to_string());
                return Ok(());
            }
        };
        let movable = self.movable_pods(key);
        let facts = Facts {
            is_on: self.is_enabled() && !self.context.is_upgrading(),
            need: match movable {
                None => Need::Idle,
                Some(0) => Need::Tied,
                Some(_) => Need::Witnesses(self.witnesses(key)),
            },
            is_live: is_renewal && silence < LIVE,
            revision: self.context.revision(),
            now: Time(self.clock.now()),
        };
        let wanted = next(record.as_ref(), report.as_ref(), facts);
        if wanted != record || (wanted.is_none() && has_annotations(&node)) {
            self.store(&node, wanted.as_ref()).await?;
            let old = record.unwrap_or_default();
            self.announce_plan(&node, &old, wanted.as_ref(), movable.unwrap_or(0));
            return Ok(());
        }
        let Some(record) = record else { return Ok(()) };
        if silence < SUSPECT {
            self.queue
                .add_after(key.to_owned(), SUSPECT.saturating_sub(silence));
        } else if let Some(timeout) = record.armed(report.as_ref()) {
            return self
                .inquire(&node, record, reset_bound(timeout), silence)
                .await;
        } else if record.is_fenced() && node.is_ready() {
            // Pod GC waits for this, and the grace period may not have ended.
            let mut node = Node::clone(&node);
            mark_unknown(&mut node, self.clock.now());
            self.client.update_status(&node).await?;
        }
        self.suspects.lock().remove(&self.nonces.hash_one(key));
        Ok(())
    }
}

fn tied_node(volume: &PersistentVolume) -> Vec<String> {
    Vec::from_iter(Volume::of(volume).node().map(str::to_owned))
}

fn taints(node: &Node) -> &[Taint] {
    let taints = node.spec.as_ref().and_then(|it| it.taints.as_deref());
    taints.unwrap_or_default()
}

fn has_annotations(node: &Node) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    annotations.is_some_and(|it| it.contains_key(RECORD) || it.contains_key(REPORT))
}

fn as_witness(node: &Node) -> Option<Peer> {
    let is_fit = Report::of(node)?.is_witness && node.is_ready();
    let address = node.internal_ips().find_map(|address| match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    })?;
    is_fit.then(|| Peer {
        name: node.name().to_owned(),
        address,
    })
}
