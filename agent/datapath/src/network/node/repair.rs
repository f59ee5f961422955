//! Restores what another program has removed of the node's network state.
//!
//! A pass lists what the kernel has, adds what is missing and lists again; the difference is the report. It
//! changes nothing inside a pod's namespace unless the pod's interface is gone.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use ipnet::IpNet;
use libc::NETLINK_ROUTE;
use netlink_packet_route::route::RouteAttribute;
use pintle_util::sort::CollectTree as _;

use super::routing::Routing;
use super::{
    Node, State, containers, destination_of, forwarding, gateway_name, install_masquerade,
    is_own_route, make_gateway, make_routes, table_name,
};
use crate::cidr::Address;
use crate::link_names::{link_name, link_prefix};
use crate::netlink::{Link, Netlink, NetlinkError, ROUTE_PROTOCOL, raw};
use crate::network::overlay::overlay_name;
use crate::network::pod::{Connected, Inside, host_route, pod_mac};
use crate::network::{
    Bandwidth, Drift, NetworkConfig, NetworkError, PeerRoute, bandwidth, nft, wireguard,
};

/// `TC_H_CLSACT` with `TC_H_MIN_INGRESS` and `TC_H_MIN_EGRESS`.
const CLSACT_PARENTS: [u32; 2] = [0xffff_fff2, 0xffff_fff3];

/// The desired state that the leases and the configuration do not tell.
#[derive(Debug, Default)]
pub(super) struct Desired {
    /// `None` until the other nodes are known.
    pub(super) routing: Option<Routing>,
    /// By pod UID. Containers of other runtimes have none.
    pub(super) sandboxes: HashMap<String, Sandbox>,
    /// The masquerade tables as the kernel listed them after they were installed.
    pub(super) tables: Option<Vec<u8>>,
    /// The destinations that they exempt.
    pub(super) exempt: BTreeSet<IpAddr>,
}

impl Desired {
    /// Whether the state for the other nodes was changed against it.
    fn is_concerned(&self, drift: &Drift) -> bool {
        let mut exempt = drift.exempt.iter();
        exempt.any(|(address, is_present)| self.exempt.contains(address) != *is_present)
            || self.routing.iter().any(|it| it.is_concerned(drift))
    }
}

/// What a pod was connected with.
#[derive(Debug)]
pub(super) struct Sandbox {
    pub(super) netns: PathBuf,
    /// Cookie of the namespace, since the path may come to mean another one.
    pub(super) cookie: Option<u64>,
    pub(super) bandwidth: Bandwidth,
}

/// The result of a pass.
#[derive(Debug, Default)]
pub struct Repair {
    /// What was missing and is back, such as `route 10.244.1.0/24`.
    pub restored: BTreeSet<String>,
    /// What failed. The other steps were still taken.
    pub errors: Vec<NetworkError>,
}

impl Repair {
    fn note(&mut self, result: Result<(), NetworkError>) {
        self.errors.extend(result.err());
    }
}

/// This instance's interfaces, addresses, routes and neighbours in the kernel.
struct Inventory {
    links: HashMap<String, Link>,
    /// In the words of the report.
    items: BTreeSet<String>,
}

fn address_item(address: impl Into<IpAddr>) -> String {
    format!("address {}", address.into())
}

fn route_item(destination: impl Into<IpNet>) -> String {
    format!("route {}", destination.into())
}

fn neighbour_item(address: impl Into<IpAddr>, link: &str) -> String {
    format!("neighbour {} on {link}", address.into())
}

fn failed(request: &str) -> impl FnOnce(io::Error) -> NetlinkError {
    let request = request.to_owned();
    move |source| NetlinkError { request, source }
}

impl Inventory {
    fn read(netlink: &mut Netlink, config: &NetworkConfig) -> Result<Self, NetlinkError> {
        let prefix = link_prefix(&config.instance_id);
        let links = netlink.links()?.into_iter();
        let own = links.filter(|link| link.name.starts_with(&prefix));
        let links: HashMap<_, _> = own.map(|link| (link.name.clone(), link)).collect();
        let mut items = BTreeSet::new();
        for (name, link) in &links {
            items.extend(link.is_up.then(|| format!("interface {name}")));
            items.extend(link.is_limited.then(|| format!("qdisc on {name}")));
        }
        let mut inventory = Self { links, items };
        inventory.read_family::<Ipv4Addr>(netlink, &config.instance_id)?;
        if config.ipv6.is_some() {
            inventory.read_family::<Ipv6Addr>(netlink, &config.instance_id)?;
        }
        for (index, address) in netlink.permanent_neighbours()? {
            let item = inventory.name(index).map(|it| neighbour_item(address, it));
            inventory.items.extend(item);
        }
        Ok(inventory)
    }

