//! Watches over the nodes' heartbeats, says so when one stops, and takes its pods away.
//!
//! Watches: Nodes, their Leases in `kube-node-lease`, and Pods. Changes: a silent Node's conditions
//! (to Unknown), the taints that follow from a node's conditions, and the Ready condition of pods on
//! a silent node. Who reacts next: the scheduler and the taint eviction (taints), the endpoint
//! controllers (pods).
//!
//! `NoSchedule` taints follow the conditions at once; `NoExecute` taints, which cost pods, come at
//! the pace of the node's zone ([`super::zones`]).
//!
//! One delayed key per node, moved ahead by each heartbeat. Silence is measured in [`Uptime`], and confirmed by a read
//! of the Lease, because the informer may lag (kubernetes/kubernetes#85221).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, Patch, PodView};
use pintle_kube_types::access::prelude::*;
use serde_json::json;
use tokio::time::Instant;

use super::uptime::Uptime;
use super::zones::{Member, Shift, Turn, Zones};
use crate::NodeLife;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods, writes};

const NAME: &str = "node-controller";
pub(super) const LEASES: &str = "kube-node-lease";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const MEMORY_PRESSURE: &str = "node.kubernetes.io/memory-pressure";
const DISK_PRESSURE: &str = "node.kubernetes.io/disk-pressure";
const PID_PRESSURE: &str = "node.kubernetes.io/pid-pressure";
const NETWORK_UNAVAILABLE: &str = "node.kubernetes.io/network-unavailable";
/// Label of a node that says nothing about its zone, such as one that may be taken away any time.
const EXCLUDED: &str = "node.kubernetes.io/exclude-disruption";

/// The controller; see the module documentation.
pub(crate) struct NodeLifecycle {
    client: Client,
    nodes: Informer<Node>,
    pods: Informer<PodView>,
    recorder: EventRecorder,
    rules: Mutex<NodeLife>,
    /// When we last heard of a node, by our own clock: a lease that was old when we started says
    /// nothing about the node.
    heard: Mutex<HashMap<String, Duration>>,
    /// The last `renewTime` that was seen in each node's Lease.
    renewed: Mutex<HashMap<String, MicroTime>>,
    uptime: Uptime,
    zones: Mutex<Zones>,
    clock: Clock,
    queue: WorkQueue,
}

