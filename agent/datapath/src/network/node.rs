//! The node's side of the pod network.
//!
//! Owns the leases and the netlink socket of the host's namespace, and makes what all pods
//! share:
//!
//! ```text
//! pt<instance>gw   bridge without ports; carries the gateway's and the DNS server's address, and
//!                  those of load balancers that this node answers for
//! <pod_cidr>       unreachable, unless a pod's own /32 route says otherwise
//! <Service CIDRs>  unreachable: what is not a Service never leaves the node
//! <podCIDR of a peer>  pods of other nodes: by way of that node's address, see `peers`
//! pt<instance>vx   the overlay, while a node has no working direct route
//! pt<instance>wg   WireGuard, while it is on
//! ip_forward       on, also after teardown, and that of IPv6 where pods have it
//! ip_local_reserved_ports  with those of pods, see `reserved`
//! pintle-<instance>  nf_tables table that masquerades
//! ```

mod containers;
mod forwarding;
mod leases;
mod mtu;
mod repair;
mod routing;

pub use containers::Release;
pub(super) use containers::release;
pub use forwarding::{forwarding_notice, has_ipv6};
pub use repair::Repair;
pub use routing::PeerUpdate;

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::sync::atomic::AtomicU32;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::route::{RouteAttribute, RouteType};
use parking_lot::Mutex;
use pintle_kube_types::cidr::index_of;
use pintle_util::error;

use super::ipam::Ipam;
use super::nft::table_name;
use super::overlay::overlay_name;
use super::pod::{
    Connected, INSIDE, Inside, PodPlan, host_mac, host_route, pod_mac, remove_link, set_ipv6,
};
use super::reserved::ReservedPorts;
use super::routes::{destination_of, is_own_route, route_metric, set_addresses};
use super::sysctl::sysctl_path;
use super::wireguard::{self, WireGuard};
use super::{Bandwidth, NetworkConfig, NetworkError, PodNetwork, PodRequest, nft};
use crate::cidr::Address;
use crate::link_names::{link_alias, link_name, link_prefix};
use crate::netlink::{GsoSize, Link, Netlink, Route, Via};
use crate::service::{DataPath, PodLink};
use repair::{Desired, Sandbox};

/// Folder of the settings of IPv4, some of which are for both families.
const IPV4: &str = "net/ipv4";

/// The network of one node, for threads that may block.
#[derive(Debug)]
pub(super) struct Node {
    config: NetworkConfig,
    data_path: Option<DataPath>,
    gateway: Ipv4Addr,
    gateway_6: Option<Ipv6Addr>,
    mtu: AtomicU32,
    /// Of the uplink.
    gso_size: GsoSize,
    has_netkit: bool,
    /// False if CNI plugins have connected every pod.
    has_pods: bool,
    problem: Option<String>,
    /// Of routes to other nodes.
    peer_problems: Mutex<BTreeSet<String>>,
    reserved: ReservedPorts,
    state: Mutex<State>,
    /// Locked after `state`.
    desired: Mutex<Desired>,
    /// Locked last.
    pub(super) wireguard: Mutex<WireGuard>,
}

#[derive(Debug)]
struct State {
    netlink: Netlink,
    ipam: Ipam,
    /// Of the added ServiceCIDRs.
    service_cidrs: Vec<IpNet>,
}

