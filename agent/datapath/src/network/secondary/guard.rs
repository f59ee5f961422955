//! Keeps an attachment from taking an IP or MAC address that the cluster depends on.
//!
//! What the pod asks for is checked before ADD, since plugins announce an address as soon as they set it. What they
//! return is checked too.

use std::collections::BTreeSet;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::AddressScope;
use pintle_kube_types::networks::{ReservedAddresses, Selection};
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

use super::{Failure, outcome};
use crate::netlink::{Netlink, NetlinkError};
use crate::network::plugins;

pub(super) struct Guard {
    /// Against any attachment.
    assigned: ReservedAddresses,
    /// Also has the node's gateways, which only a definition may give to a pod, such as a router's.
    requested: ReservedAddresses,
    /// Of this node, and of the reserved addresses that it has resolved.
    macs: BTreeSet<String>,
}

impl Guard {
    /// The pod and Service CIDRs.
    pub(super) fn cidrs(&self) -> &[ipnet::IpNet] {
        &self.assigned.cidrs
    }

    /// Adds what the kernel of the calling thread's namespace knows.
    pub(super) fn new(assigned: ReservedAddresses) -> Result<Self, NetlinkError> {
        let mut host = Netlink::open()?;
        let mut requested = assigned.clone();
        requested.gateways.extend(host.default_gateways()?);
        let mut neighbours = host.resolved_neighbours()?;
        neighbours
            .retain(|(it, _)| requested.hosts.contains(it) || requested.gateways.contains(it));
        // A link without an address is free, as a NIC that `host-device` moves into the pod.
        let addresses = host.all_addresses(AddressFamily::Unspec)?;
        let mut links = host.links()?;
        links.retain(|link| {
            addresses.iter().any(|it| {
                it.header.index == link.index && it.header.scope == AddressScope::Universe
            })
        });
        let own = links.into_iter().filter_map(|it| it.address);
        let macs = own.chain(neighbours.into_iter().map(|(_, mac)| mac));
        Ok(Self {
            assigned,
            requested,
            macs: macs.map(outcome::mac_text).collect_tree(),
        })
    }

    pub(super) fn check_request(&self, selection: &Selection) -> Result<(), Failure> {
        for address in selection.addresses() {
            self.requested.check(address)?;
        }
        match selection.macs().find(|it| self.macs.contains(it)) {
            Some(mac) => Err(Failure::ReservedMac(mac)),
            None => Ok(()),
        }
    }

    pub(super) fn check_result(&self, result: &Value, interface: &str) -> Result<(), Failure> {
        let mut addresses = plugins::addresses(result, interface).into_iter();
        Ok(addresses.try_for_each(|it| self.assigned.check(it))?)
    }
}
