//! The next write for a claim or a volume. Pure. The states and messages are those of Kubernetes'
//! `pkg/controller/volume/persistentvolume`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::object_key;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{
    self, BETA_STORAGE_PROVISIONER, BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONED_BY,
    SELECTED_NODE, STORAGE_PROVISIONER,
};
use pintle_kube_types::{Quantity, snapshot};

use super::cache::{Cache, is_claim};
use crate::runtime::objects;
use crate::runtime::report::Notice;
use crate::storage::shared::{self, claim_phase, claim_uid, revision_of, volume_phase};

/// Annotation of a volume whose file system has not yet grown to its capacity.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The prefix of provisioners that are compiled into Kubernetes.
const IN_TREE: &str = "kubernetes.io/";

/// An update, conditional on the object's `resourceVersion`.
#[derive(Debug, Clone)]
pub(super) enum Write {
    Claim(Arc<PersistentVolumeClaim>),
    ClaimStatus(Arc<PersistentVolumeClaim>),
    Volume(Arc<PersistentVolume>),
    VolumeStatus(Arc<PersistentVolume>),
}

/// What the cache showed of another object, and a live read must confirm: its revision or absence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Check {
    Claim(String, Option<u64>),
    Volume(String, Option<u64>),
    NoClass(String),
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) checks: Vec<Check>,
    pub(super) write: Write,
    /// Recorded once the write has succeeded.
    pub(super) notice: Option<Notice>,
}

#[derive(Debug)]
pub(super) enum Decision {
    Step(Box<Step>),
    /// Nothing is to be written; the notices say what is missing.
    Wait(Vec<Notice>),
}

const DONE: Decision = Decision::Wait(Vec::new());

impl Decision {
    fn write(write: Write) -> Self {
        Self::Step(Box::new(Step {
            checks: Vec::new(),
            write,
            notice: None,
        }))
    }

    fn checking(mut self, check: Check) -> Self {
        if let Self::Step(step) = &mut self {
            step.checks.push(check);
        }
        self
    }

    /// Adds the Event that goes with the write, or with the wait.
    fn noting(mut self, notice: Notice) -> Self {
        match &mut self {
            Self::Step(step) => step.notice = Some(notice),
            Self::Wait(notices) => notices.push(notice),
        }
        self
    }

    fn or_else(self, next: impl FnOnce() -> Self) -> Self {
        match self {
            Self::Step(_) => self,
            Self::Wait(_) => next(),
        }
    }
}

/// Decides on one key. `consumers` names the unscheduled pods of a claim.
pub(super) fn decide(cache: &Cache, key: &str, consumers: &dyn Fn() -> Vec<String>) -> Decision {
    if !is_claim(key) {
        let volume = cache.volumes.get(key);
        return volume.map_or(DONE, |volume| for_volume(cache, volume));
    }
    let Some(claim) = cache.claims.get(key) else {
        return DONE;
    };
    match storage::volume_name(claim) {
        _ if is_completed(claim) => for_bound_claim(cache, claim),
        Some(name) => for_naming_claim(cache.volumes.get(name).map(Arc::as_ref), claim),
        None => for_unbound_claim(cache, key, claim, consumers),
    }
}

pub(super) fn is_completed(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(BIND_COMPLETED).is_some()
}

fn annotate(meta: &mut ObjectMeta, key: &str, value: &str) {
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(key.to_owned(), value.to_owned());
}

fn for_unbound_claim(
    cache: &Cache,
    key: &str,
    claim: &PersistentVolumeClaim,
    consumers: &dyn Fn() -> Vec<String>,
) -> Decision {
    if claim.is_deleting() {
        return DONE;
    }
    if let Some(volume) = cache.reserved_for(key, claim) {
        // Users take Bound to mean that they may change or delete the data source.
        if snapshot::is_unpopulated(volume) {
            return DONE;
        }
        return bind(volume, claim);
    }
    let (name, class) = (storage::claim_class(claim), cache.class_of(claim));
    let missing = name.filter(|name| !name.is_empty() && class.is_none());
    if let Some(volume) = cache.chosen_for(key) {
        return match missing {
            // A class that the cache lacks may be one that waits for a consumer.
            Some(name) => bind(volume, claim).checking(Check::NoClass(name.to_owned())),
            None => bind(volume, claim),
        };
    }
    if name.is_none()
        && let Some(default) = storage::default_class(cache.classes.values().map(Arc::as_ref))
    {
        let mut next = claim.clone();
        let spec = next.spec.get_or_insert_default();
        spec.storage_class_name.clone_from(&default.metadata.name);
        return Decision::write(Write::Claim(next.into()));
    }
    let notice = match (class, missing) {
        (Some(class), _)
            if storage::waits_for_consumer(class)
                && !snapshot::follows_source(claim, class)
                && claim.annotation(SELECTED_NODE).is_none() =>
        {
            waiting_for(claim, &consumers())
        }
        (Some(class), _) => return provision(claim, &class.provisioner),
        (None, Some(name)) => {
            let message = format!("storageclass.storage.k8s.io {name:?} not found");
            Notice::warning(claim, "ProvisioningFailed", message)
        }
        (None, None) => {
            let message =
                "no persistent volumes available for this claim and no storage class is set";
            Notice::normal(claim, "FailedBinding", message.to_owned())
        }
    };
    pending(claim, notice)
}

