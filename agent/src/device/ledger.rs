//! Which container has which device, and the choice of devices for a pod. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{Quantity, resource_list};
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use super::DeviceSet;
use super::edits::Edits;

/// The devices of one resource that a container has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Grant {
    pub(super) container: String,
    pub(super) resource: String,
    pub(super) devices: DeviceSet,
    /// The plugin's option, for container starts while the plugin is away.
    pub(super) pre_start_required: bool,
    pub(super) edits: Edits,
}

/// The grants by pod UID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger(BTreeMap<String, Vec<Grant>>);

impl Ledger {
    pub(super) fn pods(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    pub(super) fn of(&self, uid: &str) -> &[Grant] {
        self.0.get(uid).map_or(&[], Vec::as_slice)
    }

    pub(super) fn add(&mut self, uid: &str, grants: Vec<Grant>) {
        self.0.entry(uid.to_owned()).or_default().extend(grants);
    }

    /// Returns whether the pod had devices.
    pub(super) fn release(&mut self, uid: &str) -> bool {
        self.0.remove(uid).is_some()
    }

    /// A picker of the `healthy` devices that none of the pods has for which `counts` holds.
    pub(super) fn picker(
        &self,
        resource: &str,
        healthy: &DeviceSet,
        counts: impl Fn(&str) -> bool,
    ) -> Picker {
        let mut free: BTreeSet<String> = healthy.keys().cloned().collect_tree();
        let pods = self.0.iter().filter(|(uid, _)| counts(uid));
        let grants = pods.flat_map(|(_, grants)| grants);
        for grant in grants.filter(|grant| grant.resource == resource) {
            for id in grant.devices.keys() {
                free.remove(id);
            }
        }
        let reusable = BTreeSet::new();
        Picker { free, reusable }
    }
}

/// A container's limit of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) container: String,
    pub(super) count: usize,
    /// An init container that is no sidecar: it has ended when the next container starts.
    pub(super) is_transient: bool,
}

/// A pod's requests by extended resource, in the order in which its containers start. Without those that a claim serves.
pub(super) fn requests(pod: &Pod) -> BTreeMap<String, Vec<Request>> {
    let mut requests: BTreeMap<String, Vec<Request>> = BTreeMap::new();
    let init = pod.init_containers().iter();
    let init = init.map(|it| (it, !it.is_sidecar()));
    let regular = pod.app_containers().iter();
    for (container, is_transient) in init.chain(regular.map(|it| (it, false))) {
        let limits = container
            .resources
            .iter()
            .flat_map(|it| &it.limits)
            .flatten();
        for (name, limit) in limits.filter(|(name, _)| !resource_list::is_native(name)) {
            let count = Quantity::parse(&limit.0).map_or(0, |it| it.value());
            if let Ok(count @ 1..) = usize::try_from(count) {
                requests.entry(name.clone()).or_default().push(Request {
                    container: container.name.clone(),
                    count,
                    is_transient,
                });
            }
        }
    }
    requests.retain(|name, _| !pintle_kube_types::device_claims::serves(pod, name));
    requests
}

/// A request that exceeds the free devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    pub(super) requested: usize,
    pub(super) available: usize,
}

/// Chooses the devices of one resource for the containers of one pod, in their order.
#[derive(Clone, Debug)]
pub(super) struct Picker {
    free: BTreeSet<String>,
    /// Those of earlier init containers.
    reusable: BTreeSet<String>,
}

impl Picker {
    /// Whether all requests can be met. That does not depend on preferences.
    pub(super) fn check(&self, requests: &[Request]) -> Result<(), Shortage> {
        let mut trial = self.clone();
        requests
            .iter()
            .try_for_each(|it| trial.pick(it, &[]).map(drop))
    }

    /// The available and the required devices for `GetPreferredAllocation`; `None` if reuse suffices.
    pub(super) fn offer(&self, request: &Request) -> Option<(Vec<String>, Vec<String>)> {
        (request.count > self.reusable.len()).then(|| {
            let available = self.free.union(&self.reusable).cloned().collect();
            (available, self.reusable.iter().cloned().collect())
        })
    }

