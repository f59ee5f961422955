//! The interfaces by which clients outside the cluster come.
//!
//! Watches nothing. Changes which of them have programs, and what these know of the node's addresses.
//! Who reacts next: the programs, at the next packet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;
use std::path::Path;

use aya::maps::{HashMap, IterableMap as _, MapData};
use aya::programs::tc::TcAttachType;
use parking_lot::MutexGuard;
use pintle_ebpf_abi::link::{CLOSED, GUARDED, GUARDED_EGRESS, WIREGUARD};
use pintle_ebpf_abi::{
    EXTERNAL, MARKING, MAX_ADDRESSES, NODE_ADDRESS, NODE_EXTERNAL, ONLY_CLUSTER_IPS,
    OVERLAY_ADDRESS, OVERLAY_INTERFACE, OWN, PEER, SHARED_EXTERNAL, map, program,
};
use pintle_util::error;
use pintle_util::sort::{CollectTree as _, Tree as _};

use super::super::hook::{Hook, clsact_mark, remove_clsact};
use super::super::peers::PeerRole;
use super::super::uplink::{ClusterAccess, Uplink};
use super::super::xdp::{self, Outcome, Target};
use super::links::Links;
use super::{DataPath, DataPathError, Loaded, classifier, is_not_found, map_error, wire};
use crate::sys::bpf::entries::entries;

/// Beginning of the names of what is pinned for these interfaces.
const PINS: &str = "uplink-";

/// What clients outside may reach by way of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::service) enum Reach {
    /// ClusterIPs, if they send here what is for these.
    ClusterIps,
    /// Node ports and external addresses too.
    Here,
    /// The same, and other nodes have endpoints of theirs.
    OtherNodes,
}

/// The state of the host's links, for `pintle status`.
#[derive(Debug, Default)]
pub(in crate::service) struct Outside {
    /// Where and how external clients are served, unless they reach only ClusterIPs.
    pub(in crate::service) how: Option<String>,
    pub(in crate::service) uses_xdp: bool,
    /// Why a link that the cluster does not depend on has no programs.
    pub(in crate::service) unattached: Option<String>,
}

/// The nodes' ExternalIPs and secondary addresses.
#[derive(Debug, Default)]
pub(in crate::service) struct FurtherAddresses {
    /// The most important first.
    pub(in crate::service) addresses: Vec<IpAddr>,
    /// Whether the maps have the frontends that the nodes report. Until then they get no value that 0.6.0 does not know.
    pub(in crate::service) are_complete: bool,
}

impl FurtherAddresses {
    /// The map's capacity for them.
    pub(in crate::service) const LIMIT: usize = MAX_ADDRESSES as usize / 8;
}

fn is_of_service(whose: u32) -> bool {
    matches!(whose, EXTERNAL | SHARED_EXTERNAL)
}

/// In batches: the map has an entry for every node.
fn read_addresses(
    addresses: &HashMap<MapData, u32, u32>,
) -> Result<Vec<(u32, u32)>, DataPathError> {
    entries(addresses.map().fd().as_fd()).map_err(|source| map_error(map::ADDRESSES, source.into()))
}