impl NodeLifecycle {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, uptime: Uptime, rules: NodeLife) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            nodes: client.informer(),
            pods: client.informer(),
            recorder: host.recorder(NAME, NAME),
            rules: Mutex::new(rules),
            heard: Mutex::default(),
            renewed: Mutex::default(),
            uptime,
            zones: Mutex::new(Zones::new(rules)),
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.route(&this.nodes, &this, Self::on_node);
        let leases: Informer<Lease> = this.client.informer();
        host.route(&leases, &this, Self::on_lease);
        host.route(&this.pods, &this, Self::on_pod);
        {
            let controller = Arc::clone(&this);
            host.watch_settings(move |spec| controller.set_rules(rules.with(spec)));
        }
        let controller = Arc::clone(&this);
        host.work(&this, &queue, super::WORKERS, async move {
            controller.nodes.synced().await;
            controller.pods.synced().await;
            let nodes = controller.nodes.list();
            let members = nodes
                .iter()
                .map(|node| (node.name().to_owned(), membership(node)));
            controller.zones.lock().begin(members, Instant::now());
        });
    }

    /// Every node's deadline and turn may have moved.
    fn set_rules(&self, rules: NodeLife) {
        *self.rules.lock() = rules;
        self.zones.lock().set_rules(rules, Instant::now());
        for node in self.nodes.list() {
            self.queue.add(node.name().to_owned());
        }
    }

    fn heard_from(&self, node: &str) {
        self.heard.lock().insert(node.to_owned(), self.uptime.now());
    }

    fn on_lease(&self, event: &InformerEvent<Lease>) {
        match objects::sides(event) {
            (_, Some(lease)) if lease.namespace() == LEASES => self.note(lease),
            (Some(old), None) if old.namespace() == LEASES => {
                self.renewed.lock().remove(old.name());
            }
            _ => {}
        }
    }

    /// Counts a renewal that was not seen before as a heartbeat.
    fn note(&self, lease: &Lease) {
        let name = lease.name();
        if let Some(time) = lease.spec.as_ref().and_then(|it| it.renew_time.as_ref()) {
            // Held until the heartbeat counts, or a concurrent call would return before that.
            let mut renewed = self.renewed.lock();
            if renewed.insert(name.to_owned(), time.clone()).as_ref() != Some(time) {
                self.heard_from(name);
            }
        }
    }

    fn on_node(&self, event: &InformerEvent<Node>) {
        let (old, new) = objects::sides(event);
        let Some(node) = new else {
            if let Some(old) = old {
                let name = old.name();
                self.heard.lock().remove(name);
                let shift = self.zones.lock().remove(name, Instant::now());
                self.follow(&shift);
                self.about(old, "RemovingNode", "Removing", "from");
            }
            return;
        };
        let name = node.name();
        if old.is_none() {
            self.about(node, "RegisteredNode", "Registered", "in");
        }
        // The node itself writes its heartbeat times; what we write leaves them alone.
        let beats = |node: &Node| -> Vec<Time> {
            node.status
                .iter()
                .flat_map(|status| status.conditions.iter().flatten())
                .filter_map(|condition| condition.last_heartbeat_time.clone())
                .collect()
        };
        if old.is_none_or(|old| beats(old) != beats(node)) {
            self.heard_from(name);
        }
        self.queue.add(name.to_owned());
    }

    /// A pod that arrives on a node that is silent already.
    fn on_pod(&self, event: &InformerEvent<PodView>) {
        let (old, new) = objects::sides(event);
        if let Some(pod) = new
            && let Some(node) = pods::node_name(pod)
            && old.and_then(pods::node_name) != Some(node)
            && self
                .nodes
                .get(node)
                .is_some_and(|node| node.is_disconnected())
        {
            self.queue.add(node.to_owned());
        }
    }

    fn about(&self, node: &Node, reason: &str, what: &str, preposition: &str) {
        let name = node.name();
        self.recorder.record(
            objects::reference(node),
            "Normal",
            reason,
            format!("Node {name} event: {what} Node {name} {preposition} Controller"),
        );
    }

    /// Looks again at the nodes a change of the zones is about.
    fn follow(&self, shift: &Shift) {
        if shift.stopped {
            tracing::info!("all nodes are NotReady; pausing evictions");
        }
        if shift.resumed {
            tracing::info!("some nodes are Ready again; resuming evictions");
            let now = self.uptime.now();
            for heard in self.heard.lock().values_mut() {
                *heard = now;
            }
        }
        if shift.stopped || shift.resumed {
            for node in self.nodes.list() {
                self.queue.add(node.name().to_owned());
            }
        }
        for node in &shift.again {
            self.queue.add(node.clone());
        }
    }

    /// How long until the node counts as silent; zero when it does.
    fn patience(&self, node: &Node) -> Duration {
        let grace = if node.condition("Ready").is_some() {
            self.rules.lock().grace
        } else {
            self.rules.lock().startup_grace
        };
        if node.condition("Ready").is_some() {
            self.uptime.set_grace(grace);
        }
        let heard = *self
            .heard
            .lock()
            .entry(node.name().to_owned())
            .or_insert_with(|| self.uptime.now());
        self.uptime.until_overdue(heard.saturating_add(grace))
    }

    /// Says on a silent node that nothing is known of it; gives the node as it is then.
    async fn silence(&self, node: &Node) -> Result<Node, ReconcileError> {
        let name = node.name();
        let mut next = node.clone();
        let was_ready = node.is_ready();
        if !mark_unknown(&mut next, self.clock.now()) {
            return Ok(next);
        }
        let next = self.client.update_status(&next).await?;
        tracing::warn!(node = name, "node stopped sending heartbeats");
        if was_ready {
            self.recorder.record(
                objects::reference(node),
                "Normal",
                "NodeNotReady",
                format!("Node {name} status is now: NodeNotReady"),
            );
        }
        Ok(next)
    }

    /// Which `NoExecute` taint the node is to have now.
    fn no_execute(&self, node: &Node) -> Option<&'static str> {
        let name = node.name();
        let mut zones = self.zones.lock();
        let wanted = match node.condition("Ready").map(NodeCondition::status) {
            Some("False") => NOT_READY,
            Some("Unknown") => UNREACHABLE,
            _ => {
                zones.settled(name);
                return None;
            }
        };
        if !zones.are_stopped() && has_no_execute(node) {
            zones.settled(name);
            return Some(wanted);
        }
        match zones.ask(name, Instant::now()) {
            Turn::Now => Some(wanted),
            Turn::At(turn) => {
                self.queue.add_after(
                    name.to_owned(),
                    turn.saturating_duration_since(Instant::now()),
                );
                None
            }
            Turn::Later => None,
        }
    }

    async fn sync_taints(&self, node: &Node) -> Result<(), ReconcileError> {
        let current = node
            .spec
            .as_ref()
            .and_then(|spec| spec.taints.clone())
            .unwrap_or_default();
        let next = taints(node, &current, self.no_execute(node), self.clock.now());
        if next == current {
            return Ok(());
        }
        let patch = json!({
            "metadata": {
                "uid": node.metadata.uid,
                "resourceVersion": node.metadata.resource_version,
            },
            "spec": {"taints": next},
        });
        self.client
            .patch::<Node>(None, node.name(), &Patch::Merge(patch), None)
            .await?;
        Ok(())
    }

    /// Takes the pods of a node that is not ready out of service.
    async fn mark_pods(&self, node: &str) -> Result<(), ReconcileError> {
        for pod in pods::on_node(&self.pods, node) {
            if !pod.is_ready() {
                continue;
            }
            let now = Time(self.clock.now());
            let patch = json!({
                "metadata": {"uid": pod.metadata.uid},
                "status": {"conditions": [
                    {"type": "Ready", "status": "False", "lastTransitionTime": now},
                ]},
            });
            if writes::patch_status(&self.client, &pod, patch).await? {
                let (pod, message) = (objects::reference(pod.as_ref()), "Node is not ready");
                self.recorder
                    .record(pod, "Warning", "NodeNotReady", message);
            }
        }
        Ok(())
    }
}

