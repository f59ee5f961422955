//! The binder's decisions against a simulated API, with caches that lag and leaders that die.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_kube_codec::Codec;
use pintle_kube_types::patch::merge::merge_patch;
use pintle_kube_types::storage::{self, CLAIM_PROTECTION, PROVISIONED_BY, VOLUME_PROTECTION};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::decide::Step;
use super::*;
use crate::runtime::objects::toggled;
use crate::storage::protection::keeps_volume;
use crate::storage::shared::{claim_phase, claim_uid, revision_of, volume_phase};

/// The stored objects of a kind, and their history.
struct Table<K> {
    objects: BTreeMap<String, Arc<K>>,
    log: Vec<(String, Option<Arc<K>>)>,
    /// How much of the log the informer has.
    delivered: usize,
}

impl<K> Default for Table<K> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            log: Vec::new(),
            delivered: 0,
        }
    }
}

impl<K: Kind> Table<K> {
    fn revision(&self, key: &str) -> Option<u64> {
        revision_of(self.objects.get(key).map(Arc::as_ref))
    }

    /// Creates an object if it has no `resourceVersion`, and otherwise updates it at that one.
    fn put(&mut self, mut object: K) -> Option<Arc<K>> {
        let (meta, next) = (object.metadata_mut(), (self.log.len() + 1).to_string());
        let key = object_key(meta);
        let expected = meta.resource_version.replace(next.clone());
        if expected.and_then(|it| it.parse().ok()) != self.revision(&key) {
            return None;
        }
        meta.uid.get_or_insert(next);
        let gone = meta.deletion_timestamp.is_some() && meta.finalizers == Some(Vec::new());
        let object = Arc::new(object);
        if gone {
            self.objects.remove(&key);
        } else {
            self.objects.insert(key.clone(), Arc::clone(&object));
        }
        self.log.push((key, (!gone).then(|| Arc::clone(&object))));
        Some(object)
    }

    fn delete(&mut self, key: &str) {
        if let Some(object) = self.objects.get(key)
            && object.metadata().deletion_timestamp.is_none()
        {
            let mut next = K::clone(object);
            next.metadata_mut().deletion_timestamp = Some(Time(jiff::Timestamp::UNIX_EPOCH));
            self.put(next);
        }
    }

    fn deliver(&mut self, cache: &mut Cache, store: Store<K>) -> Vec<String> {
        let Some((key, object)) = self.log.get(self.delivered) else {
            return Vec::new();
        };
        self.delivered += 1;
        store(cache, key, object.clone())
    }

    /// What a new leader's informer lists, `lag` changes behind.
    fn relist(&mut self, lag: usize, cache: &mut Cache, store: Store<K>) -> Vec<String> {
        self.delivered = self.log.len().saturating_sub(lag);
        let listed: BTreeMap<_, _> = self.log[..self.delivered].iter().cloned().collect();
        let listed = listed.into_iter().filter(|(_, object)| object.is_some());
        listed
            .flat_map(|(key, object)| store(cache, &key, object))
            .collect()
    }
}

#[derive(Default)]
struct World {
    claims: Table<PersistentVolumeClaim>,
    volumes: Table<PersistentVolume>,
    cache: Cache,
    queue: BTreeSet<String>,
    /// By key, the steps that workers have decided on.
    in_flight: BTreeMap<String, Step>,
    notices: BTreeMap<String, Vec<String>>,
    writes: usize,
}

