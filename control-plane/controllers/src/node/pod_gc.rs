//! Removes pods nobody else will: those bound to a node that no longer exists, those being deleted
//! that were never bound or whose node is out of service, and finished ones beyond a number.
//!
//! Watches: Pods and Nodes. Changes: deletes Pods, those that had not finished as Failed. Who reacts
//! next: the pods' controllers, which make new ones.
//!
//! One delayed key per pod of a node that is missing; no other timer.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use pintle_client::{Client, DeleteParams, Informer, InformerEvent, PodView, object_key};
use pintle_kube_types::access::PodFields;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::Order as _;
use serde_json::json;

use crate::NodeLife;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods, writes};

const NAME: &str = "pod-garbage-collector";
/// A deleted node leaves all its pods at once, and each waits for a read and two commits.
const WORKERS: usize = 4 * super::WORKERS;
/// Taint an operator puts on a node that was shut down and will not tell of its pods.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The key that stands for the finished pods as a whole; no pod has it.
const FINISHED: &str = "";
/// How many objects a finished pod counts as when prunings are paced: each looks all of them up and sorts them twice.
const POD_WEIGHT: usize = 5;

/// The controller; see the module documentation.
pub(crate) struct PodGc {
    client: Client,
    pods: Informer<PodView>,
    nodes: Informer<Node>,
    /// Keys of the pods that have finished.
    finished: Mutex<BTreeSet<String>>,
    /// How many of them are kept.
    threshold: AtomicUsize,
    quarantine: Duration,
    clock: Clock,
    queue: WorkQueue,
}

/// Why a pod goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// Its node does not exist any more.
    Orphaned,
    /// It is being deleted, and its node is out of service.
    OutOfService,
    /// It is being deleted and no node has it.
    Unscheduled,
}

impl PodGc {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, rules: NodeLife) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            pods: client.informer(),
            nodes: client.informer(),
            finished: Mutex::default(),
            threshold: AtomicUsize::new(usize::MAX),
            quarantine: rules.quarantine,
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.route(&this.pods, &this, Self::on_pod);
        host.route(&this.nodes, &this, Self::on_node);
        {
            let controller = Arc::clone(&this);
            host.watch_settings(move |spec| {
                let threshold = match rules.with(spec).terminated_pods {
                    0 => usize::MAX,
                    threshold => threshold,
                };
                controller.threshold.store(threshold, Ordering::Relaxed);
                controller.queue.add(FINISHED.to_owned());
            });
        }
        host.work(&this, &queue, WORKERS, synced(&[&this.pods, &this.nodes]));
    }

    fn on_pod(&self, event: &InformerEvent<PodView>) {
        let (old, new) = objects::sides(event);
        let Some(pod) = new.or(old) else { return };
        let key = object_key(&pod.metadata);
        self.count(&key, new.is_some_and(PodView::has_ended));
        let Some(pod) = new else { return };
        match pods::node_name(pod) {
            Some(node) => match self.nodes.get(node) {
                // Only when it is new or newly bound: later the node's own events tell.
                None if old.and_then(pods::node_name) != Some(node) => {
                    self.queue.add_after(key, self.quarantine);
                }
                Some(node) if pod.is_deleting() && is_out_of_service(&node) => {
                    self.queue.add(key);
                }
                _ => {}
            },
            None if pod.is_deleting() => self.queue.add(key),
            None => {}
        }
    }

    fn on_node(&self, event: &InformerEvent<Node>) {
        let (old, new) = objects::sides(event);
        let delay = match (old, new) {
            (Some(_), None) => self.quarantine,
            (_, Some(node)) if is_out_of_service(node) => Duration::ZERO,
            _ => return,
        };
        let name = new.or(old).and_then(|node| node.metadata.name.as_deref());
        for pod in pods::on_node(&self.pods, name.unwrap_or_default()) {
            if new.is_none() || pod.is_deleting() {
                self.queue.add_after(object_key(&pod.metadata), delay);
            }
        }
    }

    /// Counts the finished pods.
    fn count(&self, key: &str, finished: bool) {
        let mut all = self.finished.lock();
        if !finished {
            all.remove(key);
        } else if !all.contains(key)
            && all.insert(key.to_owned())
            && all.len() > self.threshold.load(Ordering::Relaxed)
        {
            self.queue.add(FINISHED.to_owned());
        }
    }

    /// Removes finished pods beyond the number that is kept.
    async fn prune(&self) -> Result<(), ReconcileError> {
        let keys = self.finished.lock().clone();
        self.queue.pace(FINISHED, POD_WEIGHT * keys.len());
        let mut finished: Vec<_> = keys.iter().filter_map(|key| self.pods.get(key)).collect();
        finished.retain(PodFields::has_ended);
        for pod in excess(finished, self.threshold.load(Ordering::Relaxed)) {
            tracing::info!(pod = object_key(&pod.metadata), "deleting a finished pod");
            self.delete(&pod).await?;
        }
        Ok(())
    }

    /// Whether the pod goes, and why.
    async fn cause(&self, pod: &PodView) -> Result<Option<Cause>, ReconcileError> {
        let Some(node) = pods::node_name(pod) else {
            return Ok(pod.is_deleting().then_some(Cause::Unscheduled));
        };
        match self.client.get::<Node>(None, node).await {
            Ok(node) => {
                Ok((pod.is_deleting() && is_out_of_service(&node)).then_some(Cause::OutOfService))
            }
            Err(error) if error.is_not_found() => Ok(Some(Cause::Orphaned)),
            Err(error) => Err(error.into()),
        }
    }

    /// A pod that is taken away from outside ends as Failed, so that its controllers count it so.
    async fn fail(&self, pod: &PodView, cause: Cause) -> Result<(), ReconcileError> {
        if pod.has_ended() {
            return Ok(());
        }
        let mut status = json!({"phase": "Failed"});
        if cause == Cause::Orphaned {
            status["conditions"] = json!([{
                "type": "DisruptionTarget",
                "status": "True",
                "reason": "DeletionByPodGC",
                "message": "PodGC: node no longer exists",
                "lastTransitionTime": Time(self.clock.now()),
            }]);
        }
        let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": status});
        writes::patch_status(&self.client, pod, patch).await?;
        Ok(())
    }

    async fn delete(&self, pod: &PodView) -> Result<(), ReconcileError> {
        let deleted = self
            .client
            .delete::<PodView>(
                pod.metadata.namespace.as_deref(),
                pod.name(),
                &DeleteParams {
                    grace_period_seconds: Some(0),
                    precondition_uid: pod.metadata.uid.clone(),
                    ..DeleteParams::default()
                },
            )
            .await;
        match deleted {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

impl Reconcile for PodGc {
    const NAME: &'static str = "pod-gc";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        if key == FINISHED {
            return self.prune().await;
        }
        let Some(pod) = self.pods.get(key) else {
            return Ok(());
        };
        let Some(cause) = self.cause(&pod).await? else {
            return Ok(());
        };
        tracing::info!(pod = key, ?cause, "force-deleting a pod");
        self.fail(&pod, cause).await?;
        self.delete(&pod).await
    }
}

