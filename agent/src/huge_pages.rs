//! Huge pages: the host's pools, the Node's capacity, and what pods and containers may use.
//!
//! [`cgroup`](crate::cgroup) enforces the limits, and [`volume`](crate::volume) mounts hugetlbfs.

use k8s_openapi::api::core::v1::{Container, NodeStatus, Pod};
use pintle_kube_codec::Codec;
use pintle_kube_types::quantity::Format;
use pintle_kube_types::{Quantity, resource_list};

pub use crate::cgroup::{HugePages, pools};

/// Adds the pools to a Node's resources. Their memory is not allocatable as ordinary memory.
pub fn advertise(pools: &HugePages, status: &mut NodeStatus) {
    for (size, total) in pools {
        for list in [&mut status.capacity, &mut status.allocatable] {
            let name = format!("hugepages-{}", bytes(*size));
            let list = list.get_or_insert_default();
            list.insert(name, bytes(*total).into());
        }
    }
    let reserved: u64 = pools.values().sum();
    let allocatable = status.allocatable.as_mut().filter(|_| reserved > 0);
    if let Some(memory) = allocatable.and_then(|list| list.get_mut("memory"))
        && let Ok(all) = Quantity::parse(&memory.0)
    {
        *memory = all.sub(&bytes(reserved)).max(bytes(0)).into();
    }
}

fn bytes(amount: u64) -> Quantity {
    Quantity::from_units(i64::try_from(amount).unwrap_or(i64::MAX), Format::BinarySi)
}

/// A page size such as `2Mi` in bytes.
pub fn page_size(text: &str) -> Option<u64> {
    u64::try_from(Quantity::parse(text).ok()?.value()).ok()
}

fn limit(name: &str, amount: &Quantity) -> Option<(u64, u64)> {
    let size = page_size(name.strip_prefix("hugepages-")?)?;
    Some((size, u64::try_from(amount.value()).ok()?))
}

/// The limits of a pod as a whole.
pub fn of_pod(pod: &Pod) -> HugePages {
    let spec = pod.spec.as_ref().and_then(|spec| spec.to_json_value().ok());
    let total = resource_list::pod_total(&spec.unwrap_or_default(), "limits");
    let limits = total.iter().filter_map(|(name, all)| limit(name, all));
    limits.collect()
}

/// The limits of a container. For a page size without one, the pod-level limit applies.
pub fn of_container(pod: &Pod, container: &Container) -> HugePages {
    let pod_level = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let levels = pod_level.into_iter().chain(&container.resources);
    levels
        .flat_map(|resources| resources.limits.iter().flatten())
        .filter_map(|(name, amount)| limit(name, &Quantity::parse(&amount.0).ok()?))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MI: u64 = 1 << 20;

    #[test]
    fn pools_are_capacity_and_reduce_allocatable_memory() {
        let memory = json!({"memory": "1048576Ki"});
        let status = json!({"capacity": memory, "allocatable": memory});
        let mut status = NodeStatus::from_json_value(&status).unwrap();
        advertise(&[(2 * MI, 8 * MI), (1024 * MI, 0)].into(), &mut status);
        let list = |memory| json!({"memory": memory, "hugepages-2Mi": "8Mi", "hugepages-1Gi": "0"});
        assert_eq!(
            status.to_json_value().unwrap(),
            json!({"capacity": list("1048576Ki"), "allocatable": list("1016Mi")})
        );
    }

    #[test]
    fn limits_add_up_and_the_pod_level_fills_in() {
        let container = json!({"name": "c", "resources": {"limits": {"hugepages-2Mi": "4Mi"}}});
        let pod = Pod::from_json_value(&json!({"spec": {
            "resources": {"limits": {"hugepages-1Gi": "1Gi", "memory": "1Gi"}},
            "containers": [container, container],
        }}));
        let pod = pod.unwrap();
        let limits = |small| HugePages::from([(2 * MI, small), (1024 * MI, 1024 * MI)]);
        assert_eq!(of_pod(&pod), limits(8 * MI));
        let first = &pod.spec.as_ref().unwrap().containers[0];
        assert_eq!(of_container(&pod, first), limits(4 * MI));
    }
}
