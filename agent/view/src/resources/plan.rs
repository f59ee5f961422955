//! Every value that the node derives from a pod's requests and limits. Pure.
//!
//! Each rule names the function of the kubelet that it follows. The runtime's `cgroup::settings` turns the
//! results into cgroup files.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::{QosClass, Resources};
use pintle_util::sort::CollectTree as _;

use super::{
    CRITICAL_PRIORITY, HugePages, NODE_CRITICAL_PRIORITY, PERIOD, amount, limit, milli, page_size,
    pod_amount, priority, qos, quota, request, shares, whole,
};

const CPU: &str = "cpu";
const MEMORY: &str = "memory";
const GUARANTEED_OOM_SCORE_ADJ: i32 = -997;

/// The properties of a node that a [`Plan`] depends on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeResources {
    /// Memory capacity in bytes.
    pub memory: u64,
    /// Allocatable CPU in millicores.
    pub allocatable_cpu: u64,
    /// Allocatable memory in bytes.
    pub allocatable_memory: u64,
    /// Allocatable ephemeral storage in bytes.
    pub allocatable_storage: u64,
    /// Bytes of swap that pods may use; 0 under `NoSwap`.
    pub swap: u64,
    /// `podPidsLimit`.
    pub pod_pids_limit: Option<u64>,
}

/// The resource values of a pod on a node. Amounts of CPU are in millicores, all others in bytes.
#[derive(Clone, Debug)]
pub struct Plan<'a> {
    pod: &'a Pod,
    node: NodeResources,
    pod_level: Option<&'a ResourceRequirements>,
    /// The QoS class, which selects the parent cgroup.
    pub qos: QosClass,
    /// The pod's cgroup.
    pub cgroup: Resources,
    /// What the pod adds to the CPU request of the Burstable class (`setCPUCgroupConfig`).
    pub burstable_cpu: u64,
    /// Each container's part of the pod-level memory request that no container claims.
    spare_memory: u64,
    /// The smallest memory request of a regular container.
    least_memory: u64,
}

/// The resource values of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerPlan {
    /// Its cgroup.
    pub cgroup: Resources,
    /// Its hugetlb limits.
    pub huge_pages: HugePages,
    /// The `oom_score_adj` of its processes.
    pub oom_score_adj: i32,
}

/// Plans a pod whose spec holds its allocated resources. The pod's cgroup follows `ResourceConfigForPod`.
pub fn plan<'a>(pod: &'a Pod, node: &NodeResources) -> Plan<'a> {
    let qos = qos(pod);
    let pod_level = pod_level(pod);
    let cpu = match qos {
        // Also with an overhead.
        QosClass::BestEffort => 0,
        _ => total_request(pod, CPU),
    };
    let claimed = pod_amount(pod, None, request, MEMORY, whole).unwrap_or_default();
    let containers = pod.all_containers().count().max(1) as u64;
    let regular = pod.spec.iter().flat_map(|spec| &spec.containers);
    let requests = regular.map(|it| requested(it.resources.as_ref(), MEMORY));
    Plan {
        pod,
        node: *node,
        pod_level,
        qos,
        cgroup: Resources {
            pids_max: node.pod_pids_limit,
            ..cgroup(cpu, total_limit(pod, CPU), total_limit(pod, MEMORY))
        },
        burstable_cpu: if qos == QosClass::Burstable { cpu } else { 0 },
        // `remainingPodMemReqPerContainer`.
        spare_memory: requested(pod_level, MEMORY).saturating_sub(claimed) / containers,
        least_memory: requests.min().unwrap_or_default(),
    }
}

