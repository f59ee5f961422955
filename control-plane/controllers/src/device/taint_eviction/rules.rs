//! DeviceTaintRules: which claims their taints end, and their condition `EvictionInProgress`.
//!
//! Watches: DeviceTaintRules and ResourceClaims. Changes: the rules' status. A rule applies to the device names in an
//! allocation, so it also evicts from a device that is no longer published.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use parking_lot::Mutex;
use pintle_client::{Client, Informer, InformerEvent, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{selects_device, selects_pool};

use super::{CLAIMS_BY_POOL, NAME, deadline, pool_key, pools_of, results};
use crate::device::LazyQueue;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::{objects, pods};

const CONDITION: &str = "EvictionInProgress";
/// The rules with the effect `NoExecute`, by the pool that they name, or by `""`.
const EVICTING_BY_POOL: &str = "evicting-pool";
/// The evictions and changes of claims within this time share one status update.
const STATUS_DELAY: Duration = Duration::from_secs(1);

/// The controller. Its keys are rules.
pub(super) struct Rules {
    client: Client,
    taints: Informer<DeviceTaintRule>,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    pods: Informer<PodView>,
    /// By the rule's UID.
    evictions: Mutex<HashMap<String, Evictions>>,
    queue: LazyQueue,
    /// The claims whose pods may have to be evicted.
    affected: LazyQueue,
}

/// The pods that this leader has evicted for one rule.
#[derive(Default)]
struct Evictions {
    count: usize,
    /// The keys of those that the cache may still hold, by UID.
    cached: HashMap<String, String>,
}

fn evicting_pool_of(rule: &DeviceTaintRule) -> Vec<String> {
    let selector = rule.spec.device_selector.iter();
    let evicting = selector.filter(|_| rule.spec.taint.effect == "NoExecute");
    evicting
        .map(|selector| selector.pool.clone().unwrap_or_default())
        .collect()
}

fn selects(rule: &DeviceTaintRule, result: &DeviceRequestAllocationResult) -> bool {
    selects_device(rule, &result.driver, &result.pool, &result.device)
}

/// `1 pod` or `2 pods`.
fn counted(count: usize, one: &str, several: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { several })
}

impl Rules {
    /// Adds to `affected` each claim that a rule with the effect `NoExecute` selects.
    pub(super) fn start(host: &mut Host, affected: LazyQueue) -> Arc<Self> {
        let client = host.client(NAME);
        let this = Arc::new(Self {
            taints: client.informer(),
            claims: client.informer(),
            slices: client.informer(),
            pods: client.informer(),
            evictions: Mutex::default(),
            queue: LazyQueue::new(),
            affected,
            client,
        });
        this.taints.add_index(EVICTING_BY_POOL, evicting_pool_of);
        host.route(&this.taints, &this, Self::rule_changed);
        host.route(&this.claims, &this, |this, event| {
            let (old, new) = objects::sides(event);
            for claim in old.into_iter().chain(new) {
                for (rule, _) in this.deadlines(claim) {
                    this.affected.add(object_key(&claim.metadata));
                    this.report_soon(&rule);
                }
            }
        });
        let ready = synced(&[&this.taints, &this.claims, &this.slices, &this.pods]);
        host.work_once_needed(&this, &this.queue.keys, 2, this.queue.used.clone(), ready);
        this
    }

    fn rule_changed(&self, event: &InformerEvent<DeviceTaintRule>) {
        let (old, new) = objects::sides(event);
        if let Some(old) = old
            && new.is_none_or(|new| new.metadata.uid != old.metadata.uid)
        {
            self.evictions.lock().remove(old.uid());
        }
        let Some(rule) = new else { return };
        let [before, after] =
            [old, new].map(|rule| rule.map(|rule| (&rule.metadata.uid, rule.metadata.generation)));
        if before == after {
            return;
        }
        self.queue.add(object_key(&rule.metadata));
        if rule.spec.taint.effect == "NoExecute" {
            for claim in self.claims_of(rule) {
                self.affected.add(object_key(&claim.metadata));
            }
        }
    }

    fn report_soon(&self, rule: &DeviceTaintRule) {
        self.queue
            .keys
            .add_after(object_key(&rule.metadata), STATUS_DELAY);
    }

    /// The rules that end a claim's allocation, with the time. A rule is listed for each device.
    pub(super) fn deadlines(
        &self,
        claim: &ResourceClaim,
    ) -> Vec<(Arc<DeviceTaintRule>, Timestamp)> {
        let mut deadlines = Vec::new();
        for result in results(claim) {
            let rules =
                [&*result.pool, ""].map(|pool| self.taints.by_index(EVICTING_BY_POOL, pool));
            for rule in rules
                .into_iter()
                .flatten()
                .filter(|rule| selects(rule, result))
            {
                deadlines.extend(deadline(result, &rule.spec.taint).map(|due| (rule, due)));
            }
        }
        deadlines
    }

    /// Counts a deleted pod, once.
    pub(super) fn evicted(&self, rule: &DeviceTaintRule, pod: &PodView) {
        let mut all = self.evictions.lock();
        let own = all.entry(rule.uid().to_owned()).or_default();
        let uid = pod.uid().to_owned();
        own.count += usize::from(own.cached.insert(uid, object_key(&pod.metadata)).is_none());
        drop(all);
        self.report_soon(rule);
    }

    /// The claims that hold a device of a rule.
    fn claims_of(&self, rule: &DeviceTaintRule) -> Vec<Arc<ResourceClaim>> {
        let Some(selector) = &rule.spec.device_selector else {
            return Vec::new();
        };
        let mut claims = if let (Some(driver), Some(pool)) = (&selector.driver, &selector.pool) {
            self.claims.add_index(CLAIMS_BY_POOL, pools_of);
            self.claims
                .by_index(CLAIMS_BY_POOL, &pool_key(driver, pool))
        } else {
            self.claims.list()
        };
        claims.retain(|claim| results(claim).any(|result| selects(rule, result)));
        claims
    }

