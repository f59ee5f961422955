//! The data path's maps, read from their pins.
//!
//! Watches and changes nothing. It works while no agent runs, and beside one that does.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use aya::maps::{HashMap, Map, MapData, MapError, RingBuf};
use ipnet::IpNet;
use pintle_ebpf_abi::table::Counter;
use pintle_ebpf_abi::{
    ANYWHERE_6, Address6, Entry, Flow, FlowKey, Peer, PeerKey, Prefix, Prefix6, Reason,
    ServiceCount, is_alias, map,
};
use pintle_util::sort::Order as _;

use crate::cidr;
use crate::service::tables::{CONNECTIONS, SPECS, Tables};
use crate::service::{pins, sizes};
use crate::sys::bpf;
use crate::sys::bpf::entries::{Layout, count, entries, sums};

/// Why the maps cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum MapsError {
    /// There are none.
    #[error(
        "no data path found at {0}: no node has run since boot, or it runs a different `pintle` version"
    )]
    None(PathBuf),
    /// One of them cannot be read.
    #[error("failed to read the BPF map {map}")]
    Read {
        /// Its name.
        map: String,
        /// What the kernel said.
        source: io::Error,
    },
}

fn unreadable(map: &str, source: MapError) -> MapsError {
    MapsError::Read {
        map: map.to_owned(),
        source: io::Error::other(source),
    }
}

/// How full a map is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapUsage {
    /// Its name.
    pub map: String,
    /// Entries it has. Some maps forget the oldest when they are full.
    pub entries: usize,
    /// Entries it has room for, once it has grown to its limit.
    pub capacity: usize,
    /// Whether it is an LRU map, for which being full is normal.
    pub evicts: bool,
}

/// The maps of one instance.
#[derive(Clone, Debug)]
pub struct LiveMaps {
    bpffs_dir: PathBuf,
}

impl LiveMaps {
    /// Those pinned below an instance's directory on bpffs.
    pub fn open(bpffs_dir: &Path) -> Result<Self, MapsError> {
        let bpffs_dir = bpffs_dir.to_owned();
        match pins::present(&bpffs_dir) {
            Some(_) => Ok(Self { bpffs_dir }),
            None => Err(MapsError::None(bpffs_dir)),
        }
    }

    /// Where a map is pinned.
    pub(super) fn pin(&self, map: &str) -> PathBuf {
        pins::of(&self.bpffs_dir, map)
    }

    fn read<T>(
        &self,
        map: &'static str,
        read: impl FnOnce(OwnedFd) -> io::Result<T>,
    ) -> Result<T, MapsError> {
        let opened = bpf::obj_get(&self.pin(map));
        opened.and_then(read).map_err(|source| MapsError::Read {
            map: map.to_owned(),
            source,
        })
    }

    /// Everything in a map.
    pub(super) fn entries<K: Entry, V: Entry>(
        &self,
        map: &'static str,
    ) -> Result<Vec<(K, V)>, MapsError> {
        self.read(map, |map| entries(map.as_fd()))
    }

    /// Everything in a map of counters, of all processors together.
    pub(super) fn sums<K: Entry, V: Entry>(
        &self,
        map: &'static str,
        add: impl Fn(V, V) -> V,
    ) -> Result<Vec<(K, V)>, MapsError> {
        self.read(map, |map| sums(map.as_fd(), add))
    }

    /// What the programs write to; there may be one reader.
    pub(crate) fn ring(&self, map: &str) -> Result<RingBuf<MapData>, MapError> {
        let ring = MapData::from_pin(self.pin(map))?;
        RingBuf::try_from(Map::from_map_data(ring)?)
    }

    /// An address as it is in the maps. One of IPv6 that is forgotten is that of nobody, `::`.
    pub(super) fn address(&self, wire: u32) -> IpAddr {
        if wire == ANYWHERE_6 || !is_alias(wire) {
            let own = Ipv4Addr::from(wire.to_ne_bytes());
            return if wire == ANYWHERE_6 {
                Ipv6Addr::UNSPECIFIED.into()
            } else {
                own.into()
            };
        }
        let known = [map::ALIASED, map::CLIENT_ADDRESSES, map::REMOTE_ADDRESSES];
        let found = known.iter().find_map(|map| self.address_6(map, wire));
        let kept = || Some(Tables::at(&self.bpffs_dir).client(wire)?.to_bytes().into());
        found.or_else(kept).unwrap_or(Ipv6Addr::UNSPECIFIED).into()
    }

    /// The IPv6 addresses by their aliases, for a caller of [`Self::address`] that has very many.
    pub(super) fn aliases(&self) -> Result<foldhash::HashMap<u32, Address6>, MapsError> {
        let kept = Tables::at(&self.bpffs_dir).clients();
        let kept = kept.map_err(|source| unreadable(map::CLIENT_ADDRESSES, source))?;
        let mut aliases: foldhash::HashMap<_, _> = kept.into_iter().collect();
        for map in [map::REMOTE_ADDRESSES, map::CLIENT_ADDRESSES, map::ALIASED] {
            aliases.extend(self.entries::<u32, Address6>(map)?);
        }
        Ok(aliases)
    }

    /// The same of who asks for `destination`: a pod of this node is known by its address of IPv4.
    pub(super) fn address_towards(&self, wire: u32, destination: IpAddr) -> IpAddr {
        let address = self.address(wire);
        if destination.is_ipv4() || address.is_ipv6() || address.is_unspecified() {
            return address;
        }
        let second = self.address_6(map::ALIASED, wire);
        second.map_or(address, IpAddr::from)
    }