impl Plan<'_> {
    /// The values of one of the pod's containers (`generateLinuxContainerResources`).
    pub fn container(&self, container: &Container) -> ContainerPlan {
        let own = container.resources.as_ref();
        let limit = |name| effective_limit(self.pod_level, own, name);
        // `calculateLinuxResources`: without a request the limit sets the shares, also an inherited one.
        let cpu = request(own, CPU).and_then(milli).or(limit(CPU));
        let huge_pages = huge_page_names([self.pod_level, own]).into_iter();
        ContainerPlan {
            cgroup: Resources {
                swap_max: Some(self.swap(own)),
                ..cgroup(cpu.unwrap_or_default(), limit(CPU), limit(MEMORY))
            },
            huge_pages: (huge_pages.filter_map(|(size, name)| Some((size, limit(name)?))))
                .collect_tree(),
            oom_score_adj: self.oom_score_adj(container),
        }
    }

    /// The hugetlb limits of the pod's cgroup (`HugePageLimits`).
    pub fn huge_pages(&self) -> HugePages {
        let levels = self.pod.all_containers().map(|it| it.resources.as_ref());
        let names = huge_page_names(levels.chain([self.pod_level])).into_iter();
        (names.map(|(size, name)| (size, total_request(self.pod, name)))).collect_tree()
    }

    /// The size of a memory-backed `emptyDir` (`calculateEmptyDirMemorySize`).
    pub fn memory_volume(&self, size_limit: Option<&Quantity>) -> Option<u64> {
        let node = Some(self.node.allocatable_memory);
        let limits = [size_limit.and_then(whole), self.cgroup.memory_max, node];
        limits.into_iter().flatten().filter(|it| *it > 0).min()
    }

    /// What the downward API shows for a field such as `limits.cpu`, rounded up to whole divisors
    /// (`defaultPodLimitsForDownwardAPI`, `ExtractContainerResourceValue`). `None` for an unknown field.
    pub fn downward(
        &self,
        container: &Container,
        field: &str,
        divisor: Option<&Quantity>,
    ) -> Option<u64> {
        let (kind, name) = field.split_once('.')?;
        let allocatable = match name {
            CPU => self.node.allocatable_cpu,
            MEMORY => self.node.allocatable_memory,
            "ephemeral-storage" => self.node.allocatable_storage,
            _ if name.starts_with("hugepages-") => 0,
            _ => return None,
        };
        let own = container.resources.as_ref();
        let inherited = self.pod_level.filter(|_| matches!(name, CPU | MEMORY));
        let amount = match kind {
            "requests" => requested(own, name),
            "limits" => effective_limit(inherited, own, name).unwrap_or(allocatable),
            _ => return None,
        };
        let one = if name == CPU { 1000 } else { 1 };
        let divisor = divisor.and_then(unit(name)).filter(|it| *it > 0);
        Some(amount.div_ceil(divisor.unwrap_or(one)))
    }

    /// `configureContainerSwapResources`, `calcSwapForBurstablePods`.
    fn swap(&self, own: Option<&ResourceRequirements>) -> u64 {
        let request = requested(own, MEMORY);
        let is_critical =
            priority(self.pod) >= CRITICAL_PRIORITY || crate::static_pod::is_static(self.pod);
        let may_burst = self.qos == QosClass::Burstable && limited(own, MEMORY) != Some(request);
        if is_critical || !may_burst || request > self.node.memory {
            return 0;
        }
        self.in_proportion(request, self.node.swap)
    }

    /// `GetContainerOOMScoreAdjust`.
    fn oom_score_adj(&self, container: &Container) -> i32 {
        if self.qos == QosClass::Guaranteed || priority(self.pod) >= NODE_CRITICAL_PRIORITY {
            return GUARANTEED_OOM_SCORE_ADJ;
        }
        if self.qos == QosClass::BestEffort {
            return 1000;
        }
        let mut request = requested(container.resources.as_ref(), MEMORY);
        // A sidecar is not killed before the containers that it serves. For a regular container this changes nothing.
        if container.is_sidecar() {
            request = request.max(self.least_memory);
        }
        let share = self.in_proportion(request.saturating_add(self.spare_memory), 1000);
        (1000 - i32::try_from(share).unwrap_or(1000)).clamp(1000 + GUARANTEED_OOM_SCORE_ADJ, 999)
    }

    /// The part of `total` that `bytes` are of the node's memory.
    fn in_proportion(&self, bytes: u64, total: u64) -> u64 {
        let part = u128::from(bytes) * u128::from(total) / u128::from(self.node.memory.max(1));
        u64::try_from(part).unwrap_or(u64::MAX)
    }
}

/// A container's limit, or else the pod-level one (`getCPULimit`, `getMemoryLimit`).
pub fn effective_limit(
    pod_level: Option<&ResourceRequirements>,
    own: Option<&ResourceRequirements>,
    name: &str,
) -> Option<u64> {
    limited(own, name).or_else(|| limited(pod_level, name))
}

fn cgroup(cpu_request: u64, cpu_limit: Option<u64>, memory_max: Option<u64>) -> Resources {
    Resources {
        cpu_shares: Some(shares(cpu_request)),
        cpu_quota: cpu_limit.and_then(quota),
        cpu_period: cpu_limit.map(|_| PERIOD),
        memory_max,
        ..Resources::default()
    }
}

fn unit(name: &str) -> fn(&Quantity) -> Option<u64> {
    if name == CPU { milli } else { whole }
}

fn requested(resources: Option<&ResourceRequirements>, name: &str) -> u64 {
    request(resources, name)
        .and_then(unit(name))
        .unwrap_or_default()
}

/// A limit of zero is no limit.
fn limited(resources: Option<&ResourceRequirements>, name: &str) -> Option<u64> {
    limit(resources, name)
        .and_then(unit(name))
        .filter(|it| *it > 0)
}

fn pod_level(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec.as_ref()?.resources.as_ref()
}

fn overhead(pod: &Pod, name: &str) -> u64 {
    let list = pod.spec.as_ref().and_then(|spec| spec.overhead.as_ref());
    amount(list, name).and_then(unit(name)).unwrap_or_default()
}

/// `PodRequests`.
fn total_request(pod: &Pod, name: &str) -> u64 {
    let total = pod_amount(pod, pod_level(pod), request, name, unit(name));
    total
        .unwrap_or_default()
        .saturating_add(overhead(pod, name))
}

/// `PodLimits`, if the pod has a limit of its own or every container has one, init containers included.
fn total_limit(pod: &Pod, name: &str) -> Option<u64> {
    let is_declared = limited(pod_level(pod), name).is_some()
        || pod
            .all_containers()
            .all(|it| limited(it.resources.as_ref(), name).is_some());
    let total = pod_amount(pod, pod_level(pod), limit, name, unit(name))?;
    (is_declared && total > 0).then(|| total.saturating_add(overhead(pod, name)))
}

/// The huge page resources that these have a limit for, each with its page size.
fn huge_page_names<'a>(
    levels: impl IntoIterator<Item = Option<&'a ResourceRequirements>>,
) -> BTreeSet<(u64, &'a str)> {
    let limits = levels
        .into_iter()
        .flatten()
        .flat_map(|it| it.limits.iter().flatten());
    let size = |name: &str| page_size(name.strip_prefix("hugepages-")?);
    limits
        .filter_map(|(name, _)| Some((size(name)?, name.as_str())))
        .collect_tree()
}

#[cfg(test)]
mod tests;
