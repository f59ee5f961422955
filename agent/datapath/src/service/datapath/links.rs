//! The maps that describe each of the host's links to the TC programs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use aya::Ebpf;
use aya::maps::{Array, HashMap, LpmTrie, MapData};
use pintle_ebpf_abi::link::{
    BRIDGE, CLOSED, ETHERNET, EXCLUDED, FILTERED, GUARDED, HAS_NODES, KERNEL, KERNEL_6, Link, MAP,
    NO_NODE_6, PLAIN, PLAIN_MAP, SLOTS, SOLE_ADDRESS, SOLE_ADDRESS_6, TUNNELLED_MAP, WIREGUARD,
};
use pintle_ebpf_abi::{Entry, FlowKey};
use pintle_util::sort::CollectTree as _;

use super::{DataPath, DataPathError, collect, map_error, remove_range, take};
use crate::links::{HostLink, LinkKind, Masquerade};
use crate::service::uplink::{ClusterAccess, ServedLink, Uplink};

/// By interface index.
pub(super) type Links = BTreeMap<u32, Link>;

pub(super) struct LinkMaps {
    links: HashMap<MapData, u32, <Link as Entry>::Bytes>,
    plain: Array<MapData, u32>,
    /// This process has attached the programs for WireGuard.
    pub(super) is_guarded: bool,
    /// All links are [`FILTERED`]. An earlier agent's choice holds until the first sync.
    pub(super) is_filtered: bool,
    tunnelled: LpmTrie<MapData, <FlowKey as Entry>::Bytes, u32>,
}

impl LinkMaps {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, DataPathError> {
        let mut maps = Self {
            links: take(ebpf, MAP)?,
            plain: take(ebpf, PLAIN_MAP)?,
            is_guarded: false,
            is_filtered: false,
            tunnelled: take(ebpf, TUNNELLED_MAP)?,
        };
        maps.is_filtered = !maps.with(FILTERED)?.is_empty();
        Ok(maps)
    }

    /// Sends new connections through the host's firewall, or ends that.
    pub(super) fn set_filtered(&mut self, is_filtered: bool) -> Result<(), DataPathError> {
        if std::mem::replace(&mut self.is_filtered, is_filtered) == is_filtered {
            return Ok(());
        }
        let written = self.matching(|_| true).and_then(|all| self.put(&all));
        // So that the next call tries again.
        written.inspect_err(|_| self.is_filtered = !is_filtered)
    }

    /// The links that have any of these flags now, also from an earlier agent.
    pub(super) fn with(&self, flags: u32) -> Result<Links, DataPathError> {
        self.matching(|link| link.flags & flags != 0)
    }

    fn matching(&self, is_wanted: impl Fn(&Link) -> bool) -> Result<Links, DataPathError> {
        let links = collect(MAP, self.links.iter())?.into_iter();
        let links = links.map(|(index, link)| (index, Link::from_bytes(link)));
        Ok(links.filter(|(_, link)| is_wanted(link)).collect_tree())
    }

    pub(super) fn needs_guard(&self, index: u32) -> bool {
        let link = self.links.get(&index, 0).map(Link::from_bytes);
        link.is_ok_and(|it| it.flags & (GUARDED | WIREGUARD) != 0)
    }

    pub(super) fn add_wireguard(&mut self, index: u32) -> Result<(), DataPathError> {
        let link = Link {
            flags: WIREGUARD,
            ..Link::default()
        };
        let added = self.links.insert(&index, &link.to_bytes(), 0);
        added.map_err(|source| map_error(MAP, source))
    }

    pub(super) fn clear_tunnelled(&mut self) -> Result<(), DataPathError> {
        collect(TUNNELLED_MAP, self.tunnelled.keys())?
            .iter()
            .try_for_each(|key| remove_range(TUNNELLED_MAP, &mut self.tunnelled, key))
    }

