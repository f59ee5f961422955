//! The claims, with what this scheduler has decided for them and not yet seen stored. Pure: writes are returned.
//!
//! No device is given out twice, because:
//!
//! - A claim holds the devices of its stored allocation, or else of its assumed one.
//! - A claim has one write outstanding, conditional on the version that the informer shows. Until it shows another, the
//!   assumed allocation stays. A write of unknown outcome may still be committed, so it is repeated and never given up.
//! - A pod is bound only after the informer shows it in `reservedFor`, and the binding conditions as true.
//! - A pod leaves `reservedFor` only once no binding of it can succeed, and a new leader first catches up; see `writes`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use foldhash::HashMap;
use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    AllocationResult, ResourceClaim, ResourceClaimConsumerReference as Reference,
};
use pintle_client::object_key;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{FINALIZER, MAX_CONSUMERS, is_for_pod};
use pintle_util::sort::CollectTree as _;
use tokio::sync::oneshot;

use super::inventory::Inventory;
use super::{binding, extended};
use crate::framework::PreBind;
use crate::pod::PodInfo;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    /// Of the claim for a pod's extended resources, without an allocation.
    Create,
    /// Of such a claim, if it is unallocated and no longer fits the pod.
    Delete,
    /// An update of the status that stores the assumed allocation.
    Allocate,
    /// Any other update of the status.
    Update,
}

#[derive(Clone)]
pub(super) struct Write {
    pub(super) verb: Verb,
    pub(super) claim: Arc<ResourceClaim>,
    /// The pod that it removes from `reservedFor`.
    pub(super) releases: Option<Box<Reference>>,
    /// Earlier attempts, of which the first has an unknown outcome.
    pub(super) failures: u32,
}

/// Why a claim may still have the version that a write was based on.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("{0}")]
    Refused(String),
    /// The write may yet be committed.
    #[error("{0}")]
    Unknown(String),
}

/// A placed pod that waits to appear in `reservedFor`.
struct Consumer {
    name: String,
    /// Of the allocation that it was placed for.
    nodes: Option<NodeSelector>,
    /// `None` during a trial.
    done: Option<oneshot::Sender<Result<(), String>>>,
}

impl Consumer {
    fn finish(&mut self, result: Result<(), String>) {
        // An aborted pre-bind has dropped its receiver.
        drop(self.done.take().map(|done| done.send(result)));
    }
}

pub(super) fn stored(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

pub(super) fn reserved_for(claim: &ResourceClaim) -> &[Reference] {
    let status = claim.status.as_ref();
    status
        .and_then(|it| it.reserved_for.as_deref())
        .unwrap_or_default()
}

fn is_reserved(claim: &ResourceClaim, uid: &str) -> bool {
    reserved_for(claim).iter().any(|it| it.uid == uid)
}

/// Whether its allocation was made by a scheduler, and so ends with its last consumer.
fn is_protected(claim: &ResourceClaim) -> bool {
    claim
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|it| it == FINALIZER)
}

/// Whether a pending pod has anything to give up: its reservation, or an allocation without consumers.
fn is_releasable(claim: &ResourceClaim, uid: &str) -> bool {
    is_reserved(claim, uid)
        || (stored(claim).is_some() && reserved_for(claim).is_empty() && is_protected(claim))
}

fn reference(uid: &str, name: &str) -> Reference {
    Reference {
        api_group: None,
        resource: "pods".to_owned(),
        name: name.to_owned(),
        uid: uid.to_owned(),
    }
}

#[derive(Default)]
pub(super) struct Claim {
    /// Without a version while it is yet to be created.
    pub(super) object: Arc<ResourceClaim>,
    /// Only while the object has no allocation.
    assumed: Option<Box<AllocationResult>>,
    /// By UID.
    consumers: BTreeMap<String, Consumer>,
    /// The names of pending pods that are to leave `reservedFor`, by UID.
    leaving: BTreeMap<String, String>,
    outstanding: Option<Write>,
    is_obsolete: bool,
}

