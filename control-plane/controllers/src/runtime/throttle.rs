//! Slows the creation of pods for workloads whose pods are stuck: unscheduled, or rejected by their nodes.
//!
//! Each workload has a window of stuck pods, within which it is as fast as the scheduler. Beyond it, all namespaces
//! share one rate, which falls as the pods pile up. A namespace keeps a share of each window whatever the others pile up, and
//! pods of lower priority do not count against it. Deletions are never slowed, and a new leader counts again.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use parking_lot::Mutex;
use pintle_client::{EventRecorder, Informer, InformerEvent, PodView};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::quantity::Quantity;
use pintle_kube_types::scheduling::group_name;
use tokio::time::Instant;

use super::adoption::Owner;
use super::harness::Host;
use super::pod_control::{PodControl, pinned_to};
use super::queue::WorkQueue;
use super::{objects, pods};

mod ledger;
mod tally;

use ledger::{Demand, Ledger};

/// The labels and annotations of gang members for Kueue, Volcano and the coscheduling plugin.
const FOREIGN_GANGS: [&str; 3] = [
    "kueue.x-k8s.io/pod-group-name",
    "scheduling.k8s.io/group-name",
    "scheduling.x-k8s.io/pod-group",
];

/// The stuck pods of all workloads. Clones share them.
#[derive(Clone)]
pub(crate) struct Backlog(Arc<Mutex<Ledger>>);

impl Backlog {
    /// Follows the capacity of the nodes.
    pub(crate) fn start(host: &mut Host) -> Self {
        let ledger = Arc::<Mutex<Ledger>>::default();
        let shared = Arc::clone(&ledger);
        let nodes = host.client("replicaset-controller").informer::<Node>();
        host.watch(&nodes, move |event| {
            let (old, new) = objects::sides(&event);
            let [old, new] = [old, new].map(|node| node.and_then(pod_capacity).unwrap_or(0));
            let mut ledger = shared.lock();
            ledger.capacity = ledger.capacity.saturating_sub(old).saturating_add(new);
        });
        Self(ledger)
    }
}

fn pod_capacity(node: &Node) -> Option<usize> {
    let pods = node.status.as_ref()?.allocatable.as_ref()?.get("pods")?;
    let pods = Quantity::parse(&pods.0).ok()?.value();
    // A node reports its own status, and must not lift the limit for the cluster.
    usize::try_from(pods.min(10_000)).ok()
}

/// The pods that one sync would create.
#[derive(Clone, Copy)]
pub(crate) struct Batch<'a> {
    pub(crate) count: usize,
    /// One of them.
    pub(crate) sample: Option<&'a Pod>,
    /// The pods that the workload wants at a time.
    pub(crate) replicas: usize,
    /// The `minCount` of a gang whose PodGroup the controller creates itself.
    pub(crate) gang: Option<i32>,
}

/// One controller's access to the [`Backlog`].
pub(crate) struct Throttle {
    kind: &'static str,
    backlog: Backlog,
    pods: Informer<PodView>,
    groups: Informer<PodGroup>,
    classes: Informer<PriorityClass>,
    recorder: EventRecorder,
    queue: WorkQueue,
}

impl Throttle {
    /// For the workloads of `kind`, which are queued when they may continue.
    pub(crate) fn new(
        host: &mut Host,
        backlog: &Backlog,
        kind: &'static str,
        control: &PodControl,
        queue: &WorkQueue,
    ) -> Self {
        let (ledger, woken) = (Arc::clone(&backlog.0), queue.clone());
        host.watch(&control.pods, move |event| {
            if let InformerEvent::Updated { old, new } = &event
                && pods::node_name(old).is_none()
                && pods::node_name(new).is_some()
                && let Some(owner) = new.controller()
                && owner.kind == kind
            {
                let key = (kind, objects::sibling(&new.metadata, &owner.name));
                let is_open = ledger.lock().bound(&key);
                if is_open {
                    woken.add(key.1);
                }
            }
        });
        Self {
            kind,
            backlog: backlog.clone(),
            pods: control.pods.clone(),
            groups: control.client.informer(),
            classes: control.client.informer(),
            recorder: control.recorder.clone(),
            queue: queue.clone(),
        }
    }

    /// How many pods of `batch` may be created now. Call it at every sync, also with an empty batch.
    pub(crate) fn admit(&self, owner: &Owner<'_>, batch: Batch<'_>) -> usize {
        let key = (self.kind, owner.key.clone());
        if batch.count == 0 && !self.backlog.0.lock().contains(&key) {
            return 0;
        }
        let sample = batch.sample.filter(|_| batch.count > 0);
        let is_pinned = sample.and_then(pinned_to).is_some();
        let census = Census::of(&self.pods.by_owner(&owner.reference.uid), is_pinned);
        // Rejected pods matter only while they are being replaced.
        let rejected = sample.map_or(0, |_| census.rejected);
        let demand = Demand {
            wanted: batch.count,
            stuck: census.unscheduled + rejected,
            placed: census.placed,
            gang: sample.map_or(0, |pod| self.gang(pod, batch)),
            priority: sample.and_then(|pod| self.priority(pod)).unwrap_or(0),
        };
        let grant = self.backlog.0.lock().admit(key, demand, Instant::now());
        if let Some(delay) = grant.retry {
            self.queue.add_after(owner.key.clone(), delay);
        }
        if let Some(total) = grant.report {
            let (unscheduled, others) = (census.unscheduled, total - demand.stuck);
            let message = format!(
                "Creating pods slowly: {unscheduled} wait for a node, {rejected} were rejected by their nodes, \
                 and other workloads have {others} such pods"
            );
            let subject = owner.subject.clone();
            self.recorder
                .record(subject, "Warning", "CreationThrottled", message);
        }
        grant.count
    }

