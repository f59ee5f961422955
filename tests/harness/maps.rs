//! Counts what a node keeps in the kernel for its Services and pods: entries of the pinned BPF
//! maps, pinned links of pod interfaces, and dropped packets.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use aya::maps::{HashMap, Map, MapData, PerCpuArray};
use pintle_ebpf_abi::{Backend, BackendKey, Entry, Frontend, FrontendKey, Pin, Pod, Reason, map};

use super::node::Node;

/// Entries by map, and under `links` the pins of pod interfaces. The LRU maps are left out:
/// they hold what sockets did, and forget by themselves.
pub fn entries(pins: &Path) -> BTreeMap<&'static str, usize> {
    let links = fs::read_dir(pins.join("links")).into_iter().flatten();
    let pods = links
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("pod-"))
        .count();
    BTreeMap::from([
        (
            map::FRONTENDS,
            count::<FrontendKey, Frontend>(pins, map::FRONTENDS),
        ),
        (
            map::BACKENDS,
            count::<BackendKey, Backend>(pins, map::BACKENDS),
        ),
        (
            map::PODS,
            keys::<u32, <Pod as Entry>::Bytes>(pins, map::PODS),
        ),
        (map::NAMESPACES, keys::<u64, u32>(pins, map::NAMESPACES)),
        ("links", pods),
    ])
}

/// The reasons for which a NetworkPolicy drops a packet.
pub const POLICY: &[Reason] = &[
    Reason::PolicyIngress,
    Reason::PolicyEgress,
    Reason::NoConnection,
    Reason::Untranslated,
];

/// A counter of the packets that the nodes drop for these reasons, for [`pintle_lab::Probe::counted_by`].
pub fn drops(nodes: &[&Node], reasons: &'static [Reason]) -> impl Fn() -> u64 + use<> {
    let open = |node: &&Node| {
        let data = MapData::from_pin(node.pins().join(Pin(map::REASONS).to_string()));
        PerCpuArray::try_from(Map::PerCpuArray(data.expect("a pinned map"))).expect("counters")
    };
    let maps: Vec<PerCpuArray<MapData, u64>> = nodes.iter().map(open).collect();
    move || {
        let counts = reasons
            .iter()
            .flat_map(|reason| maps.iter().map(|it| it.get(&(*reason as u32), 0)));
        counts
            .map(|it| it.expect("a counter").iter().sum::<u64>())
            .sum()
    }
}

fn count<K: Entry, V: Entry>(pins: &Path, name: &str) -> usize
where
    K::Bytes: aya::Pod,
    V::Bytes: aya::Pod,
{
    keys::<K::Bytes, V::Bytes>(pins, name)
}

fn keys<K: aya::Pod, V: aya::Pod>(pins: &Path, name: &str) -> usize {
    let data = MapData::from_pin(pins.join(Pin(name).to_string())).expect("a pinned map");
    let map: HashMap<MapData, K, V> =
        HashMap::try_from(Map::HashMap(data)).expect("a hash map of these sizes");
    map.keys()
        .inspect(|key| assert!(key.is_ok(), "{name}: no key"))
        .count()
}
