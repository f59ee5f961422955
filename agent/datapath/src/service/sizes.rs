//! How many entries the maps have room for, within the memory they may take.
//!
//! Pure. Who reacts next: the [`data path`](super::datapath), which makes the maps. Hash tables of what the
//! agent writes take memory as they fill, but for 16 bytes for each entry there is room for; those of what
//! the programs remember of connections take it from the start, and forget the oldest when they are full.

use pintle_ebpf_abi::conntrack::EVICTIONS;
use pintle_ebpf_abi::host_flows::HOST_FLOWS;
use pintle_ebpf_abi::{MAX_FRAGMENTS, MAX_LOADS, MAX_TURNS, map};
use pintle_kube_types::quantity::Quantity;

/// Part of the machine's memory that full maps may take.
const PART: u64 = 256;
/// The least they are given, and the most without being told so.
const LEAST: u64 = 8 << 20;
const MOST: u64 = 1 << 30;
/// Entries are counted from this one on: a map of less is no use.
const FEWEST: u32 = 1_024;

/// The memory from which on a node has the sizes of [`SIZED`]. Changing it would resize the maps of some machines.
const UNIT: u64 = 64_256 << 10;
const _: () = assert!(full(&SIZED) <= UNIT);

/// A map whose size is chosen.
struct Sized {
    map: &'static str,
    /// Entries where maps may take [`UNIT`].
    entries: u32,
    /// Bytes of an entry with its place in the table.
    bytes: u64,
}

const fn sized(map: &'static str, entries: u32, bytes: u64) -> Sized {
    Sized {
        map,
        entries,
        bytes,
    }
}

/// Enough for 30 000 Services with several endpoints each, and as many connections from outside.
const SIZED: [Sized; 11] = [
    sized(map::FRONTENDS, 65_536, 96),
    sized(map::BACKENDS, 262_144, 88),
    sized(map::SOURCES, 32_768, 64),
    sized(map::REMOTES, 262_144, 64),
    sized(map::PORTS, 32_768, 64),
    // These three have mostly copies of what the table of sockets holds.
    sized(map::PEERS, 4_096, 88),
    sized(map::UDP_FLOWS, 2_048, 88),
    sized(map::CONNECTED, 4_096, 88),
    sized(map::AFFINITIES, 8_192, 104),
    // A ticket, and part of a record: many tickets are of records that have since been established or removed.
    sized(EVICTIONS, 49_152, 160),
    sized(map::VERDICTS, 32_768, 96),
];

/// For IPv6, where the cluster has it.
const SIZED_6: [Sized; 8] = [
    sized(map::ALIASES, 65_536, 96),
    sized(map::ALIASED, 65_536, 96),
    sized(map::SOURCES_6, 8_192, 88),
    sized(map::REMOTES_6, 65_536, 88),
    sized(map::CLIENTS, 16_384, 104),
    sized(map::CLIENT_ADDRESSES, 16_384, 104),
    sized(map::REMOTE_ALIASES, 16_384, 104),
    sized(map::REMOTE_ADDRESSES, 16_384, 104),
];

/// Entries of a map that nothing uses, such as these without IPv6.
pub(crate) const UNUSED: u32 = 64;

/// The capacity with which a map of this limit is created. Those of [`map::GROWING`] start below their limits.
pub(super) fn first(name: &str, limit: u32) -> u32 {
    limit.min(match name {
        map::FRONTENDS => 2_048,
        map::BACKENDS => 4_096,
        map::AFFINITIES | map::VERDICTS => UNUSED,
        _ => limit,
    })
}

/// Whether a map of this capacity has its limit, or will grow to it.
pub(super) fn suits(name: &str, capacity: u32, limit: u32) -> bool {
    let is_copied = [map::FRONTENDS, map::BACKENDS].contains(&name);
    capacity == limit || capacity == first(name, limit) || is_copied && capacity < limit
}

/// What all of some take when they are full.
const fn full(sized: &[Sized]) -> u64 {
    let (mut sum, mut at) = (0, 0);
    while at < sized.len() {
        sum += sized[at].entries as u64 * sized[at].bytes;
        at += 1;
    }
    sum
}