    /// Adds or updates these links. The programs need a link's entry from their first packet on it.
    pub(super) fn put(&mut self, links: &Links) -> Result<(), DataPathError> {
        let filtered = if self.is_filtered { FILTERED } else { 0 };
        let mut links = links.clone();
        for link in links.values_mut() {
            link.flags = (link.flags & !FILTERED) | filtered;
        }
        let plain = links
            .iter()
            .filter(|(_, link)| link.flags & !(SOLE_ADDRESS | SOLE_ADDRESS_6 | BRIDGE) == PLAIN);
        for slot in 0..SLOTS {
            let index = plain.clone().find(|(index, _)| *index % SLOTS == slot);
            self.plain
                .set(slot, &index.map_or(0, |(index, _)| *index), 0)
                .map_err(|source| map_error(PLAIN_MAP, source))?;
        }
        links
            .iter()
            .try_for_each(|(index, link)| self.links.insert(index, &link.to_bytes(), 0))
            .map_err(|source| map_error(MAP, source))
    }

    /// Removes all other links.
    pub(super) fn retain(&mut self, links: &Links) -> Result<(), DataPathError> {
        collect(MAP, self.links.keys())?
            .iter()
            .filter(|index| !links.contains_key(index))
            .try_for_each(|index| self.links.remove(index))
            .map_err(|source| map_error(MAP, source))
    }
}

impl DataPath {
    /// Whether the host's links drop clear traffic between nodes.
    pub(crate) fn is_guarded(&self) -> bool {
        self.inner.loaded.lock().maps.links.is_guarded
    }

    /// The entries of the served links and the overlay.
    pub(super) fn link_entries(&self, uplink: &Uplink) -> Links {
        let node_6 = uplink.address_6.filter(|_| self.inner.dual_stack);
        // If only other links have IPv6, it probably comes from the Internet.
        let mut own = uplink.node_link().into_iter().flat_map(HostLink::usable);
        let is_elsewhere = node_6.is_some() && !own.any(|it| it.ip.is_ipv6());
        let restriction = if is_elsewhere { KERNEL_6 } else { 0 };
        let guard = uplink.guard.as_ref();
        let entry = |served: &ServedLink| {
            let nodes = [Some(uplink.address.into()), node_6.map(Into::into)];
            let [address, address_6] = nodes.map(|node: Option<IpAddr>| {
                let node = node.filter(|node| !served.link.has(*node))?;
                let own = served.link.usable();
                let own = own.filter(|it| it.ip.is_ipv4() == node.is_ipv4());
                Some(self.inner.aliases.wire(own.min_by_key(|it| it.state)?.ip))
            });
            let is_bridge = served.link.kind == LinkKind::Bridge;
            let bridge = if is_bridge { BRIDGE } else { 0 };
            let sole = match self.inner.masquerade {
                Masquerade::Ebpf => sole_addresses(&served.link),
                Masquerade::Netfilter => 0,
            };
            Link {
                flags: flags(served) | sole | bridge | restriction | guard.map_or(0, |_| GUARDED),
                address: address.unwrap_or(0),
                address_6: address_6.unwrap_or(0),
            }
        };
        let tunnel = Link {
            flags: match guard.filter(|it| it.has_device) {
                Some(guard) if guard.has_node_6 => WIREGUARD,
                Some(_) => WIREGUARD | NO_NODE_6,
                None => PLAIN,
            },
            ..Link::default()
        };
        let overlay = uplink.overlay.map(|(index, ..)| (index, tunnel));
        let served = uplink.attached().map(|it| (it.link.index, entry(it)));
        served.chain(overlay).collect_tree()
    }
}

fn sole_addresses(link: &HostLink) -> u32 {
    let is_sole = |is_ipv4| {
        link.usable()
            .filter(|it| it.ip.is_ipv4() == is_ipv4)
            .count()
            == 1
    };
    (SOLE_ADDRESS * u32::from(is_sole(true))) | (SOLE_ADDRESS_6 * u32::from(is_sole(false)))
}

fn flags(served: &ServedLink) -> u32 {
    let mut flags = match served.cluster {
        ClusterAccess::Open => 0,
        ClusterAccess::Kernel => KERNEL,
        ClusterAccess::NodesOnly => CLOSED | HAS_NODES,
        ClusterAccess::Closed => CLOSED,
    };
    if served.link.kind.has_ethernet_header() {
        flags |= ETHERNET;
    }
    if !served.is_external {
        flags |= EXCLUDED;
    }
    flags
}
