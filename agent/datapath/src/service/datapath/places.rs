//! The places of Services, some of them in each entry of the map.
//!
//! Watches nothing. Changes PLACES. Who reacts next: the programs, which look up the slot of a place.

use aya::maps::{HashMap, MapData};
use pintle_ebpf_abi::{Entry, PLACES, PlaceKey, map as name};

use super::super::aliases::AliasBook;
use super::super::places::Arrangement;
use super::{DataPathError, collect, is_not_found, map_error};

/// An entry: so many slots.
type Part = [[u8; 2]; PLACES as usize];

pub(super) type PlacesMap = HashMap<MapData, <PlaceKey as Entry>::Bytes, Part>;

pub(super) fn put(
    map: &mut PlacesMap,
    aliases: &AliasBook,
    service: u32,
    arrangement: &Arrangement,
) -> Result<(), DataPathError> {
    let places = arrangement.places(aliases);
    for (part, slots) in (0..).zip(places.chunks(PLACES as usize)) {
        let mut entry: Part = [[0; 2]; PLACES as usize];
        for (place, slot) in entry.iter_mut().zip(slots) {
            *place = slot.to_ne_bytes();
        }
        map.insert(&PlaceKey { service, part }.to_bytes(), &entry, 0)
            .map_err(|source| map_error(name::PLACES, source))?;
    }
    Ok(())
}

pub(super) fn remove(
    map: &mut PlacesMap,
    service: u32,
    parts: std::ops::Range<u32>,
) -> Result<(), DataPathError> {
    for part in parts {
        match map.remove(&PlaceKey { service, part }.to_bytes()) {
            Err(source) if !is_not_found(&source) => return Err(map_error(name::PLACES, source)),
            _ => {}
        }
    }
    Ok(())
}

/// What there is.
pub(super) fn keys(map: &PlacesMap) -> Result<Vec<PlaceKey>, DataPathError> {
    let keys = collect(name::PLACES, map.keys())?;
    Ok(keys.into_iter().map(PlaceKey::from_bytes).collect())
}
