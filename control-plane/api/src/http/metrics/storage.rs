//! The number and size of the stored objects, under Kubernetes' names, and the store's quota.

use std::collections::BTreeSet;

use pintle_metrics::register_gauges;
use pintle_util::sort::CollectTree as _;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::pipeline::Core;
use crate::storage::key;

fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

pub(super) fn register(registry: &mut Registry, core: &Core) {
    let resources = core.custom.resources();
    let stored = resources.iter().filter(|it| it.action.is_none());
    let prefixes: BTreeSet<&str> = stored.map(|it| it.prefix.as_str()).collect_tree();
    let sizes: Vec<_> = prefixes
        .into_iter()
        .filter_map(|prefix| {
            let name = prefix.strip_prefix(key::REGISTRY)?.strip_suffix('/')?;
            let (plural, group) = name.split_once('.').unwrap_or((name, ""));
            Some((name, [group, plural], core.hub().size(prefix)))
        })
        .collect();
    register_gauges(
        registry,
        "apiserver_storage_objects",
        "Number of stored objects by resource; deprecated in favor of apiserver_resource_objects",
        ["resource"],
        sizes.iter().map(|it| ([it.0], number(it.2.objects))),
    );
    register_gauges(
        registry,
        "apiserver_resource_objects",
        "Number of stored objects by resource",
        ["group", "resource"],
        sizes.iter().map(|it| (it.1, number(it.2.objects))),
    );
    register_gauges(
        registry,
        "apiserver_resource_size_estimate_bytes",
        "Sum of the serialized sizes of the stored objects",
        ["group", "resource"],
        sizes.iter().map(|it| (it.1, number(it.2.bytes))),
    );
    if let Some(store) = core.store().own()
        && let Ok(bytes) = store.state_bytes()
    {
        register_gauges(
            registry,
            "apiserver_storage_size_bytes",
            "Size of the storage database file",
            ["storage_cluster_id"],
            [(["etcd-0"], number(bytes))],
        );
    }
    if let Some((reads, in_flight)) = core.hub().cold_reads() {
        registry.register(
            "store_cold_reads",
            "Reads of large ConfigMaps and Secrets, whose data the watch cache does not hold",
            ConstCounter::new(reads),
        );
        registry.register(
            "store_cold_reads_in_flight",
            "Such reads that are in flight; at 4, further ones wait",
            ConstGauge::new(number(in_flight)),
        );
    }

    let quota = core.storage.quota();
    let Some(report) = quota.report() else { return };
    let memory = ("memory", report.memory, report.limits.memory);
    let disk = report.limits.disk.map(|limit| ("disk", report.disk, limit));
    let limits = || [memory].into_iter().chain(disk);
    register_gauges(
        registry,
        "store_quota_bytes",
        "The store's quota, which follows the smallest server",
        ["limit"],
        limits().map(|(name, _, limit)| ([name], number(limit))),
    );
    register_gauges(
        registry,
        "store_quota_used_bytes",
        "The part of the store's quota that is in use",
        ["limit"],
        limits().map(|(name, used, _)| ([name], number(used))),
    );
    registry.register(
        "store_quota_rejections",
        "API writes that this server refused because of the store's quota",
        ConstCounter::new(quota.rejections()),
    );
}
