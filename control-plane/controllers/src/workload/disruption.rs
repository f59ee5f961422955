//! The disruption controller: says how many of the pods of a budget may be evicted now.
//!
//! Watches: PodDisruptionBudgets, Pods, and the scalable workloads that pods belong to.
//! Changes: the status of budgets; the `DisruptionTarget` condition of pods whose eviction came to
//! nothing. Who reacts next: the eviction API, which spends what the status allows.
//!
//! An eviction that was allowed but not followed by the pod's deletion counts for two minutes: one
//! delayed key per budget, no other timer.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, Kind, PodView, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::Meta;
use pintle_kube_types::access::prelude::*;
use serde_json::json;

use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::selection::{self, Selecting};
use crate::runtime::{changes, objects, pods, writes};

mod figures;
mod scale;

use figures::Figures;

const NAME: &str = "disruption-controller";
/// A read of a scale can wait for a conversion webhook or an extension server.
const WORKERS: usize = 4;
/// How long a pod that was taken off a node's hands may say so without being deleted.
const STALE_TARGET: Duration = Duration::from_mins(2);

/// The controller; see the module documentation.
pub(crate) struct Disruption {
    client: Client,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<PodView>,
    sets: Informer<ReplicaSet>,
    deployments: Informer<Deployment>,
    stateful_sets: Informer<StatefulSet>,
    replication_controllers: Informer<ReplicationController>,
    /// The kinds whose `scale` subresource a budget has needed.
    scaled_kinds: Mutex<HashSet<String>>,
    recorder: EventRecorder,
    clock: Clock,
    queue: WorkQueue,
}

/// Why the figures of a budget cannot be computed.
#[derive(Debug, thiserror::Error)]
enum FiguresError {
    #[error("found no controllers for pod {pod:?}")]
    NoController { pod: String },
    #[error("no matches for kind {kind:?} in version {version:?}")]
    UnknownKind { kind: String, version: String },
    #[error("{resource} does not implement the scale subresource")]
    NotScalable { resource: String },
    #[error(transparent)]
    Read(Status),
}

impl Selecting for PodDisruptionBudget {
    fn required_labels(&self) -> Option<&BTreeMap<String, String>> {
        self.spec.as_ref()?.selector.as_ref()?.match_labels.as_ref()
    }
}