impl Node {
    pub(super) fn build(
        config: NetworkConfig,
        data_path: Option<DataPath>,
    ) -> Result<Self, NetworkError> {
        let gateway = Ipv4Addr::nth(config.pod_cidr, 1)
            .filter(|_| config.pod_cidr.prefix_len() <= 30)
            .ok_or(NetworkError::TooSmall(config.pod_cidr))?;
        let gateway_6 = config.ipv6.and_then(|ipv6| Ipv6Addr::nth(ipv6.pod_cidr, 1));
        let mut ipam = Ipam::open(&config.state_dir, config.pod_cidr)?;
        let mut netlink = Netlink::open()?;
        let uplink = mtu::node_link(&mut netlink, config.node_ip)?;
        let mtu = mtu::of_pods(&config, uplink.as_ref(), 0);
        // A pair of netkit is nothing without its programs, and clsact has none for it.
        let has_netkit = data_path.as_ref().is_some_and(DataPath::has_tcx) && netlink.has_netkit();
        forwarding::enable(config.ipv6.is_some())?;
        let by_plugins = config
            .plugins
            .as_ref()
            .is_some_and(|it| it.networks.is_some());
        if by_plugins {
            leases::release_unconnected(&mut ipam, &mut netlink, &config.instance_id)?;
        }
        // Pods from before the plugins stay where they are.
        let has_pods = !by_plugins || ipam.leases().next().is_some();
        let gateways = has_pods.then_some((gateway, gateway_6));
        make_gateway(&mut netlink, &config, gateways)?;
        make_routes(&mut netlink, &config, has_pods, &[])?;
        let problem = if has_pods {
            masquerade(&config)
        } else {
            remove_masquerade(&config.instance_id);
            None
        };
        let desired = Desired {
            tables: repair::tables(&config, &[]),
            ..Desired::default()
        };
        let node = Self {
            reserved: ReservedPorts::open(&config.state_dir, sysctl_path(IPV4)),
            config,
            data_path,
            gateway,
            gateway_6,
            mtu: mtu.into(),
            gso_size: uplink.map_or_default(|link| link.gso_size),
            has_netkit,
            has_pods,
            problem,
            peer_problems: Mutex::default(),
            state: Mutex::new(State {
                netlink,
                ipam,
                service_cidrs: Vec::new(),
            }),
            desired: Mutex::new(desired),
            wireguard: Mutex::default(),
        };
        // First, because the programs that adopted pods get need them to pass probes and DNS.
        node.sync_addresses()?;
        node.adopt_pods()?;
        Ok(node)
    }

    pub(super) fn config(&self) -> &NetworkConfig {
        &self.config
    }

    /// Whether new pods are connected by netkit.
    pub(super) fn has_netkit(&self) -> bool {
        self.has_netkit
    }

    pub(super) fn gateway(&self) -> Ipv4Addr {
        self.gateway
    }

    pub(super) fn gateway_6(&self) -> Option<Ipv6Addr> {
        self.gateway_6
    }

    /// The IPv6 address that goes with a pod's other one, and the gateway.
    fn ipv6_of(&self, address: Ipv4Addr) -> Option<(Ipv6Addr, Ipv6Addr)> {
        let ranges = self.config.ipv6?;
        let place = index_of(self.config.pod_cidr.into(), address.into())?;
        Some((Ipv6Addr::nth(ranges.pod_cidr, place)?, self.gateway_6?))
    }

    pub(super) fn problem(&self) -> Option<String> {
        let mut problems = Vec::from_iter(self.peer_problems.lock().clone());
        problems.extend(self.problem.clone());
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    pub(super) fn is_guarded(&self) -> bool {
        self.data_path.as_ref().is_some_and(DataPath::is_guarded)
    }

    pub(super) fn sync_addresses(&self) -> Result<(), NetworkError> {
        if let Some(data_path) = &self.data_path {
            let mut addresses = super::node_addresses().map_err(NetworkError::ListAddresses)?;
            addresses.extend(self.config.probe_sources());
            data_path.set_local_addresses(&addresses)?;
        }
        Ok(())
    }

    pub(super) fn set_service_cidrs(&self, cidrs: Vec<IpNet>) -> Result<(), NetworkError> {
        if let Some(data_path) = &self.data_path {
            data_path.set_service_cidrs(&cidrs)?;
        }
        let state = &mut *self.state.lock();
        state.service_cidrs = cidrs;
        make_routes(
            &mut state.netlink,
            &self.config,
            self.has_pods,
            &state.service_cidrs,
        )
    }

    /// Tells the data path of the pods that are connected already.
    fn adopt_pods(&self) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        let State { netlink, ipam, .. } = &mut *state;
        for (uid, address) in ipam.leases() {
            let name = link_name(&self.config.instance_id, uid);
            if let Some(link) = netlink.link(&name)? {
                netlink.add_route(&host_route(*address, self.gateway, link.index))?;
                if let Some((second, gateway)) = self.ipv6_of(*address) {
                    netlink.add_route(&host_route(second, gateway, link.index))?;
                }
                // Pods say where they are when their workers take them up again.
                let connected = Connected {
                    namespace: containers::namespace(uid, &link),
                    is_limited: link.is_limited,
                    link,
                    routes: Vec::new(),
                };
                self.attach_data_path(uid, &connected, *address, None)?;
            }
        }
        if let Some(data_path) = &self.data_path {
            data_path.set_has_pods();
        }
        Ok(())
    }

