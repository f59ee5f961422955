//! Creates and resizes the tables, removes expired entries, and corrects the counters.
//!
//! A map's capacity is fixed, so another map takes its place while the programs go on using both. An agent that dies
//! in the middle of that leaves the copying to the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use aya::maps::{HashMap, MapData, MapError};
use parking_lot::Mutex;
use pintle_ebpf_abi::table::{self, Counter, Room, Table};
use pintle_ebpf_abi::{Entry, Flow, map};
use pintle_util::sort::CollectTree as _;

use super::connections::is_evictable;
use super::{
    Inner, ONLY_NEW, Raw, SPECS, Spec, Tables, counters_of, descriptor, found, id, is_added,
};
use crate::service::{pins, sizes};
use crate::sys::{bpf, clock};

/// `BPF_F_NO_PREALLOC`.
const ON_DEMAND: u32 = 1;

/// Held while a table's maps are replaced or copied, which its first use and its periodic upkeep may do at the same time.
static CHANGES: [Mutex<()>; SPECS.len()] = [const { Mutex::new(()) }; SPECS.len()];

/// The capacity for so many entries: a power of two that is at most half full, within the limit. A table shrinks only
/// once it is an eighth full.
fn capacity_for(used: u32, capacity: u32, first: u32, limit: u32) -> u32 {
    let (used, present) = (u64::from(used), u64::from(capacity));
    let wanted = if 2 * used >= present {
        (2 * used + 1).next_power_of_two().max(first.into())
    } else if 8 * used < present {
        (4 * used).next_power_of_two().max(first.into())
    } else {
        present
    };
    let wanted = u32::try_from(wanted).unwrap_or(u32::MAX).min(limit);
    // Above a limit that was lowered, entries end by themselves first.
    if wanted < capacity && 2 * used >= u64::from(wanted) {
        capacity
    } else {
        wanted
    }
}

impl Tables {
    /// Creates the tables that are missing, and sets the limits that follow from `dataPathMemory`.
    pub(crate) fn prepare(&self, memory: u64) -> Result<(), MapError> {
        for spec in SPECS {
            let limit = sizes::table_limit(memory, spec.quarters);
            let mut slots = self.slots()?;
            if found(slots.get(&spec.table.current(), 0))?.is_none() {
                let map = self.create(spec.table, self.first(spec)?.min(limit))?;
                slots.set(spec.table.current(), &map, 0)?;
            }
            self.set_room(spec.table, limit, false)?;
        }
        self.configure_conntrack()
    }

    fn create(&self, table: Table, capacity: u32) -> Result<Inner, MapError> {
        Inner::create(capacity.saturating_add(self.reserve(table)?), ON_DEMAND)
    }

    fn first(&self, spec: &Spec) -> Result<u32, MapError> {
        // The LRU map in front of a table has its size only where both are needed.
        let front = match spec.table {
            Table::Connections | Table::Sockets => return Ok(spec.first),
            Table::Policies => map::VERDICTS,
            Table::Affinities => map::AFFINITIES,
            Table::Clients => map::CLIENTS,
        };
        let is_used = self.is_used(front)?;
        Ok(if is_used { spec.first } else { sizes::UNUSED })
    }

    /// Whether an LRU map is more than a placeholder.
    pub(super) fn is_used(&self, map: &str) -> Result<bool, MapError> {
        Ok(self.layout(map)?.capacity > sizes::UNUSED)
    }

    fn capacity(&self, table: Table) -> Result<u32, MapError> {
        let current = self.open(table)?.current;
        let entries = bpf::entries::Layout::of(descriptor(&current))?.capacity;
        Ok(entries.saturating_sub(self.reserve(table)?))
    }

    fn set_room(&self, table: Table, limit: u32, is_alarmed: bool) -> Result<(), MapError> {
        let room = Room {
            capacity: self.capacity(table)?.min(limit),
            limit,
            alarmed: is_alarmed.into(),
        };
        self.rooms()?.set(table as u32, &room.to_bytes(), 0)
    }

    /// Gives a table the capacity that its entries call for, and lets the programs raise the alarm again unless it
    /// cannot grow. Blocks for a few microseconds per entry that it copies.
    pub(crate) fn resize(&self, spec: &'static Spec) -> Result<(), MapError> {
        let _changing = CHANGES[spec.table as usize].lock();
        loop {
            self.finish_copy(spec.table)?;
            let usage = self.usage(spec)?;
            let (used, limit) = (usage.of(Counter::Total), usage.room.limit);
            let capacity = self.capacity(spec.table)?;
            let wanted = capacity_for(used, capacity, self.first(spec)?, limit);
            if wanted == capacity {
                return self.set_room(spec.table, limit, used >= limit / 2);
            }
            self.replace(spec.table, wanted)?;
            self.set_room(spec.table, limit, true)?;
            tracing::info!(table = spec.name, entries = wanted, "resized BPF table");
        }
    }

    /// Makes an empty map the current one. Writing a slot returns once no program uses its old content any more.
    pub(crate) fn replace(&self, table: Table, capacity: u32) -> Result<(), MapError> {
        let new = self.create(table, capacity)?;
        let mut slots = self.slots()?;
        slots.set(table.previous(), &self.open(table)?.current, 0)?;
        slots.set(table.current(), &new, 0)
    }

