//! The PersistentVolume binder: binds claims to volumes, asks provisioners for new ones, and releases
//! the volumes of deleted claims.
//!
//! Watches: PersistentVolumeClaims, PersistentVolumes, StorageClasses and Pods. Changes: claims and
//! volumes. Who reacts next: provisioners, the scheduler and the attach/detach controller.
//!
//! A volume's `claimRef` is the lock, and a claim's immutable `volumeName` is the commit. Every write
//! is conditional on the revision that its decision saw, so a leader may die between any two.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use pintle_client::{Client, Informer, InformerEvent, Kind, PodView, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use tokio_util::sync::CancellationToken;

use super::shared::{self, BY_CLAIM};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::pods;
use crate::runtime::queue::WorkQueue;
use crate::runtime::report::Reporter;

mod cache;
mod decide;
mod pool;
#[cfg(test)]
mod tests;

use cache::Cache;
use decide::{Check, Decision, Write};

const NAME: &str = "persistent-volume-binder";
const WORKERS: usize = 8;

/// Stores an object, or its absence, and returns the keys to reconcile.
type Store<K> = fn(&mut Cache, &str, Option<Arc<K>>) -> Vec<String>;

/// The controller. Its keys are claims (`NAMESPACE/NAME`) and volumes (`NAME`).
pub(super) struct Binder {
    client: Client,
    cache: Mutex<Cache>,
    pods: Informer<PodView>,
    reporter: Reporter,
    queue: WorkQueue,
}

impl Binder {
    pub(super) fn start(host: &mut Host) {
        let (client, queue) = (host.client(NAME), WorkQueue::new());
        let this = Arc::new(Self {
            cache: Mutex::default(),
            pods: shared::pods_by_claim(&client),
            reporter: Reporter::new(host.recorder(NAME, "persistentvolume-controller"), &queue),
            client,
            queue,
        });
        // In this order, so that a claim that already waits gets the best of the existing volumes.
        let classes = this.follow::<StorageClass>(host, None, Cache::set_class);
        let volumes = this.follow(host, Some(classes), Cache::set_volume);
        let claims = this.follow(host, Some(volumes), Cache::set_claim);
        let binder = Arc::clone(&this);
        host.watch(&this.pods, move |event| {
            if let InformerEvent::Added(pod) | InformerEvent::Deleted(pod) = event
                && pods::node_name(&pod).is_none()
            {
                for key in shared::claim_keys(&pod) {
                    binder.queue.add(key);
                }
            }
        });
        host.work(&this, &this.queue, WORKERS, claims.cancelled_owned());
    }

    /// Feeds one kind to the cache, once `after` is cancelled. The token that it returns is cancelled
    /// when the existing objects are in.
    fn follow<K: Kind>(
        self: &Arc<Self>,
        host: &mut Host,
        after: Option<CancellationToken>,
        store: Store<K>,
    ) -> CancellationToken {
        let synced = CancellationToken::new();
        let (this, done) = (Arc::clone(self), synced.clone());
        let mut events = self.client.informer::<K>().subscribe();
        host.spawn(async move {
            if let Some(after) = after {
                after.cancelled().await;
            }
            while let Some(event) = events.next().await {
                let (key, object) = match event {
                    InformerEvent::Added(new) | InformerEvent::Updated { new, .. } => {
                        (object_key(new.metadata()), Some(new))
                    }
                    InformerEvent::Deleted(old) => (object_key(old.metadata()), None),
                    InformerEvent::Synced => {
                        done.cancel();
                        continue;
                    }
                };
                let change = || this.change(|cache| store(cache, &key, object));
                drop(pintle_supervisor::contain_sync(&key, change));
            }
        });
        synced
    }

    fn change(&self, change: impl FnOnce(&mut Cache) -> Vec<String>) {
        let keys = change(&mut self.cache.lock());
        for key in keys {
            self.queue.add(key);
        }
    }

    /// The names of the unscheduled pods that use a claim.
    fn consumers(&self, key: &str) -> Vec<String> {
        let users = self.pods.by_index(BY_CLAIM, key);
        self.queue.pace(key, users.len());
        users
            .iter()
            .filter(|pod| pods::node_name(pod).is_none() && !pod.has_ended())
            .map(|pod| pod.name().to_owned())
            .collect()
    }

    async fn check(&self, check: &Check) -> Result<(), ReconcileError> {
        let client = &self.client;
        match check {
            Check::Claim(key, seen) => {
                shared::confirm::<PersistentVolumeClaim>(client, key, *seen).await
            }
            Check::Volume(name, seen) => {
                shared::confirm::<PersistentVolume>(client, name, *seen).await
            }
            Check::NoClass(name) => shared::confirm::<StorageClass>(client, name, None).await,
        }
    }

    async fn write(&self, write: &Write) -> Result<Write, Status> {
        let client = &self.client;
        Ok(match write {
            Write::Claim(it) => Write::Claim(client.update(&**it).await?.into()),
            Write::ClaimStatus(it) => Write::ClaimStatus(client.update_status(&**it).await?.into()),
            Write::Volume(it) => Write::Volume(client.update(&**it).await?.into()),
            Write::VolumeStatus(it) => {
                Write::VolumeStatus(client.update_status(&**it).await?.into())
            }
        })
    }
}

impl Reconcile for Binder {
    const NAME: &'static str = "persistent-volume-binder";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        // A binding takes four writes. More mean that a webhook undoes them, and the queue backs off.
        for _ in 0..8 {
            let decision = decide::decide(&self.cache.lock(), key, &|| self.consumers(key));
            let step = match decision {
                Decision::Step(step) => step,
                Decision::Wait(notices) => {
                    self.reporter.set(key, notices);
                    return Ok(());
                }
            };
            for check in &step.checks {
                self.check(check).await?;
            }
            let written = Box::pin(self.write(&step.write)).await;
            let written = written.map_err(shared::stale_if_gone)?;
            self.change(|cache| cache.wrote(written));
            if let Some(notice) = step.notice {
                self.reporter.record(notice);
            }
        }
        Err(ReconcileError::Stale)
    }
}