impl DataPath {
    /// Says at which addresses the node's ports are, and the others': at 127.0.0.1 they always are. `external` are
    /// those of Services alone.
    pub(in crate::service) fn set_addresses(
        &self,
        uplink: Option<&Uplink>,
        peers: &BTreeMap<IpAddr, PeerRole>,
        external: impl Iterator<Item = u32>,
        further: &FurtherAddresses,
    ) -> Result<(), DataPathError> {
        let aliases = &self.inner.aliases;
        let is_served = |address: &&IpAddr| address.is_ipv4() || self.inner.dual_stack;
        let [peers, gateways] = [PeerRole::Node, PeerRole::Gateway].map(|role| {
            let all = peers
                .iter()
                .filter(move |it| uplink.is_some() && *it.1 == role);
            let all = all.map(|it| it.0).filter(is_served);
            all.map(|address| (aliases.wire(*address), PEER))
        });
        let own = uplink.into_iter().flat_map(|uplink| &uplink.addresses);
        let own = own
            .filter(is_served)
            .chain([&IpAddr::V4(Ipv4Addr::LOCALHOST)]);
        let own = own.map(|address| (aliases.wire(*address), OWN));
        // Only virtual machines in pods need these. The nodes' own always find room.
        let external = external.take(MAX_ADDRESSES as usize / 2);
        let of_nodes = further.addresses.iter().filter(is_served);
        let of_nodes: BTreeSet<u32> = of_nodes
            .take(FurtherAddresses::LIMIT)
            .map(|address| aliases.wire(*address))
            .collect_tree();
        let external = external.map(|address| {
            let is_shared = further.are_complete && of_nodes.contains(&address);
            (address, if is_shared { SHARED_EXTERNAL } else { EXTERNAL })
        });
        // An address that is also a node's is that. A node cannot take a Service's by reporting it.
        let wanted: BTreeMap<u32, u32> = of_nodes
            .iter()
            .map(|address| (*address, NODE_EXTERNAL))
            .chain(gateways)
            .chain(external)
            .chain(peers)
            .chain(own)
            .chain(further.are_complete.then_some((MARKING, MARKING)))
            .collect_tree();
        let mut loaded = self.inner.loaded.lock();
        let named = wanted.keys().copied();
        loaded.maps.aliases.write(aliases, named)?;
        let known = &mut loaded.maps.addresses;
        let mut gone = BTreeMap::from_items(read_addresses(known)?);
        for (address, whose) in &wanted {
            if gone.remove(address) == Some(*whose) {
                continue;
            }
            known
                .insert(address, whose, 0)
                .map_err(|source| map_error(map::ADDRESSES, source))?;
        }
        if gone.iter().any(|(_, whose)| is_of_service(*whose)) {
            // Pods go on with connections to a Service that has lost the address.
            let in_use = MutexGuard::unlocked(&mut loaded, || self.in_use(&gone))?;
            gone.retain(|address, whose| !is_of_service(*whose) || !in_use.contains(address));
        }
        for (address, _) in gone {
            if let Err(source) = loaded.maps.addresses.remove(&address)
                && !is_not_found(&source)
            {
                return Err(map_error(map::ADDRESSES, source));
            }
        }
        Ok(())
    }

    /// Adds or removes one address of another node. Does nothing and returns false if a Service has or had it, or it is
    /// an ExternalIP too: [`set_addresses`](Self::set_addresses) decides between those.
    pub(in crate::service) fn set_peer(
        &self,
        address: IpAddr,
        is_peer: bool,
        is_external: impl FnOnce(u32) -> bool,
    ) -> Result<bool, DataPathError> {
        if address.is_ipv6() && !self.inner.dual_stack {
            return Ok(true);
        }
        let address = self.inner.aliases.wire(address);
        let maps = &mut self.inner.loaded.lock().maps;
        if is_external(address) || maps.addresses.get(&address, 0).is_ok_and(is_of_service) {
            return Ok(false);
        }
        let written = if is_peer {
            maps.aliases.write(&self.inner.aliases, [address])?;
            maps.addresses.insert(&address, &PEER, 0)
        } else {
            maps.addresses.remove(&address)
        };
        match written {
            Err(source) if !is_not_found(&source) => Err(map_error(map::ADDRESSES, source)),
            _ => Ok(true),
        }
    }