fn build<K: Kind>(base: &Value, extra: &Value) -> K {
    Codec::from_json_value(&merge_patch(base, extra).unwrap()).unwrap()
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        world.new_leader(0);
        world
    }

    fn add_class(&mut self, name: &str, extra: &Value) {
        let base = json!({"metadata": {"name": name}, "provisioner": "example.com"});
        let class = Some(Arc::new(build(&base, extra)));
        self.queue.extend(self.cache.set_class(name, class));
    }

    fn add_claim(&mut self, name: &str, size: usize, extra: &Value) {
        let base = json!({
            "metadata": {"name": name, "namespace": "n", "finalizers": [CLAIM_PROTECTION]},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": format!("{size}Gi")}},
            },
            "status": {"phase": "Pending"},
        });
        self.claims.put(build(&base, extra));
    }

    fn add_volume(&mut self, name: &str, size: usize, extra: &Value) {
        let base = json!({
            "metadata": {"name": name, "finalizers": [VOLUME_PROTECTION]},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": format!("{size}Gi")}},
            "status": {"phase": "Pending"},
        });
        self.volumes.put(build(&base, extra));
    }

    fn new_leader(&mut self, lag: usize) {
        self.cache = Cache::default();
        self.in_flight.clear();
        self.add_class("dynamic", &json!({}));
        let cache = &mut self.cache;
        let volumes = self.volumes.relist(lag % 8, cache, Cache::set_volume);
        let claims = self.claims.relist(lag / 8 % 8, cache, Cache::set_claim);
        self.queue = volumes.into_iter().chain(claims).collect();
    }

    fn deliver(&mut self, claims: bool) {
        self.queue.extend(if claims {
            self.claims.deliver(&mut self.cache, Cache::set_claim)
        } else {
            self.volumes.deliver(&mut self.cache, Cache::set_volume)
        });
    }

    fn decide(&mut self, pick: usize) {
        let idle = self.queue.iter();
        let mut idle = idle.filter(|key| !self.in_flight.contains_key(*key));
        let Some(key) = idle.clone().nth(pick).or_else(|| idle.next()).cloned() else {
            return;
        };
        self.queue.remove(&key);
        match decide::decide(&self.cache, &key, &Vec::new) {
            Decision::Step(step) => drop(self.in_flight.insert(key, *step)),
            Decision::Wait(notices) => {
                let texts = notices.iter();
                let texts = texts.map(|it| format!("{}: {}", it.reason, it.message));
                self.notices.insert(key, texts.collect());
            }
        }
    }

    /// Carries out a step. Unless `answered`, the worker never learns whether it succeeded.
    fn write(&mut self, pick: usize, answered: bool) {
        let keys = self.in_flight.keys();
        let Some(key) = keys.cycle().nth(pick).cloned() else {
            return;
        };
        let step = self.in_flight.remove(&key).unwrap();
        self.queue.insert(key);
        if !step.checks.iter().all(|check| match check {
            Check::Claim(key, seen) => self.claims.revision(key) == *seen,
            Check::Volume(name, seen) => self.volumes.revision(name) == *seen,
            Check::NoClass(_) => true,
        }) {
            return;
        }
        self.writes += 1;
        let written = match step.write {
            Write::Claim(it) | Write::ClaimStatus(it) => {
                self.claims.put((*it).clone()).map(Write::Claim)
            }
            Write::Volume(it) | Write::VolumeStatus(it) => {
                self.volumes.put((*it).clone()).map(Write::Volume)
            }
        };
        if let Some(written) = written.filter(|_| answered) {
            self.queue.extend(self.cache.wrote(written));
        }
    }

    /// Runs the binder alone, on what its own notifications queue, until it is idle.
    fn settle(&mut self) {
        for _ in 0..100_000 {
            while self.volumes.delivered < self.volumes.log.len() {
                self.deliver(false);
            }
            while self.claims.delivered < self.claims.log.len() {
                self.deliver(true);
            }
            if self.queue.is_empty() && self.in_flight.is_empty() {
                return;
            }
            self.decide(0);
            self.write(0, true);
        }
        panic!("the binder does not come to rest");
    }

    /// An external provisioner, for a claim as it was at some time.
    fn provision(&mut self, claim: &PersistentVolumeClaim) {
        if claim.annotation(storage::STORAGE_PROVISIONER).is_some()
            && storage::volume_name(claim).is_none()
        {
            let extra = json!({
                "metadata": {"annotations": {PROVISIONED_BY: "example.com"}},
                "spec": {
                    "storageClassName": "dynamic",
                    "persistentVolumeReclaimPolicy": "Delete",
                    "claimRef": crate::runtime::objects::reference(claim),
                },
            });
            self.add_volume(&format!("pvc-{}", claim.uid()), 9, &extra);
        }
    }

    /// The provisioner's deletions, and the protection controllers.
    fn clean_up(&mut self) {
        for (name, volume) in self.volumes.objects.clone() {
            if volume_phase(&volume) == "Released" && name.starts_with("pvc-") {
                self.volumes.delete(&name);
            }
            if let Some(next) = toggled(&*volume, VOLUME_PROTECTION)
                && !keeps_volume(&volume)
            {
                self.volumes.put(next);
            }
        }
        for claim in self.claims.objects.clone().into_values() {
            if let Some(next) = toggled(&*claim, CLAIM_PROTECTION) {
                self.claims.put(next);
            }
        }
    }

    fn act(&mut self, (action, a, b): (u8, usize, usize)) {
        let (claim, volume) = (format!("c{}", a % 3), format!("v{}", a % 3));
        let class = if b & 8 == 0 { "" } else { "dynamic" };
        match action {
            0 | 1 => {
                let named = (b & 0x30 == 0).then(|| format!("v{}", b % 3));
                let spec = json!({"spec": {"storageClassName": class, "volumeName": named}});
                self.add_claim(&claim, 1 + b % 2, &spec);
            }
            2 => {
                let reserved = json!({"namespace": "n", "name": format!("c{}", b % 3)});
                let reserved = (b & 0x30 == 0).then_some(reserved);
                let spec = json!({"spec": {"storageClassName": class, "claimRef": reserved}});
                self.add_volume(&volume, 1 + b % 2, &spec);
            }
            3 => self.claims.delete(&format!("n/{claim}")),
            4 if b % 2 == 0 => self.volumes.delete(&volume),
            // An administrator offers a retained volume again.
            4 => {
                if let Some(volume) = self.volumes.objects.get(&volume)
                    && volume_phase(volume) == "Released"
                {
                    let mut next = (**volume).clone();
                    next.spec.as_mut().unwrap().claim_ref = None;
                    self.volumes.put(next);
                }
            }
            5 | 6 => {
                let past = self.claims.log.iter().rev().nth(a % 4);
                if let Some((_, Some(claim))) = past.cloned() {
                    self.provision(&claim);
                }
            }
            7 | 8 => self.clean_up(),
            9 => self.new_leader(a),
            10..18 => self.deliver(a % 2 == 0),
            18..29 => self.decide(a % 4),
            _ => self.write(a, b % 8 != 0),
        }
    }

    /// No claim has lost its volume, or shares it.
    fn assert_safe(&self) {
        for claim in self.claims.objects.values() {
            assert_ne!(claim_phase(claim), "Lost", "{claim:?}");
            if decide::is_completed(claim) {
                let volume = &self.volumes.objects[storage::volume_name(claim).unwrap()];
                assert_eq!(claim_uid(volume), claim.metadata.uid.as_deref());
                assert_eq!(volume_phase(volume), "Bound");
            }
        }
    }

    fn volume_of(&self, claim: &str) -> Option<&str> {
        let claim = &self.claims.objects[&format!("n/{claim}")];
        storage::volume_name(claim).filter(|_| claim_phase(claim) == "Bound")
    }

    fn notice(&self, key: &str) -> String {
        self.notices[key].join("\n")
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(23),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_volume_is_bound_twice_lost_or_leaked(
        actions in prop::collection::vec((0..40_u8, 0..64_usize, 0..64_usize), 0..400),
    ) {
        let mut world = World::new();
        for action in actions {
            world.act(action);
            world.assert_safe();
        }
        for _ in 0..6 {
            world.settle();
            for claim in world.claims.objects.clone().values() {
                world.provision(claim);
            }
            world.clean_up();
            world.assert_safe();
        }
        let (claims, volumes) = (&world.claims.objects, &world.volumes.objects);
        for (name, volume) in volumes {
            let bound = claims.values().any(|claim| shared::is_bound(claim, volume));
            let expected = match claim_uid(volume) {
                _ if bound => "Bound",
                None => "Available",
                Some(_) => "Released",
            };
            prop_assert_eq!(volume_phase(volume), expected, "{:?}", volume);
            prop_assert!(bound || !name.starts_with("pvc-"), "leaked: {:?}", volume);
        }
        for claim in claims.values().filter(|claim| claim_phase(claim) != "Bound") {
            let named = storage::volume_name(claim);
            prop_assert!(named.is_some() || storage::claim_class(claim) == Some(""));
            for (name, volume) in volumes {
                let fits = named.is_none_or(|it| it == name) && storage::is_candidate(volume, claim);
                prop_assert!(!fits, "{:?} waits beside {}", claim, name);
            }
        }
    }
}

