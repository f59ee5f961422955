//! Keeps the node's addresses and the data path's links current, and reports on them in `pintle status`.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::cidr::IpNet;
use pintle_kube_types::nat::external_ip;
use pintle_proto::admin::{Check, Health};
use pintle_supervisor::Supervisor;
use pintle_util::error::chain;
use pintle_view::health::{State, Subsystem, check};

use super::{Networking, nat, wireguard};
use crate::cidr::ClusterCidr;
use crate::links::{
    HostLink, HostLinks, InterfaceSettings, LinkAddress, LinkKind, foreign_addresses,
};
use crate::netlink::NetlinkError;
use crate::network::paths::gateway;
use crate::network::{LinkMonitor, diverted, overlay_name};
use crate::service::Uplink;

const INTERFACES: &str = "interfaces";
const RETRY: Duration = Duration::from_secs(2);
/// Nodes that a message names.
const NAMED: usize = 5;
/// Paths whose routes a status request looks up. The probes cover all.
const SAMPLED: usize = 64;

/// The links to serve now; the previous ones if the kernel fails to list them. Also publishes the peers' addresses.
pub(super) fn uplink(net: &Networking) -> Option<Uplink> {
    plan(net).unwrap_or_else(|error| {
        tracing::warn!(error = chain(&error), "failed to read the host's links");
        net.services.uplink().borrow().clone()
    })
}

fn plan(net: &Networking) -> Result<Option<Uplink>, NetlinkError> {
    let (links, config) = (net.address.update()?, &net.config);
    let site = nat::site(net, &links);
    net.peers.publish(site, |it| net.services.set_peers(it));
    let mut uplink = Uplink::plan(
        &links,
        net.address.by_family(),
        &net.services.peers().borrow(),
        &config.interfaces,
        config.has_plugins(),
    );
    if let Some(network) = net.slot.get() {
        let overlay = overlay_name(&config.instance_id);
        uplink = uplink.map(|it| it.with_overlay(&overlay, network.gateway(), network.gateway_6()));
    }
    Ok(uplink.map(|it| wireguard::guard(net, &links, it)))
}

/// The links are planned when this returns.
pub(super) fn start(net: &Networking, supervisor: &Supervisor) {
    net.services.set_uplink(uplink(net));
    let component = supervisor.component("node/interfaces");
    component.restart_with(net.clone(), |net| async move { follow(&net).await });
}

/// Plans again whenever a link, an address or a route changes.
async fn follow(net: &Networking) {
    let _running = net.view.health.running(Subsystem::Interfaces);
    loop {
        let Err(error) = follow_until_error(net).await;
        let problem = format!("failed to follow the host's links: {}", chain(&error));
        tracing::error!("{problem}");
        net.view.health.fail(Subsystem::Interfaces, problem);
        tokio::time::sleep(RETRY).await;
    }
}

async fn follow_until_error(net: &Networking) -> io::Result<Infallible> {
    let mut links = LinkMonitor::open(&net.config.instance_id)?;
    let mut moves = net.address.watch();
    loop {
        net.services
            .set_uplink(plan(net).map_err(io::Error::other)?);
        net.view.health.set(Subsystem::Interfaces, State::Ok);
        tokio::select! {
            changed = links.changed() => changed?,
            Ok(()) = moves.changed() => {}
        }
    }
}

fn degraded(name: &str, detail: String, hint: &str) -> Check {
    check("node", name, Health::Degraded, detail, hint)
}

pub(super) fn checks(net: &Networking) -> Vec<Check> {
    let links = match HostLinks::read() {
        Ok(links) => links,
        Err(error) => return vec![degraded(INTERFACES, chain(&error), "")],
    };
    let mut problems = net.config.interfaces.problems(&links);
    problems.extend(net.view.health.now().problem(Subsystem::Interfaces));
    let settings = (!problems.is_empty()).then(|| degraded(INTERFACES, problems.join("; "), ""));
    let all = [
        node_ip(net, &links),
        overlap(net, &links),
        settings.or_else(|| restrictions(net, &links)),
        routing_rules(net),
        families(net),
        network_manager(net),
    ];
    all.into_iter().flatten().collect()
}

/// The addresses are only reported, because their owner would add them again.
fn network_manager(net: &Networking) -> Option<Check> {
    const NAME: &str = "pod interfaces";
    let found = match foreign_addresses(&net.config.instance_id) {
        Ok(found) => found,
        Err(error) => return Some(degraded(NAME, chain(&error), "")),
    };
    let detail = format!(
        "a DHCP client or network manager has added addresses to Pintle's interfaces, such as {}",
        found.first()?
    );
    let hint = "make it ignore them, as described under \"Network managers\" in docs/networking.md, and restart it";
    Some(degraded(NAME, detail, hint))
}

