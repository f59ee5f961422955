//! Divides this node's BPF maps among the namespaces. Pure.
//!
//! A namespace gets at most half of a map. The last eighth is only for namespaces that use less than 1/64, so that a few
//! large ones cannot fill it together. An owner never loses entries to another. Admission has fixed limits; these follow
//! the node's map sizes, and cover stored objects and the endpoints that controllers write.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use foldhash::HashMap;
use pintle_ebpf_abi::{ANYWHERE, ANYWHERE_6, MAX_ADDRESSES, OUTSIDE, map};
use pintle_kube_types::balancing::Algorithm;
use pintle_kube_types::external::{API_SERVICE, namespace_of};
use pintle_util::sort::CollectTree as _;

use super::cluster::Owner;
use super::desired::{DesiredPort, Family};
use super::sizes::Sizes;
use super::table::{TABLES, wants_places};

const MAPS: [&str; 7] = [
    map::BACKENDS,
    map::PLACES,
    map::FRONTENDS,
    map::SOURCES,
    map::SOURCES_6,
    map::ALIASES,
    map::ADDRESSES,
];
const BACKENDS: usize = 0;
const PLACES: usize = 1;

/// Entries of each of [`MAPS`]; of `PLACES`, whole tables.
type Counts = [usize; MAPS.len()];

#[derive(Debug, Default)]
pub(super) struct Shares {
    capacity: Counts,
    total: Counts,
    namespaces: HashMap<String, Counts>,
    owners: HashMap<Owner, Counts>,
    /// Owners that lack entries, by map and namespace.
    limited: BTreeMap<(usize, String), BTreeSet<Owner>>,
    /// The keys of `limited` for which entries were freed.
    freed: BTreeSet<(usize, String)>,
}

impl Shares {
    pub(super) fn new(sizes: &Sizes) -> Self {
        let capacity = MAPS.map(|name| match name {
            map::PLACES => TABLES,
            // The other half is for the nodes' addresses.
            map::ADDRESSES => MAX_ADDRESSES as usize / 2,
            _ => {
                let size = sizes.iter().find(|(sized, _)| *sized == name);
                size.map_or(0, |(_, entries)| *entries as usize)
            }
        });
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Cuts an owner's ports down to its namespace's share and charges them. Returns a map that lacked entries.
    pub(super) fn fit(
        &mut self,
        owner: &Owner,
        ports: &mut Vec<DesiredPort>,
    ) -> Option<&'static str> {
        let namespace = match owner {
            // Other Services in `default` must not displace it.
            Owner::Service(key) if key == API_SERVICE => key.clone(),
            _ => namespace_of(owner.as_ref()).to_owned(),
        };
        let before = self.owners.remove(owner).unwrap_or_default();
        let mut used = self.namespaces.remove(&namespace).unwrap_or_default();
        let allowed = std::array::from_fn(|map| {
            let left = |limit: usize, of: &Counts| limit.saturating_sub(of[map]);
            let capacity = self.capacity[map];
            let common = left(capacity - capacity / 8, &self.total);
            let small = left(capacity / 64, &used).min(left(capacity, &self.total));
            before[map] + left(capacity / 2, &used).min(common.max(small))
        });
        let (after, lacking) = trim(ports, &allowed);
        let mut key = (0, namespace);
        for map in 0..MAPS.len() {
            key.0 = map;
            if lacking.contains(&map) {
                let limited = self.limited.entry(key.clone()).or_default();
                limited.insert(owner.clone());
            } else if let Some(limited) = self.limited.get_mut(&key)
                && limited.remove(owner)
                && limited.is_empty()
            {
                self.limited.remove(&key);
            }
            if after[map] < before[map] {
                // Another namespace gains only if the rest leave it less than its half.
                let gains = |other: &String| {
                    let own = self.namespaces.get(other).map_or(0, |used| used[map]);
                    *other == key.1 || self.total[map] - own > self.capacity[map] / 8 * 3
                };
                let waiting = self.limited.keys();
                let waiting = waiting.filter(|(of, other)| *of == map && gains(other));
                self.freed.extend(waiting.cloned());
            }
            used[map] = used[map] - before[map] + after[map];
            self.total[map] = self.total[map] - before[map] + after[map];
        }
        if after != Counts::default() {
            self.owners.insert(owner.clone(), after);
        }
        if used != Counts::default() {
            self.namespaces.insert(key.1, used);
        }
        lacking.last().map(|map| MAPS[*map])
    }

