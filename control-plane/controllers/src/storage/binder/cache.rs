//! The binder's view: claims, volumes and classes as informers and its own writes show them, and which
//! free volume is meant for which claim. Pure; every change returns the keys that it concerns.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_client::{Kind, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage;

use super::decide::{Write, is_completed, mismatch};
use super::pool::{Pool, Profile};
use crate::storage::shared::{self, revision_of};

/// A relation between keys.
#[derive(Debug, Default)]
struct Links(BTreeSet<(String, String)>);

impl Links {
    /// Files `key` under `new` in place of `old`.
    fn relink(&mut self, key: &str, old: Option<&str>, new: Option<&str>) {
        if let Some(old) = old {
            self.0.remove(&(old.to_owned(), key.to_owned()));
        }
        if let Some(new) = new {
            self.0.insert((new.to_owned(), key.to_owned()));
        }
    }

    fn get<'a>(&'a self, value: &'a str) -> impl Iterator<Item = &'a String> {
        let from = self.0.range((value.to_owned(), String::new())..);
        from.take_while(move |link| link.0 == value)
            .map(|link| &link.1)
    }
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    pub(super) claims: HashMap<String, Arc<PersistentVolumeClaim>>,
    pub(super) volumes: HashMap<String, Arc<PersistentVolume>>,
    pub(super) classes: HashMap<String, Arc<StorageClass>>,
    /// Volumes by their `claimRef`.
    referring: Links,
    /// Claims by their `volumeName`.
    naming: Links,
    /// Claims without a `volumeName` by their class; under [`NO_CLASS_YET`] if they have none.
    unbound: Links,
    free: Pool,
    waiting: Pool,
    /// Claims and the free volumes chosen for them, in both directions. Neither is in a pool, so
    /// workers never compete for a volume.
    pairs: HashMap<String, String>,
}

const NO_CLASS_YET: &str = "/";

pub(super) fn is_claim(key: &str) -> bool {
    key.contains('/')
}

fn unbound_class(claim: &PersistentVolumeClaim) -> Option<&str> {
    let class = storage::claim_class(claim).unwrap_or(NO_CLASS_YET);
    storage::volume_name(claim).is_none().then_some(class)
}

/// Whether an event brings nothing new, because the binder's own write is in the cache already.
fn is_outdated<K: Kind>(cached: Option<&Arc<K>>, new: Option<&K>) -> bool {
    new.is_some() && revision_of(new) <= revision_of(cached.map(Arc::as_ref))
}

/// Whether a written object still exists. Its deletion may have overtaken the response.
fn is_cached<K: Kind>(cached: Option<&Arc<K>>, written: &K) -> bool {
    cached.is_some_and(|it| it.metadata().uid() == written.metadata().uid())
}

fn replace<K>(
    map: &mut HashMap<String, Arc<K>>,
    key: &str,
    new: Option<Arc<K>>,
) -> [Option<Arc<K>>; 2] {
    match new {
        Some(new) => [map.insert(key.to_owned(), Arc::clone(&new)), Some(new)],
        None => [map.remove(key), None],
    }
}

impl Cache {
    pub(super) fn set_claim(
        &mut self,
        key: &str,
        new: Option<Arc<PersistentVolumeClaim>>,
    ) -> Vec<String> {
        if is_outdated(self.claims.get(key), new.as_deref()) {
            return Vec::new();
        }
        let sides = replace(&mut self.claims, key, new);
        let sides = sides.each_ref().map(Option::as_deref);
        let [old, new] = sides.map(|claim| claim.and_then(unbound_class));
        self.unbound.relink(key, old, new);
        let [old, new] = sides.map(|claim| claim.and_then(storage::volume_name));
        self.naming.relink(key, old, new);
        let named = old.into_iter().chain(new).filter(|name| !is_claim(name));
        let mut keys: Vec<String> = named.map(str::to_owned).collect();
        keys.push(key.to_owned());
        let mut keys = self.pair(keys);
        keys.extend(self.referring.get(key).cloned());
        keys
    }

    pub(super) fn set_volume(
        &mut self,
        name: &str,
        new: Option<Arc<PersistentVolume>>,
    ) -> Vec<String> {
        if is_outdated(self.volumes.get(name), new.as_deref()) {
            return Vec::new();
        }
        let sides = replace(&mut self.volumes, name, new);
        let [old, new] = sides.map(|volume| shared::claim_key(&*volume?));
        self.referring.relink(name, old.as_deref(), new.as_deref());
        let keys = old.into_iter().chain(new).chain([name.to_owned()]);
        let mut keys = self.pair(keys.collect());
        keys.extend(self.naming.get(name).cloned());
        keys
    }

    pub(super) fn set_class(&mut self, name: &str, new: Option<Arc<StorageClass>>) -> Vec<String> {
        replace(&mut self.classes, name, new);
        let claims = self.unbound.get(name).chain(self.unbound.get(NO_CLASS_YET));
        let claims = claims.cloned().collect();
        self.pair(claims)
    }