    /// Call it if the pods that were admitted are not all created.
    pub(crate) fn refused(&self, key: &str) {
        self.backlog.0.lock().refused(&(self.kind, key.to_owned()));
    }

    /// Drops a workload that is gone or finished.
    pub(crate) fn forget(&self, key: &str) {
        self.backlog.0.lock().forget(&(self.kind, key.to_owned()));
    }

    /// The priority that admission will give the pod, if a class applies.
    fn priority(&self, pod: &Pod) -> Option<i32> {
        let name = pod.spec.as_ref()?.priority_class_name.as_deref();
        if let Some(name) = name.filter(|it| !it.is_empty()) {
            return self.classes.get(name)?.value;
        }
        let all = self.classes.list();
        let defaults = all.iter().filter(|it| it.global_default == Some(true));
        defaults.filter_map(|it| it.value).min()
    }

    /// How many of the workload's pods must exist before any can be scheduled.
    fn gang(&self, pod: &Pod, batch: Batch<'_>) -> usize {
        let meta = &pod.metadata;
        let min_count = batch.gang.or_else(|| {
            let group = self.groups.get(&objects::sibling(meta, group_name(pod)?))?;
            Some(group.spec.scheduling_policy.gang.as_ref()?.min_count)
        });
        let mut maps = meta.labels.iter().chain(&meta.annotations);
        match min_count {
            Some(size) => usize::try_from(size).unwrap_or(0).min(batch.replicas),
            None if maps.any(|map| FOREIGN_GANGS.iter().any(|key| map.contains_key(*key))) => {
                batch.replicas
            }
            None => 0,
        }
    }
}

/// The pods of one workload.
#[derive(Debug, Default, PartialEq, Eq)]
struct Census {
    unscheduled: usize,
    placed: usize,
    /// Those that a node has failed before they started, and that are newer than every pod that a node has kept.
    rejected: usize,
}

impl Census {
    /// Pods that are `pinned` by `nodeName` bypass the scheduler, so they wait until their node reports on them.
    fn of(all: &[Arc<PodView>], is_pinned: bool) -> Self {
        let (mut census, mut newest_kept, mut rejected) = (Self::default(), None, Vec::new());
        for pod in all {
            let (status, created) = (pod.status.as_ref(), &pod.metadata.creation_timestamp);
            let phase = pods::phase(pod);
            let mut containers = status
                .iter()
                .flat_map(|it| it.container_statuses.iter().flatten());
            if phase == "Failed"
                && status.is_some_and(|it| it.reason.is_some())
                && containers.all(|it| it.container_id.is_none())
            {
                rejected.push(created.as_ref());
                continue;
            }
            let is_kept = phase != "Pending" || status.is_some_and(|it| it.start_time.is_some());
            if is_kept {
                newest_kept = newest_kept.max(created.as_ref());
            }
            if pods::is_active(pod) {
                let is_placed = pods::node_name(pod).is_some() && (is_kept || !is_pinned);
                census.placed += usize::from(is_placed);
                census.unscheduled += usize::from(!is_placed);
            }
        }
        census.rejected = rejected.iter().filter(|it| **it > newest_kept).count();
        census
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(second: u8, node: &str, status: &Value) -> Arc<PodView> {
        let pod = json!({
            "metadata": {"creationTimestamp": format!("2026-01-01T00:00:0{second}Z")},
            "spec": {"nodeName": node, "containers": []},
            "status": status,
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn pods_are_stuck_until_a_node_keeps_one() {
        let rejected = json!({"phase": "Failed", "reason": "OutOfcpu"});
        let evicted = json!({"phase": "Failed", "reason": "Evicted", "containerStatuses": [{
            "name": "a", "image": "a", "imageID": "", "ready": false, "restartCount": 0, "containerID": "1",
        }]});
        let all = [
            pod(1, "n", &rejected),
            pod(2, "n", &json!({"phase": "Running"})),
            pod(3, "n", &rejected),
            pod(4, "n", &evicted),
            pod(5, "n", &rejected),
            pod(5, "n", &json!({})),
            pod(6, "", &json!({})),
        ];
        for (is_pinned, unscheduled, placed) in [(false, 1, 2), (true, 2, 1)] {
            let expected = Census {
                unscheduled,
                placed,
                rejected: 1,
            };
            assert_eq!(Census::of(&all, is_pinned), expected);
        }
    }
}