impl Disruption {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            budgets: client.informer(),
            pods: client.informer(),
            sets: client.informer(),
            deployments: client.informer(),
            stateful_sets: client.informer(),
            replication_controllers: client.informer(),
            scaled_kinds: Mutex::default(),
            recorder: host.recorder(NAME, "controllermanager"),
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.enqueue(&this.budgets, &queue, objects::current_key);
        host.route(&this.pods, &this, Self::on_pod);
        this.watch_scale(host, &this.sets, |it| it.spec.replicas);
        this.watch_scale(host, &this.deployments, |it| it.spec.replicas);
        this.watch_scale(host, &this.stateful_sets, |it| it.spec.replicas);
        this.watch_scale(host, &this.replication_controllers, |it| {
            it.spec.as_ref()?.replicas
        });
        let controller = Arc::clone(&this);
        host.changes.subscribe(move |resource, event| {
            if controller.scaled_kinds.lock().contains(&resource.kind) {
                let budgets = match changes::namespace(event) {
                    Some(namespace) => controller.budgets.list_namespace(namespace),
                    None => controller.budgets.list(),
                };
                for budget in budgets.iter().filter(|it| figures::needs_scale(it)) {
                    controller.queue.add(object_key(&budget.metadata));
                }
            }
        });
        let ready = synced(&[
            &this.budgets,
            &this.pods,
            &this.sets,
            &this.deployments,
            &this.stateful_sets,
            &this.replication_controllers,
        ]);
        host.work(&this, &queue, WORKERS, ready);
        StaleTargets::start(host);
    }

    fn on_pod(&self, event: &InformerEvent<PodView>) {
        let (old, new) = objects::sides(event);
        if old
            .zip(new)
            .is_some_and(|(old, new)| pods::was_only_bound(old, new))
        {
            return;
        }
        for pod in [old, new].into_iter().flatten() {
            for budget in self.budgets_of(pod) {
                self.queue.add(object_key(&budget.metadata));
            }
        }
        if let Some(pod) = new
            && old.is_none_or(|old| old.metadata.labels != pod.metadata.labels)
            && let [first, _, ..] = self.budgets_of(pod).as_slice()
        {
            self.recorder.record(
                objects::reference(pod),
                "Warning",
                "MultiplePodDisruptionBudgets",
                format!(
                    "Pod {:?}/{:?} matches multiple PodDisruptionBudgets.  Chose {:?} arbitrarily.",
                    pod.namespace(),
                    pod.name(),
                    first.name(),
                ),
            );
        }
    }

    /// A limit in percent is a share of the scale.
    fn watch_scale<K: Kind>(
        self: &Arc<Self>,
        host: &mut Host,
        workloads: &Informer<K>,
        scale: fn(&K) -> Option<i32>,
    ) {
        let this = Arc::clone(self);
        host.watch(workloads, move |event| {
            let (old, new) = objects::sides(&event);
            if let Some(workload) = new.or(old)
                && old.map(scale) != new.map(scale)
            {
                this.on_scale(workload.metadata());
            }
        });
    }

    /// Queues the budgets of a workload's pods, or those of its namespace if these are fewer than its pods.
    fn on_scale(&self, workload: &impl Meta) {
        let namespace = workload.namespace();
        let in_namespace = selection::count(&self.budgets, namespace);
        if in_namespace == 0 {
            return;
        }
        let mut pods = self.pods.by_owner(workload.uid());
        for set in self.sets.by_owner(workload.uid()) {
            pods.extend(self.pods.by_owner(set.uid()));
        }
        let budgets = if in_namespace <= pods.len() {
            self.budgets.list_namespace(namespace)
        } else {
            pods.iter().flat_map(|pod| self.budgets_of(pod)).collect()
        };
        for budget in budgets {
            self.queue.add(object_key(&budget.metadata));
        }
    }

    fn budgets_of(&self, pod: &PodView) -> Vec<Arc<PodDisruptionBudget>> {
        let mut budgets = selection::selecting(&self.budgets, &pod.metadata);
        budgets.retain(|budget| figures::covers(budget, pod));
        budgets
    }

    /// The pods' controllers and how many pods each is to have; also the names of the pods that have
    /// none.
    async fn scales(&self, covered: &[Arc<PodView>]) -> Result<(i32, Vec<String>), FiguresError> {
        let mut scales: BTreeMap<String, i32> = BTreeMap::new();
        let (mut unmanaged, mut owners) = (Vec::new(), HashSet::new());
        for pod in covered {
            let Some(owner) = pod.controller() else {
                unmanaged.push(pod.name().to_owned());
                continue;
            };
            if scales.contains_key(&owner.uid) || !owners.insert(&owner.uid) {
                continue;
            }
            let namespace = pod.namespace();
            let (uid, scale) = self.scale_of(namespace, owner).await?.ok_or_else(|| {
                FiguresError::NoController {
                    pod: pod.name().to_owned(),
                }
            })?;
            scales.insert(uid, scale);
        }
        let sum = scales.values().copied().fold(0, i32::saturating_add);
        Ok((sum, unmanaged))
    }

    /// What the status should be, and when to look again.
    async fn figure(
        &self,
        budget: &PodDisruptionBudget,
        now: Timestamp,
    ) -> Result<(Figures, Option<Duration>), FiguresError> {
        let required = budget.required_labels().into_iter().flatten();
        let mut covered = selection::pods(&self.pods, budget.namespace(), required);
        self.queue.pace(object_key(&budget.metadata), covered.len());
        covered.retain(|pod| figures::covers(budget, pod));
        let about = |type_: &str, reason: &str, message: String| {
            // Once per change of the wish, not once per look.
            if !figures::has_been_seen(budget) {
                self.recorder
                    .record(objects::reference(budget), type_, reason, message);
            }
        };
        if covered.is_empty() {
            about("Normal", "NoPods", "No matching pods found".to_owned());
        }
        let count = i32::try_from(covered.len()).unwrap_or(i32::MAX);
        let (expected, desired) = if figures::needs_scale(budget) {
            let (scale, unmanaged) = self.scales(&covered).await?;
            if !unmanaged.is_empty() {
                about(
                    "Warning",
                    "UnmanagedPods",
                    format!(
                        "Pods selected by this PodDisruptionBudget (selector: {}) were found to be unmanaged. As a result, the status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these pods please set \".spec.minAvailable\" field of the PDB to an integer value.",
                        figures::selector_text(budget),
                    ),
                );
            }
            (scale, figures::desired(budget, scale))
        } else {
            (count, figures::desired(budget, count))
        };
        let (disrupted, again) = figures::still_disrupted(budget, &covered, now, |pod| {
            let namespace = budget.namespace();
            self.recorder.record(
                objects::reference(pod),
                "Warning",
                "NotDeleted",
                format!(
                    "Pod was expected by PDB {namespace}/{} to be deleted but it wasn't",
                    budget.name()
                ),
            );
        });
        let healthy = figures::healthy(&covered, &disrupted);
        let figures = Figures {
            healthy,
            desired,
            expected,
            disrupted,
        };
        Ok((figures, again))
    }

    async fn write(&self, changed: &PodDisruptionBudget) -> Result<(), ReconcileError> {
        match self.client.update_status(changed).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_not_found() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Reconcile for Disruption {
    const NAME: &'static str = "disruption";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(budget) = self.budgets.get(key) else {
            return Ok(());
        };
        let now = self.clock.now();
        match self.figure(&budget, now).await {
            Ok((figures, again)) => {
                if let Some(changed) = figures.applied_to(&budget, now) {
                    self.write(&changed).await?;
                }
                if let Some(again) = again {
                    self.queue.add_after(key.to_owned(), again);
                }
                Ok(())
            }
            Err(error) => {
                // Nobody is evicted on figures that are not known.
                if let Some(changed) = figures::failed(&budget, &error.to_string(), now) {
                    self.recorder.record(
                        objects::reference(budget.as_ref()),
                        "Warning",
                        "CalculateExpectedPodCountFailed",
                        format!("Failed to calculate the number of expected pods: {error}"),
                    );
                    self.write(&changed).await?;
                }
                match error {
                    FiguresError::Read(status) => Err(status.into()),
                    FiguresError::UnknownKind { kind, .. } => Err(ReconcileError::Waiting {
                        what: format!("the kind {kind}"),
                    }),
                    _ => Ok(()),
                }
            }
        }
    }
}