    /// Puts the node's interfaces on the path of Services that are reached from outside, in place of
    /// those before; `None`: there is none now, and only closed and guarded links keep their programs.
    pub(in crate::service) fn set_uplink(
        &self,
        uplink: Option<&Uplink>,
        reach: Reach,
    ) -> Result<Outside, DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let is_quiet = uplink.is_none()
            || reach == Reach::ClusterIps
                && self.inner.masquerade == crate::links::Masquerade::Netfilter
                && !self.is_reached_still(&loaded.maps.addresses)?;
        let quiet = &mut loaded.maps.quiet;
        quiet
            .set(ONLY_CLUSTER_IPS, &u32::from(is_quiet), 0)
            .map_err(|source| map_error(map::QUIET, source))?;
        let overlay = uplink.and_then(|uplink| uplink.overlay);
        let second = uplink.and_then(|uplink| uplink.address_6);
        self.set_node_6(&mut loaded, second, overlay.and_then(|(_, _, at)| at))?;
        for (entry, value) in [
            (
                NODE_ADDRESS,
                uplink.map_or(0, |uplink| wire(uplink.address)),
            ),
            (OVERLAY_ADDRESS, overlay.map_or(0, |(_, at, _)| wire(at))),
            (OVERLAY_INTERFACE, overlay.map_or(0, |(index, ..)| index)),
        ] {
            let node = &mut loaded.maps.node;
            node.set(entry, &value, 0)
                .map_err(|source| map_error(map::NODE, source))?;
        }
        let links = self.inner.bpffs_dir.join("links");
        let target = uplink.and_then(|uplink| {
            let link = uplink.node_link()?;
            let is_external = uplink.links.get(&link.index)?.is_external;
            (is_external && link.kind.has_ethernet_header()).then_some(Target {
                link,
                is_needed: reach == Reach::OtherNodes,
                has_wireguard: uplink.guard.is_some(),
            })
        });
        // First, so that XDP is paused before WireGuard counts as on. A failure must not keep the TC programs away.
        let Loaded { ebpf, xdp, .. } = &mut *loaded;
        let outcome = xdp.reconcile(ebpf, target);
        let Some(uplink) = uplink else {
            let closed = loaded.maps.links.with(CLOSED | GUARDED | WIREGUARD)?;
            loaded.maps.links.put(&closed)?;
            remove_others(&mut loaded, &links, &closed)?;
            return outcome.map(|_| Outside::default());
        };
        let failed = self.attach_links(&mut loaded, &links, uplink)?;
        let served = uplink.links.values().filter(|it| it.is_external);
        let mut served: Vec<_> = served.map(|it| &it.link).collect();
        served.retain(|link| !failed.contains_key(&link.index));
        let mut how = Vec::new();
        let outcome = outcome?;
        let via = match &outcome {
            Outcome::Unneeded => None,
            Outcome::Forwarding => Some("XDP".to_owned()),
            Outcome::Hindered(reason) => Some(format!("TC: {reason}")),
        };
        if let Some((Target { link, .. }, via)) = target.zip(via) {
            served.retain(|other| other.index != link.index);
            how.push(format!("on {} via {via}", link.name));
        }
        if reach != Reach::ClusterIps && !served.is_empty() {
            let names: Vec<_> = served.iter().map(|link| link.name.as_str()).collect();
            how.push(format!("on {}", names.join(", ")));
        }
        Ok(Outside {
            how: (!how.is_empty()).then(|| how.join("; also ")),
            uses_xdp: matches!(outcome, Outcome::Forwarding),
            unattached: failed.values().next().map(|error| error::chain(error)),
        })
    }

    /// Puts the TC programs on exactly these links, and returns the failures by index. One on the node's own link or
    /// on a closed link is an error.
    fn attach_links(
        &self,
        loaded: &mut Loaded,
        pins: &Path,
        uplink: &Uplink,
    ) -> Result<BTreeMap<u32, DataPathError>, DataPathError> {
        let entries = self.link_entries(uplink);
        let aliases = entries.values().map(|link| link.address_6);
        loaded.maps.aliases.write(&self.inner.aliases, aliases)?;
        loaded.maps.links.put(&entries)?;
        let mut failed = BTreeMap::new();
        for (index, interface) in interfaces(uplink) {
            if let Err(error) = self.attach_outside(loaded, pins, index, &interface) {
                failed.insert(index, error);
            }
        }
        remove_others(loaded, pins, &entries)?;
        if uplink.guard.is_none() {
            loaded.maps.links.clear_tunnelled()?;
        }
        let closed = uplink
            .links
            .values()
            .filter(|it| matches!(it.cluster, ClusterAccess::NodesOnly | ClusterAccess::Closed));
        let mut required = closed.map(|it| &it.link).chain(uplink.node_link());
        let error = required.find_map(|link| failed.remove(&link.index));
        loaded.maps.links.is_guarded = uplink.guard.is_some() && error.is_none();
        error.map_or(Ok(failed), Err)
    }

    /// Whether somebody has a connection by way of one of these addresses, though nobody may reach a Service there any
    /// more.
    fn is_reached_still(
        &self,
        addresses: &HashMap<MapData, u32, u32>,
    ) -> Result<bool, DataPathError> {
        let addresses = BTreeMap::from_items(read_addresses(addresses)?);
        Ok(!self.in_use(&addresses)?.is_empty())
    }

    /// Says which addresses of IPv6 the node has, and on the overlay's interface.
    fn set_node_6(
        &self,
        loaded: &mut Loaded,
        address: Option<Ipv6Addr>,
        overlay: Option<Ipv6Addr>,
    ) -> Result<(), DataPathError> {
        let aliases = &self.inner.aliases;
        let known = |address: Option<Ipv6Addr>| {
            let address = address.filter(|_| self.inner.dual_stack);
            address.map_or(0, |address| aliases.wire(address.into()))
        };
        let entries = [
            (NODE_ADDRESS, known(address)),
            (OVERLAY_ADDRESS, known(overlay)),
        ];
        let named = entries.map(|(_, address)| address);
        loaded.maps.aliases.write(aliases, named)?;
        for (entry, value) in entries {
            let node = &mut loaded.maps.node_6;
            node.set(entry, &value, 0)
                .map_err(|source| map_error(map::NODE_6, source))?;
        }
        Ok(())
    }

    /// Attaches the clsact filters of an uplink again. False if the interface is not one.
    pub(crate) fn reattach_outside(
        &self,
        index: u32,
        interface: &str,
    ) -> Result<bool, DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let links = self.inner.bpffs_dir.join("links");
        if !clsact_mark(&links, index).exists() {
            return Ok(false);
        }
        self.attach_outside(&mut loaded, &links, index, interface)?;
        Ok(true)
    }

    /// Attaches the programs to a new WireGuard device, ahead of the next [`set_uplink`](Self::set_uplink).
    pub(crate) fn attach_wireguard(
        &self,
        index: u32,
        interface: &str,
    ) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        loaded.maps.links.add_wireguard(index)?;
        self.attach_outside(
            &mut loaded,
            &self.inner.bpffs_dir.join("links"),
            index,
            interface,
        )
    }

    fn attach_outside(
        &self,
        loaded: &mut Loaded,
        links: &Path,
        index: u32,
        interface: &str,
    ) -> Result<(), DataPathError> {
        let egress = egress_program(loaded, index)?;
        for (program, way, direction) in [
            (program::UPLINK_INGRESS, "ingress", TcAttachType::Ingress),
            (egress, "egress", TcAttachType::Egress),
        ] {
            let hook = Hook {
                program,
                interface,
                direction,
            };
            if self.inner.tcx {
                let pin = links.join(format!("{PINS}{way}-{index}"));
                hook.attach_tcx(&mut loaded.ebpf, index, &pin)?;
                continue;
            }
            let mark = clsact_mark(links, index);
            if !mark.exists() {
                let program = classifier(&mut loaded.ebpf, program)?;
                program.pin(&mark).map_err(|source| DataPathError::Pin {
                    path: mark,
                    source: Box::new(source),
                })?;
            }
            hook.attach_clsact(&mut loaded.ebpf)?;
        }
        Ok(())
    }
}