impl Reconcile for NodeLifecycle {
    const NAME: &'static str = "node-lifecycle";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(node) = self.nodes.get(key) else {
            return Ok(());
        };
        let mut left = self.patience(&node);
        if left.is_zero() && !node.is_disconnected() {
            match self.client.get::<Lease>(Some(LEASES), key).await {
                Err(status) if status.is_not_found() => {}
                lease => self.note(&lease?),
            }
            left = self.patience(&node);
        }
        let silent = left.is_zero();
        let node = if silent {
            Arc::new(self.silence(&node).await?)
        } else {
            self.queue.add_after(key.to_owned(), left);
            node
        };
        let shift = self
            .zones
            .lock()
            .observe(key, membership(&node), Instant::now());
        self.follow(&shift);
        self.sync_taints(&node).await?;
        if silent {
            self.mark_pods(key).await?;
        }
        Ok(())
    }
}

/// The node's place among the zones.
fn membership(node: &Node) -> Member {
    let label = |names: [&str; 2]| {
        let labels = node.metadata.labels.as_ref()?;
        names.iter().find_map(|name| labels.get(*name)).cloned()
    };
    let region = label([
        "topology.kubernetes.io/region",
        "failure-domain.beta.kubernetes.io/region",
    ]);
    let zone = label([
        "topology.kubernetes.io/zone",
        "failure-domain.beta.kubernetes.io/zone",
    ]);
    Member {
        zone: match (region, zone) {
            (None, None) => String::new(),
            (region, zone) => format!(
                "{}/{}",
                region.unwrap_or_default(),
                zone.unwrap_or_default()
            ),
        },
        ready: node.is_ready(),
        counts: label([EXCLUDED, EXCLUDED]).is_none(),
    }
}

fn has_no_execute(node: &Node) -> bool {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| {
            taint.effect == "NoExecute" && matches!(taint.key.as_str(), NOT_READY | UNREACHABLE)
        })
}

/// Sets the conditions a node reports itself to Unknown; returns whether anything changed.
pub(super) fn mark_unknown(node: &mut Node, now: Timestamp) -> bool {
    let created = node.metadata.creation_timestamp.clone();
    let conditions = node
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    let mut changed = false;
    for type_ in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match conditions
            .iter_mut()
            .find(|condition| condition.type_ == type_)
        {
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                "Unknown".clone_into(&mut condition.status);
                condition.reason = Some("NodeStatusUnknown".to_owned());
                condition.message = Some("Kubelet stopped posting node status.".to_owned());
                condition.last_transition_time = Some(Time(now));
                changed = true;
            }
            None => {
                conditions.push(NodeCondition {
                    type_: type_.to_owned(),
                    status: "Unknown".to_owned(),
                    reason: Some("NodeStatusNeverUpdated".to_owned()),
                    message: Some("Kubelet never posted node status.".to_owned()),
                    last_heartbeat_time: created.clone(),
                    last_transition_time: Some(Time(now)),
                });
                changed = true;
            }
        }
    }
    changed
}