    pub(super) fn attach(
        &self,
        pod: &PodRequest,
        netns: &Path,
    ) -> Result<PodNetwork, NetworkError> {
        let uid = &pod.uid;
        self.reserve_ports(pod);
        let mut state = self.state.lock();
        let State { netlink, ipam, .. } = &mut *state;
        let address = ipam.lease(uid)?;
        let connected = Inside::open(netns).and_then(|mut inside| {
            self.connect_pod(
                netlink,
                &mut inside,
                uid,
                address,
                pod.bandwidth,
                Some(pod.translation()),
            )
        });
        let sandbox = Sandbox {
            netns: netns.to_owned(),
            cookie: connected?.namespace,
            bandwidth: pod.bandwidth,
        };
        self.desired.lock().sandboxes.insert(uid.clone(), sandbox);
        let second = self.ipv6_of(address).map(|(second, _)| second.into());
        Ok(PodNetwork {
            ips: [address.into()].into_iter().chain(second).collect(),
            warning: None,
        })
    }

    fn connect_pod(
        &self,
        netlink: &mut Netlink,
        inside: &mut Inside,
        uid: &str,
        address: Ipv4Addr,
        bandwidth: Bandwidth,
        translation: Option<u32>,
    ) -> Result<Connected, NetworkError> {
        let plan = PodPlan {
            by_netkit: self.has_netkit,
            name: &link_name(&self.config.instance_id, uid),
            inside: INSIDE,
            alias: &link_alias(&self.config.instance_id, uid),
            address,
            gateway: self.gateway,
            ipv6: self.ipv6_of(address),
            mtu: self.mtu(),
            gso_size: self.pod_gso_size(netlink)?,
            bandwidth,
            near: &[],
        };
        plan.connect(netlink, inside, |connected| {
            self.attach_data_path(uid, connected, address, translation)
        })
    }

    /// The uplink's GSO size, unless the overlay supports less.
    fn pod_gso_size(&self, netlink: &mut Netlink) -> Result<GsoSize, NetworkError> {
        let size = self.gso_size;
        if size == GsoSize::default() {
            return Ok(size);
        }
        let overlay = netlink.link(&overlay_name(&self.config.instance_id))?;
        Ok(overlay.map_or(size, |link| size.min(link.gso_size)))
    }

    /// Keeps the pod's ports of the node from the node's own sockets.
    fn reserve_ports(&self, pod: &PodRequest) {
        if let Err(error) = self.reserved.reserve(&pod.uid, &pod.ports) {
            let error = error::chain(&error);
            tracing::warn!(
                pod = pod.name,
                error,
                "failed to reserve UDP hostPorts; the pod may receive replies meant for the node"
            );
        }
    }

    /// The end of that, for pods that are gone.
    fn release_ports(&self, is_gone: impl Fn(&str) -> bool) {
        if let Err(error) = self.reserved.release(is_gone) {
            let error = error::chain(&error);
            tracing::warn!(
                error,
                "failed to release the reserved ports of deleted pods"
            );
        }
    }

    pub(super) fn outside_pod_cidr(&self) -> Vec<String> {
        let state = self.state.lock();
        let leases = state.ipam.leases();
        let outside = leases.filter(|(_, address)| !self.config.pod_cidr.contains(*address));
        outside.map(|(uid, _)| uid.clone()).collect()
    }

    /// Whether a pod has an address from here.
    pub(super) fn knows(&self, uid: &str) -> bool {
        self.state.lock().ipam.get(uid).is_some()
    }