fn pending(claim: &PersistentVolumeClaim, notice: Notice) -> Decision {
    claim_status(claim, "Pending", None).or_else(|| DONE.noting(notice))
}

fn waiting_for(claim: &PersistentVolumeClaim, pods: &[String]) -> Notice {
    let (reason, message) = match pods {
        [] => (
            "WaitForFirstConsumer",
            "waiting for first consumer to be created before binding".to_owned(),
        ),
        [pod] => (
            "WaitForPodScheduled",
            format!("waiting for pod {pod} to be scheduled"),
        ),
        _ => (
            "WaitForPodScheduled",
            format!("waiting for pods {} to be scheduled", pods.join(",")),
        ),
    };
    Notice::normal(claim, reason, message)
}

/// Hands a claim to its provisioner, which waits for the annotations.
fn provision(claim: &PersistentVolumeClaim, provisioner: &str) -> Decision {
    if provisioner.starts_with(IN_TREE) {
        let message = format!("no volume plugin matched name: {provisioner}");
        return pending(claim, Notice::warning(claim, "ProvisioningFailed", message));
    }
    let keys = [STORAGE_PROVISIONER, BETA_STORAGE_PROVISIONER];
    let is_set = |key: &&str| claim.annotation(key) == Some(provisioner);
    if !keys.iter().all(is_set) {
        let mut next = claim.clone();
        for key in keys {
            annotate(&mut next.metadata, key, provisioner);
        }
        return Decision::write(Write::Claim(next.into()));
    }
    if provisioner == storage::LOCAL_DRIVER {
        return DONE;
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or \
         manually by the system administrator. If volume creation is delayed, please verify that \
         the provisioner is running and correctly registered."
    );
    pending(
        claim,
        Notice::normal(claim, "ExternalProvisioning", message),
    )
}

/// A claim whose `volumeName` the user has set.
fn for_naming_claim(volume: Option<&PersistentVolume>, claim: &PersistentVolumeClaim) -> Decision {
    let name = storage::volume_name(claim).unwrap_or_default();
    let notice = match volume {
        _ if claim.is_deleting() => return DONE,
        None => {
            let message = format!("waiting for volume {name:?} to be created");
            Notice::normal(claim, "FailedBinding", message)
        }
        Some(volume) if storage::is_reserved_for(volume, claim) => return bind(volume, claim),
        Some(volume) if shared::claim_ref(volume).is_some() => {
            let message = format!("volume {name:?} already bound to a different claim.");
            Notice::warning(claim, "FailedBinding", message)
        }
        Some(volume) => match mismatch(volume, claim) {
            None => return bind(volume, claim),
            Some(why) => {
                let message = format!("Cannot bind to requested volume {name:?}: {why}");
                Notice::warning(claim, "VolumeMismatch", message)
            }
        },
    };
    pending(claim, notice)
}

fn modes_differ(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let has = volume.spec.as_ref().and_then(|it| it.volume_mode.as_ref());
    let wants = claim.spec.as_ref().and_then(|it| it.volume_mode.as_ref());
    has.is_some_and(|mode| mode == "Block") != wants.is_some_and(|mode| mode == "Block")
}