    /// Copies the previous map into the current one, and lets go of it.
    fn finish_copy(&self, table: Table) -> Result<(), MapError> {
        let mut opened = self.open(table)?;
        let Some(previous) = opened.previous.take() else {
            return Ok(());
        };
        if id(&previous)? != id(&opened.current)? {
            let mut result = Ok(());
            bpf::entries::visit(
                descriptor(&previous),
                |key: Raw, entry: table::Tracked<Raw>| {
                    if result.is_ok() {
                        result = copy(key, entry.to_bytes(), &previous, &mut opened.current);
                    }
                },
            )?;
            result?;
            // Waits for programs that have missed an entry in the current map, and will try the previous one.
            self.slots()?.set(table.current(), &opened.current, 0)?;
        }
        let slots = bpf::obj_get(&pins::of(&self.bpffs_dir, table::TABLES))?;
        Ok(bpf::entries::clear_slot(slots.as_fd(), table.previous())?)
    }

    /// Removes what has expired, and sets the counters to what is left. Returns the time that the removals took.
    pub(crate) fn sweep(&self, table: Table) -> Result<Duration, MapError> {
        let changing = CHANGES[table as usize].lock();
        self.finish_copy(table)?;
        drop(changing);
        match table {
            Table::Policies => self.prune_policies()?,
            Table::Clients => self.prune_clients()?,
            Table::Connections | Table::Sockets | Table::Affinities => {}
        }
        let (now, mut opened) = (clock::monotonic_seconds()?, self.open(table)?);
        let before = self.counts(table)?;
        let (mut owners, mut expired) = (foldhash::HashMap::<u32, u32>::default(), Vec::new());
        opened.each(|key: Raw, entry: table::Tracked<Raw>| {
            if entry.expires < now {
                expired.push(key);
            } else if table != Table::Connections || !is_evictable(&Flow::from_bytes(entry.value)) {
                *owners.entry(entry.owner).or_default() += 1;
            }
        })?;
        let after = self.counts(table)?;
        let scanned = Instant::now();
        for key in expired {
            // A packet may have renewed it since.
            let entry = opened.get::<Raw>(&key)?;
            if entry.is_some_and(|entry| entry.expires < now) {
                opened.remove(&key)?;
            }
        }
        let removals = scanned.elapsed();
        let mut live = BTreeMap::<Counter, u32>::new();
        for (owner, count) in owners {
            for counter in counters_of(owner, table) {
                *live.entry(counter).or_default() += count;
            }
        }
        self.correct(table, &live, [&before, &after])?;
        Ok(removals)
    }

    /// The scan has seen about half of the changes that the programs counted meanwhile.
    fn correct(
        &self,
        table: Table,
        live: &BTreeMap<Counter, u32>,
        [before, after]: [&BTreeMap<Counter, u32>; 2],
    ) -> Result<(), MapError> {
        let stale = self.counters(table::CORRECTIONS, table)?;
        let batches = self.batches(table)?;
        let all: BTreeSet<_> = live
            .keys()
            .chain(after.keys())
            .chain(stale.keys())
            .collect_tree();
        let mut counters: HashMap<MapData, u32, u32> = self.pinned(table::COUNTERS)?;
        let mut corrections: HashMap<MapData, u32, u32> = self.pinned(table::CORRECTIONS)?;
        for counter in all.into_iter().filter(|it| **it != Counter::Refusals) {
            let key = counter.key(table as u32);
            let [live, before, after] =
                [live, before, after].map(|it| it.get(counter).copied().unwrap_or(0));
            if live == 0
                && before == after
                && *counter != Counter::Total
                && !batches.contains_key(counter)
            {
                found(counters.remove(&key))?;
                found(corrections.remove(&key))?;
                continue;
            }
            let middle = before.wrapping_add_signed(after.wrapping_sub(before).cast_signed() / 2);
            let written = corrections.insert(&key, &middle.wrapping_sub(live), 0);
            // An owner for which there is no room has no share of its own.
            if matches!(counter, Counter::Total) {
                written?;
            }
        }
        Ok(())
    }
}

/// Copies an entry that was read from `previous`, where the programs may since have changed or removed it.
fn copy(key: Raw, entry: [u8; 24], previous: &Inner, current: &mut Inner) -> Result<(), MapError> {
    if !is_added(current.insert(&key, &entry, ONLY_NEW))? {
        return Ok(());
    }
    let now = found(previous.get(&key, 0))?;
    if now == Some(entry) || found(current.get(&key, 0))? != Some(entry) {
        return Ok(());
    }
    match now {
        Some(changed) => current.insert(&key, &changed, 0),
        None => found(current.remove(&key)).map(drop),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::capacity_for;

    proptest! {
        #[test]
        fn a_capacity_holds_all_entries_and_is_stable(
            capacity in 1_024_u32..1 << 24,
            percent in 0_u32..=100,
            limit in 1_024_u32..1 << 24,
        ) {
            let used = capacity / 100 * percent;
            let wanted = capacity_for(used, capacity, 4_096, limit);
            prop_assert!(wanted >= used);
            prop_assert!(wanted <= limit.max(capacity));
            prop_assert!(wanted > 2 * used || wanted >= limit);
            prop_assert_eq!(capacity_for(used, wanted, 4_096, limit), wanted);
        }
    }
}
