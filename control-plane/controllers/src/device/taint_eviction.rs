//! Evicts the pods of a ResourceClaim that has a device with a `NoExecute` taint, at once or when its toleration ends.
//!
//! Watches: ResourceSlices, DeviceTaintRules ([`rules`]) and ResourceClaims. Changes: deletes Pods, after setting
//! `DisruptionTarget`. Who reacts next: the pods' nodes and controllers.
//!
//! A toleration runs from the taint's `timeAdded`, so a change of leader does not restart it.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice,
};
use pintle_client::{Client, EventRecorder, Informer, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::tolerates;
use pintle_util::sort::Order as _;

use self::rules::Rules;
use super::LazyQueue;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::{objects, pods};

mod rules;

const NAME: &str = "device-taint-eviction-controller";
/// Indexes by [`pool_key`]: of claims, of slices, and of the slices that have a `NoExecute` taint.
const CLAIMS_BY_POOL: &str = "allocated-pool";
const BY_POOL: &str = "pool";
const TAINTED_BY_POOL: &str = "tainted-pool";
/// The wait for a pod in `reservedFor` to be bound.
const BINDING_RECHECK: Duration = Duration::from_secs(1);
/// The longest timer: `tolerationSeconds` has no limit, and the clock can be set.
const MAX_DELAY: Duration = Duration::from_mins(1);
const WORKERS: usize = 8;

/// The controller. Its keys are claims.
pub(super) struct DeviceTaints {
    client: Client,
    pods: Informer<PodView>,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    rules: Arc<Rules>,
    recorder: EventRecorder,
    clock: Clock,
    queue: LazyQueue,
}

fn pool_key(driver: &str, pool: &str) -> String {
    format!("{driver}/{pool}")
}

fn pool_of(slice: &ResourceSlice) -> Vec<String> {
    vec![pool_key(&slice.spec.driver, &slice.spec.pool.name)]
}

fn tainted_pool_of(slice: &ResourceSlice) -> Vec<String> {
    let devices = slice.spec.devices.iter().flatten();
    let mut taints = devices.flat_map(|it| it.taints.iter().flatten());
    if taints.any(|it| it.effect == "NoExecute") {
        pool_of(slice)
    } else {
        Vec::new()
    }
}

fn results(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let allocation = claim.status.as_ref().and_then(|it| it.allocation.as_ref());
    let devices = allocation.and_then(|it| it.devices.as_ref());
    devices.into_iter().flat_map(|it| &it.results).flatten()
}

fn pools_of(claim: &ResourceClaim) -> Vec<String> {
    let mut pools: Vec<_> = results(claim)
        .map(|it| pool_key(&it.driver, &it.pool))
        .collect();
    pools.order();
    pools.dedup();
    pools
}

/// When a taint ends an allocation; `None` for never. As in Kubernetes, a toleration without a limit outweighs the
/// others, and otherwise the shortest counts.
fn deadline(result: &DeviceRequestAllocationResult, taint: &DeviceTaint) -> Option<Timestamp> {
    (taint.effect == "NoExecute").then_some(())?;
    let tolerations = result.tolerations.iter().flatten();
    let limits = tolerations.filter(|it| tolerates(it, taint));
    let limits: Vec<_> = limits
        .map(|it| it.toleration_seconds)
        .collect::<Option<_>>()?;
    let Some(seconds) = limits.into_iter().min() else {
        return Some(Timestamp::MIN);
    };
    let added = taint.time_added.as_ref().map_or(Timestamp::MIN, |it| it.0);
    added
        .checked_add(SignedDuration::from_secs(seconds.max(0)))
        .ok()
}

/// When a pod on `node` must give up a device, by the slices of its pool. A node can publish under any pool's name, so
/// the slices of other nodes do not count.
fn eviction_time(
    result: &DeviceRequestAllocationResult,
    slices: &[Arc<ResourceSlice>],
    node: &str,
) -> Option<Timestamp> {
    let specs = slices.iter().map(|it| &it.spec);
    let specs = specs.filter(|it| it.node_name.as_deref().is_none_or(|it| it == node));
    let newest = specs.clone().map(|it| it.pool.generation).max()?;
    let current = specs.filter(|it| it.pool.generation == newest);
    let devices = current.flat_map(|it| it.devices.iter().flatten());
    let own = devices.filter(|it| it.name == result.device);
    let taints = own.flat_map(|it| it.taints.iter().flatten());
    taints.filter_map(|it| deadline(result, it)).min()
}

impl DeviceTaints {
    pub(super) fn start(host: &mut Host) {
        let client = host.client(NAME);
        let queue = LazyQueue::new();
        let this = Arc::new(Self {
            rules: Rules::start(host, queue.clone()),
            pods: client.informer(),
            claims: client.informer(),
            slices: client.informer(),
            recorder: host.recorder(NAME, NAME),
            clock: host.clock(),
            queue,
            client,
        });
        this.slices.add_index(TAINTED_BY_POOL, tainted_pool_of);
        host.route(&this.slices, &this, |this, event| {
            // The deletion of a newer generation can bring back the taints of an older one.
            let (old, new) = objects::sides(event);
            let pools = new.or(old).map_or_default(pool_of);
            for pool in pools.iter().filter(|it| this.is_tainted(it)) {
                this.claims.add_index(CLAIMS_BY_POOL, pools_of);
                for claim in this.claims.by_index(CLAIMS_BY_POOL, pool) {
                    this.queue.add(object_key(&claim.metadata));
                }
            }
        });
        host.route(&this.claims, &this, |this, event| {
            if let (_, Some(claim)) = objects::sides(event)
                && pools_of(claim).iter().any(|it| this.is_tainted(it))
            {
                this.queue.add(object_key(&claim.metadata));
            }
        });
        let (ready, slices) = (LazyQueue::ready(host), this.slices.clone());
        let needed = this.queue.used.clone();
        host.work_once_needed(&this, &this.queue.keys, WORKERS, needed, async move {
            ready.await;
            slices.synced().await;
            slices.add_index(BY_POOL, pool_of);
        });
    }

    fn is_tainted(&self, pool: &str) -> bool {
        self.slices.count_by_index(TAINTED_BY_POOL, pool) > 0
    }
}

impl Reconcile for DeviceTaints {
    const NAME: &'static str = "device-taint-eviction";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(claim) = self.claims.get(key) else {
            return Ok(());
        };
        let tainted: Vec<_> = results(&claim)
            .map(|it| (it, pool_key(&it.driver, &it.pool)))
            .filter(|(_, pool)| self.is_tainted(pool))
            .map(|(it, pool)| (it, self.slices.by_index(BY_POOL, &pool)))
            .collect();
        let reserved = claim
            .status
            .as_ref()
            .and_then(|it| it.reserved_for.as_deref());
        let by_rules = self.rules.deadlines(&claim);
        let is_affected = !tainted.is_empty() || !by_rules.is_empty();
        let reserved = reserved.filter(|_| is_affected).unwrap_or_default();
        let (mut next, mut outcome) = (None, Ok(()));
        for consumer in reserved.iter().filter(|it| it.resource == "pods") {
            let pod = self
                .pods
                .get(&objects::sibling(&claim.metadata, &consumer.name));
            let pod = pod.filter(|it| it.uid() == consumer.uid);
            let wait = match pod.as_deref().map(|it| (it, pods::node_name(it))) {
                Some((pod, _)) if !pods::is_active(pod) => continue,
                None | Some((_, None)) => BINDING_RECHECK,
                Some((pod, Some(node))) => {
                    let times = tainted
                        .iter()
                        .filter_map(|it| eviction_time(it.0, &it.1, node));
                    let times = times.chain(by_rules.iter().map(|(_, due)| *due));
                    let Some(due) = times.min() else { continue };
                    let left = due.duration_since(self.clock.now());
                    if !left.is_positive() {
                        let (reason, message) =
                            ("DeviceTaintManagerEviction", "Marking for deletion");
                        (self.recorder).record(objects::reference(pod), "Normal", reason, message);
                        let cause = (
                            "DeletionByDeviceTaintManager",
                            "Device Taint manager: deleting due to NoExecute taint",
                        );
                        match pods::disrupt(&self.client, pod, cause, self.clock.now()).await {
                            Err(error) if !error.is_not_found() && !error.is_conflict() => {
                                outcome = Err(error.into());
                            }
                            Err(_) => {}
                            Ok(()) => {
                                for (rule, _) in &by_rules {
                                    self.rules.evicted(rule, pod);
                                }
                            }
                        }
                        continue;
                    }
                    left.unsigned_abs()
                }
            };
            next = Some(wait.min(next.unwrap_or(MAX_DELAY)));
        }
        if let Some(delay) = next {
            self.queue.keys.add_after(key.to_owned(), delay);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Its device has had a taint with this effect since second 100.
    fn slice(node: &str, generation: i64, effect: &str) -> Arc<ResourceSlice> {
        let taint = json!({"key": "k", "value": "v", "effect": effect, "timeAdded": "1970-01-01T00:01:40Z"});
        let pool = json!({"name": "p", "generation": generation, "resourceSliceCount": 1});
        let spec = json!({"driver": "d", "nodeName": node, "pool": pool, "devices": [{"name": "a", "taints": [taint]}]});
        Arc::new(serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap())
    }

    fn second(tolerations: &Value, slices: &[Arc<ResourceSlice>]) -> Option<i64> {
        let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "a", "tolerations": tolerations});
        let time = eviction_time(&serde_json::from_value(result).unwrap(), slices, "n");
        time.map(|it| it.as_second().max(0))
    }

    #[test]
    fn a_toleration_runs_from_the_time_of_the_taint() {
        let lasting = |seconds: i64| json!({"operator": "Exists", "tolerationSeconds": seconds});
        for (tolerations, expected) in [
            (json!([]), Some(0)),
            (json!([{"key": "k", "value": "other"}]), Some(0)),
            (
                json!([{"operator": "Exists", "effect": "NoSchedule"}]),
                Some(0),
            ),
            (json!([{"key": "k", "value": "v"}, lasting(5)]), None),
            (json!([lasting(30), lasting(5)]), Some(105)),
            (json!([lasting(-5)]), Some(100)),
            (json!([lasting(i64::MAX)]), None),
        ] {
            let found = second(&tolerations, &[slice("n", 1, "NoExecute")]);
            assert_eq!(found, expected, "{tolerations}");
        }
    }

    #[test]
    fn only_the_newest_slices_of_the_pods_own_node_evict_it() {
        let with = |other| second(&json!([]), &[slice("n", 1, "NoExecute"), other]);
        assert_eq!(with(slice("n", 2, "NoSchedule")), None);
        assert_eq!(with(slice("other", 2, "None")), Some(0));
        let forged = [slice("n", 1, "None"), slice("other", 2, "NoExecute")];
        assert_eq!(second(&json!([]), &forged), None);
    }
}