/// Takes back what a pod says about its coming end when the end did not come.
struct StaleTargets {
    client: Client,
    pods: Informer<PodView>,
    clock: Clock,
    queue: WorkQueue,
}

impl StaleTargets {
    fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            pods: client.informer(),
            clock: host.clock(),
            queue: queue.clone(),
            client,
        });
        host.route(&this.pods, &this, |this, event| {
            if let (_, Some(pod)) = objects::sides(event)
                && let Some(left) = stale_in(pod, this.clock.now())
            {
                this.queue.add_after(object_key(&pod.metadata), left);
            }
        });
        host.work(&this, &queue, 1, synced(&[&this.pods]));
    }
}

/// How long until the pod's `DisruptionTarget` is stale; `None` when it never will be.
fn stale_in(pod: &PodView, now: Timestamp) -> Option<Duration> {
    let target = pod.condition("DisruptionTarget")?;
    // The node's agent takes its time between saying so and the end.
    if target.status != "True"
        || target.reason.as_deref() == Some("TerminationByKubelet")
        || pod.is_deleting()
        || pod.has_ended()
    {
        return None;
    }
    let since = target
        .last_transition_time
        .as_ref()
        .map_or(Duration::ZERO, |time| {
            Duration::try_from(now.duration_since(time.0)).unwrap_or(Duration::ZERO)
        });
    Some(STALE_TARGET.saturating_sub(since))
}

impl Reconcile for StaleTargets {
    const NAME: &'static str = "disruption-stale-targets";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(pod) = self.pods.get(key) else {
            return Ok(());
        };
        let now = self.clock.now();
        match stale_in(&pod, now) {
            None => return Ok(()),
            Some(left) if !left.is_zero() => {
                self.queue.add_after(key.to_owned(), left);
                return Ok(());
            }
            Some(_) => {}
        }
        let patch = json!({
            "metadata": {
                "uid": pod.metadata.uid,
                "resourceVersion": pod.metadata.resource_version,
            },
            "status": {"conditions": [{
                "type": "DisruptionTarget",
                "status": "False",
                "reason": null,
                "message": null,
                "lastTransitionTime": Time(now),
            }]},
        });
        writes::patch_status(&self.client, &pod, patch).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(status: &serde_json::Value) -> PodView {
        serde_json::from_value(json!({"metadata": {"name": "web"}, "status": status}))
            .expect("a pod")
    }

    #[test]
    fn a_target_is_stale_after_two_minutes() {
        let now: Timestamp = "2026-01-01T00:01:30Z".parse().expect("a time");
        let at = |reason: &str, phase: &str| {
            pod(&json!({"phase": phase, "conditions": [{
                "type": "DisruptionTarget", "status": "True", "reason": reason,
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]}))
        };
        assert_eq!(
            stale_in(&at("EvictionByEvictionAPI", "Running"), now),
            Some(Duration::from_secs(30))
        );
        assert_eq!(stale_in(&at("TerminationByKubelet", "Running"), now), None);
        assert_eq!(stale_in(&at("EvictionByEvictionAPI", "Failed"), now), None);
        assert_eq!(stale_in(&pod(&json!({})), now), None);
    }
}