/// Why a claim cannot have the free volume that it names.
pub(super) fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    let (has, wants) = (volume.spec.as_ref(), claim.spec.as_ref());
    let attributes = [
        has.and_then(|it| it.volume_attributes_class_name.as_deref()),
        wants.and_then(|it| it.volume_attributes_class_name.as_deref()),
    ];
    let why = if volume.is_deleting() {
        let name = volume.name();
        return Some(format!("the volume is marked for deletion {name:?}"));
    } else if storage::capacity(volume) < storage::requested(claim) {
        "requested PV is too small"
    } else if storage::volume_class(volume) != storage::claim_class(claim).unwrap_or_default() {
        "storageClassName does not match"
    } else if attributes[0].unwrap_or_default() != attributes[1].unwrap_or_default() {
        "volumeAttributesClassName does not match"
    } else if modes_differ(volume, claim) {
        "incompatible volumeMode"
    } else if storage::suffices(volume, claim) {
        return None;
    } else {
        "incompatible accessMode"
    };
    Some(why.to_owned())
}

fn for_bound_claim(cache: &Cache, claim: &PersistentVolumeClaim) -> Decision {
    let name = storage::volume_name(claim).unwrap_or_default();
    let volume = cache.volumes.get(name).map(Arc::as_ref);
    let (reason, message) = match volume {
        Some(volume) if claim_uid(volume) == claim.metadata.uid.as_deref() => {
            return bind(volume, claim);
        }
        Some(it) if shared::claim_ref(it).is_none() || storage::is_reserved_for(it, claim) => {
            return if claim.is_deleting() {
                DONE
            } else {
                bind(it, claim)
            };
        }
        Some(_) => (
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
        ),
        None if name.is_empty() => (
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        ),
        None => (
            "ClaimLost",
            "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
        ),
    };
    claim_status(claim, "Lost", None)
        .checking(Check::Volume(name.to_owned(), revision_of(volume)))
        .or_else(|| DONE.noting(Notice::warning(claim, reason, message.to_owned())))
}

/// The first of the four writes of a binding that is still missing. The volume becomes Bound before
/// the claim names it: from then on its finalizer keeps it.
fn bind(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Decision {
    if claim_uid(volume) != claim.metadata.uid.as_deref() {
        let mut next = volume.clone();
        if shared::claim_ref(volume).is_none() {
            annotate(&mut next.metadata, BOUND_BY_CONTROLLER, "yes");
        }
        next.spec.get_or_insert_default().claim_ref = Some(objects::reference(claim));
        // Given to a claim that is gone, the volume would be released, and perhaps deleted.
        let exists = Check::Claim(object_key(&claim.metadata), revision_of(Some(claim)));
        return Decision::write(Write::Volume(next.into())).checking(exists);
    }
    volume_status(volume, "Bound", None).or_else(|| {
        let named = storage::volume_name(claim).is_some();
        if named && is_completed(claim) {
            return claim_status(claim, "Bound", Some(volume));
        }
        let mut next = claim.clone();
        if !named {
            annotate(&mut next.metadata, BOUND_BY_CONTROLLER, "yes");
        }
        annotate(&mut next.metadata, BIND_COMPLETED, "yes");
        let spec = next.spec.get_or_insert_default();
        spec.volume_name.clone_from(&volume.metadata.name);
        Decision::write(Write::Claim(next.into()))
    })
}

fn claim_status(
    claim: &PersistentVolumeClaim,
    phase: &str,
    volume: Option<&PersistentVolume>,
) -> Decision {
    let spec = volume.and_then(|volume| volume.spec.as_ref());
    let mut status = claim.status.clone().unwrap_or_default();
    status.phase = Some(phase.to_owned());
    status.access_modes = spec.and_then(|spec| spec.access_modes.clone());
    // Once the claim is Bound, these belong to the resizer and the node.
    if claim_phase(claim) != phase {
        status.capacity = spec.and_then(|spec| spec.capacity.clone());
        if let Some(size) = volume.and_then(|it| it.annotation(PRE_RESIZE_CAPACITY))
            && Quantity::parse(size).is_ok()
        {
            let capacity = status.capacity.get_or_insert_default();
            capacity.insert("storage".to_owned(), resource::Quantity(size.to_owned()));
        }
        status.current_volume_attributes_class_name =
            spec.and_then(|spec| spec.volume_attributes_class_name.clone());
    }
    if claim.status.as_ref() == Some(&status) {
        return DONE;
    }
    let mut next = claim.clone();
    next.status = Some(status);
    Decision::write(Write::ClaimStatus(next.into()))
}

fn volume_status(volume: &PersistentVolume, phase: &str, message: Option<String>) -> Decision {
    if volume_phase(volume) == phase {
        return DONE;
    }
    let mut next = volume.clone();
    let status = next.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.message = message;
    Decision::write(Write::VolumeStatus(next.into()))
}

fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref())
        .unwrap_or("Retain")
}