#[test]
fn a_claim_gets_the_smallest_volume_that_fits_in_every_respect() {
    let mut world = World::new();
    let spec = |spec: Value| json!({"spec": spec});
    let many = spec(json!({"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}));
    let block = spec(json!({"volumeMode": "Block"}));
    let gold = spec(json!({"volumeAttributesClassName": "gold"}));
    let other = spec(json!({"storageClassName": "other"}));
    let labelled = json!({"metadata": {"labels": {"disk": "ssd"}}});
    for (name, size, extra) in [
        ("tiny", 1, &json!({})),
        ("small", 3, &json!({})),
        ("large", 5, &json!({})),
        ("many", 2, &many),
        ("block", 2, &block),
        ("gold", 2, &gold),
        ("other", 2, &other),
        ("ssd", 9, &labelled),
    ] {
        world.add_volume(name, size, extra);
    }
    let listed = json!({"key": "disk", "operator": "In", "values": ["hdd", "ssd"]});
    let selecting = spec(json!({"selector": {"matchExpressions": [listed]}}));
    for (index, (extra, expected)) in [
        (&selecting, Some("ssd")),
        (&selecting, None),
        (&json!({}), Some("small")),
        (&json!({}), Some("large")),
        (&json!({}), Some("many")),
        (&json!({}), None),
        (&block, Some("block")),
        (&gold, Some("gold")),
        (&other, Some("other")),
    ]
    .into_iter()
    .enumerate()
    {
        world.settle();
        world.add_claim(&index.to_string(), 2, extra);
        world.settle();
        assert_eq!(world.volume_of(&index.to_string()), expected, "{index}");
    }
}

#[test]
fn a_waiting_claim_says_why() {
    let mut world = World::new();
    let class = |name: &str| json!({"spec": {"storageClassName": name}});
    let naming = |name: &str| json!({"spec": {"volumeName": name}});
    world.add_class(
        "late",
        &json!({"volumeBindingMode": "WaitForFirstConsumer"}),
    );
    world.add_class("manual", &json!({"provisioner": storage::NO_PROVISIONER}));
    world.add_volume("unused", 5, &class("late"));
    world.add_volume("tiny", 1, &json!({}));
    let reserved = json!({"spec": {"claimRef": {"namespace": "n", "name": "x"}}});
    world.add_volume("taken", 5, &reserved);
    for (index, (extra, expected)) in [
        (class("late"), "WaitForFirstConsumer: waiting for first"),
        (class("dynamic"), "ExternalProvisioning: Waiting for a"),
        (class("manual"), "ProvisioningFailed: no volume plugin"),
        (class("absent"), "ProvisioningFailed: storageclass."),
        (class(""), "FailedBinding: no persistent volumes"),
        (naming("tiny"), "\"tiny\": requested PV is too small"),
        (naming("taken"), "already bound to a different claim"),
        (naming("absent"), "waiting for volume \"absent\""),
    ]
    .into_iter()
    .enumerate()
    {
        world.add_claim(&index.to_string(), 2, &extra);
        world.settle();
        let notice = world.notice(&format!("n/{index}"));
        assert!(notice.contains(expected), "{index}: {notice}");
    }
}

#[test]
fn a_default_class_reaches_waiting_claims_that_have_none() {
    let mut world = World::new();
    world.add_claim("unset", 1, &json!({}));
    world.add_claim("empty", 1, &json!({"spec": {"storageClassName": ""}}));
    world.settle();
    let default = json!({"metadata": {"annotations": {storage::IS_DEFAULT_CLASS: "true"}}});
    world.add_class("standard", &default);
    world.settle();
    let claims = world.claims.objects.values();
    let classes: Vec<_> = claims.map(|claim| storage::claim_class(claim)).collect();
    assert_eq!(classes, [Some(""), Some("standard")]);
}

#[test]
fn a_volume_without_a_provisioner_fails_instead_of_being_deleted() {
    let provisioned = json!({"annotations": {PROVISIONED_BY: "example.com"}});
    for (policy, metadata, expected) in [
        ("Retain", &json!({}), "Released"),
        ("Delete", &provisioned, "Released"),
        ("Delete", &json!({}), "Failed"),
        ("Recycle", &json!({}), "Failed"),
    ] {
        let mut world = World::new();
        let spec = json!({"persistentVolumeReclaimPolicy": policy, "hostPath": {"path": "/d"}});
        world.add_volume("v", 1, &json!({"metadata": metadata, "spec": spec}));
        world.add_claim("c", 1, &json!({}));
        world.settle();
        world.claims.delete("n/c");
        world.clean_up();
        world.add_claim("c", 1, &json!({}));
        world.settle();
        assert_eq!(volume_phase(&world.volumes.objects["v"]), expected);
        assert_eq!(world.volume_of("c"), None, "another claim of that name");
    }
}

#[test]
fn a_claim_is_lost_with_its_volume_and_recovers_with_a_new_one() {
    let mut world = World::new();
    world.add_volume("v", 1, &json!({"metadata": {"finalizers": []}}));
    world.add_claim("c", 1, &json!({}));
    world.settle();
    world.volumes.delete("v");
    world.settle();
    assert_eq!(claim_phase(&world.claims.objects["n/c"]), "Lost");
    assert!(world.notice("n/c").starts_with("ClaimLost"));
    world.add_claim("other", 1, &json!({}));
    world.add_volume("v", 1, &json!({}));
    world.settle();
    assert_eq!(world.volume_of("c"), Some("v"));
    assert_eq!(world.volume_of("other"), None);
}

#[test]
fn a_volume_that_is_deleted_in_mid_binding_is_either_bound_or_gone() {
    for (writes, expected) in [(1, None), (2, Some("v"))] {
        let mut world = World::new();
        world.add_volume("v", 1, &json!({}));
        world.settle();
        world.add_claim("c", 1, &json!({}));
        world.deliver(true);
        for _ in 0..writes {
            world.decide(0);
            world.write(0, true);
        }
        world.volumes.delete("v");
        world.settle();
        world.clean_up();
        world.settle();
        assert_eq!(world.volume_of("c"), expected);
        assert_eq!(world.volumes.objects.contains_key("v"), expected.is_some());
    }
}

#[test]
fn an_event_concerns_the_same_few_keys_however_many_objects_wait() {
    for (claims_first, selectors) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut world = World::new();
        for claims in [claims_first, !claims_first] {
            for index in 0..200 {
                let (name, labels) = (
                    index.to_string(),
                    json!({"a": "b", "id": format!("{index}")}),
                );
                if claims {
                    let selector = selectors.then(|| json!({"matchLabels": labels}));
                    world.add_claim(&name, 1, &json!({"spec": {"selector": selector}}));
                } else {
                    let available = json!({"phase": "Available"});
                    let extra = json!({"metadata": {"labels": labels}, "status": available});
                    world.add_volume(&name, 1, &extra);
                }
                world.deliver(claims);
                assert!(world.queue.len() <= 2, "{:?}", world.queue);
                world.settle();
            }
        }
        assert_eq!(world.writes, 200 * 4);
    }
}
