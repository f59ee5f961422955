//! The interfaces by which clients outside the cluster come.
//!
//! Watches nothing. Changes which of them have programs, and what these know of the node's addresses.
//! Who reacts next: the programs, at the next packet.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use aya::maps::{HashMap, MapData};
use aya::programs::tc::TcAttachType;
use pintle_ebpf_abi::{
    EXTERNAL, MAX_ADDRESSES, NODE_ADDRESS, ONLY_CLUSTER_IPS, OVERLAY_ADDRESS, OVERLAY_INTERFACE,
    OWN, PEER, map, program,
};
use pintle_util::error;

use super::super::hook::{Hook, clsact_mark, remove_clsact};
use super::super::uplink::Uplink;
use super::super::xdp;
use super::{
    DataPath, DataPathError, Loaded, classifier, collect, is_not_found, map_error, remove_pin, wire,
};

/// Beginning of the names of what is pinned for these interfaces.
const PINS: &str = "uplink-";
const DRIVER: &str = "uplink-xdp";
const PROGRAMS: [(&str, &str, TcAttachType); 2] = [
    (program::UPLINK_INGRESS, "ingress", TcAttachType::Ingress),
    (program::UPLINK_EGRESS, "egress", TcAttachType::Egress),
];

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

impl DataPath {
    /// Says at which addresses the node's ports are, and the others': at 127.0.0.1 they always are. `external` are
    /// those of Services alone.
    pub(in crate::service) fn set_addresses(
        &self,
        uplink: Option<&Uplink>,
        external: impl Iterator<Item = u32>,
    ) -> Result<(), DataPathError> {
        let aliases = &self.inner.aliases;
        let is_served = |address: &&IpAddr| address.is_ipv4() || self.inner.dual_stack;
        let peers = uplink.into_iter().flat_map(|uplink| &uplink.peers);
        let own = uplink.into_iter().flat_map(|uplink| &uplink.addresses);
        let peers = peers.filter(is_served);
        let peers = peers.map(|address| (aliases.wire(*address), PEER));
        let own = own
            .filter(is_served)
            .chain([&IpAddr::V4(Ipv4Addr::LOCALHOST)]);
        let own = own.map(|address| (aliases.wire(*address), OWN));
        // Only virtual machines in pods need these. The nodes' own always find room.
        let external = external.take(MAX_ADDRESSES as usize / 2);
        let external = external.map(|address| (address, EXTERNAL));
        // An address that is also a node's is that.
        let wanted: BTreeMap<u32, u32> = external.chain(peers).chain(own).collect();
        let mut loaded = self.inner.loaded.lock();
        let named = wanted.keys().copied();
        loaded.maps.aliases.write(aliases, named)?;
        let known = &mut loaded.maps.addresses;
        for (address, whose) in &wanted {
            known
                .insert(address, whose, 0)
                .map_err(|source| map_error(map::ADDRESSES, source))?;
        }
        let mut gone = collect(map::ADDRESSES, known.iter())?;
        gone.retain(|(address, _)| !wanted.contains_key(address));
        if gone.iter().any(|(_, whose)| *whose == EXTERNAL) {
            // Pods go on with connections to a Service that has lost the address.
            let in_use = self.in_use()?;
            gone.retain(|(address, whose)| *whose != EXTERNAL || !in_use.contains(address));
        }
        for (address, _) in gone {
            if let Err(source) = known.remove(&address)
                && !is_not_found(&source)
            {
                return Err(map_error(map::ADDRESSES, source));
            }
        }
        Ok(())
    }

    /// Puts the node's interfaces on the path of Services that are reached from outside, in place of
    /// those before; `None`: there is none now. Answers how clients are served there, unless that is by
    /// ClusterIPs alone.
    pub(in crate::service) fn set_uplink(
        &self,
        uplink: Option<&Uplink>,
        reach: Reach,
    ) -> Result<Option<String>, DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let is_quiet = uplink.is_none()
            || reach == Reach::ClusterIps && !self.is_reached_still(&loaded.maps.addresses)?;
        let quiet = &mut loaded.maps.quiet;
        quiet
            .set(ONLY_CLUSTER_IPS, u32::from(is_quiet), 0)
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
            node.set(entry, value, 0)
                .map_err(|source| map_error(map::NODE, source))?;
        }
        let links = self.inner.bpffs_dir.join("links");
        let interfaces = uplink.map(interfaces).unwrap_or_default();
        for (index, interface) in &interfaces {
            let attached = self.attach_outside(&mut loaded, &links, *index, interface);
            match attached {
                Err(error) if uplink.is_some_and(|uplink| uplink.ifindex != *index) => {
                    let error = error::chain(&error);
                    tracing::warn!(
                        interface,
                        error,
                        "failed to attach to the interface; Services are not reachable through it"
                    );
                }
                attached => attached?,
            }
        }
        remove_clsact(&links, &interfaces)?;
        remove_others(&links, &interfaces)?;
        let pin = links.join(DRIVER);
        let Some(uplink) = uplink else {
            remove_pin(&pin)?;
            return Ok(None);
        };
        let interface = &uplink.interface;
        // Where nothing goes on to other nodes there is no work for it, and drivers pay for having one.
        if reach != Reach::OtherNodes {
            remove_pin(&pin)?;
            return Ok((reach == Reach::Here).then(|| format!("on {interface}")));
        }
        Ok(Some(match xdp::attach(&mut loaded.ebpf, uplink, &pin)? {
            None => format!("on {interface} via XDP"),
            Some(reason) => format!("on {interface} via TC: {reason}"),
        }))
    }

    /// Whether somebody has a connection by way of one of these addresses, though nobody may reach a Service there any
    /// more.
    fn is_reached_still(
        &self,
        addresses: &HashMap<MapData, u32, u32>,
    ) -> Result<bool, DataPathError> {
        let in_use = self.in_use()?;
        let addresses = collect(map::ADDRESSES, addresses.keys())?;
        Ok(addresses.iter().any(|address| in_use.contains(address)))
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
            node.set(entry, value, 0)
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

    fn attach_outside(
        &self,
        loaded: &mut Loaded,
        links: &Path,
        index: u32,
        interface: &str,
    ) -> Result<(), DataPathError> {
        for (program, way, direction) in PROGRAMS {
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

/// All by which clients, or answers to them, come: by index, with their names.
fn interfaces(uplink: &Uplink) -> BTreeMap<u32, String> {
    let mut interfaces = uplink.others.clone();
    interfaces.insert(uplink.ifindex, uplink.interface.clone());
    let overlay = uplink.overlay.and_then(|(index, ..)| {
        let name = nix::net::if_::if_indextoname(index).ok()?;
        Some((index, name.into_string().ok()?))
    });
    interfaces.extend(overlay);
    interfaces
}

/// Takes the programs off all other interfaces.
fn remove_others(links: &Path, interfaces: &BTreeMap<u32, String>) -> Result<(), DataPathError> {
    for entry in std::fs::read_dir(links).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let Some(name) = name.to_str().filter(|name| name.starts_with(PINS)) else {
            continue;
        };
        let index = name
            .rsplit_once('-')
            .and_then(|(_, index)| index.parse().ok());
        if name != DRIVER && !index.is_some_and(|index| interfaces.contains_key(&index)) {
            remove_pin(&entry.path())?;
        }
    }
    Ok(())
}
