//! Gives pods the MTU of the link that has the node's address, less WireGuard's headers, and follows its changes.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use super::{Node, default_link};
use crate::link_names::link_name;
use crate::links::HostLinks;
use crate::netlink::{Link, Netlink};
use crate::network::pod::{INSIDE, Inside};
use crate::network::{NetworkConfig, NetworkError, wireguard};

/// While the node has no link.
const USUAL: u32 = 1_500;
/// Below this, the kernel removes IPv6 from an interface (RFC 8200).
const IPV6_MINIMUM: u32 = 1_280;
/// Of veth and netkit.
const MAXIMUM: u32 = 65_535;

/// The link with the node's address. The default route's stands in for loopback and dummies.
pub(super) fn node_link(
    netlink: &mut Netlink,
    node_ip: Option<IpAddr>,
) -> Result<Option<Link>, NetworkError> {
    let Some(ip) = node_ip else {
        return default_link(netlink);
    };
    match HostLinks::read_from(netlink)?.with_address(ip) {
        Some(link) if link.is_stub => default_link(netlink),
        Some(link) => Ok(netlink.link(&link.name)?),
        None => Ok(None),
    }
}

pub(super) fn of_pods(config: &NetworkConfig, link: Option<&Link>, overhead: u32) -> u32 {
    let mtu = config.mtu.or(link.map(|it| it.mtu)).unwrap_or(USUAL);
    mtu.saturating_sub(overhead)
        .clamp(config.ipv6.map_or(0, |_| IPV6_MINIMUM), MAXIMUM)
}

impl Node {
    /// Of the pods' interfaces.
    pub(in crate::network) fn mtu(&self) -> u32 {
        self.mtu.load(Ordering::Relaxed)
    }

    /// Containers of other runtimes keep the MTU that their runtime was told.
    pub(in crate::network) fn sync_mtu(&self, node_ip: IpAddr) -> Result<(), NetworkError> {
        let netlink = &mut self.state.lock().netlink;
        let Some(link) = node_link(netlink, Some(node_ip))? else {
            return Ok(());
        };
        let is_encrypted = self.wireguard.lock().settings.is_some();
        let overhead = if is_encrypted { wireguard::HEADERS } else { 0 };
        let mtu = of_pods(&self.config, Some(&link), overhead);
        if mtu == self.mtu() {
            return Ok(());
        }
        for (uid, sandbox) in &self.desired.lock().sandboxes {
            if let Some(host_side) = netlink.link(&link_name(&self.config.instance_id, uid))?
                && let Ok(mut inside) = Inside::open(&sandbox.netns)
                && Some(inside.socket.namespace()?) == sandbox.cookie
            {
                inside.set_mtu(INSIDE, netlink, &host_side, mtu)?;
            }
        }
        tracing::info!(mtu, interface = link.name, "changed the MTU of pods");
        self.mtu.store(mtu, Ordering::Relaxed);
        Ok(())
    }
}