/// Entries that maps have room for, by name.
pub(super) type Sizes = Vec<(&'static str, u32)>;

/// The largest sizes that fit, all of them halved or doubled together.
pub(super) fn within(bytes: u64, dual_stack: bool) -> Sizes {
    let bytes = bytes.max(LEAST);
    let unit = UNIT + if dual_stack { full(&SIZED_6) } else { 0 };
    let (mut up, mut down) = (0_u32, 0_u32);
    while unit << (up + 1) <= bytes {
        up += 1;
    }
    while unit >> down > bytes {
        down += 1;
    }
    let scaled = |entries: u32| {
        let entries = (u64::from(entries) << up) >> down;
        u32::try_from(entries).unwrap_or(u32::MAX).max(FEWEST)
    };
    let of_both = SIZED.iter();
    let of_both = of_both.map(|sized| (sized.map, scaled(sized.entries)));
    let of_ipv6 = SIZED_6.iter().map(|sized| {
        let entries = if dual_stack {
            scaled(sized.entries)
        } else {
            UNUSED
        };
        (sized.map, entries)
    });
    of_both.chain(of_ipv6).collect()
}

/// The LRU maps whose size follows the memory.
const SIZED_LRU: [&str; 9] = [
    map::PEERS,
    map::UDP_FLOWS,
    map::CONNECTED,
    map::AFFINITIES,
    map::VERDICTS,
    map::CLIENTS,
    map::CLIENT_ADDRESSES,
    map::REMOTE_ALIASES,
    map::REMOTE_ADDRESSES,
];

/// The other LRU maps, with their entries on a machine with few CPUs.
const FIXED_LRU: [(&str, u32); 10] = [
    ("KERNEL_SOCKETS", 4_096),
    (HOST_FLOWS, 4_096),
    (map::TURNS, MAX_TURNS),
    (map::LOADS, MAX_LOADS),
    (map::FRAGMENTS, MAX_FRAGMENTS),
    ("ALLOWED_FRAGMENTS", MAX_FRAGMENTS),
    ("DATAGRAMS", MAX_FRAGMENTS),
    ("HELD_FRAGMENTS", FEWEST),
    ("FORWARDED", 4_096),
    ("PENDING", 2_048),
];

/// Each CPU takes this many free entries of an LRU map at once. Once all are taken, the next CPU evicts, however
/// empty the map is. Only kernels since mid-2025 lower the number for a small map.
const LOCAL_FREE_TARGET: usize = 128;

/// Enlarges the LRU maps so that the CPUs' free lists hold at most half of each.
pub(super) fn for_cpus(mut sizes: Sizes, cpus: usize) -> Sizes {
    let least = u32::try_from(2 * LOCAL_FREE_TARGET * cpus).unwrap_or(u32::MAX);
    for (map, entries) in &mut sizes {
        if SIZED_LRU.contains(map) && *entries > UNUSED {
            *entries = least.max(*entries);
        }
    }
    sizes.extend(FIXED_LRU.map(|(map, entries)| (map, least.max(entries))));
    sizes
}

/// The most entries of a [table](super::tables) that may take so many quarters of `bytes`.
pub(super) fn table_limit(bytes: u64, quarters: u64) -> u32 {
    /// An element, and its bucket.
    const ENTRY: u64 = 96 + 16;
    /// The kernel limits the buckets of a map to 4 GiB, and the connection table has a reserve too.
    const LARGEST: u32 = 1 << 26;
    let entries = (bytes.max(LEAST) / 4).saturating_mul(quarters) / ENTRY;
    u32::try_from(entries).unwrap_or(LARGEST).min(LARGEST)
}

/// What the maps of a machine with so much memory may take, unless its settings say otherwise.
pub fn default_memory(machine: u64) -> u64 {
    (machine / PART).clamp(LEAST, MOST)
}

/// Reads a setting such as `64Mi`.
pub fn parse_memory(text: &str) -> Result<u64, String> {
    let bytes = Quantity::parse(text).ok().map(|quantity| quantity.value());
    let bytes = bytes.and_then(|bytes| u64::try_from(bytes).ok());
    match bytes {
        Some(bytes) if bytes >= LEAST => Ok(bytes),
        _ => Err(format!(
            "invalid size `{text}`: expected at least {}Mi, such as 64Mi",
            LEAST >> 20
        )),
    }
}

#[cfg(test)]
mod tests {
    use aya::maps::{MapInfo, MapType};
    use proptest::prelude::*;

    use super::*;
    use crate::service::pins;
    use crate::service::testing::TestNode;

    #[test]
    fn a_usual_machine_has_room_for_many_services() {
        let sizes = within(default_memory(24 << 30), false);
        let of = |map| sizes.iter().find(|(own, _)| *own == map).unwrap().1;
        assert!(of(map::FRONTENDS) >= 60_000);
        assert!(of(map::BACKENDS) >= 240_000);
        assert!(of(EVICTIONS) >= 49_152);
        assert_eq!(parse_memory("64Mi"), Ok(64 << 20));
        assert!(parse_memory("1Mi").is_err() && parse_memory("much").is_err());
    }

    /// kube-proxy allows 32 768 connections per core, and at least 131 072. One Service gets 8/9 of the table.
    #[test]
    fn one_service_holds_what_kube_proxy_does_on_a_small_machine_and_a_million_on_a_large_one() {
        let connections = |machine| table_limit(default_memory(machine), 16) / 2 / 9 * 8;
        assert!(connections(1 << 30) >= 131_072);
        assert!(connections(16 << 30) >= 1_000_000);
    }

    #[test]
    fn every_lru_map_of_the_programs_outlasts_the_free_lists_of_256_cpus() {
        let Some(node) = TestNode::new("sizes-lru") else {
            return;
        };
        let _open = node.open();
        let sizes = for_cpus(within(LEAST, true), 256);
        let mut checked = 0;
        for (name, pin) in pins::present(&node.config().bpffs_dir).unwrap() {
            let kind = MapInfo::from_pin(pin).unwrap().map_type().unwrap();
            if kind == MapType::LruHash {
                assert!(sizes.contains(&(name.as_str(), 65_536)), "{name}");
                checked += 1;
            }
        }
        assert_eq!(checked, SIZED_LRU.len() + FIXED_LRU.len());
    }

    proptest! {
        #[test]
        fn full_maps_fit(bytes in LEAST..(1_u64 << 38)) {
            let full: u64 = within(bytes, true)
                .iter()
                .zip(SIZED.iter().chain(&SIZED_6))
                .map(|((_, entries), sized)| u64::from(*entries) * sized.bytes)
                .sum();
            prop_assert!(full <= bytes);
            prop_assert!(full > bytes / 20 * 9 || bytes > 1 << 37, "most of it is not used");
        }
    }
}