    fn pod(&self, key: &str, uid: &str) -> Option<Arc<PodView>> {
        self.pods.get(key).filter(|pod| pod.uid() == uid)
    }

    /// The number of pods that a rule has yet to evict if its effect is `NoExecute`, and their namespaces in words.
    fn pending(&self, rule: &DeviceTaintRule, claims: &[Arc<ResourceClaim>]) -> (usize, String) {
        let taint = DeviceTaint {
            effect: "NoExecute".to_owned(),
            ..rule.spec.taint.clone()
        };
        let mut pending = HashMap::new();
        for claim in claims {
            if !results(claim)
                .any(|result| selects(rule, result) && deadline(result, &taint).is_some())
            {
                continue;
            }
            for consumer in claim
                .status
                .iter()
                .flat_map(|status| &status.reserved_for)
                .flatten()
            {
                let pod = self.pod(
                    &objects::sibling(&claim.metadata, &consumer.name),
                    &consumer.uid,
                );
                if pod.is_some_and(|pod| pods::is_active(&pod)) {
                    pending.insert(&consumer.uid, claim.namespace());
                }
            }
        }
        if let Some(evicted) = self.evictions.lock().get(rule.uid()) {
            pending.retain(|uid, _| !evicted.cached.contains_key(*uid));
        }
        let namespaces = pending.values().collect::<HashSet<_>>().len();
        (
            pending.len(),
            counted(namespaces, "namespace", "different namespaces"),
        )
    }

    /// The number of a rule's devices in the newest generation of each pool.
    fn published(&self, rule: &DeviceTaintRule) -> usize {
        let slices = self.slices.list();
        let specs = slices.iter().map(|slice| &slice.spec);
        let mut pools = HashMap::new();
        for spec in specs.filter(|spec| selects_pool(rule, &spec.driver, &spec.pool.name)) {
            let (driver, pool, generation) = (&spec.driver, &spec.pool.name, spec.pool.generation);
            let newest = pools.entry((driver, pool)).or_insert((generation, 0));
            *newest = (generation, 0).max(*newest);
            if newest.0 == generation {
                let devices = spec.devices.iter().flatten();
                newest.1 += devices
                    .filter(|device| selects_device(rule, driver, pool, &device.name))
                    .count();
            }
        }
        pools.values().map(|(_, count)| count).sum()
    }

    /// What a rule with the effect `None` would do with `NoExecute`.
    fn preview(&self, rule: &DeviceTaintRule) -> String {
        let claims = self.claims_of(rule);
        let allocated = claims.iter().flat_map(|claim| results(claim));
        let allocated = allocated.filter(|result| selects(rule, result)).count();
        let (pending, namespaces) = self.pending(rule, &claims);
        format!(
            "{} selected. {} selected. {} would be evicted in {namespaces} if the effect was NoExecute. \
             This information will not be updated again. Recreate the DeviceTaintRule to trigger an update.",
            counted(
                self.published(rule),
                "published device",
                "published devices"
            ),
            counted(allocated, "allocated device", "allocated devices"),
            counted(pending, "pod", "pods"),
        )
    }

    /// The reasons and messages are Kubernetes'.
    fn condition(&self, rule: &DeviceTaintRule) -> Condition {
        let evicted = self.evictions.lock().get_mut(rule.uid()).map_or(0, |own| {
            own.cached.retain(|uid, key| self.pod(key, uid).is_some());
            own.count
        });
        let (status, reason, first) = match &*rule.spec.taint.effect {
            "NoExecute" => match self.pending(rule, &self.claims_of(rule)) {
                (0, _) if evicted == 0 => ("False", "NotStarted", None),
                (0, _) => ("False", "Completed", None),
                (pending, namespaces) => {
                    let subject = counted(pending, "pod needs", "pods need");
                    let message = format!("{subject} to be evicted in {namespaces}.");
                    ("True", "PodsPendingEviction", Some(message))
                }
            },
            "None" => ("False", "NoEffect", Some(self.preview(rule))),
            _ => {
                let message = "Eviction only happens for the NoExecute effect.";
                ("False", "OtherEffect", Some(message.to_owned()))
            }
        };
        let second = (evicted > 0).then(|| {
            format!(
                "{} evicted since starting the controller.",
                counted(evicted, "pod", "pods")
            )
        });
        Condition {
            type_: CONDITION.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: first
                .into_iter()
                .chain(second)
                .collect::<Vec<_>>()
                .join(" "),
            observed_generation: rule.metadata.generation,
            last_transition_time: Time(self.client.now()),
        }
    }
}

impl Reconcile for Rules {
    const NAME: &'static str = "device-taint-rule";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(rule) = self.taints.get(key) else {
            return Ok(());
        };
        let old = rule
            .status
            .clone()
            .unwrap_or_default()
            .conditions
            .unwrap_or_default();
        let is_reported = old.iter().any(|condition| {
            condition.type_ == CONDITION
                && condition.observed_generation == rule.metadata.generation
        });
        if is_reported && rule.spec.taint.effect != "NoExecute" {
            return Ok(());
        }
        let new = objects::with_condition(old.clone(), self.condition(&rule));
        if new == old {
            return Ok(());
        }
        let mut rule = DeviceTaintRule::clone(&rule);
        rule.status.get_or_insert_default().conditions = Some(new);
        match self.client.update_status(&rule).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
