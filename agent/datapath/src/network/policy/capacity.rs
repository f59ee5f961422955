//! Shares the policy maps between namespaces.
//!
//! While everything fits there is no quota. Otherwise the namespace that needs most of the full map loses its largest
//! rule set, until the rest fits. So a namespace that needs no more than an equal share loses none. Pure.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use pintle_util::sort::CollectTree as _;

use super::compile::Ranges;
use super::ports::Ports;

/// Entries of the maps for IPv4 CIDRs, IPv6 CIDRs and ports.
pub(super) type Entries = [usize; 3];

/// The size of a rule set that fits into no map.
pub(super) const TOO_MANY: Entries = [u32::MAX as usize; 3];

/// What a rule set needs, if it shares no set of ports with another.
pub(super) fn entries(ranges: &Ranges) -> Entries {
    count(&mut ranges.iter().map(|(cidr, ports)| (cidr, Some(ports))))
}

/// The same for entries of which some have no ports.
pub(super) fn count(entries: &mut dyn Iterator<Item = (&IpNet, Option<&Ports>)>) -> Entries {
    let mut counts = Entries::default();
    let mut seen = BTreeSet::new();
    for (cidr, ports) in entries {
        counts[usize::from(matches!(cidr, IpNet::V6(_)))] += 1;
        if let Some(ports) = ports.filter(|ports| seen.insert(*ports)) {
            counts[2] += ports.prefixes().len();
        }
    }
    counts
}

/// The rule sets that fit. `users` has those of each namespace; a shared one stays while any namespace keeps it.
pub(super) fn admit(
    mut users: BTreeMap<&str, BTreeMap<u32, Entries>>,
    capacity: Entries,
) -> BTreeSet<u32> {
    let sum = |sets: &BTreeMap<u32, Entries>, map: usize| -> usize {
        sets.values().map(|entries| entries[map]).sum()
    };
    loop {
        let mut all: BTreeMap<u32, Entries> = BTreeMap::new();
        all.extend(users.values().flatten());
        // One entry stays free: older kernels cannot replace a value in a full trie.
        let full = (0..capacity.len()).find(|map| sum(&all, *map) >= capacity[*map]);
        let evicted = full.and_then(|map| {
            let sets = users.values_mut().max_by_key(|sets| sum(sets, map))?;
            let (&largest, _) = sets.iter().max_by_key(|(_, entries)| entries[map])?;
            sets.remove(&largest)
        });
        if evicted.is_none() {
            return all.into_keys().collect_tree();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_namespace_within_its_share_keeps_its_rule_sets(
            sets in prop::array::uniform8(prop::array::uniform3(0_usize..40)),
            uses in prop::array::uniform3(prop::collection::vec(0_u32..8, 0..6)),
        ) {
            let sized = |ids: Vec<u32>| ids.into_iter().map(|id| (id, sets[id as usize])).collect();
            let users: BTreeMap<_, BTreeMap<_, _>> = ["a", "b", "c"].into_iter().zip(uses.map(sized)).collect();
            let admitted = admit(users.clone(), [120; 3]);
            let is_below = |ids: &BTreeSet<u32>, limit: usize| {
                (0..3).all(|map| ids.iter().map(|id| sets[*id as usize][map]).sum::<usize>() < limit)
            };
            prop_assert!(is_below(&admitted, 120));
            for own in users.into_values() {
                let own = own.into_keys().collect();
                prop_assert!(!is_below(&own, 40) || own.is_subset(&admitted));
            }
        }
    }
}
