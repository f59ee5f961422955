//! The ReplicaSet and ReplicationController controller: keeps as many pods as the object asks for.
//!
//! Watches: its kind and Pods. Changes: Pods (creates, deletes, adopts, releases) and its kind's
//! status. Who reacts next: the scheduler to new pods, the node to deleted ones, the deployment
//! controller to the status.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetStatus};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Informer, PodView};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;

use crate::runtime::adoption::Owner;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::pod_control::{BURST, PodControl, new_pod};
use crate::runtime::pods;
use crate::runtime::queue::WorkQueue;
use crate::runtime::throttle::{Backlog, Batch, Throttle};

mod kinds;
mod ranking;
mod status;

use kinds::Replicated;
use status::Failure;

const WORKERS: usize = 8;

pub(crate) type ReplicaSets = Replicas<ReplicaSet>;
pub(crate) type ReplicationControllers = Replicas<ReplicationController>;

/// The controller; see the module documentation.
pub(crate) struct Replicas<K> {
    control: PodControl,
    throttle: Throttle,
    sets: Informer<K>,
    clock: Clock,
    queue: WorkQueue,
}

impl<K: Replicated> Replicas<K> {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host, backlog: &Backlog) {
        let control = PodControl::new(host, K::ACCOUNT, K::ACCOUNT);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            throttle: Throttle::new(host, backlog, K::KIND, &control, &queue),
            sets: control.client.informer(),
            clock: host.clock(),
            queue,
            control,
        });
        this.control
            .watch(host, &this.sets, &this.queue, K::selects);
        let ready = synced(&[&this.sets, &this.control.pods]);
        host.work(&this, &this.queue, WORKERS, ready);
    }

    async fn sync(&self, object: &K) -> Result<(), ReconcileError> {
        let (owner, rs) = (Owner::of(object), object.as_replica_set());
        let spec = &rs.spec;
        if !self.control.satisfied(&owner.key) {
            // The counts would be outdated, and a pod event follows.
            return Ok(());
        }
        let selects = |pod: &PodView| (!pod.has_ended()).then(|| object.selects(&pod.metadata));
        let claimed = self.control.claim(&owner, &selects, None).await?;
        let (active, terminating): (Vec<_>, Vec<_>) =
            claimed.into_iter().partition(|pod| pods::is_active(pod));
        let wanted = usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or(0);
        let creating = active.len() < wanted;
        // Each sync reads all pods, so a large set grows by a share of its size.
        let burst = if creating {
            BURST.max(active.len() / 8)
        } else {
            BURST
        };
        let mut count = if owner.is_deleting() {
            0
        } else {
            active.len().abs_diff(wanted).min(burst)
        };
        let template = || spec.template.clone().unwrap_or_default();
        let pod = creating.then(|| Box::new(new_pod(&owner, &template())));
        let batch = Batch {
            count: if creating { count } else { 0 },
            sample: pod.as_deref(),
            replicas: wanted,
            gang: None,
        };
        let admitted = self.throttle.admit(&owner, batch);
        if creating {
            count = admitted;
        }
        let result = if count == 0 {
            Ok(())
        } else if let Some(pod) = &pod {
            let created = self.control.create_copies(&owner, pod, count).await;
            created.inspect_err(|_| self.throttle.refused(&owner.key))
        } else {
            let related = self.related_pods(owner.meta);
            let victims = ranking::victims(&active, &related, count, self.clock.now());
            self.control.delete(&owner, &victims).await
        };
        if count < burst || result.is_err() {
            self.queue
                .pace(&owner.key, active.len() + terminating.len());
        }
        let failure = result.as_ref().err().map(|error| Failure {
            creating,
            message: error.to_string(),
        });
        let now = self.clock.now();
        if let Some(wait) = pods::next_available(&active, spec.min_ready_seconds.unwrap_or(0), now)
        {
            self.queue.add_after(owner.key.clone(), wait);
        }
        let next = status::calculate(&rs, &active, terminating.len(), failure.as_ref(), now);
        match self.write_status(object, next).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(result?),
        }
    }

    /// The pods of all replica sets that have the same controller as this one.
    fn related_pods(&self, set: &ObjectMeta) -> Vec<Arc<PodView>> {
        let pods_of = |set: &ObjectMeta| self.control.pods.by_owner(set.uid());
        match set.controller() {
            Some(owner) => self
                .sets
                .by_owner(&owner.uid)
                .iter()
                .flat_map(|sibling| pods_of(sibling.metadata()))
                .collect(),
            None => pods_of(set),
        }
    }

    async fn write_status(&self, object: &K, next: ReplicaSetStatus) -> Result<(), Status> {
        let (client, meta) = (&self.control.client, object.metadata());
        let Some(changed) = object.with_status(next.clone()) else {
            return Ok(());
        };
        match client.update_status(&changed).await {
            Err(error) if error.is_conflict() => {}
            result => return result.map(drop),
        }
        // Once more on the live object: counting again would give the same counts.
        let live: K = client.get(meta.namespace.as_deref(), meta.name()).await?;
        if live.metadata().uid == meta.uid
            && let Some(changed) = live.with_status(next)
        {
            client.update_status(&changed).await?;
        }
        Ok(())
    }
}

impl<K: Replicated> Reconcile for Replicas<K> {
    const NAME: &'static str = K::NAME;

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(object) = self.sets.get(key) else {
            self.control.forget(key);
            self.throttle.forget(key);
            return Ok(());
        };
        self.sync(&object).await
    }
}