    fn address_6(&self, map: &str, wire: u32) -> Option<Ipv6Addr> {
        let map = Map::from_map_data(MapData::from_pin(self.pin(map)).ok()?).ok()?;
        let map = HashMap::<_, u32, [u8; 16]>::try_from(map).ok()?;
        map.get(&wire, 0).ok().map(Ipv6Addr::from)
    }

    /// What an address is in the maps; 0 for one of IPv6 that they do not have.
    pub(super) fn wire(&self, address: IpAddr) -> u32 {
        let address = match address {
            IpAddr::V4(address) => return u32::from_ne_bytes(address.octets()),
            IpAddr::V6(address) => address.octets(),
        };
        let read = || {
            let map = Map::from_map_data(MapData::from_pin(self.pin(map::ALIASES)).ok()?).ok()?;
            let map = HashMap::<_, [u8; 16], u32>::try_from(map).ok()?;
            map.get(&address, 0).ok()
        };
        read().unwrap_or_default()
    }

    /// Ranges of addresses, with what they are of and their value: those in a map and, of IPv6, in another.
    pub(super) fn ranges(
        &self,
        map: &'static str,
        map_6: &'static str,
    ) -> Result<Vec<(u32, IpNet, u32)>, MapsError> {
        let length = |bits: u32, most| u8::try_from(bits.saturating_sub(32)).unwrap_or(most);
        let ranges = self.entries::<Prefix, u32>(map)?.into_iter();
        let ranges = ranges.map(|(prefix, value)| {
            let address = Ipv4Addr::from(prefix.rest.to_ne_bytes());
            let range = cidr::around(address.into(), length(prefix.length, 32));
            (prefix.id, range, value)
        });
        let ranges_6 = self.entries::<Prefix6, u32>(map_6)?.into_iter();
        let ranges_6 = ranges_6.map(|(prefix, value)| {
            let Prefix6 { a, b, c, d, .. } = prefix;
            let address = Ipv6Addr::from(Address6 { a, b, c, d }.to_bytes());
            let range = cidr::around(address.into(), length(prefix.length, 128));
            (prefix.id, range, value)
        });
        Ok(ranges.chain(ranges_6).collect())
    }

    /// How often something did not get through since the maps were made, for each reason.
    pub fn reasons(&self) -> Result<Vec<(Reason, u64)>, MapsError> {
        let counts = self.sums::<u32, u64>(map::REASONS, u64::wrapping_add)?;
        let named = counts.into_iter().filter_map(|(number, count)| {
            let reason = Reason::of(u16::try_from(number).ok()?)?;
            Some((reason, count))
        });
        Ok(named.collect())
    }

    /// How often each service was asked for, by the number that its frontends have.
    pub(super) fn service_counts(&self) -> Result<Vec<(u32, ServiceCount)>, MapsError> {
        self.sums(map::SERVICES, |one: ServiceCount, other| ServiceCount {
            connections: one.connections + other.connections,
            refused: one.refused + other.refused,
        })
    }

    /// The wanted directions of the connections that are translated per packet.
    pub(super) fn flows(
        &self,
        is_wanted: impl Fn(&FlowKey) -> bool,
    ) -> Result<foldhash::HashMap<FlowKey, Flow>, MapsError> {
        let mut flows = foldhash::HashMap::default();
        let read = Tables::at(&self.bpffs_dir).each_flow(|key, flow| {
            if is_wanted(&key) {
                flows.insert(key, flow);
            }
        });
        read.map_err(|source| unreadable(CONNECTIONS, source))?;
        Ok(flows)
    }

    /// Each socket with a backend, and the frontend that it believes it talks to.
    pub(super) fn peers(&self) -> Result<BTreeMap<PeerKey, Peer>, MapsError> {
        let read = Tables::at(&self.bpffs_dir).peers();
        read.map_err(|source| unreadable(map::PEERS, source))
    }

    /// How full the maps are, but for those that always are.
    pub fn usage(&self) -> Result<Vec<MapUsage>, MapsError> {
        let mut found = Vec::new();
        let limits = self.entries::<u32, u32>(map::LIMITS)?;
        let limit = |name: &str| {
            let index = map::GROWING.iter().position(|(other, _)| *other == name)?;
            limits.get(index).map(|(_, limit)| *limit)
        };
        for (map, pin) in pins::present(&self.bpffs_dir).unwrap_or_default() {
            let read = || -> io::Result<Option<(usize, Layout)>> {
                let map = bpf::obj_get(&pin)?;
                let layout = Layout::of(map.as_fd())?;
                let entries = layout.fills().then(|| count(map.as_fd())).transpose()?;
                Ok(entries.map(|entries| (entries, layout)))
            };
            match read() {
                Ok(None) => {}
                Ok(Some((entries, layout))) => {
                    // An LRU map grows only at its first use.
                    let grows = !layout.evicts() || layout.capacity <= sizes::UNUSED;
                    let limit = limit(&map).filter(|_| grows).unwrap_or_default();
                    found.push(MapUsage {
                        map,
                        entries,
                        capacity: layout.capacity.max(limit) as usize,
                        evicts: layout.evicts(),
                    });
                }
                Err(source) => return Err(MapsError::Read { map, source }),
            }
        }
        for spec in SPECS {
            let usage = Tables::at(&self.bpffs_dir).usage(spec);
            let usage = usage.map_err(|source| unreadable(spec.name, source))?;
            found.push(MapUsage {
                map: spec.name.to_owned(),
                entries: usage.of(Counter::Total) as usize,
                capacity: usage.room.limit as usize,
                evicts: false,
            });
        }
        found.order_by(|one, other| one.map.cmp(&other.map));
        Ok(found)
    }
}