    /// Makes Services exist for a pod that plugins have connected, and the pod for Services.
    pub(super) fn welcome(
        &self,
        pod: &PodRequest,
        ips: &[IpAddr],
        netns: &Path,
    ) -> Result<(), NetworkError> {
        self.reserve_ports(pod);
        let mut inside = Inside::open(netns)?;
        if let Some(loopback) = inside.socket.link("lo")? {
            inside.socket.set_up(loopback.index)?;
        }
        let namespace = inside.socket.namespace()?;
        if let (Some(data_path), Some(address)) = (&self.data_path, ipv4(ips).next()) {
            let second = ips.iter().find_map(|ip| match ip {
                IpAddr::V6(address) => Some(*address),
                IpAddr::V4(_) => None,
            });
            data_path.know_pod(address, second, namespace)?;
        }
        Ok(())
    }

    /// The end of that.
    pub(super) fn dismiss(&self, uid: &str, ips: &[IpAddr]) -> Result<(), NetworkError> {
        self.release_ports(|other| other == uid);
        if let Some(data_path) = &self.data_path {
            for address in ipv4(ips) {
                data_path.forget_pod(address)?;
            }
        }
        Ok(())
    }

    fn attach_data_path(
        &self,
        uid: &str,
        connected: &Connected,
        address: Ipv4Addr,
        translation: Option<u32>,
    ) -> Result<(), NetworkError> {
        let link = &connected.link;
        if let Some(data_path) = &self.data_path {
            data_path.attach_pod(&PodLink {
                uid: uid.to_owned(),
                interface: link.name.clone(),
                ifindex: link.index,
                is_netkit: link.kind == Some(InfoKind::Netkit),
                address,
                address_6: self.ipv6_of(address).map(|(second, _)| second),
                is_limited: connected.is_limited,
                translation,
                namespace: connected.namespace,
                namespace_id: link.peer_namespace,
                pod_mac: pod_mac(address),
                host_mac: host_mac(address),
            })?;
        }
        Ok(())
    }

    /// Takes the pod off the network and returns the name of a link that is still there.
    pub(super) fn detach(&self, uid: &str) -> Result<Option<String>, NetworkError> {
        self.release_ports(|other| other == uid);
        let mut state = self.state.lock();
        let State { netlink, ipam, .. } = &mut *state;
        let name = link_name(&self.config.instance_id, uid);
        self.desired.lock().sandboxes.remove(uid);
        let link = netlink.link(&name)?;
        if let Some(address) = ipam.get(uid) {
            // The routes go first: without the programs nothing enforces NetworkPolicy.
            if let Some(link) = &link {
                netlink.delete_route(&host_route(address, self.gateway, link.index))?;
                if let Some((second, gateway)) = self.ipv6_of(address) {
                    netlink.delete_route(&host_route(second, gateway, link.index))?;
                }
            }
            if let Some(data_path) = &self.data_path {
                data_path.detach_pod(&name, address)?;
            }
        }
        ipam.release(uid)?;
        Ok(link.map(|link| link.name))
    }

    /// Removes a detached pod's link, unless the pod came back meanwhile.
    pub(super) fn remove_link(&self, name: &str) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        let State { netlink, ipam, .. } = &mut *state;
        let is_back = ipam
            .leases()
            .any(|(uid, _)| link_name(&self.config.instance_id, uid) == name);
        if is_back {
            return Ok(());
        }
        Ok(remove_link(netlink, name)?)
    }

    /// Removes what is of pods other than `live`, and of those that plugins have connected.
    pub(super) fn reconcile(
        &self,
        live: &HashSet<String>,
        by_plugins: &[IpAddr],
    ) -> Result<(), NetworkError> {
        self.release_ports(|uid| !live.contains(uid));
        let mut state = self.state.lock();
        let State { netlink, ipam, .. } = &mut *state;
        let instance = &self.config.instance_id;
        let mut gone: Vec<String> = ipam.leases().map(|(uid, _)| uid.clone()).collect();
        gone.retain(|uid| !live.contains(uid));
        for uid in gone {
            // Their runtime says when they end; without an interface they have already.
            if containers::is_container(&uid) && netlink.link(&link_name(instance, &uid))?.is_some()
            {
                continue;
            }
            tracing::info!(uid, "releasing the address of a deleted pod");
            self.desired.lock().sandboxes.remove(&uid);
            ipam.release(&uid)?;
        }
        let kept: Vec<(String, Ipv4Addr)> = ipam
            .leases()
            .map(|(uid, address)| (link_name(instance, uid), *address))
            .collect();
        if let Some(data_path) = &self.data_path {
            // Those of plugins have no interface that the data path knows.
            let others = ipv4(by_plugins).map(|address| (String::new(), address));
            data_path.retain_pods(&kept.iter().cloned().chain(others).collect::<Vec<_>>())?;
        }
        let shared = [
            gateway_name(instance),
            overlay_name(instance),
            wireguard::device_name(instance),
        ];
        let prefix = link_prefix(instance);
        for link in netlink.links()? {
            let is_pod = link.name.starts_with(&prefix) && !shared.contains(&link.name);
            if is_pod
                && is_marked(link.alias.as_deref(), instance)
                && !kept.iter().any(|(name, _)| *name == link.name)
            {
                tracing::info!(link = link.name, "removing the interface of a deleted pod");
                netlink.delete_link(link.index)?;
            }
        }
        Ok(())
    }
}