/// The taints a node should have: those that follow from its conditions, the `NoExecute` one that is
/// its turn, and all that are not ours.
fn taints(
    node: &Node,
    current: &[Taint],
    no_execute: Option<&'static str>,
    now: Timestamp,
) -> Vec<Taint> {
    let conditions = node
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    let mut wanted: Vec<(&str, &str)> = conditions
        .iter()
        .filter_map(|condition| {
            let key = match (condition.type_.as_str(), condition.status.as_str()) {
                ("Ready", "False") => NOT_READY,
                ("Ready", "Unknown") => UNREACHABLE,
                ("MemoryPressure", "True") => MEMORY_PRESSURE,
                ("DiskPressure", "True") => DISK_PRESSURE,
                ("PIDPressure", "True") => PID_PRESSURE,
                ("NetworkUnavailable", "True") => NETWORK_UNAVAILABLE,
                _ => return None,
            };
            Some((key, "NoSchedule"))
        })
        .collect();
    wanted.extend(no_execute.map(|key| (key, "NoExecute")));
    if node
        .spec
        .as_ref()
        .is_some_and(|spec| spec.unschedulable == Some(true))
    {
        wanted.push((UNSCHEDULABLE, "NoSchedule"));
    }
    // A node that has not reported at all stays as it registered.
    let reported = !conditions.is_empty();
    let ours = |taint: &Taint| {
        matches!(
            (taint.key.as_str(), taint.effect.as_str()),
            (NOT_READY | UNREACHABLE, "NoSchedule" | "NoExecute")
                | (
                    MEMORY_PRESSURE
                        | DISK_PRESSURE
                        | PID_PRESSURE
                        | NETWORK_UNAVAILABLE
                        | UNSCHEDULABLE,
                    "NoSchedule"
                )
        )
    };
    let is_wanted = |taint: &Taint| {
        wanted
            .iter()
            .any(|(key, effect)| taint.key == *key && taint.effect == *effect)
    };
    let mut next: Vec<Taint> = current
        .iter()
        .filter(|taint| !reported || !ours(taint) || is_wanted(taint))
        .cloned()
        .collect();
    for (key, effect) in wanted {
        if !next
            .iter()
            .any(|taint| taint.key == key && taint.effect == effect)
        {
            next.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                value: None,
                time_added: Some(Time(now)),
            });
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::NodeStatus;

    use super::*;

    fn node(conditions: &[(&str, &str)]) -> Node {
        Node {
            status: Some(NodeStatus {
                conditions: Some(
                    conditions
                        .iter()
                        .map(|(type_, status)| NodeCondition {
                            type_: (*type_).to_owned(),
                            status: (*status).to_owned(),
                            ..NodeCondition::default()
                        })
                        .collect(),
                ),
                ..NodeStatus::default()
            }),
            ..Node::default()
        }
    }

    fn keys(taints: &[Taint]) -> Vec<(&str, &str)> {
        taints
            .iter()
            .map(|taint| (taint.key.as_str(), taint.effect.as_str()))
            .collect()
    }

    #[test]
    fn taints_follow_conditions_and_leave_foreign_ones() {
        let now = Timestamp::UNIX_EPOCH;
        let foreign = Taint {
            key: "gpu".into(),
            effect: "NoSchedule".into(),
            ..Taint::default()
        };
        let registered = Taint {
            key: NOT_READY.into(),
            effect: "NoSchedule".into(),
            ..Taint::default()
        };
        let before = [foreign.clone(), registered];
        assert_eq!(
            taints(&node(&[]), &before, None, now),
            before,
            "nothing reported yet"
        );
        let ready = taints(&node(&[("Ready", "True")]), &before, None, now);
        assert_eq!(keys(&ready), [("gpu", "NoSchedule")]);
        let unknown = node(&[("Ready", "Unknown")]);
        let silent = taints(&unknown, &ready, None, now);
        assert_eq!(
            keys(&silent),
            [("gpu", "NoSchedule"), (UNREACHABLE, "NoSchedule")],
            "its turn has not come"
        );
        let evicted = taints(&unknown, &silent, Some(UNREACHABLE), now);
        assert_eq!(
            keys(&evicted),
            [
                ("gpu", "NoSchedule"),
                (UNREACHABLE, "NoSchedule"),
                (UNREACHABLE, "NoExecute")
            ]
        );
        assert_eq!(taints(&unknown, &evicted, Some(UNREACHABLE), now), evicted);
        let failing = node(&[("Ready", "False"), ("DiskPressure", "True")]);
        assert_eq!(
            keys(&taints(&failing, &evicted, Some(NOT_READY), now)),
            [
                ("gpu", "NoSchedule"),
                (NOT_READY, "NoSchedule"),
                (DISK_PRESSURE, "NoSchedule"),
                (NOT_READY, "NoExecute")
            ]
        );
    }

    #[test]
    fn a_silent_node_is_marked_once() {
        let now = Timestamp::UNIX_EPOCH;
        let mut silent = node(&[("Ready", "True"), ("DiskPressure", "False")]);
        assert!(mark_unknown(&mut silent, now));
        assert!(silent.is_disconnected());
        let marked = silent.clone();
        assert!(!mark_unknown(&mut silent, now));
        assert_eq!(silent, marked);
    }
}