/// The one for WireGuard is loaded at its first use.
fn egress_program(loaded: &mut Loaded, index: u32) -> Result<&'static str, DataPathError> {
    if !loaded.maps.links.needs_guard(index) {
        return Ok(program::UPLINK_EGRESS);
    }
    classifier(&mut loaded.ebpf, GUARDED_EGRESS)?;
    Ok(GUARDED_EGRESS)
}

/// All by which clients, or answers to them, come: by index, with their names.
fn interfaces(uplink: &Uplink) -> BTreeMap<u32, String> {
    let links = uplink.attached();
    let links = links.map(|it| (it.link.index, it.link.name.clone()));
    let overlay = uplink.overlay.and_then(|(index, ..)| {
        let name = nix::net::if_::if_indextoname(index).ok()?;
        Some((index, name.into_string().ok()?))
    });
    links.chain(overlay).collect_tree()
}

/// Takes the programs off all other interfaces.
fn remove_others(
    loaded: &mut Loaded,
    links: &Path,
    interfaces: &Links,
) -> Result<(), DataPathError> {
    remove_clsact(links, |index| interfaces.contains_key(&index))?;
    for entry in std::fs::read_dir(links).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some(name) = name.to_str().filter(|name| name.starts_with(PINS)) else {
            continue;
        };
        let index = name
            .rsplit_once('-')
            .and_then(|(_, index)| index.parse().ok());
        if name != xdp::PIN && !index.is_some_and(|index| interfaces.contains_key(&index)) {
            crate::service::pins::detach_pin(&entry.path())?;
        }
    }
    loaded.maps.links.retain(interfaces)
}