/// Removes everything of an instance from this network namespace. The leases stay, so that its pods keep their addresses.
pub(super) fn cleanup(instance: &str, state_dir: &Path) -> Result<(), NetworkError> {
    let mut netlink = Netlink::open()?;
    let prefix = link_prefix(instance);
    for link in netlink.links()? {
        if link.name.starts_with(&prefix) && is_marked(link.alias.as_deref(), instance) {
            netlink.delete_link(link.index)?;
        }
    }
    let routes = netlink.routes()?;
    let routes_6 = netlink.routes_of::<Ipv6Addr>()?;
    for route in routes.into_iter().chain(routes_6) {
        if is_own_route(&route, instance) {
            netlink.delete_listed_route(route)?;
        }
    }
    netlink.set_solicited_groups(route_metric(instance), &[])?;
    remove_masquerade(instance);
    if let Err(error) = nft::external::remove(&nft::external::table_name(instance)) {
        tracing::debug!(%error, "failed to remove the table of hostFirewall");
    }
    if let Err(error) = nft::host::remove_accept_rules(instance) {
        tracing::warn!(%error, "failed to remove the accept rule from the FORWARD chain");
    }
    ReservedPorts::open(state_dir, sysctl_path(IPV4)).release(|_| true)?;
    Ok(())
}

fn ipv4<'a>(ips: impl IntoIterator<Item = &'a IpAddr>) -> impl Iterator<Item = Ipv4Addr> {
    ips.into_iter().filter_map(|ip| Ipv4Addr::try_from_ip(*ip))
}

/// A link without a mark is one whose making was interrupted: its name alone tells.
fn is_marked(alias: Option<&str>, instance: &str) -> bool {
    alias.is_none_or(|alias| alias.starts_with(&format!("pintle:{instance}:")))
}

/// The interface with the pod gateway, the DNS address and the IPv4 addresses of load balancers.
pub fn gateway_name(instance: &str) -> String {
    format!("{}gw", link_prefix(instance))
}

fn make_gateway(
    netlink: &mut Netlink,
    config: &NetworkConfig,
    gateways: Option<(Ipv4Addr, Option<Ipv6Addr>)>,
) -> Result<(), NetworkError> {
    let name = gateway_name(&config.instance_id);
    let link = if let Some(link) = netlink.link(&name)? {
        link
    } else {
        netlink.add_bridge(&name)?;
        netlink
            .link(&name)?
            .ok_or_else(|| NetworkError::LinkGone(name.clone()))?
    };
    let alias = link_alias(&config.instance_id, "gateway");
    if link.alias.as_deref() != Some(&alias) {
        netlink.set_alias(link.index, &alias)?;
    }
    let gateway = gateways.map(|(gateway, _)| gateway);
    let gateway_6 = gateways.and_then(|(_, gateway)| gateway);
    let wanted = [gateway, config.cluster_dns].into_iter().flatten();
    set_addresses::<Ipv4Addr>(netlink, link.index, wanted.collect())?;
    set_ipv6(&name, gateway_6.is_some());
    netlink.set_up(link.index)?;
    if gateway_6.is_some() {
        set_addresses::<Ipv6Addr>(netlink, link.index, gateway_6.into_iter().collect())?;
    }
    Ok(())
}

