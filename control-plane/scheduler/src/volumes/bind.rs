//! The pre-bind step: writes the choices for a pod's claims, and waits until the claims are bound.
//!
//! The writes are never undone. After a failure or a change of leader, the next attempt finds them in
//! the objects and keeps to them.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, EventRecorder, Informer, Kind};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage;
use tokio::sync::watch;

use super::cache::{Choice, bound_volume};

const TIMEOUT: Duration = Duration::from_mins(10);
/// A longer wait for a claim is reported on the pod.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// Attempts at a write that conflicts with the binder's.
const ATTEMPTS: usize = 5;

pub(super) struct Pending {
    pub(super) key: String,
    pub(super) claim: Arc<PersistentVolumeClaim>,
    /// `None` if the claim has been bound or deleted since.
    pub(super) choice: Option<Choice>,
    /// Signals a change of the claim, or of a volume that refers to it.
    pub(super) changes: watch::Receiver<()>,
}

pub(super) struct Binder {
    pub(super) client: Client,
    pub(super) claims: Informer<PersistentVolumeClaim>,
    pub(super) volumes: Informer<PersistentVolume>,
    pub(super) node: ObjectMeta,
    pub(super) recorder: EventRecorder,
    pub(super) pod: ObjectReference,
}

fn revision(metadata: &ObjectMeta) -> u64 {
    let version = metadata.resource_version.as_deref();
    version.and_then(|it| it.parse().ok()).unwrap_or(0)
}

impl Binder {
    pub(super) async fn run(self, mut claims: Vec<Pending>) -> Result<(), String> {
        let work = async {
            let mut written = Vec::new();
            for pending in &claims {
                written.push(Box::pin(self.write(pending)).await?);
            }
            for (pending, written) in claims.iter_mut().zip(written) {
                let name = pending.claim.name().to_owned();
                let mut bound = std::pin::pin!(self.wait(pending, written));
                if let Ok(result) = tokio::time::timeout(REPORT_AFTER, &mut bound).await {
                    result?;
                    continue;
                }
                let message = format!(
                    "waiting for persistentvolumeclaim {name:?} to be bound; its Events say why"
                );
                self.recorder
                    .record(self.pod.clone(), "Normal", "WaitingForVolume", message);
                bound.await?;
            }
            Ok(())
        };
        let result = pintle_progress::timeout(TIMEOUT, work).await;
        result
            .unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
            .map_err(|error| format!("binding volumes: {error}"))
    }

    async fn wait(&self, pending: &mut Pending, written: u64) -> Result<(), String> {
        while !self.is_bound(pending, written)? {
            let changed = pending.changes.changed().await;
            changed.map_err(|_closed| "the scheduler is stopping")?;
        }
        Ok(())
    }

    /// Returns the revision from which the object shows the choice.
    async fn write(&self, pending: &Pending) -> Result<u64, String> {
        let claim = &*pending.claim;
        match &pending.choice {
            None => Ok(0),
            Some(Choice::Provision(node)) => {
                self.edit(claim.clone(), |now| select_node(now, claim, node))
                    .await
            }
            Some(Choice::Volume(name)) => {
                let volume = self.volumes.get(name);
                let volume =
                    volume.ok_or_else(|| format!("persistentvolume {name:?} not found"))?;
                self.edit((*volume).clone(), |now| reserve(now, claim))
                    .await
            }
        }
    }

    /// Updates an object if `change` returns true, reading it again after a conflict.
    async fn edit<K: Kind>(
        &self,
        mut object: K,
        change: impl Fn(&mut K) -> Result<bool, String>,
    ) -> Result<u64, String> {
        for _ in 0..ATTEMPTS {
            if !change(&mut object)? {
                return Ok(revision(object.metadata()));
            }
            match self.client.update(&object).await {
                Ok(written) => return Ok(revision(written.metadata())),
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error.to_string()),
            }
            let metadata = object.metadata();
            let name = metadata.name();
            let read = self.client.get(metadata.namespace.as_deref(), name).await;
            object = read.map_err(|error| error.to_string())?;
        }
        Err("the object keeps being modified".to_owned())
    }

    fn is_bound(&self, pending: &Pending, written: u64) -> Result<bool, String> {
        let name = pending.claim.name();
        let claim = self.claims.get(&pending.key);
        let claim = claim.filter(|it| it.metadata.uid == pending.claim.metadata.uid);
        let claim = claim.ok_or_else(|| format!("persistentvolumeclaim {name:?} not found"))?;
        if claim.is_deleting() {
            return Err(format!("persistentvolumeclaim {name:?} is being deleted"));
        }
        let node = self.node.name.as_deref().unwrap_or_default();
        if let Some(bound) = bound_volume(&claim) {
            return match self.volumes.get(bound) {
                Some(it) if !storage::is_reachable_from(&it, node, self.node.labels.as_ref()) => {
                    Err(format!(
                        "pv {bound:?} node affinity doesn't match node {node:?}"
                    ))
                }
                volume => Ok(volume.is_some()),
            };
        }
        match &pending.choice {
            // A provisioner removes the annotation to ask for another node.
            Some(Choice::Provision(_))
                if revision(&claim.metadata) >= written
                    && claim.annotation(storage::SELECTED_NODE) != Some(node) =>
            {
                Err(format!("provisioning failed for PVC {name:?}"))
            }
            Some(Choice::Volume(volume))
                if self.volumes.get(volume).is_none_or(|it| {
                    revision(&it.metadata) >= written && !storage::is_reserved_for(&it, &claim)
                }) =>
            {
                Err(format!("ClaimRef got reset for pv {volume:?}"))
            }
            _ => Ok(false),
        }
    }
}

fn select_node(
    now: &mut PersistentVolumeClaim,
    claim: &PersistentVolumeClaim,
    node: &str,
) -> Result<bool, String> {
    let selected = now.annotation(storage::SELECTED_NODE);
    if now.metadata.uid != claim.metadata.uid || selected.is_some_and(|it| it != node) {
        let name = claim.name();
        return Err(format!("persistentvolumeclaim {name:?} has changed"));
    }
    if selected.is_some() || storage::volume_name(now).is_some() {
        return Ok(false);
    }
    let annotations = now.metadata.annotations.get_or_insert_default();
    annotations.insert(storage::SELECTED_NODE.to_owned(), node.to_owned());
    Ok(true)
}

fn reserve(volume: &mut PersistentVolume, claim: &PersistentVolumeClaim) -> Result<bool, String> {
    if storage::is_reserved_for(volume, claim) {
        return Ok(false);
    }
    if !storage::is_candidate(volume, claim) {
        let name = volume.name();
        return Err(format!("persistentvolume {name:?} is no longer available"));
    }
    volume.spec.get_or_insert_default().claim_ref = Some(ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: claim.metadata.namespace.clone(),
        name: claim.metadata.name.clone(),
        uid: claim.metadata.uid.clone(),
        resource_version: claim.metadata.resource_version.clone(),
        field_path: None,
    });
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(storage::BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    Ok(true)
}
