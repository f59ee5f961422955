//! Replaces the maps that start small with larger ones, while the programs run.
//!
//! A hash map costs 16 bytes for each entry that it has room for, and an LRU map the whole entry. Only the agent writes
//! the frontends and backends, so it copies such a map when a write finds it full. The programs write the other two, but
//! only for isolated pods and for Services with session affinity. Those get their full size, and their
//! [table](crate::service::tables) its first, before there is such a pod or Service. No map shrinks while the agent runs.

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use aya::Pod as Plain;
use aya::maps::{Array, ArrayOfMaps, HashMap, IterableMap as _, Map, MapData, MapError};
use aya_obj::generated::bpf_map_type::BPF_MAP_TYPE_LRU_HASH;
use pintle_ebpf_abi::table::{TABLES, Table};
use pintle_ebpf_abi::{
    Affinity, AffinityKey, Backend, BackendKey, Entry, FlowKey, Frontend, FrontendKey, Verdict, map,
};

use super::resize::{ON_DEMAND, replace};
use super::{DataPathError, Maps, TypedMap, map_error, pins};
use crate::service::sizes::{self, Sizes};
use crate::service::tables::{SPECS, Tables};
use crate::sys::bpf::entries::{self, Layout};

/// Two steps lead to the usual limits.
const FACTOR: u32 = 8;

/// The slots of one instance.
pub(super) struct Slots {
    bpffs_dir: PathBuf,
    /// In the order of [`map::GROWING`].
    limits: [u32; map::GROWING.len()],
    /// The tables of which both maps are known to have their sizes.
    prepared: Vec<Table>,
}

fn capacity(map: &MapData) -> Result<u32, MapError> {
    Ok(Layout::of(map.fd().as_fd())?.capacity)
}

impl Slots {
    pub(super) fn new(bpffs_dir: &Path, limits: &Sizes) -> Self {
        let limit = |name| limits.iter().find(|(other, _)| *other == name);
        Self {
            bpffs_dir: bpffs_dir.to_owned(),
            limits: map::GROWING.map(|(name, _)| limit(name).map_or(0, |(_, limit)| *limit)),
            prepared: Vec::new(),
        }
    }

    /// Puts the pinned maps into their slots, and publishes their limits. It must precede any attachment of a program.
    pub(super) fn fill(&self) -> Result<(), DataPathError> {
        for (index, ((name, slot), limit)) in (0..).zip(map::GROWING.into_iter().zip(self.limits)) {
            let fill = || {
                Array::<_, u32>::try_from(self.typed(map::LIMITS)?)?.set(index, &limit, 0)?;
                self.set(slot, &self.pinned(name)?)
            };
            fill().map_err(|source| map_error(name, source))?;
        }
        Ok(())
    }

    fn pinned(&self, name: &str) -> Result<MapData, MapError> {
        MapData::from_pin(pins::of(&self.bpffs_dir, name))
    }

    fn typed(&self, name: &str) -> Result<Map, MapError> {
        Map::from_map_data(self.pinned(name)?)
    }

    /// A change waits until no program uses the slot's old map any more.
    fn set(&self, slot: &str, map: &MapData) -> Result<(), MapError> {
        let mut slot = ArrayOfMaps::<MapData, MapData>::try_from(self.typed(slot)?)?;
        let present = slot.get(&0, 0).and_then(|present| present.info());
        if present.map(|info| info.id()).ok() == Some(map.info()?.id()) {
            return Ok(());
        }
        slot.set(0, map, 0)
    }

    /// A map's slot and limit.
    fn of(&self, name: &'static str) -> Result<(&'static str, u32), DataPathError> {
        let mut all = map::GROWING.into_iter().zip(self.limits);
        let found = all.find_map(|((other, slot), limit)| (other == name).then_some((slot, limit)));
        found.ok_or(DataPathError::Missing(name))
    }

