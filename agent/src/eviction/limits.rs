//! A pod's own storage limits: `emptyDir.sizeLimit` and `ephemeral-storage`. Pure; the order and the
//! messages are the kubelet's.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::quantity::Quantity;
use pintle_reason as reason;
use pintle_view::resources;

use super::rank::Usage;
use super::threshold::Resource;

const VOLUME: &str = "emptydirfs.limit";
const POD: &str = "ephemeralpodfs.limit";
const CONTAINER: &str = "ephemeralcontainerfs.limit";
/// The names of the limits in `kubelet_evictions`.
pub const SIGNALS: [&str; 3] = [VOLUME, POD, CONTAINER];

/// Whether the pod's disk usage must be measured.
pub fn has_any(pod: &Pod) -> bool {
    of_volumes(pod).chain(of_containers(pod)).next().is_some()
}

/// The most bytes that the pod's request, limits or `emptyDir` sizes announce.
pub fn declared(pod: &Pod) -> u64 {
    let storage = Resource::Storage.name();
    let volumes = of_volumes(pod).map(|(_, limit)| limit.value().unsigned_abs());
    (volumes.fold(0, u64::saturating_add))
        .max(resources::pod_request(pod, storage))
        .max(resources::limit_sum(pod, storage))
}

/// The signal and the `status.message` of a pod whose disk usage exceeds one of its limits.
pub fn exceeded(pod: &Pod, usage: &Usage) -> Option<(&'static str, String)> {
    let is_above = |used: Option<&u64>, limit: &Quantity| {
        used.is_some_and(|&used| Resource::Storage.quantity(used) > *limit)
    };
    let mut volumes = of_volumes(pod);
    if let Some((name, limit)) = volumes.find(|(name, it)| is_above(usage.volumes.get(*name), it)) {
        return Some((VOLUME, reason::EMPTY_DIR_LIMIT.with([&name, &limit])));
    }
    let (_, first) = of_containers(pod).next()?;
    let (spec, storage) = (pod.spec.as_ref()?, Resource::Storage.name());
    // `podEphemeralStorageLimitEviction` uses `PodLimits`, which includes the overhead.
    let overhead = spec.overhead.as_ref().and_then(|it| it.get(storage));
    let overhead = overhead.and_then(resources::whole).unwrap_or_default();
    let total = resources::limit_sum(pod, storage).saturating_add(overhead);
    if usage.total > total {
        let total = Quantity::from_units(i64::try_from(total).ok()?, first.format());
        return Some((POD, reason::POD_DISK_LIMIT.with([&total])));
    }
    // `containerEphemeralStorageLimitEviction`: only the pod's limit applies to a regular init container.
    let is_init = |name: &str| {
        let mut all = spec.init_containers.iter().flatten();
        all.any(|it| it.name == name && !it.is_sidecar())
    };
    let mut containers = of_containers(pod).filter(|(name, _)| !is_init(name));
    let (name, limit) = containers.find(|(name, it)| is_above(usage.containers.get(*name), it))?;
    let message = reason::CONTAINER_DISK_LIMIT.with([&name, &limit]);
    Some((CONTAINER, message))
}

/// The size of a memory-backed volume is enforced by its tmpfs.
fn of_volumes(pod: &Pod) -> impl Iterator<Item = (&str, Quantity)> {
    let volumes = pod.spec.iter().flat_map(|it| it.volumes.iter().flatten());
    volumes.filter_map(|volume| {
        let source = volume.empty_dir.as_ref()?;
        let limit = positive(source.size_limit.as_ref())?;
        let is_on_disk = source.medium.as_deref().is_none_or(str::is_empty);
        is_on_disk.then_some((volume.name.as_str(), limit))
    })
}

fn of_containers(pod: &Pod) -> impl Iterator<Item = (&str, Quantity)> {
    pod.all_containers().filter_map(|container| {
        let limit = resources::limit(container.resources.as_ref(), Resource::Storage.name());
        Some((container.name.as_str(), positive(limit)?))
    })
}

fn positive(limit: Option<&ApiQuantity>) -> Option<Quantity> {
    Quantity::try_from(limit?).ok().filter(|it| it.value() > 0)
}