impl Claim {
    pub(super) fn allocation(&self) -> Option<&AllocationResult> {
        stored(&self.object).or(self.assumed.as_deref())
    }

    fn is_releasing(&self) -> bool {
        self.outstanding
            .as_ref()
            .is_some_and(|it| it.releases.is_some())
    }

    fn is_stored(&self) -> bool {
        self.object.metadata.resource_version.is_some()
    }

    /// The consumers that are not yet in `reservedFor`.
    fn joining(&self) -> impl Iterator<Item = (&String, &Consumer)> {
        let consumers = self.consumers.iter();
        consumers.filter(|(uid, _)| !is_reserved(&self.object, uid))
    }

    /// The UIDs of its consumers, stored or not.
    pub(super) fn users(&self) -> impl Iterator<Item = &String> {
        let reserved = reserved_for(&self.object).iter().map(|it| &it.uid);
        reserved.chain(self.consumers.keys())
    }

    /// Its allocation, if that ends with its last consumer.
    pub(super) fn revocable(&self) -> Option<&AllocationResult> {
        let is_revocable = self.assumed.is_some() || is_protected(&self.object);
        self.allocation().filter(|_| is_revocable)
    }

    /// Why a pod cannot use it now.
    pub(super) fn refusal(&self, uid: &str) -> Option<&'static str> {
        let consumers = reserved_for(&self.object).len() + self.joining().count();
        let is_discarded = (self.outstanding.iter()).any(|it| it.verb == Verb::Delete);
        if self.object.is_deleting() || is_discarded {
            Some("is being deleted")
        } else if self.is_releasing() {
            Some("is being released")
        } else if consumers >= MAX_CONSUMERS && !is_reserved(&self.object, uid) {
            Some("is in use by 256 pods, which is the limit")
        } else {
            None
        }
    }

    /// Ends the wait of the consumers whose outcome is known.
    fn notify(&mut self) {
        let mut consumers = std::mem::take(&mut self.consumers);
        let is_ready = binding::is_ready(&self.object);
        consumers.retain(|uid, consumer| {
            if self
                .allocation()
                .is_none_or(|it| it.node_selector != consumer.nodes)
            {
                consumer.finish(Err("its allocation has changed".to_owned()));
            } else if let Err(why) = &is_ready {
                consumer.finish(Err(format!("it {why}")));
            } else if is_ready == Ok(true) && is_reserved(&self.object, uid) {
                consumer.finish(Ok(()));
            }
            consumer.done.is_some()
        });
        // An emptied map would keep its root node.
        self.consumers.extend(consumers);
    }

    fn next_write(&mut self) -> Option<Write> {
        self.leaving
            .retain(|uid, _| is_releasable(&self.object, uid));
        let whole = |verb, claim| Write {
            verb,
            claim: Arc::clone(claim),
            releases: None,
            failures: 0,
        };
        let is_obsolete = std::mem::take(&mut self.is_obsolete);
        let has_joining = self.joining().next().is_some();
        if !self.is_stored() {
            return has_joining.then(|| whole(Verb::Create, &self.object));
        } else if is_obsolete && self.allocation().is_none() {
            return Some(whole(Verb::Delete, &self.object));
        } else if !has_joining && self.leaving.is_empty() {
            return None;
        }
        let mut claim = ResourceClaim::clone(&self.object);
        let finalizers = claim.metadata.finalizers.get_or_insert_default();
        let is_protected = is_protected(&self.object);
        let status = claim.status.get_or_insert_default();
        let reserved = status.reserved_for.get_or_insert_default();
        let (mut verb, mut releases) = (Verb::Update, None);
        if !has_joining {
            let (uid, name) = self.leaving.first_key_value()?;
            reserved.retain(|it| it.uid != *uid);
            releases = Some(Box::new(reference(uid, name)));
            if reserved.is_empty() && is_protected {
                (status.allocation, status.devices) = (None, None);
            }
        } else if let Some(assumed) = &self.assumed {
            verb = Verb::Allocate;
            status.allocation = Some(AllocationResult::clone(assumed));
            finalizers.extend((!is_protected).then(|| FINALIZER.to_owned()));
        }
        reserved.extend(self.joining().map(|(uid, it)| reference(uid, &it.name)));
        Some(Write {
            verb,
            claim: Arc::new(claim),
            releases,
            failures: 0,
        })
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    /// A search changes it to suppose something, and changes it back.
    pub(super) inventory: RefCell<Inventory>,
    /// Whether a change could help a rejected pod.
    pub(super) helped: bool,
    claims: HashMap<String, Claim>,
    dirty: BTreeSet<String>,
    retries: Vec<Write>,
}