    /// The limited owners for which entries were freed since the last call.
    pub(super) fn take_retries(&mut self) -> BTreeSet<Owner> {
        let freed = take(&mut self.freed);
        let limited = freed.iter().filter_map(|key| self.limited.get(key));
        limited.flatten().cloned().collect_tree()
    }

    /// A message about the first owner that lacks entries.
    pub(super) fn shortage(&self) -> Option<String> {
        let ((map, _), owners) = self.limited.first_key_value()?;
        Some(format!("{}: {}", owners.first()?, message(MAPS[*map])))
    }
}

/// What it means that an owner lacks entries of a map.
pub(super) fn message(name: &str) -> String {
    let effect = match name {
        map::PLACES => "some ports use random selection instead of Maglev or weights",
        map::ADDRESSES => "some external addresses are not served",
        map::BACKENDS => "some endpoints get no traffic; hint: raise `dataPathMemory`",
        _ => "some addresses or ports are not served; hint: raise `dataPathMemory`",
    };
    format!("the namespace has used its share of the BPF map {name}, so {effect}")
}

/// Returns the entries of what is left, and the maps that lacked some.
fn trim(ports: &mut Vec<DesiredPort>, allowed: &Counts) -> (Counts, BTreeSet<usize>) {
    let mut lacking = BTreeSet::new();
    if ports.iter().map(|port| port.backends.len()).sum::<usize>() > allowed[BACKENDS] {
        lacking.insert(BACKENDS);
        let each = allowed[BACKENDS] / ports.len();
        for port in ports.iter_mut() {
            port.backends = take(&mut port.backends)
                .into_iter()
                .take(each)
                .collect_tree();
        }
    }
    let mut tally = Tally::default();
    ports.retain_mut(|port| {
        while let Err(map) = tally.add(port, allowed) {
            lacking.insert(map);
            if map == PLACES {
                port.sharing.weights.clear();
                port.sharing.algorithm = Some(Algorithm::Random);
            } else if port.frontends.len() > 1 {
                // The ClusterIP comes first.
                port.frontends.truncate(1);
            } else {
                // Never without its source ranges.
                return false;
            }
        }
        true
    });
    (tally.counts, lacking)
}

/// The entries of one owner, whose ports share addresses.
#[derive(Default)]
struct Tally {
    counts: Counts,
    aliases: BTreeSet<u32>,
    external: BTreeSet<u32>,
}

impl Tally {
    /// Adds a port, or returns the map in which it does not fit.
    fn add(&mut self, port: &DesiredPort, allowed: &Counts) -> Result<(), usize> {
        let is_v6 = port.id.family == Family::V6;
        let frontends = port.frontends.iter();
        let frontends = frontends.filter(|key| ![ANYWHERE, ANYWHERE_6].contains(&key.address));
        let external = frontends.clone().filter(|key| key.scope == OUTSIDE);
        let external = external.map(|key| key.address);
        let external: BTreeSet<u32> = external
            .filter(|it| !self.external.contains(it))
            .collect_tree();
        let backends = port.backends.iter().map(|backend| backend.address);
        let all = frontends.map(|key| key.address).chain(backends);
        let aliases: BTreeSet<u32> = all
            .filter(|it| is_v6 && !self.aliases.contains(it))
            .collect_tree();
        let sources = port.sources.as_ref().map_or(0, BTreeMap::len);
        let added: Counts = [
            port.backends.len(),
            usize::from(wants_places(port, port.backends.len())),
            port.frontends.len(),
            if is_v6 { 0 } else { sources },
            if is_v6 { sources } else { 0 },
            aliases.len(),
            external.len(),
        ];
        let counts: Counts = std::array::from_fn(|map| self.counts[map] + added[map]);
        if let Some(map) = (0..MAPS.len()).find(|map| counts[*map] > allowed[*map]) {
            return Err(map);
        }
        self.counts = counts;
        self.aliases.extend(aliases);
        self.external.extend(external);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
