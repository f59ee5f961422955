//! The agent's side of the BPF tables that never evict; see [`pintle_ebpf_abi::table`].
//!
//! This file reads and writes entries. [`upkeep`] resizes the tables and removes what has expired, and [`connections`]
//! has what is particular to the connection table.

mod clients;
pub(crate) mod connections;
mod policies;
mod sockets;
pub(crate) mod upkeep;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use aya::maps::{Array, ArrayOfMaps, HashMap, IterableMap, Map, MapData, MapError, PerCpuArray};
use pintle_ebpf_abi::Entry;
use pintle_ebpf_abi::table::{self, Batch, Counter, Room, Table, Tracked};
use pintle_util::sort::CollectTree as _;

use super::error::{is_not_found, os_error};
use super::pins;
use crate::sys::bpf;

/// `BPF_NOEXIST`.
const ONLY_NEW: u64 = 1;
/// `BPF_EXIST`.
const ONLY_EXISTING: u64 = 2;

/// A table and its size.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Spec {
    pub(crate) table: Table,
    /// Its name in metrics.
    pub(crate) name: &'static str,
    /// Its name in messages.
    pub(crate) title: &'static str,
    /// The capacity at which it starts, which costs 16 bytes per entry. It grows only while the agent runs.
    first: u32,
    /// The memory that it may take, in quarters of `dataPathMemory`.
    quarters: u64,
}

/// The connection table's name in metrics.
pub(crate) const CONNECTIONS: &str = "CONNECTIONS";

/// All tables.
pub(crate) const SPECS: &[Spec] = &[
    Spec {
        table: Table::Connections,
        name: CONNECTIONS,
        title: "connection table",
        first: 131_072,
        quarters: 16,
    },
    Spec {
        table: Table::Sockets,
        name: "SOCKETS",
        title: "socket table",
        first: 131_072,
        quarters: 8,
    },
    Spec {
        table: Table::Policies,
        name: "POLICY_FLOWS",
        title: "NetworkPolicy flow table",
        first: 65_536,
        quarters: 8,
    },
    Spec {
        table: Table::Affinities,
        name: "AFFINITY_CLIENTS",
        title: "session affinity table",
        first: 32_768,
        quarters: 4,
    },
    Spec {
        table: Table::Clients,
        name: "IPV6_CLIENTS",
        title: "IPv6 client table",
        first: 131_072,
        quarters: 16,
    },
];

/// A key or value as bytes.
type Raw = [u8; 16];
type Inner = HashMap<MapData, Raw, [u8; 24]>;

/// The tables of one instance, opened from their pins.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    bpffs_dir: PathBuf,
}

/// One table's maps, as they were when it was opened.
pub(crate) struct Opened {
    current: Inner,
    /// While the table is copied.
    previous: Option<Inner>,
}

/// How full a table is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) spec: &'static Spec,
    pub(crate) room: Room,
    /// Those that are not 0.
    pub(crate) counters: BTreeMap<Counter, u32>,
}

impl Usage {
    pub(crate) fn of(&self, counter: Counter) -> u32 {
        self.counters.get(&counter).copied().unwrap_or_default()
    }
}

impl Tables {
    pub(crate) fn at(bpffs_dir: &Path) -> Self {
        let bpffs_dir = bpffs_dir.to_owned();
        Self { bpffs_dir }
    }

    fn pinned<M: TryFrom<Map, Error = MapError>>(&self, name: &str) -> Result<M, MapError> {
        Map::from_map_data(MapData::from_pin(pins::of(&self.bpffs_dir, name))?)?.try_into()
    }

    fn layout(&self, name: &str) -> Result<bpf::entries::Layout, MapError> {
        let map = bpf::obj_get(&pins::of(&self.bpffs_dir, name))?;
        Ok(bpf::entries::Layout::of(map.as_fd())?)
    }

    fn slots(&self) -> Result<ArrayOfMaps<MapData, Inner>, MapError> {
        self.pinned(table::TABLES)
    }

    fn rooms(&self) -> Result<Array<MapData, <Room as Entry>::Bytes>, MapError> {
        self.pinned(table::ROOMS)
    }

    /// The current map is opened first, so that no entry is missed while the table is replaced.
    pub(crate) fn open(&self, table: Table) -> Result<Opened, MapError> {
        let slots = self.slots()?;
        Ok(Opened {
            current: slots.get(&table.current(), 0)?,
            previous: found(slots.get(&table.previous(), 0))?,
        })
    }

    /// Changes a table, and repeats that if its map was replaced meanwhile.
    pub(crate) fn change(
        &self,
        table: Table,
        mut change: impl FnMut(&mut Opened) -> Result<(), MapError>,
    ) -> Result<(), MapError> {
        let mut opened = self.open(table)?;
        loop {
            change(&mut opened)?;
            let now = self.open(table)?;
            if id(&now.current)? == id(&opened.current)? {
                return Ok(());
            }
            opened = now;
        }
    }

    /// One table's entries of [`table::COUNTERS`] or [`table::CORRECTIONS`].
    fn counters(&self, name: &str, table: Table) -> Result<BTreeMap<Counter, u32>, MapError> {
        let map = bpf::obj_get(&pins::of(&self.bpffs_dir, name))?;
        let all = bpf::entries::entries::<u32, u32>(map.as_fd())?.into_iter();
        let own = all.filter_map(|(key, count)| Some((Counter::of(key, table)?, count)));
        Ok(own.collect_tree())
    }

