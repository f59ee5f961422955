//! What a pod asks for and what a node offers, as numbers. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource;
use pintle_client::PodView;
use pintle_client::pod::{ContainerStatusView, ContainerView, StatusView};
use pintle_kube_types::Quantity;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::resource_list::{Amount, peak};
use pintle_util::sort::CollectTree as _;

/// Counted for scoring when a container asks for no CPU, so that such pods spread too.
const DEFAULT_MILLI_CPU: i64 = 100;
/// The same for memory.
const DEFAULT_MEMORY: i64 = 200 * 1024 * 1024;

/// No node offers this much of a resource. Larger requests count as this, which keeps sums exact.
pub(crate) const UNATTAINABLE: i64 = 1 << 52;

/// Amounts of resources. CPU in thousandths, all else in units.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Resources {
    pub(crate) milli_cpu: i64,
    pub(crate) memory: i64,
    pub(crate) ephemeral: i64,
    /// Extended resources and huge pages.
    pub(crate) scalar: BTreeMap<String, i64>,
}

type Quantities = BTreeMap<String, resource::Quantity>;

fn parsed(quantity: &resource::Quantity) -> Quantity {
    // The API lets no other quantities in.
    Quantity::parse(&quantity.0).unwrap_or_default()
}

impl Resources {
    /// From a list as objects carry it; `pods` is not a resource here.
    pub(crate) fn from_list(list: Option<&Quantities>) -> Self {
        let mut resources = Self::default();
        for (name, quantity) in list.into_iter().flatten() {
            let quantity = parsed(quantity);
            match name.as_str() {
                "cpu" => resources.milli_cpu = quantity.milli_value(),
                "memory" => resources.memory = quantity.value(),
                "ephemeral-storage" => resources.ephemeral = quantity.value(),
                "pods" => {}
                _ => {
                    resources.scalar.insert(name.clone(), quantity.value());
                }
            }
        }
        resources
    }

    /// The number of pods a node's list allows.
    pub(crate) fn pods_of(list: Option<&Quantities>) -> i64 {
        list.and_then(|list| list.get("pods"))
            .map_or(0, |quantity| parsed(quantity).value())
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.milli_cpu = self.milli_cpu.saturating_add(other.milli_cpu);
        self.memory = self.memory.saturating_add(other.memory);
        self.ephemeral = self.ephemeral.saturating_add(other.ephemeral);
        for (name, amount) in &other.scalar {
            let sum = self.scalar.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        self.milli_cpu = self.milli_cpu.saturating_sub(other.milli_cpu);
        self.memory = self.memory.saturating_sub(other.memory);
        self.ephemeral = self.ephemeral.saturating_sub(other.ephemeral);
        for (name, amount) in &other.scalar {
            let sum = self.scalar.entry(name.clone()).or_default();
            *sum = sum.saturating_sub(*amount);
        }
    }

    /// Keeps each amount between zero and `limit`.
    pub(crate) fn capped(mut self, limit: i64) -> Self {
        let fixed = [&mut self.milli_cpu, &mut self.memory, &mut self.ephemeral];
        for amount in fixed.into_iter().chain(self.scalar.values_mut()) {
            *amount = (*amount).clamp(0, limit);
        }
        self
    }

    pub(crate) fn is_zero(&self) -> bool {
        self.milli_cpu == 0
            && self.memory == 0
            && self.ephemeral == 0
            && self.scalar.values().all(|amount| *amount == 0)
    }
}

impl Amount for Resources {
    fn add(&mut self, other: &Self) {
        Resources::add(self, other);
    }

    fn add_shared(&mut self, other: &Self) {
        let shared = self
            .scalar
            .keys()
            .filter_map(|name| Some((name.clone(), *other.scalar.get(name)?)));
        let scalar = shared.collect_tree();
        self.add(&Self { scalar, ..*other });
    }