    /// The pin changes first, since the next agent fills the slot from it. If the slot refuses the map, both keep the old one.
    fn install(&self, name: &'static str, new: &MapData) -> Result<(), DataPathError> {
        let (slot, _) = self.of(name)?;
        let pin = pins::of(&self.bpffs_dir, name);
        let old = self
            .pinned(name)
            .map_err(|source| map_error(name, source))?;
        replace(name, &pin, |to| new.pin(to))?;
        self.set(slot, new).or_else(|source| {
            replace(name, &pin, |to| old.pin(to))?;
            Err(map_error(name, source))
        })
    }

    /// Replaces a map that the agent writes with a larger copy. False: it has reached its limit.
    fn grow<K: Entry<Bytes: Plain>, V: Entry<Bytes: Plain>>(
        &self,
        name: &'static str,
        map: &mut TypedMap<K, V>,
    ) -> Result<bool, DataPathError> {
        let (_, limit) = self.of(name)?;
        let copy = || -> Result<_, MapError> {
            let present = capacity(map.map())?;
            if present >= limit {
                return Ok(None);
            }
            let mut new = HashMap::create(present.saturating_mul(FACTOR).min(limit), ON_DEMAND)?;
            let all = entries::entries::<K, V>(map.map().fd().as_fd())?;
            let all = all
                .iter()
                .map(|(key, value)| (key.to_bytes(), value.to_bytes()));
            entries::put(&mut new, all).map_err(|(_, error)| error)?;
            Ok(Some(new))
        };
        let Some(new) = copy().map_err(|source| map_error(name, source))? else {
            return Ok(false);
        };
        self.install(name, new.map())?;
        *map = new;
        Ok(true)
    }

    /// Call it before a pod is isolated.
    pub(super) fn prepare_policies(&mut self) -> Result<(), DataPathError> {
        let sizes = [size_of::<FlowKey>(), size_of::<Verdict>()];
        self.prepare(map::VERDICTS, sizes, Table::Policies)
    }

    /// Call it before a frontend gets session affinity.
    pub(super) fn prepare_affinity(&mut self) -> Result<(), DataPathError> {
        let sizes = [size_of::<AffinityKey>(), size_of::<Affinity>()];
        self.prepare(map::AFFINITIES, sizes, Table::Affinities)
    }

    /// Gives an unused LRU map with these sizes of key and value its capacity, and then the table behind it.
    fn prepare(
        &mut self,
        name: &'static str,
        sizes: [usize; 2],
        table: Table,
    ) -> Result<(), DataPathError> {
        if self.prepared.contains(&table) {
            return Ok(());
        }
        let error = |source| map_error(name, source);
        let present = self.pinned(name).and_then(|map| capacity(&map));
        if present.map_err(error)? <= sizes::UNUSED {
            let [key, value] = sizes.map(|size| u32::try_from(size).unwrap_or_default());
            let (kind, (_, limit)) = (BPF_MAP_TYPE_LRU_HASH as u32, self.of(name)?);
            let definition = aya_obj::Map::new_from_params(kind, key, value, limit, 0);
            let new = MapData::create(definition, name, None).map_err(error)?;
            self.install(name, &new)?;
        }
        let tables = Tables::at(&self.bpffs_dir);
        let mut specs = SPECS.iter().filter(|spec| spec.table == table);
        let resized = specs.try_for_each(|spec| tables.resize(spec));
        resized.map_err(|source| map_error(TABLES, source))?;
        self.prepared.push(table);
        Ok(())
    }
}

impl Maps {
    /// Makes room for the write that met this error, or returns the error.
    pub(super) fn grow(&mut self, error: DataPathError) -> Result<(), DataPathError> {
        let has_grown = match error {
            DataPathError::MapFull { map: name } if name == map::FRONTENDS => {
                self.slots
                    .grow::<FrontendKey, Frontend>(name, &mut self.frontends)?
            }
            DataPathError::MapFull { map: name } if name == map::BACKENDS => {
                self.slots
                    .grow::<BackendKey, Backend>(name, &mut self.backends)?
            }
            _ => false,
        };
        if has_grown { Ok(()) } else { Err(error) }
    }
}