/// Whether the node is down for good, as its operator says.
fn is_out_of_service(node: &Node) -> bool {
    let tainted = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| taint.key == OUT_OF_SERVICE);
    tainted && !node.is_ready()
}

/// The finished pods that go so that `threshold` stay. Unlike in Kubernetes, they come from the namespaces that have most:
/// first those evicted by their node, then the oldest.
fn excess(mut finished: Vec<Arc<PodView>>, threshold: usize) -> Vec<Arc<PodView>> {
    let excess = finished.len().saturating_sub(threshold);
    finished.order_by_cached_key(|pod| {
        let evicted = pod.status.as_ref().is_some_and(|status| {
            status.phase.as_deref() == Some("Failed") && status.reason.as_deref() == Some("Evicted")
        });
        let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (!evicted, created, pod.name().to_owned())
    });
    let (mut counts, mut ranked) = (HashMap::<_, usize>::new(), Vec::new());
    for (index, pod) in finished.iter().enumerate().rev() {
        let count = counts.entry(pod.metadata.namespace.as_deref()).or_default();
        *count += 1;
        ranked.push((Reverse(*count), index));
    }
    ranked.order();
    let first = ranked.into_iter().take(excess);
    first.map(|(_, index)| finished[index].clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(taint: &str, ready: &str) -> Node {
        serde_json::from_value(json!({
            "spec": {"taints": [{"key": taint, "effect": "NoExecute"}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        }))
        .expect("a node")
    }

    fn pod(name: &str, created: &str, reason: &str) -> Arc<PodView> {
        let (namespace, name) = name.split_once('/').unwrap_or(("batch", name));
        let pod = serde_json::from_value(json!({
            "metadata": {"namespace": namespace, "name": name, "creationTimestamp": created},
            "status": {"phase": "Failed", "reason": reason},
        }));
        Arc::new(pod.expect("a pod"))
    }

    #[test]
    fn a_node_is_out_of_service_when_it_is_tainted_and_not_ready() {
        assert!(is_out_of_service(&node(OUT_OF_SERVICE, "Unknown")));
        assert!(!is_out_of_service(&node(OUT_OF_SERVICE, "True")));
        assert!(!is_out_of_service(&node("gpu", "Unknown")));
    }

    #[test]
    fn the_fullest_namespace_loses_its_evicted_pods_first_then_its_oldest() {
        let finished = vec![
            pod("quiet/oldest", "2025-01-01T00:00:00Z", "Evicted"),
            pod("new", "2026-01-03T00:00:00Z", ""),
            pod("old", "2026-01-01T00:00:00Z", ""),
            pod("evicted", "2026-01-02T00:00:00Z", "Evicted"),
        ];
        let names = |threshold| -> Vec<String> {
            excess(finished.clone(), threshold)
                .iter()
                .map(|pod| pod.name().to_owned())
                .collect()
        };
        assert_eq!(names(2), ["evicted", "old"]);
        assert_eq!(names(4), Vec::<String>::new());
    }
}