    /// Takes in the result of a write, so that the next decision need not wait for the informer.
    pub(super) fn wrote(&mut self, written: Write) -> Vec<String> {
        match written {
            Write::Claim(claim) | Write::ClaimStatus(claim) => {
                let key = object_key(&claim.metadata);
                if is_cached(self.claims.get(&key), &*claim) {
                    return self.set_claim(&key, Some(claim));
                }
            }
            Write::Volume(volume) | Write::VolumeStatus(volume) => {
                let name = object_key(&volume.metadata);
                if is_cached(self.volumes.get(&name), &*volume) {
                    return self.set_volume(&name, Some(volume));
                }
            }
        }
        Vec::new()
    }

    pub(super) fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&StorageClass> {
        let class = self.classes.get(storage::claim_class(claim)?);
        class.map(Arc::as_ref)
    }

    /// The volume whose `claimRef` names a claim; rather one that has the claim's UID too.
    pub(super) fn reserved_for(
        &self,
        key: &str,
        claim: &PersistentVolumeClaim,
    ) -> Option<&PersistentVolume> {
        // A binding that has made the volume Bound is finished even if the volume has been deleted
        // since: its finalizer would otherwise keep it for a claim that never gets it.
        let is_committed = |volume: &PersistentVolume| {
            shared::claim_uid(volume).is_some() && shared::volume_phase(volume) == "Bound"
        };
        let volumes = self.referring.get(key);
        volumes
            .filter_map(|name| self.volumes.get(name).map(Arc::as_ref))
            .filter(|it| storage::is_reserved_for(it, claim))
            .filter(|it| is_committed(it) || storage::suffices(it, claim))
            .min_by_key(|volume| shared::claim_uid(volume).is_none())
    }

    /// The free volume that was chosen for a claim.
    pub(super) fn chosen_for(&self, key: &str) -> Option<&PersistentVolume> {
        self.volumes.get(self.pairs.get(key)?).map(Arc::as_ref)
    }

    /// The claim, if it takes any free volume. The scheduler chooses for WaitForFirstConsumer.
    fn seeking(&self, key: &str) -> Option<&PersistentVolumeClaim> {
        let claim = self.claims.get(key)?;
        let seeks = storage::volume_name(claim).is_none()
            && !is_completed(claim)
            && !claim.is_deleting()
            && !self
                .class_of(claim)
                .is_some_and(storage::waits_for_consumer)
            && self.reserved_for(key, claim).is_none();
        seeks.then_some(claim)
    }

    /// The volume, if any claim may have it: not if one that names it is about to take it.
    fn available(&self, name: &str) -> Option<&PersistentVolume> {
        let volume = self.volumes.get(name)?;
        let mut naming = self.naming.get(name).filter_map(|key| self.claims.get(key));
        let free = shared::claim_ref(volume).is_none()
            && shared::volume_phase(volume) == "Available"
            && !volume.is_deleting()
            && !naming.any(|claim| is_completed(claim) || mismatch(volume, claim).is_none());
        free.then_some(volume)
    }

    fn fits(&self, claim: &str, volume: &str) -> bool {
        let both = self.seeking(claim).zip(self.available(volume));
        both.is_some_and(|(claim, volume)| storage::is_candidate(volume, claim))
    }

    /// Finds a partner or a place in a pool for each changed key. Returns those keys and every claim
    /// that has gained or lost a volume.
    fn pair(&mut self, mut changed: Vec<String>) -> Vec<String> {
        let mut concerned = changed.clone();
        while let Some(key) = changed.pop() {
            self.free.remove(&key);
            self.waiting.remove(&key);
            if let Some(other) = self.pairs.get(&key).cloned() {
                let (claim, volume) = if is_claim(&key) {
                    (&key, &other)
                } else {
                    (&other, &key)
                };
                if self.fits(claim, volume) {
                    continue;
                }
                self.pairs.remove(claim);
                self.pairs.remove(volume);
                concerned.push(claim.clone());
                changed.push(other);
            }
            if let Some((claim, volume)) = self.find_partner(key) {
                self.waiting.remove(&claim);
                self.free.remove(&volume);
                self.pairs.insert(volume.clone(), claim.clone());
                self.pairs.insert(claim.clone(), volume);
                concerned.push(claim);
            }
        }
        concerned
    }

    /// A claim and a volume, one of which is `key`. Without a partner, `key` goes to its pool.
    fn find_partner(&mut self, key: String) -> Option<(String, String)> {
        if is_claim(&key) {
            let profile = Profile::of_claim(self.seeking(&key)?, &self.free, &self.waiting);
            if let Some(volume) = self.free.best_volume(&profile, |it| self.fits(&key, it)) {
                return Some((key, volume));
            }
            self.waiting.insert(&key, profile);
        } else {
            let profile = Profile::of_volume(self.available(&key)?);
            if let Some(claim) = self.waiting.best_claim(&profile, |it| self.fits(it, &key)) {
                return Some((claim, key));
            }
            self.free.insert(&key, profile);
        }
        None
    }
}