/// The links that the settings match.
fn restrictions(net: &Networking, links: &HostLinks) -> Option<Check> {
    let list = |verb, matches: fn(&InterfaceSettings, &HostLink) -> bool| {
        let matched = links
            .iter()
            .filter(|it| it.kind != LinkKind::Loopback && matches(&net.config.interfaces, it));
        let names: Vec<_> = matched.map(|it| it.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("{verb} matches {}", names.join(", ")))
    };
    let lists = [
        list("closeInterfaces", InterfaceSettings::closes),
        list("excludeInterfaces", InterfaceSettings::excludes),
    ];
    let lists: Vec<_> = lists.into_iter().flatten().collect();
    (!lists.is_empty()).then(|| check("node", INTERFACES, Health::Ok, lists.join("; "), ""))
}

/// The routes to pods are in the main table, so a routing rule can hide them. The pod gateway stands for the pods.
fn routing_rules(net: &Networking) -> Option<Check> {
    net.slot.get().filter(|_| !net.config.has_plugins())?;
    let own = net
        .view
        .state
        .node()?
        .spec
        .as_ref()?
        .pod_cidrs
        .as_ref()?
        .join(",");
    let own = own.parse::<ClusterCidr>().ok()?.ranges();
    let mut sources = net.address.all();
    sources.retain(|it| !it.is_loopback());
    sources.extend(own.iter().copied().map(gateway));
    let paths = net.paths.all().into_iter().take(SAMPLED);
    let pod_cidrs: Vec<IpNet> = own
        .into_iter()
        .chain(paths.map(|it| it.path.pods))
        .collect();
    let (mut found, mut commands) = (Vec::new(), Vec::new());
    for cluster in net.config.cluster_cidr.iter() {
        let mut within = pod_cidrs.clone();
        within.retain(|it| cluster.contains(it));
        match diverted(&sources, &within) {
            Ok(None) => {}
            Ok(Some(problem)) => {
                let family = if cluster.addr().is_ipv4() { 4 } else { 6 };
                found.push(problem);
                commands.push(format!("ip -{family} rule add to {cluster} lookup main"));
            }
            Err(error) => found.push(chain(&error)),
        }
    }
    (!found.is_empty())
        .then(|| degraded("policy routing", found.join("; "), &commands.join(" && ")))
}

fn node_ip(net: &Networking, links: &HostLinks) -> Option<Check> {
    const NAME: &str = "node IP";
    let is_alone = !net.view.state.has_peers();
    let unreachable = |cause: String| {
        let hint = "other nodes cannot reach this one; bring the address up, or set --node-ip";
        (!is_alone).then(|| degraded(NAME, cause, hint))
    };
    if net.address.by_family().0.is_loopback() {
        return unreachable("the node has no IPv4 address other than loopback".to_owned());
    }
    let mut found = Vec::new();
    for ip in net.address.all() {
        match links.with_address(ip) {
            Some(link) if link.is_up => {
                found.push(format!("{ip} on {} (MTU {})", link.name, link.mtu));
            }
            Some(link) => return unreachable(format!("{ip} is on {}, which is down", link.name)),
            None => return unreachable(format!("no interface has {ip}")),
        }
    }
    let external = net.view.state.node().and_then(|it| external_ip(&it));
    found.extend(external.map(|it| format!("ExternalIP {it}")));
    Some(check("node", NAME, Health::Ok, found.join(", "), ""))
}

/// The machine may have been connected to a network that the cluster uses.
fn overlap(net: &Networking, links: &HostLinks) -> Option<Check> {
    let (own, config) = (LinkAddress::of(links, net.address.known()), &net.config);
    let cidrs = [
        (&config.cluster_cidr, config.has_plugins()),
        (&config.service_cidr, false),
    ];
    let mut found = Vec::new();
    for (both, is_of_plugins) in cidrs {
        for cidr in both.ranges() {
            let inside = own.iter().filter(|it| it.conflicts(cidr, is_of_plugins));
            found.extend(inside.map(|it| format!("{it} is inside the cluster CIDR {cidr}")));
        }
    }
    let hint = "the address may conflict with a pod or Service; move the interface outside the pod and Service CIDRs";
    (!found.is_empty()).then(|| degraded("address", found.join("; "), hint))
}

/// `podCIDRs` are immutable, and a machine learns the cluster's CIDRs when it joins, so neither follows a change.
fn families(net: &Networking) -> Option<Check> {
    let (state, is_dual_stack) = (&net.view.state, net.config.is_dual_stack());
    let differs = |node: &Node| {
        node.spec.as_ref().is_some_and(|spec| {
            let has_ipv6 = spec.pod_cidrs.iter().flatten().any(|it| it.contains(':'));
            spec.pod_cidr.is_some() && has_ipv6 != is_dual_stack
        })
    };
    let nodes = state.node().into_iter().chain(state.peers());
    let names = nodes
        .filter(|node| differs(node))
        .filter_map(|node| node.metadata.name.clone());
    let names = names.take(NAMED).collect::<Vec<_>>().join(", ");
    let detail = if is_dual_stack {
        format!("nodes without an IPv6 podCIDR, whose pods get no IPv6 address: {names}")
    } else {
        format!("this node runs without IPv6, but these nodes have an IPv6 podCIDR: {names}")
    };
    let hint = "the cluster's CIDRs have changed; restore them, or register the nodes again as described under \"Dual stack\" in docs/networking.md";
    (!names.is_empty()).then(|| degraded("IP families", detail, hint))
}