fn for_volume(cache: &Cache, volume: &PersistentVolume) -> Decision {
    let (Some(key), Some(uid)) = (shared::claim_key(volume), claim_uid(volume)) else {
        return volume_status(volume, "Available", None);
    };
    let cached = cache.claims.get(&key).map(Arc::as_ref);
    let Some(claim) = cached.filter(|claim| claim.uid() == uid) else {
        // The provisioner or the scheduler may know a claim that the cache does not.
        return release(volume).checking(Check::Claim(key, revision_of(cached)));
    };
    let name = volume.name();
    let chosen = volume.annotation(BOUND_BY_CONTROLLER).is_some();
    match storage::volume_name(claim) {
        None if modes_differ(volume, claim) => {
            let claim_name = claim.name();
            let why = "due to incompatible volumeMode.";
            let ours = format!(
                "Cannot bind PersistentVolume to requested PersistentVolumeClaim {claim_name:?} {why}"
            );
            let theirs = format!(
                "Cannot bind PersistentVolume {name:?} to requested PersistentVolumeClaim {why}"
            );
            DONE.noting(Notice::warning(volume, "VolumeMismatch", ours))
                .noting(Notice::warning(claim, "VolumeMismatch", theirs))
        }
        None => DONE,
        Some(named) if named == name => volume_status(volume, "Bound", None),
        // The claim has another volume. One that was provisioned for it is empty and can go; one that
        // was chosen for it may hold data, whoever provisioned it.
        Some(_)
            if !chosen
                && volume.annotation(PROVISIONED_BY).is_some()
                && reclaim_policy(volume) == "Delete" =>
        {
            release(volume)
        }
        Some(_) => {
            let mut next = volume.clone();
            let reference = &mut next.spec.get_or_insert_default().claim_ref;
            if chosen {
                *reference = None;
                let annotations = next.metadata.annotations.get_or_insert_default();
                annotations.remove(BOUND_BY_CONTROLLER);
            } else if let Some(reference) = reference {
                reference.uid = None;
            }
            Decision::write(Write::Volume(next.into()))
        }
    }
}

/// Whether a built-in volume would lose data that it had before this cluster bound it, as one that is applied from an
/// export does. The API resets the phase of a new volume, so `Bound` is the binder's own record.
fn holds_foreign_data(volume: &PersistentVolume) -> bool {
    let was_in_use = match volume_phase(volume) {
        "Bound" => true,
        // A snapshot has no claim: its controller releases it.
        "Available" => snapshot::is_snapshot(volume),
        _ => false,
    };
    // The policy does not matter: that of a Released volume can still be changed to Delete.
    !was_in_use
        && storage::local_node(volume).is_some()
        && volume.annotation(storage::LOCAL_CREATED).is_some()
        && !snapshot::is_unpopulated(volume)
}

/// Marks a volume Released, which tells its provisioner to apply the reclaim policy. The binder
/// itself never deletes data: without a provisioner, the volume is Failed.
fn release(volume: &PersistentVolume) -> Decision {
    match volume_phase(volume) {
        "Failed" => return DONE,
        "Released" => {}
        _ if holds_foreign_data(volume) => {
            let message = "the volume names a claim that was never bound to it in this cluster. Its \
                           data is kept: remove spec.claimRef.uid to bind it to the claim of that name";
            let notice = Notice::warning(volume, "VolumeFailedDelete", message.to_owned());
            return volume_status(volume, "Failed", Some(message.to_owned())).noting(notice);
        }
        _ => return volume_status(volume, "Released", None),
    }
    let has_deleter = volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some())
        || volume
            .annotation(PROVISIONED_BY)
            .is_some_and(|name| !name.is_empty() && !name.starts_with(IN_TREE));
    let (reason, why) = match reclaim_policy(volume) {
        "Delete" if !has_deleter => (
            "VolumeFailedDelete",
            "failed to delete the volume: it has no provisioner",
        ),
        "Recycle" => (
            "VolumeFailedRecycle",
            "failed to recycle the volume: the reclaim policy Recycle is not supported",
        ),
        _ => return DONE,
    };
    let message = format!(
        "{why}. Its data is kept: remove the data, then delete the PersistentVolume or clear its \
         spec.claimRef"
    );
    volume_status(volume, "Failed", Some(message.clone()))
        .noting(Notice::warning(volume, reason, message))
}