    fn raise(&mut self, other: &Self) {
        self.milli_cpu = self.milli_cpu.max(other.milli_cpu);
        self.memory = self.memory.max(other.memory);
        self.ephemeral = self.ephemeral.max(other.ephemeral);
        for (name, amount) in &other.scalar {
            let most = self.scalar.entry(name.clone()).or_default();
            *most = (*most).max(*amount);
        }
    }
}

fn requested(resources: Option<&ResourceRequirements>) -> Option<&Quantities> {
    resources?.requests.as_ref()
}

fn resize_is_infeasible(status: &StatusView) -> bool {
    let pending = status.conditions.or_zero().condition("PodResizePending");
    pending.is_some_and(|condition| condition.reason() == "Infeasible")
}

/// During a resize a container holds the largest of its desired, allocated and actual requests. An
/// infeasible resize will not happen, so the desired requests do not count then.
fn requests(
    container: &ContainerView,
    status: Option<&ContainerStatusView>,
    is_infeasible: bool,
    defaults: bool,
) -> Resources {
    let mut lists = [requested(container.resources.as_ref()), None, None];
    if let Some(status) = status {
        lists[0] = lists[0].filter(|_| !is_infeasible);
        lists[1] = requested(status.resources.as_ref());
        lists[2] = status.allocated_resources.as_ref();
    }
    let mut amounts = Resources::default();
    for list in lists {
        amounts.raise(&Resources::from_list(list));
    }
    if defaults {
        let has = |name: &str| lists.iter().flatten().any(|list| list.contains_key(name));
        if !has("cpu") {
            amounts.milli_cpu = DEFAULT_MILLI_CPU;
        }
        if !has("memory") {
            amounts.memory = DEFAULT_MEMORY;
        }
    }
    amounts
}

fn aggregate(pod: &PodView, defaults: bool) -> Resources {
    let Some(spec) = &pod.spec else {
        return Resources::default();
    };
    let is_infeasible = pod.status.as_ref().is_some_and(resize_is_infeasible);
    let lists = pod
        .status
        .iter()
        .flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
    let mut statuses = BTreeMap::new();
    for status in lists
        .flatten()
        .flatten()
        .filter(|it| it.resources.is_some())
    {
        statuses.entry(&status.name).or_insert(status);
    }
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let mut total = peak(init, &spec.containers, ContainerView::is_sidecar, |it| {
        requests(it, statuses.get(&it.name).copied(), is_infeasible, defaults)
    });
    // Requests of the pod as a whole take the place of its containers'.
    let whole = spec
        .resources
        .as_ref()
        .and_then(|resources| resources.requests.as_ref());
    if let Some(list) = whole {
        let mut amounts = Resources::from_list(Some(list));
        if let Some(status) = pod.status.as_ref().filter(|it| it.resources.is_some()) {
            if is_infeasible {
                (amounts.milli_cpu, amounts.memory) = (0, 0);
            }
            let actual = requested(status.resources.as_ref());
            for held in [actual, status.allocated_resources.as_ref()] {
                let mut held = Resources::from_list(held);
                held.scalar.clear();
                amounts.raise(&held);
            }
        }
        if list.contains_key("cpu") {
            total.milli_cpu = amounts.milli_cpu;
        }
        if list.contains_key("memory") {
            total.memory = amounts.memory;
        }
        // The API allows no other resources there but huge pages.
        total.scalar.extend(amounts.scalar);
    }
    total.add(&Resources::from_list(spec.overhead.as_ref()));
    total.capped(UNATTAINABLE)
}

/// What the pod needs on a node.
pub(crate) fn pod_requests(pod: &PodView) -> Resources {
    aggregate(pod, false)
}

/// What the pod counts for when nodes are compared: like its requests, with defaults where it asks
/// for nothing.
pub(crate) fn pod_weight(pod: &PodView) -> (i64, i64) {
    let amounts = aggregate(pod, true);
    (amounts.milli_cpu, amounts.memory)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};

    use super::*;

    fn pod_requests(pod: &Pod) -> Resources {
        super::pod_requests(&PodView::of(pod).unwrap())
    }

