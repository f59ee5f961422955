//! WireGuard between nodes: one device, whose peers are the nodes that have published a key.
//!
//! ```text
//!   10.244.8.0/24 dev pt<instance>wg      a peer's pods; its allowed IPs are these and its InternalIPs
//!   blackhole 10.244.0.0/16               all others, and all of them if the device is gone
//! ```
//! The BPF programs redirect pods' packets for node addresses, and drop whatever would pass another link in clear.

mod keys;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use pintle_ebpf_abi::link::WIREGUARD_PORT;
use pintle_kube_types::wireguard::PublicKey;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use rtnetlink::LinkWireguard;

use super::pod::set_ipv6;
use super::routes::{route_metric, set_addresses};
use super::sysctl::set_sysctl;
use super::{NetworkConfig, NetworkError, PeerRoute};
use crate::cidr::Address;
use crate::link_names::{link_alias, link_prefix};
use crate::netlink::wireguard::Device;
use crate::netlink::{Netlink, NetlinkError, Route, Via};
use crate::service::DataPath;

pub use keys::{KeyError, KeyPair, Keys};

/// Outer IPv4, UDP and WireGuard headers, and the authentication tag.
pub(super) const HEADERS: u32 = 60;
/// The protocol's `Reject-After-Time`. Keepalives renew a session before that.
const SESSION_TTL: Duration = Duration::from_mins(3);

/// The name of the device.
pub fn device_name(instance: &str) -> String {
    format!("{}wg", link_prefix(instance))
}

/// The keys of the peers that have a session; none without a device.
pub fn sessions(instance: &str) -> BTreeSet<PublicKey> {
    let index = nix::net::if_::if_nametoindex(device_name(instance).as_str()).ok();
    let device = index.and_then(|it| Device::read(it).ok());
    device.as_ref().map_or_default(live)
}

fn live(device: &Device) -> BTreeSet<PublicKey> {
    let handshakes = device.handshakes.iter();
    let recent = handshakes.filter(|(_, at)| at.elapsed().unwrap_or_default() < SESSION_TTL);
    recent.map(|(key, _)| *key).collect_tree()
}

/// What a node needs while WireGuard is on.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Without it, no peer is reachable.
    pub key: Option<KeyPair>,
    /// The node's InternalIPs.
    pub addresses: Vec<IpAddr>,
    /// The other nodes' keys, by name.
    pub peers: BTreeMap<String, PublicKey>,
    /// The InternalIPs that a node reported while another had them, each with its name.
    pub late: Vec<(String, IpAddr)>,
}

/// The result of a pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// Of the device, if it is configured.
    pub index: Option<u32>,
    /// Why it is not.
    pub failure: Option<String>,
    /// The nodes that are its peers.
    pub peers: BTreeMap<String, PublicKey>,
    /// Why nodes or their addresses are left out, by node.
    pub problems: BTreeMap<String, Vec<String>>,
    pub(super) addresses: Vec<IpAddr>,
    endpoints: plan::Endpoints,
    /// The InternalIPs of all other nodes.
    claimed: BTreeSet<IpAddr>,
    /// Whether two nodes have the same key or address.
    is_contested: bool,
}

/// The desired state, and what the last pass made of it.
#[derive(Debug, Default)]
pub(super) struct WireGuard {
    pub(super) settings: Option<Settings>,
    pub(super) tunnel: Option<Tunnel>,
    /// Nothing of it is in the kernel.
    is_removed: bool,
}

impl WireGuard {
    /// Writes only the peers of some nodes, given their new keys and their routes before and after a change. False if
    /// that takes a [`sync`](Self::sync), which also reports a write that fails again.
    pub(super) fn update(
        &mut self,
        keys: BTreeMap<String, Option<PublicKey>>,
        routes: [&[PeerRoute]; 2],
    ) -> bool {
        let (Some(settings), Some(tunnel)) = (&mut self.settings, &mut self.tunnel) else {
            return self.settings.is_none() && self.is_removed;
        };
        for (name, key) in keys {
            settings.peers.remove(&name);
            settings.peers.extend(key.map(|it| (name, it)));
        }
        let Some(index) = tunnel.index else {
            return false;
        };
        plan::update(tunnel, settings, routes).is_some_and(|[present, wanted]| {
            let device = Device::open(index, present);
            device.and_then(|it| it.set_peers(&wanted)).is_ok()
        })
    }

