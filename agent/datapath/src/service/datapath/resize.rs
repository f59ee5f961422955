//! Gives pinned maps the size that the settings ask for.
//!
//! A map's size never changes, so another one takes its place, with the same entries. The programs that run
//! keep the old one until the agent has written the new one and gives them its own programs, as it does at
//! every start. So this is for maps that only the agent writes. In those of the programs connections would
//! be missing that were made meanwhile: they keep their size until they are made anew, after a reboot or
//! `pintle down`.
//!
//! Watches nothing; changes the pins. Who reacts next: the loader, which finds them.

use std::os::fd::AsFd;
use std::path::Path;

use aya::Pod as Plain;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{HashMap, Map, MapData, MapError};
use pintle_ebpf_abi::{
    Address6, Backend, BackendKey, Entry, Frontend, FrontendKey, PortKey, Range6, RemoteKey,
    Source, map,
};

use super::{DataPathError, map_error, pin_error, pins};
use crate::service::sizes::{self, Sizes, UNUSED};
use crate::sys::bpf;
use crate::sys::bpf::entries::Layout;

/// `BPF_F_NO_PREALLOC`, as the programs declare these maps.
pub(super) const ON_DEMAND: u32 = 1;

/// Brings an instance's pinned maps to these sizes; those that are not there yet get theirs later.
pub(super) fn resize(bpffs_dir: &Path, sizes: &Sizes) -> Result<(), DataPathError> {
    for (name, entries) in sizes {
        let pin = pins::of(bpffs_dir, name);
        let has = || {
            let map = bpf::obj_get(&pin)?;
            Layout::of(map.as_fd())
        };
        if !pin.exists() || has().is_ok_and(|layout| sizes::suits(name, layout.capacity, *entries))
        {
            continue;
        }
        match *name {
            map::FRONTENDS => table::<FrontendKey, Frontend>(name, &pin, *entries)?,
            map::BACKENDS => table::<BackendKey, Backend>(name, &pin, *entries)?,
            map::SOURCES => trie::<Source>(name, &pin, *entries)?,
            map::REMOTES => trie::<RemoteKey>(name, &pin, *entries)?,
            map::SOURCES_6 | map::REMOTES_6 => trie::<Range6>(name, &pin, *entries)?,
            map::ALIASES => table::<Address6, u32>(name, &pin, *entries)?,
            map::ALIASED => table::<u32, Address6>(name, &pin, *entries)?,
            // Where there was no IPv6 until now there is nothing in it.
            _ if has().is_ok_and(|layout| layout.capacity <= UNUSED) => {
                super::remove_pin(&pin)?;
            }
            map::PORTS => trie::<PortKey>(name, &pin, *entries)?,
            _ => tracing::info!(
                map = name,
                entries,
                "BPF map resize takes effect after a reboot or `pintle down`"
            ),
        }
    }
    Ok(())
}

fn table<K: Entry, V: Entry>(
    name: &'static str,
    pin: &Path,
    entries: u32,
) -> Result<(), DataPathError>
where
    K::Bytes: Plain,
    V::Bytes: Plain,
{
    let copy = || -> Result<_, MapError> {
        let old = Map::from_map_data(MapData::from_pin(pin)?)?;
        let old: HashMap<_, K::Bytes, V::Bytes> = old.try_into()?;
        let mut new = HashMap::<MapData, K::Bytes, V::Bytes>::create(entries, ON_DEMAND)?;
        for entry in &old {
            let (key, value) = entry?;
            new.insert(&key, &value, 0)?;
        }
        Ok(new)
    };
    match copy() {
        Ok(new) => replace(name, pin, |to| new.pin(to)),
        Err(error) => keep(name, error),
    }
}

fn trie<K: Entry>(name: &'static str, pin: &Path, entries: u32) -> Result<(), DataPathError>
where
    K::Bytes: Plain,
{
    let copy = || -> Result<_, MapError> {
        let old = Map::from_map_data(MapData::from_pin(pin)?)?;
        let old: LpmTrie<_, K::Bytes, u32> = old.try_into()?;
        let mut new = LpmTrie::<MapData, K::Bytes, u32>::create(entries, ON_DEMAND)?;
        for entry in &old {
            let (key, value): (Key<K::Bytes>, u32) = entry?;
            new.insert(&key, &value, 0)?;
        }
        Ok(new)
    };
    match copy() {
        Ok(new) => replace(name, pin, |to| new.pin(to)),
        Err(error) => keep(name, error),
    }
}

/// A map with more entries than there would be room for stays as it is.
fn keep(name: &'static str, error: MapError) -> Result<(), DataPathError> {
    match map_error(name, error) {
        DataPathError::MapFull { map } => {
            tracing::warn!(map, "BPF map has too many entries to shrink");
            Ok(())
        }
        error => Err(error),
    }
}

/// In one step, so that there is a map at any instant.
pub(super) fn replace<E: std::error::Error + Send + Sync + 'static>(
    name: &'static str,
    pin: &Path,
    put: impl FnOnce(&Path) -> Result<(), E>,
) -> Result<(), DataPathError> {
    // No name on bpffs has a dot.
    let beside = pin.with_file_name(format!("{name}-new"));
    super::remove_pin(&beside)?;
    put(&beside).map_err(|source| pin_error(&beside, source))?;
    std::fs::rename(&beside, pin).map_err(|source| pin_error(pin, source))?;
    tracing::info!(map = name, "resized BPF map");
    Ok(())
}
