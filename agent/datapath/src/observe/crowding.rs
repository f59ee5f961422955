//! Maps in which connections leave hardly any room for new ones.
//!
//! Watches what the programs remember of connections, every few minutes: they cannot tell when it is forgotten.
//! How full these maps are says nothing. Connections that have ended stay there until their room is needed, so that
//! on every node the maps are full after a while. What counts is how many go on. Changes nothing. Who reacts next:
//! the agent, which makes Events of it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use pintle_ebpf_abi::{Connection, Flow, FlowKey, map};

use super::maps::{LiveMaps, MapUsage, MapsError};

/// Between two looks, each of which reads all that is remembered.
pub const INTERVAL: Duration = Duration::from_mins(10);
const TCP: u32 = 6;

/// How much room connections that go on take. Blocks for milliseconds where there are many.
pub fn read(bpffs_dir: &Path) -> Result<Vec<MapUsage>, MapsError> {
    let maps = LiveMaps::open(bpffs_dir)?;
    // Of datagrams nobody knows which is the last one. The next one may find another endpoint, and that is all.
    let goes_on = |way: FlowKey, flow: Flow| way.protocol == TCP && flow.goes_on();
    Ok(vec![
        maps.usage_by(map::FLOWS, goes_on)?,
        maps.usage_by(map::POD_FLOWS, goes_on)?,
        // Those that end leave it.
        maps.usage_by(map::OPEN, |_: u64, _: Connection| true)?,
    ])
}

/// The maps that have hardly any room left, by name.
#[derive(Debug, Default)]
pub struct Crowded(BTreeSet<String>);

impl Crowded {
    /// Takes note of how full the maps are, and answers what is to be told. Of each map that is told when three
    /// quarters are taken, and again only after half of it was free.
    pub fn note(&mut self, maps: &[MapUsage]) -> Vec<String> {
        let mut news = Vec::new();
        for usage in maps {
            let (entries, capacity) = (usage.entries, usage.capacity);
            if entries < capacity / 2 {
                self.0.remove(&usage.map);
            } else if entries >= capacity - capacity / 4 && self.0.insert(usage.map.clone()) {
                news.push(describe(&usage.map));
            }
        }
        news
    }

    /// What holds now, in one line for people; empty where there is room.
    pub fn words(&self) -> String {
        let words: Vec<String> = self.0.iter().map(|map| describe(map)).collect();
        words.join("; ")
    }
}

fn describe(name: &str) -> String {
    if name == map::OPEN {
        // Its size is no setting.
        return format!(
            "the BPF map {name} is nearly full: TCP connections via Services that do not fit hang until \
             the TCP timeout when their backend is lost; hint: move some clients to other nodes"
        );
    }
    format!(
        "the BPF map {name} is nearly full of live connections: once it is full, the least recently used \
         are evicted and break; hint: raise `dataPathMemory`, which takes effect for this \
         map after a reboot or `pintle down`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_is_told_of_once_until_it_has_had_room() {
        let mut crowded = Crowded::default();
        for (entries, news) in [
            (74, 0),
            (75, 1),
            (100, 0),
            (50, 0),
            (80, 0),
            (49, 0),
            (80, 1),
        ] {
            let usage = MapUsage {
                map: map::FLOWS.to_owned(),
                entries,
                capacity: 100,
            };
            assert_eq!(crowded.note(&[usage]).len(), news, "{entries} of 100");
            assert_eq!(crowded.words().is_empty(), [49, 74].contains(&entries));
        }
        assert!(crowded.words().contains("`dataPathMemory`"));
    }
}