    /// The changes that CPUs have not yet added to [`table::COUNTERS`].
    fn batches(&self, table: Table) -> Result<BTreeMap<Counter, u32>, MapError> {
        let mut sums = BTreeMap::<Counter, u32>::new();
        if table != Table::Connections {
            return Ok(sums);
        }
        let slots: PerCpuArray<MapData, <Batch as Entry>::Bytes> = self.pinned(table::BATCHES)?;
        for slot in slots.iter() {
            for batch in slot?
                .iter()
                .copied()
                .map(Batch::from_bytes)
                .filter(|it| it.change != 0)
            {
                for counter in counters_of(batch.owner, table) {
                    let sum = sums.entry(counter).or_default();
                    *sum = sum.wrapping_add_signed(batch.change);
                }
            }
        }
        Ok(sums)
    }

    /// All that the programs have counted.
    fn counts(&self, table: Table) -> Result<BTreeMap<Counter, u32>, MapError> {
        let mut counts = self.counters(table::COUNTERS, table)?;
        for (counter, change) in self.batches(table)? {
            let count = counts.entry(counter).or_default();
            *count = count.wrapping_add(change);
        }
        Ok(counts)
    }

    /// Reads only counters, however many entries there are.
    pub(crate) fn usage(&self, spec: &'static Spec) -> Result<Usage, MapError> {
        let mut counters = self.counts(spec.table)?;
        for (counter, correction) in self.counters(table::CORRECTIONS, spec.table)? {
            let count = counters.entry(counter).or_default();
            *count = count.wrapping_sub(correction);
        }
        counters.retain(|counter, count| *counter == Counter::Refusals || count.cast_signed() > 0);
        Ok(Usage {
            spec,
            room: Room::from_bytes(self.rooms()?.get(&(spec.table as u32), 0)?),
            counters,
        })
    }
}

impl Opened {
    /// Visits all entries; some twice while the table is copied.
    pub(crate) fn each<K: Entry, V: Entry<Bytes = Raw>>(
        &self,
        mut visit: impl FnMut(K, Tracked<V>),
    ) -> Result<(), MapError> {
        let mut maps = self.previous.iter().chain([&self.current]);
        Ok(maps.try_for_each(|map| bpf::entries::visit(descriptor(map), &mut visit))?)
    }

    pub(crate) fn get<V: Entry<Bytes = Raw>>(
        &self,
        key: &impl Entry<Bytes = Raw>,
    ) -> Result<Option<Tracked<V>>, MapError> {
        for map in [&self.current].into_iter().chain(&self.previous) {
            if let Some(entry) = found(map.get(&key.to_bytes(), 0))? {
                return Ok(Some(Tracked::from_bytes(entry)));
            }
        }
        Ok(None)
    }

    /// Adds or replaces an entry. Like a removal, it is counted at the next sweep.
    pub(crate) fn insert<V: Entry<Bytes = Raw>>(
        &mut self,
        key: &impl Entry<Bytes = Raw>,
        entry: &Tracked<V>,
    ) -> Result<(), MapError> {
        self.current.insert(&key.to_bytes(), &entry.to_bytes(), 0)
    }

    /// Replaces an entry, unless the programs have removed it.
    fn update<V: Entry<Bytes = Raw>>(
        &mut self,
        key: &impl Entry<Bytes = Raw>,
        entry: &Tracked<V>,
    ) -> Result<(), MapError> {
        let mut maps = self.previous.iter_mut().chain([&mut self.current]);
        maps.try_for_each(|map| {
            found(map.insert(&key.to_bytes(), &entry.to_bytes(), ONLY_EXISTING)).map(drop)
        })
    }

    /// Removes an entry if it is there, in the order in which the programs do.
    pub(crate) fn remove(&mut self, key: &impl Entry<Bytes = Raw>) -> Result<(), MapError> {
        let mut maps = self.previous.iter_mut().chain([&mut self.current]);
        maps.try_for_each(|map| found(map.remove(&key.to_bytes())).map(drop))
    }
}

/// The counters that include an entry of this owner.
fn counters_of(owner: u32, table: Table) -> [Counter; 3] {
    [
        Counter::Total,
        Counter::Namespace(owner),
        Counter::Member(owner),
    ]
    .map(|it| Counter::of(it.key(table as u32), table).unwrap_or(it))
}

fn descriptor(map: &Inner) -> BorrowedFd<'_> {
    map.map().fd().as_fd()
}

fn id(map: &Inner) -> Result<u32, MapError> {
    Ok(map.map().info()?.id())
}

/// `None` in place of the error that there is no such entry.
fn found<T>(result: Result<T, MapError>) -> Result<Option<T>, MapError> {
    match result {
        Err(error) if is_not_found(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Whether an insertion with [`ONLY_NEW`] has added the entry.
fn is_added(result: Result<(), MapError>) -> Result<bool, MapError> {
    match result {
        Err(error) if os_error(&error) == Some(libc::EEXIST) => Ok(false),
        result => result.map(|()| true),
    }
}