impl Ledger {
    pub(super) fn get(&self, key: &str) -> Option<&Claim> {
        self.claims.get(key)
    }

    /// The keys of a pod's claims. That for its extended resources is among them once it is known.
    pub(super) fn keys(&self, pod: &PodInfo) -> BTreeSet<String> {
        let key = |name: &str| format!("{}/{name}", pod.namespace());
        let extended = extended::claim_name(pod).map(|name| key(&name));
        let is_own =
            |key: &String| (self.get(key)).is_some_and(|it| is_for_pod(&it.object, &pod.pod));
        let named = pod.resource_claims().map(|(_, name)| key(name));
        named.chain(extended.filter(is_own)).collect_tree()
    }

    /// Adds a claim that is created if [`Self::reserve`] gives it a consumer, whose trial is then committed.
    pub(super) fn draft(&mut self, key: String, object: &Arc<ResourceClaim>) {
        self.claims.entry(key).or_insert_with(|| Claim {
            object: Arc::clone(object),
            ..Claim::default()
        });
    }

    /// Deletes an unallocated claim.
    pub(super) fn discard(&mut self, key: &str) {
        if let Some(claim) = self.claims.get_mut(key) {
            claim.is_obsolete = true;
            self.dirty.insert(key.to_owned());
        }
    }

    /// Frees what no pod needs and no write can store: an assumed allocation, and a draft. Returns whether any devices.
    fn drop_unused(&mut self, key: &str) -> bool {
        let Some(claim) = self.claims.get_mut(key) else {
            return false;
        };
        if !claim.consumers.is_empty() || claim.outstanding.is_some() {
            return false;
        }
        let assumed = claim.assumed.take();
        if !claim.is_stored() {
            self.claims.remove(key);
        }
        (assumed.map(|it| self.inventory.get_mut().count(&it, -1))).is_some()
    }

    pub(super) fn set(&mut self, key: String, object: &Arc<ResourceClaim>) {
        let claim = self.claims.entry(key.clone()).or_default();
        if claim.object.metadata.resource_version == object.metadata.resource_version {
            return;
        }
        // The devices were chosen for the draft. Admission may have changed it, or another client created this one.
        let keeps_assumed = stored(object).is_none()
            && (claim.is_stored()
                || (claim.object.spec == object.spec
                    && claim.object.metadata.owner_references == object.metadata.owner_references));
        let assumed = claim.assumed.as_deref().filter(|_| keeps_assumed);
        let (old, new) = (claim.allocation(), stored(object).or(assumed));
        // Only the stored allocation has a timestamp.
        let [before, after] = [old, new].map(|it| it.map(|it| (&it.devices, &it.node_selector)));
        if before != after {
            for (allocation, amount) in [(new, 1), (old, -1)] {
                if let Some(allocation) = allocation {
                    self.inventory.get_mut().count(allocation, amount);
                }
            }
            self.helped = true;
        }
        self.helped |=
            claim.is_releasing() || reserved_for(object).len() < reserved_for(&claim.object).len();
        claim.assumed.take_if(|_| !keeps_assumed);
        (claim.object, claim.outstanding) = (Arc::clone(object), None);
        self.dirty.insert(key);
    }

    pub(super) fn remove(&mut self, key: &str) {
        if let Some(claim) = self.claims.remove(key)
            && let Some(allocation) = claim.allocation()
        {
            self.inventory.get_mut().count(allocation, -1);
        }
    }