    fn container(cpu: &str, sidecar: bool) -> Container {
        Container {
            restart_policy: sidecar.then(|| "Always".to_owned()),
            resources: Some(ResourceRequirements {
                requests: Some([("cpu".to_owned(), resource::Quantity(cpu.into()))].into()),
                ..ResourceRequirements::default()
            }),
            ..Container::default()
        }
    }

    fn cpu(containers: Vec<Container>, init: Vec<Container>) -> i64 {
        pod_requests(&Pod {
            spec: Some(PodSpec {
                containers,
                init_containers: Some(init),
                ..PodSpec::default()
            }),
            ..Pod::default()
        })
        .milli_cpu
    }

    #[test]
    fn init_containers_count_by_their_greatest_moment() {
        let two = || vec![container("100m", false), container("200m", false)];
        assert_eq!(cpu(two(), vec![]), 300);
        assert_eq!(cpu(two(), vec![container("250m", false)]), 300);
        assert_eq!(cpu(two(), vec![container("1", false)]), 1000);
        assert_eq!(cpu(two(), vec![container("100m", true)]), 400);
        assert_eq!(
            cpu(two(), vec![container("100m", true), container("1", false)]),
            1100,
            "the sidecar runs beside the later init container"
        );
        assert_eq!(
            cpu(two(), vec![container("1", false), container("100m", true)]),
            1000
        );
    }

    #[test]
    fn a_resize_holds_the_larger_requests_unless_it_is_infeasible() {
        use k8s_openapi::api::core::v1::{ContainerStatus, PodCondition};
        let resizing = |desired: &str, actual: &str, reason: &str| {
            let pod = Pod {
                spec: Some(PodSpec {
                    containers: vec![container(desired, false)],
                    ..PodSpec::default()
                }),
                status: Some(PodStatus {
                    container_statuses: Some(vec![ContainerStatus {
                        resources: container(actual, false).resources,
                        ..ContainerStatus::default()
                    }]),
                    conditions: Some(vec![PodCondition {
                        type_: "PodResizePending".to_owned(),
                        reason: Some(reason.to_owned()),
                        ..PodCondition::default()
                    }]),
                    ..PodStatus::default()
                }),
                ..Pod::default()
            };
            pod_requests(&pod).milli_cpu
        };
        assert_eq!(resizing("1", "2", "Deferred"), 2000);
        assert_eq!(resizing("3", "2", "Deferred"), 3000);
        assert_eq!(resizing("300", "2", "Infeasible"), 2000);
    }

    #[test]
    fn a_pod_level_resize_holds_the_larger_requests() {
        let requests = |cpu| container(cpu, false).resources;
        for (desired, allocated, actual) in [("3", "2", "1"), ("1", "3", "2"), ("1", "1", "3")] {
            let pod = Pod {
                spec: Some(PodSpec {
                    resources: requests(desired),
                    ..PodSpec::default()
                }),
                status: Some(PodStatus {
                    allocated_resources: requests(allocated).and_then(|it| it.requests),
                    resources: requests(actual),
                    ..PodStatus::default()
                }),
                ..Pod::default()
            };
            assert_eq!(pod_requests(&pod).milli_cpu, 3000);
        }
    }

    #[test]
    fn overhead_and_defaults_for_scoring() {
        let pod = Pod {
            spec: Some(PodSpec {
                containers: vec![Container::default(), container("1", false)],
                overhead: Some([("cpu".to_owned(), resource::Quantity("50m".into()))].into()),
                ..PodSpec::default()
            }),
            ..Pod::default()
        };
        assert_eq!(pod_requests(&pod).milli_cpu, 1050);
        assert_eq!(
            pod_weight(&PodView::of(&pod).unwrap()),
            (1150, 2 * DEFAULT_MEMORY)
        );
    }

    #[test]
    fn an_init_container_sums_only_its_own_extended_resources() {
        let of = |names: &[&str], amount| Resources {
            milli_cpu: amount,
            scalar: names.iter().map(|it| ((*it).to_owned(), amount)).collect(),
            ..Resources::default()
        };
        let mut own = of(&["b"], 1);
        own.add_shared(&of(&["a", "b", "c"], 2));
        assert_eq!(own, of(&["b"], 3));
    }
}
