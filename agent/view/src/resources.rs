//! QoS class and limits of a pod and its containers, as the kubelet computes them. Pure.

pub mod allocation;
mod plan;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use pintle_kube_codec::Codec;
use pintle_kube_types::qos::QosClass as Qos;
use pintle_kube_types::resource_list::typed_container_total;
use pintle_shim::spec::QosClass;

pub use plan::{ContainerPlan, NodeResources, Plan, effective_limit, plan};

const MIN_SHARES: u64 = 2;
const MAX_SHARES: u64 = 262_144;
const SHARES_PER_CPU: u64 = 1024;
const MILLI_PER_CPU: u64 = 1000;
/// Length of a CPU period, in microseconds.
pub const PERIOD: u64 = 100_000;
const MIN_QUOTA: u64 = 1000;
/// The priority of `system-cluster-critical`.
pub const CRITICAL_PRIORITY: i32 = 2_000_000_000;
/// The priority of `system-node-critical`.
const NODE_CRITICAL_PRIORITY: i32 = CRITICAL_PRIORITY + 1000;

/// Bytes by page size in bytes.
pub type HugePages = BTreeMap<u64, u64>;

/// A resource list of a spec.
type Amounts = BTreeMap<String, Quantity>;

/// A quantity in thousandths, rounded up; `None` when it is malformed.
pub fn milli(quantity: &Quantity) -> Option<u64> {
    u64::try_from(parse(quantity)?.milli_value()).ok()
}

/// A quantity in whole units, rounded up; `None` when it is malformed.
pub fn whole(quantity: &Quantity) -> Option<u64> {
    u64::try_from(parse(quantity)?.value()).ok()
}

fn parse(quantity: &Quantity) -> Option<pintle_kube_types::Quantity> {
    pintle_kube_types::Quantity::parse(quantity.0.trim()).ok()
}

/// CPU shares of a request in thousandths of a CPU (`MilliCPUToShares`).
pub fn shares(milli_cpu: u64) -> u64 {
    (milli_cpu.saturating_mul(SHARES_PER_CPU) / MILLI_PER_CPU).clamp(MIN_SHARES, MAX_SHARES)
}

/// CPU time per [`PERIOD`] of a limit in thousandths of a CPU (`MilliCPUToQuota`).
pub fn quota(milli_cpu: u64) -> Option<i64> {
    if milli_cpu == 0 {
        return None;
    }
    let quota = (milli_cpu.saturating_mul(PERIOD) / MILLI_PER_CPU).max(MIN_QUOTA);
    i64::try_from(quota).ok()
}

fn amount<'a>(list: Option<&'a Amounts>, name: &str) -> Option<&'a Quantity> {
    list?.get(name)
}

/// A limit.
pub fn limit<'a>(resources: Option<&'a ResourceRequirements>, name: &str) -> Option<&'a Quantity> {
    amount(resources?.limits.as_ref(), name)
}

/// A request; a limit without a request is one.
pub fn request<'a>(
    resources: Option<&'a ResourceRequirements>,
    name: &str,
) -> Option<&'a Quantity> {
    let resources = resources?;
    amount(resources.requests.as_ref(), name).or_else(|| amount(resources.limits.as_ref(), name))
}

/// A pod's ephemeral containers, which have the fields of a Container and one more.
pub fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = Container> {
    let list = pod.spec.iter().flat_map(|spec| &spec.ephemeral_containers);
    list.flatten().filter_map(|it| {
        (it.to_json().and_then(|json| Codec::from_json(&json)))
            .inspect_err(|error| tracing::warn!(name = it.name, %error, "failed to convert an ephemeral container"))
            .ok()
    })
}

/// The class of a pod, as the shim names it.
pub fn qos(pod: &Pod) -> QosClass {
    match Qos::of(pod) {
        Qos::Guaranteed => QosClass::Guaranteed,
        Qos::Burstable => QosClass::Burstable,
        Qos::BestEffort => QosClass::BestEffort,
    }
}

/// A pod's request of a resource in whole units, including its overhead.
pub fn pod_request(pod: &Pod, name: &str) -> u64 {
    let spec = pod.spec.as_ref();
    let spec_level = spec.and_then(|spec| spec.resources.as_ref());
    let overhead = amount(spec.and_then(|spec| spec.overhead.as_ref()), name);
    match pod_amount(pod, spec_level, request, name, whole) {
        None | Some(0) => 0,
        Some(request) => request.saturating_add(overhead.and_then(whole).unwrap_or_default()),
    }
}

/// The total of the limits that a pod's containers have, in whole units.
pub fn limit_sum(pod: &Pod, name: &str) -> u64 {
    pod_amount(pod, None, limit, name, whole).unwrap_or_default()
}

/// `spec.priority`.
pub fn priority(pod: &Pod) -> i32 {
    let priority = pod.spec.as_ref().and_then(|spec| spec.priority);
    priority.unwrap_or_default()
}

/// The pod-level amount, or else the containers' total.
fn pod_amount(
    pod: &Pod,
    spec_level: Option<&ResourceRequirements>,
    pick: for<'a> fn(Option<&'a ResourceRequirements>, &str) -> Option<&'a Quantity>,
    name: &str,
    unit: fn(&Quantity) -> Option<u64>,
) -> Option<u64> {
    if let Some(quantity) = pick(spec_level, name) {
        return unit(quantity);
    }
    let spec = pod.spec.as_ref()?;
    let of = |container: &Container| {
        pick(container.resources.as_ref(), name)
            .and_then(unit)
            .unwrap_or_default()
    };
    Some(typed_container_total(spec, of))
}

/// A page size such as `2Mi` in bytes.
pub fn page_size(text: &str) -> Option<u64> {
    u64::try_from(pintle_kube_types::Quantity::parse(text).ok()?.value()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(containers: &str) -> Pod {
        serde_json::from_str(&format!(
            r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{}},"spec":{{"containers":{containers}}}}}"#
        ))
        .unwrap()
    }

    #[test]
    fn quantities() {
        for (text, thousandths, units) in [
            ("100m", 100, 1),
            ("700m", 700, 1),
            ("1", 1000, 1),
            ("1.5", 1500, 2),
            ("128Mi", 134_217_728_000, 134_217_728),
            ("1k", 1_000_000, 1000),
            ("2e3", 2_000_000, 2000),
        ] {
            assert_eq!(milli(&Quantity(text.into())), Some(thousandths), "{text}");
            assert_eq!(whole(&Quantity(text.into())), Some(units), "{text}");
        }
        assert_eq!(milli(&Quantity("x".into())), None);
    }

    #[test]
    fn classes() {
        for (containers, class) in [
            (r#"[{"name":"a"}]"#, QosClass::BestEffort),
            (
                r#"[{"name":"a","resources":{"requests":{"cpu":"1"}}}]"#,
                QosClass::Burstable,
            ),
            (
                r#"[{"name":"a","resources":{"limits":{"cpu":"1","memory":"1Gi"}}}]"#,
                QosClass::Guaranteed,
            ),
            (
                r#"[{"name":"a","resources":{"limits":{"cpu":"1","memory":"1Gi"}}},{"name":"b"}]"#,
                QosClass::Burstable,
            ),
        ] {
            let mut pod = pod(containers);
            assert_eq!(qos(&pod), class, "{containers}");
            pod.spec.as_mut().unwrap().resources = Some(ResourceRequirements::default());
            assert_eq!(
                qos(&pod),
                class,
                "{containers} with empty pod-level resources"
            );
        }
    }
}