    /// Takes reusable devices first, then the `preferred` ones that are free, then any.
    pub(super) fn pick(
        &mut self,
        request: &Request,
        preferred: &[String],
    ) -> Result<BTreeSet<String>, Shortage> {
        let mut picked: BTreeSet<String> = self
            .reusable
            .iter()
            .take(request.count)
            .cloned()
            .collect_tree();
        let (requested, available) = (request.count - picked.len(), self.free.len());
        if requested > available {
            return Err(Shortage {
                requested,
                available,
            });
        }
        let mut preferred = preferred.iter();
        for _ in 0..requested {
            let id = preferred.find_map(|id| self.free.take(id));
            picked.extend(id.or_else(|| self.free.pop_first()));
        }
        if request.is_transient {
            self.reusable.extend(picked.iter().cloned());
        } else {
            self.reusable.retain(|id| !picked.contains(id));
        }
        Ok(picked)
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_codec::Codec;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    const GPU: &str = "example.com/gpu";

    fn container(index: usize, count: usize, is_sidecar: bool) -> Value {
        let limits = json!({GPU: count.to_string(), "cpu": "1"});
        let policy = is_sidecar.then_some("Always");
        json!({"name": index.to_string(), "restartPolicy": policy, "resources": {"limits": limits}})
    }

    /// Init containers as count and whether each is a sidecar, and the counts of regular ones.
    fn spec(init: &[(usize, bool)], regular: &[usize]) -> Value {
        let containers = regular.iter().zip(init.len()..);
        let containers: Vec<Value> = containers
            .map(|(count, index)| container(index, *count, false))
            .collect();
        let init = init.iter().enumerate();
        let init: Vec<Value> = init
            .map(|(index, it)| container(index, it.0, it.1))
            .collect();
        json!({"initContainers": init, "containers": containers})
    }

    fn requests_of(spec: &Value) -> Vec<Request> {
        let pod = Pod::from_json_value(&json!({"metadata": {}, "spec": spec})).unwrap();
        let mut all = requests(&pod);
        assert!(!all.contains_key("cpu"));
        all.remove(GPU).unwrap_or_default()
    }

    fn ids(text: &str) -> Vec<String> {
        text.chars().map(String::from).collect()
    }

    fn device_set(ids: impl IntoIterator<Item = String>) -> DeviceSet {
        ids.into_iter().map(|id| (id, Vec::new())).collect()
    }

    #[test]
    fn reuse_comes_before_the_preference_of_the_plugin() {
        let requests = requests_of(&spec(&[(1, false)], &[3, 0, 2]));
        let mut picker = Ledger::default().picker(GPU, &device_set(ids("abcd")), |_| true);
        let shortage = Shortage {
            requested: 2,
            available: 1,
        };
        assert_eq!(picker.check(&requests), Err(shortage));
        let first = picker.pick(&requests[0], &ids("xc")).unwrap();
        assert_eq!(Vec::from_iter(first), ids("c"));
        assert_eq!(picker.offer(&requests[0]), None);
        assert_eq!(picker.offer(&requests[1]), Some((ids("abcd"), ids("c"))));
        let second = picker.pick(&requests[1], &ids("cdd")).unwrap();
        assert_eq!(Vec::from_iter(second), ids("acd"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// The oracle of what a pod needs is the scheduler's arithmetic.
        #[test]
        fn a_device_has_one_user_at_a_time(steps in prop::collection::vec((
            0..4u8,
            prop::collection::vec((0..4usize, any::<bool>()), 0..4),
            prop::collection::vec(0..3usize, 1..3),
            prop::collection::vec(0..10u8, 0..6),
            any::<u8>(),
        ), 1..20)) {
            let mut ledger = Ledger::default();
            let mut owners: BTreeMap<String, String> = BTreeMap::new();
            for (pod, init, regular, preferred, unhealthy) in steps {
                let uid = pod.to_string();
                if ledger.release(&uid) {
                    owners.retain(|_, owner| *owner != uid);
                    continue;
                }
                let healthy = (0..8).filter(|bit| unhealthy & (unhealthy >> 3) & (1 << bit) == 0);
                let healthy = device_set(healthy.map(|bit: u8| bit.to_string()));
                let preferred: Vec<String> = preferred.iter().map(u8::to_string).collect();
                let spec = spec(&init, &regular);
                let needed = resource_list::pod_total(&spec, "limits")[GPU].value();
                let needed = usize::try_from(needed).unwrap();
                let free = healthy.keys().filter(|id| !owners.contains_key(*id)).count();
                let (requests, mut picker) = (requests_of(&spec), ledger.picker(GPU, &healthy, |_| true));
                prop_assert_eq!(picker.check(&requests).is_ok(), needed <= free);
                if needed > free {
                    continue;
                }
                let (mut running, before) = (BTreeSet::new(), owners.len());
                for request in requests {
                    let picked = picker.pick(&request, &preferred).unwrap();
                    prop_assert_eq!(picked.len(), request.count);
                    prop_assert!(picked.is_disjoint(&running));
                    for id in &picked {
                        prop_assert!(healthy.contains_key(id));
                        prop_assert_eq!(&*owners.entry(id.clone()).or_insert(uid.clone()), &uid);
                    }
                    if !request.is_transient {
                        running.extend(picked.clone());
                    }
                    let (resource, devices) = (GPU.to_owned(), device_set(picked));
                    ledger.add(&uid, vec![Grant { resource, devices, ..Grant::default() }]);
                }
                prop_assert_eq!(owners.len() - before, needed);
            }
        }
    }
}
