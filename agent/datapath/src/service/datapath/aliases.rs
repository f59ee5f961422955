//! IPv6 addresses and what they go by, in the kernel.
//!
//! Watches nothing. Writes what is new in the [`AliasBook`] before anything refers to it, removes what nothing
//! refers to any more, and says which IPv6 address each pod of the node has. Who reacts next: the programs, at the next packet or system call.

use std::collections::HashSet;
use std::net::Ipv6Addr;
use std::os::fd::AsFd as _;

use aya::Ebpf;
use aya::maps::lpm_trie::Key;
use aya::maps::{HashMap, IterableMap as _, MapData};
use ipnet::Ipv6Net;
use pintle_ebpf_abi::{Address6, Entry, Range6, is_alias, map};

use super::{DataPath, DataPathError, collect, is_not_found, map_error, take};
use crate::cidr::Address;
use crate::service::aliases::AliasBook;
use crate::service::tables::Tables;
use crate::sys::bpf::entries::Layout;

type Bytes = <Address6 as Entry>::Bytes;

pub(super) struct AliasMaps {
    aliases: HashMap<MapData, Bytes, u32>,
    /// Also the addresses of IPv6 of the pods of this node, by their other ones.
    aliased: HashMap<MapData, u32, Bytes>,
    tables: Tables,
}

impl AliasMaps {
    pub(super) fn take(ebpf: &mut Ebpf, tables: Tables) -> Result<Self, DataPathError> {
        Ok(Self {
            aliases: take(ebpf, map::ALIASES)?,
            aliased: take(ebpf, map::ALIASED)?,
            tables,
        })
    }

    /// What an earlier agent has given.
    pub(super) fn read(&self) -> Result<Vec<(u32, Ipv6Addr)>, DataPathError> {
        let known = collect(map::ALIASES, self.aliases.iter())?;
        let pairs = known.into_iter();
        Ok(pairs.map(|(at, alias)| (alias, at.into())).collect())
    }

    /// Tells the programs of those of these addresses that are new, and that something is about to refer to.
    pub(super) fn write(
        &mut self,
        book: &AliasBook,
        addresses: impl IntoIterator<Item = u32>,
    ) -> Result<(), DataPathError> {
        for alias in addresses.into_iter().filter(|at| is_alias(*at)) {
            let Some(address) = book.unwritten(alias) else {
                continue;
            };
            // The way back first: who finds the alias can rely on it.
            self.aliased
                .insert(&alias, &address.octets(), 0)
                .map_err(|source| map_error(map::ALIASED, source))?;
            let switch = || self.aliases.insert(&address.octets(), &alias, 0);
            self.tables
                .rename_client(Address6::from_bytes(address.octets()), alias, switch)
                .map_err(|source| map_error(map::ALIASES, source))?;
            book.set_written(alias);
        }
        Ok(())
    }

    /// How many there is room for.
    fn room(&self) -> Result<usize, DataPathError> {
        let layout = Layout::of(self.aliases.map().fd().as_fd());
        let layout = layout.map_err(|source| map_error(map::ALIASES, source.into()))?;
        Ok(layout.capacity as usize)
    }

    /// What the IPv6 address of the pod at `address` goes by.
    pub(super) fn second(
        &self,
        book: &AliasBook,
        address: u32,
    ) -> Result<Option<u32>, DataPathError> {
        match self.aliased.get(&address, 0) {
            Ok(second) => Ok(Some(book.wire(Ipv6Addr::from(second).into()))),
            Err(source) if is_not_found(&source) => Ok(None),
            Err(source) => Err(map_error(map::ALIASED, source)),
        }
    }

    /// Says which IPv6 address the pod at `address` has.
    pub(super) fn set_second(
        &mut self,
        address: u32,
        second: Option<Ipv6Addr>,
    ) -> Result<(), DataPathError> {
        let done = match second {
            Some(second) => self.aliased.insert(&address, &second.octets(), 0),
            None => self.aliased.remove(&address),
        };
        match done {
            Err(source) if !is_not_found(&source) => Err(map_error(map::ALIASED, source)),
            _ => Ok(()),
        }
    }
}

impl DataPath {
    /// What IPv6 addresses go by in the maps.
    pub(crate) fn aliases(&self) -> AliasBook {
        self.inner.aliases.clone()
    }

    /// Forgets the aliases that nothing has any more; `used` are those of Services and their endpoints, of which none
    /// may be about to get another one. Who was an endpoint until now may have connections still.
    pub(in crate::service) fn retain_aliases(
        &self,
        used: &HashSet<u32>,
    ) -> Result<(), DataPathError> {
        let remembered = self.remembered()?;
        let mut loaded = self.inner.loaded.lock();
        let maps = &mut loaded.maps;
        let pods = collect(map::PODS, maps.pods.keys())?;
        let nodes = collect(map::ADDRESSES, maps.addresses.keys())?;
        let own = collect(map::NODE_6, maps.node_6.iter())?;
        let others: HashSet<u32> = pods
            .into_iter()
            .chain(nodes)
            .chain(own)
            .filter(|at| is_alias(*at))
            .collect();
        let all = [used, &others, &remembered];
        let is_used = |alias| all.iter().any(|aliases| aliases.contains(&alias));
        let room = maps.aliases.room()?;
        let gone = self.inner.aliases.retain(room, is_used);
        for (alias, address) in gone {
            if let Err(source) = maps.aliases.aliases.remove(&address.octets())
                && !is_not_found(&source)
            {
                return Err(map_error(map::ALIASES, source));
            }
            maps.aliases.set_second(alias, None)?;
        }
        Ok(())
    }
}

/// A range as the prefix it is in the maps: of a service number, or of a rule set.
pub(super) fn range_key(id: u32, range: Ipv6Net) -> Key<<Range6 as Entry>::Bytes> {
    let address = Address6::from_bytes(range.network().octets());
    let length = Range6::PREFIX + u32::from(range.prefix_len());
    Key::new(length, Range6::of(id, address).to_bytes())
}

pub(super) fn range(key: &Key<<Range6 as Entry>::Bytes>) -> (u32, Ipv6Net) {
    let Range6 { id, a, b, c, d } = Range6::from_bytes(key.data());
    let network = Ipv6Addr::from(Address6 { a, b, c, d }.to_bytes());
    let length = key.prefix_len().saturating_sub(Range6::PREFIX);
    (id, network.net(u8::try_from(length).unwrap_or(128)))
}