fn make_routes(
    netlink: &mut Netlink,
    config: &NetworkConfig,
    has_pods: bool,
    added: &[IpNet],
) -> Result<(), NetworkError> {
    let own = [has_pods.then_some(config.pod_cidr), config.service_cidr];
    make_unreachable::<Ipv4Addr>(netlink, config, &own, added)?;
    let Some(ipv6) = config.ipv6 else {
        return Ok(());
    };
    let own = [has_pods.then_some(ipv6.pod_cidr), Some(ipv6.service_cidr)];
    make_unreachable::<Ipv6Addr>(netlink, config, &own, added)
}

/// Has the kernel say of what nobody has that nobody has it, and of nothing else any more.
fn make_unreachable<A: Address>(
    netlink: &mut Netlink,
    config: &NetworkConfig,
    own: &[Option<A::Net>],
    added: &[IpNet],
) -> Result<(), NetworkError> {
    let mut wanted = own.to_vec();
    wanted.extend(added.iter().map(|it| A::try_from_net(*it)));
    wanted.extend(config.probe_sources().map(|it| A::try_from_net(it.into())));
    let metric = route_metric(&config.instance_id);
    for route in netlink.routes_of::<A>()? {
        // Routes to peers stay until the peers are known: a restart breaks no connection.
        if is_own_route(&route, &config.instance_id)
            && route.header.kind == RouteType::Unreachable
            && !wanted.contains(&Some(destination_of::<A>(&route)))
        {
            netlink.delete_listed_route(route)?;
        }
    }
    for destination in wanted.iter().flatten() {
        netlink.add_route(&Route::<A> {
            destination: *destination,
            via: Via::Unreachable { metric },
            source: None,
        })?;
    }
    Ok(())
}

/// Returns what is wrong when the kernel has no nf_tables; pods then reach only what has a
/// route back to them.
fn masquerade(config: &NetworkConfig) -> Option<String> {
    let error = install_masquerade(config, &[]).err()?;
    let problem = format!(
        "pods cannot reach addresses outside the cluster: the kernel refused the nf_tables masquerade rule ({error}); hint: it needs nf_tables and nft_masq"
    );
    tracing::warn!("{problem}");
    Some(problem)
}

fn install_masquerade(config: &NetworkConfig, exempt: &[IpAddr]) -> std::io::Result<()> {
    let name = table_name(&config.instance_id);
    nft::install::<Ipv4Addr>(&name, config.pod_cidr, config.cluster_cidr, exempt)?;
    // The sysctl exists only once the table has loaded conntrack.
    forwarding::extend_close_wait();
    match config.ipv6 {
        Some(ipv6) => nft::install::<Ipv6Addr>(&name, ipv6.pod_cidr, ipv6.cluster_cidr, exempt),
        None => Ok(()),
    }
}

/// The interface of the best default route.
fn default_link(netlink: &mut Netlink) -> Result<Option<Link>, NetworkError> {
    let default = netlink
        .routes()?
        .into_iter()
        .filter(|route| route.header.destination_prefix_length == 0)
        .filter_map(|route| {
            let mut index = None;
            let mut metric = 0;
            for attribute in &route.attributes {
                match attribute {
                    RouteAttribute::Oif(value) => index = Some(*value),
                    RouteAttribute::Priority(value) => metric = *value,
                    _ => {}
                }
            }
            Some((metric, index?))
        })
        .min();
    let Some((_, index)) = default else {
        return Ok(None);
    };
    Ok(netlink
        .links()?
        .into_iter()
        .find(|link| link.index == index))
}

fn remove_masquerade(instance: &str) {
    let name = table_name(instance);
    for removed in [
        nft::remove::<Ipv4Addr>(&name),
        nft::remove::<Ipv6Addr>(&name),
    ] {
        if let Err(error) = removed {
            tracing::debug!(%error, "failed to remove the masquerade table");
        }
    }
}

#[cfg(test)]
mod tests;
