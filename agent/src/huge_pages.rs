//! Huge pages: the host's pools and the Node's capacity.
//!
//! [`cgroup`](crate::cgroup) enforces the limits, and [`pintle_volumes`] mounts hugetlbfs.

use k8s_openapi::api::core::v1::NodeStatus;
use pintle_kube_types::Quantity;
use pintle_kube_types::quantity::Format;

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

#[cfg(test)]
mod tests {
    use pintle_kube_codec::Codec;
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
}