    /// Places a pod on trial, with allocations by key for its claims that have none.
    pub(super) fn reserve(&mut self, pod: &PodInfo, mut new: BTreeMap<String, AllocationResult>) {
        for key in self.keys(pod) {
            let Some(claim) = self.claims.get_mut(&key) else {
                continue;
            };
            if let Some(allocation) = new.remove(&key) {
                self.inventory.get_mut().count(&allocation, 1);
                claim.assumed = Some(Box::new(allocation));
            }
            let consumer = Consumer {
                name: pod.name().to_owned(),
                nodes: claim.allocation().and_then(|it| it.node_selector.clone()),
                done: None,
            };
            claim.consumers.insert(pod.uid().to_owned(), consumer);
        }
    }

    pub(super) fn unreserve(&mut self, pod: &PodInfo) {
        for key in self.keys(pod) {
            if let Some(claim) = self.claims.get_mut(&key)
                && let Some(consumer) = claim.consumers.remove(pod.uid())
            {
                self.drop_unused(&key);
                // A trial has kept nothing from other pods.
                self.helped |= consumer.done.is_some();
            }
        }
    }

    /// Ends a pod's trial. The future completes when all its claims are reserved for it and ready.
    pub(super) fn commit(&mut self, pod: &PodInfo) -> PreBind {
        let mut waits = Vec::new();
        for key in self.keys(pod) {
            let (done, result) = oneshot::channel();
            if let Some(claim) = self.claims.get_mut(&key)
                && let Some(consumer) = claim.consumers.get_mut(pod.uid())
            {
                consumer.done = Some(done);
                claim.leaving.remove(pod.uid());
            }
            self.dirty.insert(key.clone());
            waits.push(async move {
                let result = result
                    .await
                    .unwrap_or_else(|_| Err("it or a pod was deleted".to_owned()));
                result.map_err(|why| format!("failed to reserve ResourceClaim {key}: {why}"))
            });
        }
        Box::pin(async { try_join_all(waits).await.map(drop) })
    }

    /// Takes a pending pod out of `reservedFor`. Returns whether it is or may be in any.
    pub(super) fn release(&mut self, pod: &PodInfo) -> bool {
        let mut any = false;
        for key in self.keys(pod) {
            let Some(claim) = self.claims.get_mut(&key) else {
                continue;
            };
            let written = claim.outstanding.iter().map(|it| &it.claim);
            if written
                .chain([&claim.object])
                .any(|it| is_releasable(it, pod.uid()))
            {
                claim
                    .leaving
                    .insert(pod.uid().to_owned(), pod.name().to_owned());
                self.dirty.insert(key);
                any = true;
            }
        }
        any
    }

    pub(super) fn failed(&mut self, write: &Write, error: &WriteError) {
        let key = object_key(&write.claim.metadata);
        let Some(claim) = self.claims.get_mut(&key) else {
            return;
        };
        let Some(mut write) = claim
            .outstanding
            .take_if(|it| Arc::ptr_eq(&it.claim, &write.claim))
        else {
            return;
        };
        for consumer in std::mem::take(&mut claim.consumers).values_mut() {
            consumer.finish(Err(error.to_string()));
        }
        if write.failures > 0 || matches!(error, WriteError::Unknown(_)) {
            write.failures = write.failures.saturating_add(1);
            self.retries.push(claim.outstanding.insert(write).clone());
        } else if let Some(pod) = write.releases {
            self.helped |= claim.leaving.remove(&pod.uid).is_some();
        } else {
            self.helped |= write.verb == Verb::Delete;
        }
        self.dirty.insert(key);
    }

    /// The writes that are due. No trial may be in progress.
    pub(super) fn take_writes(&mut self) -> Vec<Write> {
        let mut writes = std::mem::take(&mut self.retries);
        while let Some(key) = self.dirty.pop_first() {
            let Some(claim) = self.claims.get_mut(&key) else {
                continue;
            };
            claim.notify();
            if claim.outstanding.is_none() {
                claim.outstanding = claim.next_write();
                writes.extend(claim.outstanding.clone());
            }
            self.helped |= self.drop_unused(&key);
        }
        writes
    }
}
