//! The node's data path in numbers, in the OpenMetrics text format.
//!
//! Watches the pinned maps when it is asked, and nothing in between: counting is what the BPF programs do.
//! A page is made anew for each request. Who reacts next: Prometheus, by way of the API
//! (`/api/v1/nodes/NAME/proxy/metrics`).

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;

use pintle_ebpf_abi::{Frontend, FrontendKey, ServiceCount, map};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::maps::{LiveMaps, MapsError};
use super::names::{Names, PortOwner, protocol_name};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ServiceLabels {
    namespace: String,
    service: String,
    port: u16,
    protocol: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PodLabels {
    namespace: String,
    pod: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MapLabels {
    map: String,
}

type Counters<L> = Family<L, Counter<u64, AtomicU64>>;

/// Adds the series of the data path, with the prefix `net`.
pub fn register(maps: &LiveMaps, names: &Names, root: &mut Registry) -> Result<(), MapsError> {
    let registry = root.sub_registry_with_prefix("net");
    let dropped = Counters::<ReasonLabels>::default();
    for (reason, count) in maps.reasons()? {
        let labels = ReasonLabels {
            reason: reason.name(),
        };
        dropped.get_or_create(&labels).inc_by(count);
    }
    registry.register(
        "dropped",
        "Dropped packets and rejected connections, by reason",
        dropped,
    );
    pods(maps, names, registry)?;
    services(maps, names, registry)?;
    let (entries, capacity) = (
        Family::<MapLabels, Gauge>::default(),
        Family::<MapLabels, Gauge>::default(),
    );
    for usage in maps.usage()? {
        let labels = MapLabels { map: usage.map };
        let number = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        entries.get_or_create(&labels).set(number(usage.entries));
        capacity.get_or_create(&labels).set(number(usage.capacity));
    }
    registry.register("map_entries", "Number of entries in each BPF map", entries);
    registry.register(
        "map_capacity",
        "Maximum number of entries in each BPF map",
        capacity,
    );
    Ok(())
}

fn pods(maps: &LiveMaps, names: &Names, registry: &mut Registry) -> Result<(), MapsError> {
    let denied = Counters::<PodLabels>::default();
    for (address, count) in maps.sums::<u32, u64>(map::DROPS, u64::wrapping_add)? {
        let pod = names.pod(maps.address(address));
        let Some((namespace, pod)) = pod.and_then(|pod| pod.split_once('/')) else {
            continue;
        };
        let labels = PodLabels {
            namespace: namespace.to_owned(),
            pod: pod.to_owned(),
        };
        denied.get_or_create(&labels).inc_by(count);
    }
    registry.register(
        "pod_policy_dropped",
        "Packets denied by a pod's NetworkPolicies",
        denied,
    );
    Ok(())
}

fn services(maps: &LiveMaps, names: &Names, registry: &mut Registry) -> Result<(), MapsError> {
    let (connections, refused) = (
        Counters::<ServiceLabels>::default(),
        Counters::<ServiceLabels>::default(),
    );
    for (owner, count) in by_service(maps, names)? {
        let labels = ServiceLabels {
            namespace: owner.namespace,
            service: owner.name,
            port: owner.port,
            protocol: protocol_name(owner.protocol),
        };
        connections.get_or_create(&labels).inc_by(count.connections);
        refused.get_or_create(&labels).inc_by(count.refused);
    }
    registry.register(
        "service_connections",
        "Connections and UDP flows that this node load-balanced to an endpoint, by Service",
        connections,
    );
    registry.register(
        "service_refused",
        "Connections refused because the Service has no endpoint or the client is not allowed",
        refused,
    );
    Ok(())
}

/// What Services were asked for here, of those that were.
fn by_service(
    maps: &LiveMaps,
    names: &Names,
) -> Result<BTreeMap<PortOwner, ServiceCount>, MapsError> {
    let counts: HashMap<u32, ServiceCount> = maps.service_counts()?.into_iter().collect();
    let mut owners: HashMap<u32, &PortOwner> = HashMap::new();
    for (key, frontend) in maps.entries::<FrontendKey, Frontend>(map::FRONTENDS)? {
        if counts.contains_key(&frontend.service) {
            let address = maps.address(key.address);
            let owner = names.port(address, u16::from_be(key.port), key.protocol);
            owners.extend(owner.map(|owner| (frontend.service, owner)));
        }
    }
    let mut found: BTreeMap<PortOwner, ServiceCount> = BTreeMap::new();
    for (service, owner) in owners {
        if owner.kind == "Service"
            && let Some(count) = counts.get(&service)
        {
            let sum = found.entry(owner.clone()).or_default();
            sum.connections += count.connections;
            sum.refused += count.refused;
        }
    }
    Ok(found)
}