    /// Reconciles the device and the blackhole routes.
    pub(super) fn sync(
        &mut self,
        netlink: &mut Netlink,
        (config, data_path): (&NetworkConfig, Option<&DataPath>),
        mtu: u32,
        routes: &[PeerRoute],
    ) -> Result<(), NetworkError> {
        let Some(settings) = &self.settings else {
            if !self.is_removed {
                if let Some(link) = netlink.link(&device_name(&config.instance_id))? {
                    netlink.delete_link(link.index)?;
                }
                set_blackholes(netlink, config, false)?;
            }
            (self.tunnel, self.is_removed) = (None, true);
            return Ok(());
        };
        self.is_removed = false;
        set_blackholes(netlink, config, true)?;
        let Some(key) = &settings.key else {
            self.tunnel = Some(Tunnel::default());
            return Ok(());
        };
        let before = self.tunnel.take().unwrap_or_default().endpoints;
        let tunnel = make_device(netlink, config, data_path, mtu).and_then(|index| {
            let tunnel =
                configure(index, key, settings, routes, &before).map_err(|source| NetlinkError {
                    request: format!("configure WireGuard on UDP port {WIREGUARD_PORT}"),
                    source,
                });
            Ok(tunnel?)
        });
        self.tunnel = Some(tunnel.unwrap_or_else(|error| Tunnel {
            failure: Some(chain(&error)),
            ..Tunnel::default()
        }));
        Ok(())
    }
}

fn configure(
    index: u32,
    key: &KeyPair,
    settings: &Settings,
    routes: &[PeerRoute],
    before: &plan::Endpoints,
) -> std::io::Result<Tunnel> {
    let mut device = Device::read(index)?;
    let (mut peers, mut tunnel) = plan::peers(settings, routes, &device.peers);
    tunnel.endpoints = plan::keep_roamed(&mut peers, &device.peers, &live(&device), before);
    if (device.key, device.port) != (Some(key.public), WIREGUARD_PORT) {
        device.reset(key.private, WIREGUARD_PORT)?;
    }
    device.set_peers(&peers)?;
    tunnel.index = Some(index);
    Ok(tunnel)
}

fn make_device(
    netlink: &mut Netlink,
    config: &NetworkConfig,
    data_path: Option<&DataPath>,
    mtu: u32,
) -> Result<u32, NetworkError> {
    let name = device_name(&config.instance_id);
    if netlink.link(&name)?.is_none() {
        let what = format!("create the interface {name} (the kernel needs the module wireguard)");
        netlink.add_link(what, LinkWireguard::new(&name).mtu(mtu).up().build())?;
    }
    let link = netlink.link(&name)?;
    let link = link.ok_or_else(|| NetworkError::LinkGone(name.clone()))?;
    if link.mtu != mtu {
        netlink.set_mtu(link.index, mtu)?;
    }
    if link.alias.is_none() {
        // Before it has peers: without the programs, the host would reset forwarded connections.
        if let Some(data_path) = data_path {
            data_path.attach_wireguard(link.index, &name)?;
        }
        netlink.set_alias(link.index, &link_alias(&config.instance_id, "wireguard"))?;
    }
    set_ipv6(&name, config.ipv6.is_some());
    // Node addresses arrive here, but are routed elsewhere. Loose mode also needs an address on the device.
    set_sysctl(&format!("net/ipv4/conf/{name}/rp_filter"), "2")?;
    let gateway = Vec::from_iter(Ipv4Addr::nth(config.pod_cidr, 1));
    if netlink.addresses::<Ipv4Addr>(link.index)? != gateway {
        set_addresses(netlink, link.index, gateway)?;
    }
    if !link.is_up {
        netlink.set_up(link.index)?;
    }
    Ok(link.index)
}

fn set_blackholes(
    netlink: &mut Netlink,
    config: &NetworkConfig,
    is_on: bool,
) -> Result<(), NetlinkError> {
    let metric = route_metric(&config.instance_id);
    set_blackhole::<Ipv4Addr>(
        netlink,
        [config.cluster_cidr, config.pod_cidr],
        metric,
        is_on,
    )?;
    config.ipv6.map_or(Ok(()), |it| {
        set_blackhole::<Ipv6Addr>(netlink, [it.cluster_cidr, it.pod_cidr], metric, is_on)
    })
}

fn set_blackhole<A: Address>(
    netlink: &mut Netlink,
    [cluster, own]: [A::Net; 2],
    metric: u32,
    is_on: bool,
) -> Result<(), NetlinkError> {
    let route = Route::<A> {
        destination: cluster,
        via: Via::Blackhole { metric },
        source: None,
    };
    match is_on {
        // The node's own CIDR has a route with this metric.
        _ if cluster == own => Ok(()),
        true => netlink.add_route(&route),
        false => netlink.delete_route(&route),
    }
}