    fn name(&self, index: u32) -> Option<&str> {
        let link = self.links.values().find(|link| link.index == index)?;
        Some(&link.name)
    }

    fn read_family<A: Address>(
        &mut self,
        netlink: &mut Netlink,
        instance: &str,
    ) -> Result<(), NetlinkError> {
        if let Some(gateway) = self.links.get(&gateway_name(instance)) {
            let addresses = netlink.addresses::<A>(gateway.index)?;
            self.items.extend(addresses.into_iter().map(address_item));
        }
        for route in netlink.routes_of::<A>()? {
            let is_to_pod = route.header.protocol == ROUTE_PROTOCOL
                && route.attributes.iter().any(
                    |it| matches!(it, RouteAttribute::Oif(index) if self.name(*index).is_some()),
                );
            // BGP adds those while a repair runs.
            let is_blackhole = crate::network::blackholes::is_for_bgp::<A>(&route);
            if is_to_pod || (is_own_route(&route, instance) && !is_blackhole) {
                self.items.insert(route_item(destination_of::<A>(&route)));
            }
        }
        Ok(())
    }
}

/// Whether an interface has the clsact filters of both directions: priority 1, handle 1.
fn has_filters(index: u32) -> Result<bool, NetlinkError> {
    for parent in CLSACT_PARENTS {
        // `struct tcmsg`.
        let request = [0, index, 0, parent, 0].map(u32::to_ne_bytes).concat();
        let listed = raw::dump(NETLINK_ROUTE, libc::RTM_GETTFILTER, &request);
        let is_own = |filter: &Vec<u8>| {
            let priority = raw::u32_at(filter, 16).map(|info| info >> 16);
            (priority, raw::u32_at(filter, 8)) == (Some(1), Some(1))
        };
        if !listed
            .map_err(failed("list tc filters"))?
            .iter()
            .any(is_own)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The masquerade tables of all families; `None` if one is missing or incomplete.
pub(super) fn tables(config: &NetworkConfig, exempt: &[IpAddr]) -> Option<Vec<u8>> {
    let name = table_name(&config.instance_id);
    let mut tables = nft::listing::<Ipv4Addr>(&name, exempt)?;
    if config.ipv6.is_some() {
        tables.extend(nft::listing::<Ipv6Addr>(&name, exempt)?);
    }
    Some(tables)
}

impl Node {
    pub(in crate::network) fn repair(&self, drift: &Drift) -> Repair {
        let mut repair = Repair::default();
        let mut state = self.state.lock();
        let mut desired = self.desired.lock();
        let outside = self.repair_uplinks(&mut state.netlink, drift, &mut repair.restored);
        repair.note(outside);
        // Every pod that ends takes an interface with it.
        let instance = &self.config.instance_id;
        let is_concerned = (state.ipam.leases())
            .map(|(uid, _)| link_name(instance, uid))
            .chain([
                gateway_name(instance),
                overlay_name(instance),
                wireguard::device_name(instance),
            ])
            .any(|name| drift.concerns(&name));
        if !drift.is_general && !is_concerned && !desired.is_concerned(drift) {
            return repair;
        }
        // First, because external clients are refused without it.
        let external = self.repair_external_table(&mut repair.restored);
        repair.note(external);
        let forwarding = self.repair_forwarding(&mut repair.restored);
        repair.note(forwarding);
        let masquerade = self.repair_masquerade(&mut desired, &mut repair.restored);
        repair.note(masquerade);
        let routing = self.repair_routing(&mut state, &mut desired, drift, &mut repair);
        repair.note(routing);
        repair
    }

    fn repair_forwarding(&self, restored: &mut BTreeSet<String>) -> Result<(), NetworkError> {
        for name in forwarding::enable(self.config.ipv6.is_some())? {
            restored.insert(format!("sysctl {}", name.replace('/', ".")));
        }
        Ok(())
    }

    /// With WireGuard, pods keep their addresses towards other nodes, whose replies are then routed into it.
    pub(super) fn sync_masquerade(
        &self,
        desired: &mut Desired,
        peers: &[PeerRoute],
    ) -> Result<(), NetworkError> {
        let mut exempt = BTreeSet::new();
        if self.wireguard.lock().settings.is_some() {
            exempt.extend(peers.iter().flat_map(PeerRoute::addresses));
        }
        if desired.exempt != exempt {
            (desired.exempt, desired.tables) = (exempt, None);
        } else if desired.tables.is_some() || exempt.is_empty() {
            return Ok(());
        }
        self.repair_masquerade(desired, &mut BTreeSet::new())
    }

    /// The same for some peers, before and after a change. No other peer may have one of their addresses.
    pub(super) fn update_masquerade(
        &self,
        desired: &mut Desired,
        peers: [&[PeerRoute]; 2],
    ) -> Result<(), NetworkError> {
        let [before, after] = peers.map(|it| {
            it.iter()
                .flat_map(PeerRoute::addresses)
                .collect_tree::<BTreeSet<_>>()
        });
        let added: Vec<_> = after.difference(&before).copied().collect();
        let removed: Vec<_> = before.difference(&after).copied().collect();
        // A family without addresses has neither the set nor its rules.
        let families =
            |all: &BTreeSet<IpAddr>| [all.first(), all.last()].map(|it| it.map(IpAddr::is_ipv4));
        let had = families(&desired.exempt);
        desired.exempt.extend(&added);
        for address in &removed {
            desired.exempt.remove(address);
        }
        let name = table_name(&self.config.instance_id);
        if desired.tables.is_some()
            && families(&desired.exempt) == had
            && nft::nodes::update::<Ipv4Addr>(&name, &added, &removed).is_ok()
            && (self.config.ipv6.is_none()
                || nft::nodes::update::<Ipv6Addr>(&name, &added, &removed).is_ok())
        {
            return Ok(());
        }
        desired.tables = None;
        self.repair_masquerade(desired, &mut BTreeSet::new())
    }

    fn repair_masquerade(
        &self,
        desired: &mut Desired,
        restored: &mut BTreeSet<String>,
    ) -> Result<(), NetworkError> {
        let is_wanted = self.has_pods && self.problem.is_none();
        let exempt: Vec<_> = desired.exempt.iter().copied().collect();
        if !is_wanted
            || (desired.tables.is_some() && desired.tables == tables(&self.config, &exempt))
        {
            return Ok(());
        }
        let name = table_name(&self.config.instance_id);
        install_masquerade(&self.config, &exempt)
            .map_err(failed("install the masquerade table"))?;
        desired.tables = tables(&self.config, &exempt);
        restored.insert(format!("nftables table {name}"));
        Ok(())
    }

    fn repair_external_table(&self, restored: &mut BTreeSet<String>) -> Result<(), NetworkError> {
        if let Some(data_path) = &self.data_path
            && let Some(name) = data_path.repair_firewall()?
        {
            restored.insert(format!("nftables table {name}"));
        }
        Ok(())
    }

    /// Only clsact filters can be removed with `tc`; TCX and XDP programs are held by pinned links.
    fn repair_uplinks(
        &self,
        netlink: &mut Netlink,
        drift: &Drift,
        restored: &mut BTreeSet<String>,
    ) -> Result<(), NetworkError> {
        let Some(data_path) = self.data_path.as_ref().filter(|it| !it.has_tcx()) else {
            return Ok(());
        };
        let links = if drift.is_overflow {
            netlink.links()?
        } else {
            let links = drift.links.iter().map(|name| netlink.link(name));
            links
                .filter_map(Result::transpose)
                .collect::<Result<_, _>>()?
        };
        for Link { index, name, .. } in links {
            if !has_filters(index)? && data_path.reattach_outside(index, &name)? {
                restored.insert(format!("tc filters on {name}"));
            }
        }
        Ok(())
    }

    fn repair_routing(
        &self,
        state: &mut State,
        desired: &mut Desired,
        drift: &Drift,
        repair: &mut Repair,
    ) -> Result<(), NetworkError> {
        let State {
            netlink,
            ipam,
            service_cidrs,
        } = state;
        let before = Inventory::read(netlink, &self.config)?;
        // First, since the other routes have the gateway as their source.
        repair.note(self.repair_gateway(netlink, &before));
        repair.note(make_routes(
            netlink,
            &self.config,
            self.has_pods,
            service_cidrs,
        ));
        for (uid, address) in ipam.leases() {
            let sandbox = desired.sandboxes.get(uid);
            let name = link_name(&self.config.instance_id, uid);
            let Some(link) = before.links.get(&name) else {
                repair.note(self.reconnect(netlink, uid, *address, sandbox));
                continue;
            };
            repair.note(self.repair_pod(netlink, &before, link, *address, sandbox));
            if drift.concerns(&name) {
                let filters = self.repair_filters(uid, link, *address, sandbox);
                if matches!(filters, Ok(true)) {
                    repair.restored.insert(format!("tc filters on {name}"));
                }
                repair.note(filters.map(drop));
            }
        }
        if let Some(routing) = &mut desired.routing {
            repair.note(self.route_peers(netlink, routing));
        }
        let after = Inventory::read(netlink, &self.config)?;
        let restored = after.items.difference(&before.items);
        repair.restored.extend(restored.cloned());
        Ok(())
    }

    fn repair_gateway(&self, netlink: &mut Netlink, found: &Inventory) -> Result<(), NetworkError> {
        let gateways = self.has_pods.then_some((self.gateway, self.gateway_6));
        let Some(link) = found.links.get(&gateway_name(&self.config.instance_id)) else {
            return make_gateway(netlink, &self.config, gateways);
        };
        if !link.is_up {
            netlink.set_up(link.index)?;
        }
        let wanted = [gateways.map(|(v4, _)| v4), self.config.cluster_dns];
        for address in wanted.into_iter().flatten() {
            if !found.items.contains(&address_item(address)) {
                netlink.add_address(link.index, address)?;
            }
        }
        if let Some((_, Some(address))) = gateways
            && !found.items.contains(&address_item(address))
        {
            netlink.add_address(link.index, address)?;
        }
        Ok(())
    }

    /// Connects a pod whose interface is gone, unless its namespace is gone too.
    fn reconnect(
        &self,
        netlink: &mut Netlink,
        uid: &str,
        address: Ipv4Addr,
        sandbox: Option<&Sandbox>,
    ) -> Result<(), NetworkError> {
        if let Some(sandbox) = sandbox
            && let Ok(mut inside) = Inside::open(&sandbox.netns)
            && Some(inside.socket.namespace()?) == sandbox.cookie
        {
            self.connect_pod(netlink, &mut inside, uid, address, sandbox.bandwidth, None)?;
        }
        Ok(())
    }

    /// The host side of a pod's interface.
    fn repair_pod(
        &self,
        netlink: &mut Netlink,
        found: &Inventory,
        link: &Link,
        address: Ipv4Addr,
        sandbox: Option<&Sandbox>,
    ) -> Result<(), NetworkError> {
        if !link.is_up {
            netlink.set_up(link.index)?;
        }
        if let Some(rate) = sandbox.and_then(|it| it.bandwidth.ingress)
            && !link.is_limited
        {
            bandwidth::limit(netlink, link, Some(rate))?;
        }
        repair_path(netlink, found, link, address, (address, self.gateway))?;
        if let Some(second) = self.ipv6_of(address) {
            repair_path(netlink, found, link, address, second)?;
        }
        Ok(())
    }

    /// Returns whether they were missing. They enforce NetworkPolicy.
    fn repair_filters(
        &self,
        uid: &str,
        link: &Link,
        address: Ipv4Addr,
        sandbox: Option<&Sandbox>,
    ) -> Result<bool, NetworkError> {
        let uses_clsact = self.data_path.as_ref().is_some_and(|it| !it.has_tcx());
        if !uses_clsact || has_filters(link.index)? {
            return Ok(false);
        }
        let connected = Connected {
            namespace: sandbox.map_or_else(|| containers::namespace(uid, link), |it| it.cookie),
            is_limited: sandbox.map_or(link.is_limited, |it| it.bandwidth.ingress.is_some()),
            link: link.clone(),
            routes: Vec::new(),
        };
        self.attach_data_path(uid, &connected, address, None)?;
        Ok(true)
    }
}

/// The neighbour entry and the route for one address of the pod with that lease.
fn repair_path<A: Address>(
    netlink: &mut Netlink,
    found: &Inventory,
    link: &Link,
    lease: Ipv4Addr,
    (address, gateway): (A, A),
) -> Result<(), NetlinkError> {
    if !found.items.contains(&neighbour_item(address, &link.name)) {
        netlink.add_neighbour(link.index, address, pod_mac(lease))?;
    }
    if !found.items.contains(&route_item(A::Net::from(address))) {
        netlink.add_route(&host_route(address, gateway, link.index))?;
    }
    Ok(())
}
