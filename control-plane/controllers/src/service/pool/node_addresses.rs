//! Which of the nodes' own addresses a Service is published at. Pure.
//!
//! Services share such an address by port. A node is published once it has reported the ports that its host uses; it
//! keeps those from Services by itself, whatever the status says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, PortStatus};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::announce::{EXCLUDED, Report, TRUSTED};
use pintle_kube_types::cidr;
use pintle_kube_types::external::{describe_service, namespace_of};
use pintle_kube_types::load_balancer::{self, PORT_IN_USE, PORT_TAKEN, PROXY, Port, format_ports};
use pintle_util::sort::{CollectTree as _, Order as _};

use super::{AddressPool, Family, Holder, Refused, Request};

/// k3s's label of Nodes: once any node has it, only those with the value `true` serve.
const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";
/// k3s's label of Nodes and Services: a Service with it is served by the nodes with the same value.
const GROUP: &str = "svccontroller.k3s.cattle.io/lbpool";
/// Of one status, for each family. Every node receives every Service.
const MAX_PUBLISHED: usize = 32;
/// Nodes that Events name for one Service.
const MAX_WARNINGS: usize = 3;

/// What matters of a Node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::service) struct NodeHost {
    internal: Vec<IpAddr>,
    external: Vec<IpAddr>,
    /// Its addresses on all links.
    others: Vec<IpAddr>,
    /// `None` while it serves none of its addresses.
    used_ports: Option<BTreeSet<Port>>,
    is_ready: bool,
    is_excluded: bool,
    is_trusted: bool,
    is_enabled: Option<bool>,
    group: Option<String>,
}

impl NodeHost {
    pub(in crate::service) fn of(node: &Node) -> Self {
        let of_type = |kind: &str| {
            node.ips(kind)
                .filter(|it| cidr::unroutable((*it).into()).is_none())
                .collect()
        };
        let label = |key: &str| node.label(key);
        let links = Report::of(node).into_iter().flat_map(|it| it.links);
        Self {
            internal: of_type("InternalIP"),
            external: of_type("ExternalIP"),
            others: links.map(|it| it.addr()).collect(),
            used_ports: load_balancer::host_ports(node),
            is_ready: node.is_ready(),
            is_excluded: label(EXCLUDED).is_some(),
            is_trusted: label(TRUSTED).is_some(),
            is_enabled: label(ENABLED).map(|it| it == "true"),
            group: label(GROUP).map(str::to_owned),
        }
    }

    fn has(&self, address: IpAddr) -> bool {
        [&self.internal, &self.external, &self.others]
            .iter()
            .any(|it| it.contains(&address))
    }

    /// The Service's ports that the host uses.
    fn conflicts<'a>(&self, request: &'a Request) -> Vec<&'a Port> {
        let is_used = |port: &&Port| {
            self.used_ports
                .as_ref()
                .is_some_and(|it| it.contains(*port))
        };
        request.ports.iter().filter(is_used).collect()
    }

    fn warning(&self, name: &str, request: &Request) -> Option<Refused> {
        let ports = self.conflicts(request);
        (!ports.is_empty())
            .then(|| Refused::HostPorts(name.to_owned(), format_ports(ports.into_iter().take(8))))
    }
}

/// Keeps the items that match, if any does.
fn prefer<T>(items: &mut Vec<T>, matches: impl Fn(&T) -> bool) {
    if items.iter().any(&matches) {
        items.retain(matches);
    }
}

/// Whether two Services may be served by the same node.
fn may_meet(one: &Request, other: &Request) -> bool {
    let groups = one.applicant.label(GROUP).zip(other.applicant.label(GROUP));
    let are_apart = match (&one.fixed, &other.fixed) {
        (Ok(one), Ok(other)) => !one.is_empty() && !other.is_empty() && one.is_disjoint(other),
        _ => false,
    };
    !are_apart && groups.is_none_or(|(one, other)| one == other)
}

fn check_node_ports(request: &Request) -> Result<(), Refused> {
    let owner = "another Service as its NodePort";
    let taken = request.node_port.clone();
    taken.map_or(Ok(()), |(port, protocol)| {
        Err(Refused::PortTaken(port, protocol, owner.to_owned()))
    })
}

/// The Services that have each port of the nodes' addresses. Several can, on different nodes.
#[derive(Default)]
struct PortOwners<'a>(BTreeMap<&'a Port, Vec<(&'a String, &'a Request)>>);

impl<'a> PortOwners<'a> {
    fn rival(&self, request: &Request, port: &Port) -> Option<&'a String> {
        let mut owners = self.0.get(port)?.iter();
        owners.find_map(|(name, other)| may_meet(request, other).then_some(*name))
    }

    fn add(&mut self, name: &'a String, request: &'a Request, port: &'a Port) {
        self.0.entry(port).or_default().push((name, request));
    }
}

impl AddressPool {
    /// A node can report any address, so once some are trusted, only those count.
    fn believed(&self) -> Vec<(&String, &NodeHost)> {
        let mut all: Vec<_> = self.hosts.iter().collect();
        prefer(&mut all, |it| it.1.is_trusted);
        all
    }

    fn host_of(&self, address: IpAddr) -> Option<(&String, &NodeHost)> {
        self.believed().into_iter().find(|it| it.1.has(address))
    }

    /// Whether a pool names the address as a node's. That does not change while a Service has it: no node takes over an
    /// announced address, and none announces that of a deleted Node.
    pub(super) fn is_on_node(&self, address: IpAddr) -> bool {
        let owners = self.owners.get(&address).into_iter().flatten();
        let mut owners = owners.filter_map(|it| Some(&self.holders.get(it)?.request));
        self.singles.contains(&address)
            && !owners.clone().any(|it| it.announced.contains(&address))
            && (owners.any(|it| it.on_nodes.contains(&address)) || self.host_of(address).is_some())
    }

    pub(super) fn host_conflict(&self, request: &Request, address: IpAddr) -> Option<Refused> {
        let (name, host) = self.host_of(address)?;
        host.warning(name, request)
    }

    pub(super) fn has_free_port(&self, request: &Request, address: IpAddr) -> bool {
        let host = self.host_of(address);
        host.is_none_or(|(_, it)| it.conflicts(request).len() < request.ports.len())
    }

    /// Whether a Service can be served at a node's address that a pool names.
    pub(super) fn check_node(
        &self,
        key: &str,
        request: &Request,
        address: IpAddr,
    ) -> Result<(), Refused> {
        check_node_ports(request)?;
        self.check_owners(key, address, |other| request.has_other_ports(other))?;
        if self
            .host_of(address)
            .is_none_or(|it| it.1.used_ports.is_none())
        {
            return Err(Refused::NoNode);
        }
        let conflict = self.host_conflict(request, address);
        conflict
            .filter(|_| !self.has_free_port(request, address))
            .map_or(Ok(()), Err)
    }

    /// Whether `loadBalancerNodeAddresses` applies to a Service. A new pool moves none away from the nodes.
    pub(super) fn uses_nodes(&self, holder: &Holder) -> bool {
        let request = &holder.request;
        // One that names a pool leaves the nodes only once that pool gives it an address.
        let is_elsewhere =
            self.named(request).is_some() && request.on_nodes.is_subset(&self.singles);
        if !self.has_node_addresses || request.is_foreign || is_elsewhere {
            return false;
        }
        let is_pooled = |it: &IpAddr| {
            self.contains(*it)
                && (request.announced.contains(it)
                    || !(request.on_nodes.contains(it) || self.host_of(*it).is_some()))
        };
        let fixed = request.fixed.clone().unwrap_or_default();
        if fixed.iter().any(|it| self.contains(*it)) || holder.addresses.iter().any(is_pooled) {
            return false;
        }
        let has_pool = request
            .preferred
            .iter()
            .any(|it| self.check_pool(request, *it, true).is_ok())
            || request
                .families
                .iter()
                .any(|it| self.candidates(request, *it).is_ok());
        !has_pool || !fixed.is_empty() || !request.on_nodes.is_subset(&self.singles)
    }

    /// The ports of a Service that others have, each with its owner. A Service that has addresses keeps each port that it
    /// asked for first. The others get all their ports or none, the oldest first.
    fn taken_ports(&self, key: &str) -> BTreeMap<&Port, &String> {
        let all = self
            .holders
            .iter()
            .filter(|(_, holder)| self.uses_nodes(holder));
        let (serving, mut waiting): (Vec<_>, Vec<_>) =
            all.partition(|(_, holder)| !holder.addresses.is_empty());
        let mut claims = Vec::new();
        for (name, Holder { request, .. }) in serving {
            claims.extend(request.ports.iter().map(|port| (name, request, port)));
        }
        claims.order_by_key(|(_, request, port)| (request.places.on_nodes(port), request.created));
        let mut owners = PortOwners::default();
        let mut taken = BTreeMap::new();
        for (name, request, port) in claims {
            match owners.rival(request, port) {
                Some(owner) if name == key => drop(taken.insert(port, owner)),
                Some(_) => {}
                None => owners.add(name, request, port),
            }
        }
        waiting.order_by_key(|(_, holder)| holder.request.created);
        for (name, Holder { request, .. }) in waiting {
            let ports = request.ports.iter();
            let rivals = ports.filter_map(|port| Some((port, owners.rival(request, port)?)));
            let rivals: BTreeMap<_, _> = rivals.collect_tree();
            if name == key {
                return rivals;
            }
            if rivals.is_empty() && request.node_port.is_none() {
                for port in &request.ports {
                    owners.add(name, request, port);
                }
            }
        }
        taken
    }

    /// The nodes that serve a Service, and what keeps it from the others.
    fn serving_hosts(
        &self,
        request: &Request,
        fixed: &BTreeSet<IpAddr>,
        endpoints: Option<&BTreeSet<String>>,
    ) -> (Vec<&NodeHost>, Vec<Refused>) {
        let mut hosts = self.believed();
        let has_allow_list = hosts.iter().any(|it| it.1.is_enabled.is_some());
        let group = request.applicant.label(GROUP);
        hosts.retain(|(_, host)| {
            host.used_ports.is_some()
                && !host.is_excluded
                && host.is_enabled.unwrap_or(!has_allow_list)
                && group.is_none_or(|it| host.group.as_deref() == Some(it))
                && (fixed.is_empty() || fixed.iter().any(|it| host.has(*it)))
        });
        let warnings = hosts
            .iter()
            .filter_map(|(name, it)| it.warning(name, request));
        let refused = warnings.take(MAX_WARNINGS).collect();
        hosts.retain(|it| it.1.conflicts(request).len() < request.ports.len());
        // An empty status would only make DNS controllers delete their records.
        prefer(&mut hosts, |it| it.1.is_ready);
        prefer(&mut hosts, |it| {
            endpoints.is_some_and(|all| all.contains(it.0))
        });
        (hosts.into_iter().map(|(_, host)| host).collect(), refused)
    }

    /// The InternalIPs at which a Service is served beside the `given` addresses: those that its status would list if no
    /// node had an ExternalIP, and those of the listed nodes.
    pub(in crate::service) fn unlisted(
        &self,
        key: &str,
        given: &[IpAddr],
        endpoints: Option<&BTreeSet<String>>,
    ) -> Vec<IpAddr> {
        let holder = self.holders.get(key);
        let Some(Holder { request, .. }) = holder.filter(|holder| self.uses_nodes(holder)) else {
            return Vec::new();
        };
        let fixed = request.fixed.clone().unwrap_or_default();
        let (hosts, _) = self.serving_hosts(request, &fixed, endpoints);
        let is_listed = |host: &NodeHost| given.iter().any(|address| host.has(*address));
        if !hosts.iter().any(|host| is_listed(host)) {
            return Vec::new();
        }
        let mut unlisted = Vec::new();
        for family in &request.families {
            let internal = hosts.iter().filter_map(|host| {
                let address = host
                    .internal
                    .iter()
                    .find(|address| Family::of(**address) == *family)?;
                Some((*address, is_listed(host)))
            });
            let internal: BTreeMap<IpAddr, bool> = internal.collect_tree();
            let serving = internal.into_iter().enumerate();
            let serving =
                serving.filter(|(index, (_, is_listed))| *index < MAX_PUBLISHED || *is_listed);
            unlisted.extend(
                serving
                    .map(|(_, (address, _))| address)
                    .take(2 * MAX_PUBLISHED),
            );
        }
        unlisted.retain(|address| {
            !given.contains(address) && self.check_other_owners(key, request, *address).is_ok()
        });
        unlisted
    }

    /// The addresses of a Service that [uses the nodes](Self::uses_nodes).
    pub(super) fn choose_nodes(
        &self,
        key: &str,
        holder: &Holder,
        endpoints: Option<&BTreeSet<String>>,
    ) -> (Vec<IpAddr>, Vec<Refused>) {
        let request = &holder.request;
        let taken = self.taken_ports(key);
        let has_a_port = !holder.addresses.is_empty() && taken.len() < request.ports.len();
        let taken = taken
            .into_iter()
            .take(MAX_WARNINGS)
            .map(|((number, protocol), owner)| {
                let owner = describe_service(owner, namespace_of(key));
                Refused::PortTaken(*number, protocol.clone(), owner)
            });
        let mut refused: Vec<Refused> = taken.collect();
        if !refused.is_empty() && !has_a_port {
            refused.truncate(1);
            return (Vec::new(), refused);
        }
        let fixed = request.fixed.clone().map_err(Refused::Invalid);
        let fixed = match check_node_ports(request).and(fixed) {
            Ok(fixed) => fixed,
            Err(reason) => return (Vec::new(), vec![reason]),
        };
        let (hosts, warnings) = self.serving_hosts(request, &fixed, endpoints);
        refused.extend(warnings);
        let mut given = Vec::new();
        for family in &request.families {
            let is_wanted = |it: &IpAddr| {
                Family::of(*it) == *family && (fixed.is_empty() || fixed.contains(it))
            };
            // As in k3s, private addresses are published only if there is no public one.
            let mut found: Vec<(bool, IpAddr)> = Vec::new();
            for host in &hosts {
                let first = |all: &[IpAddr]| all.iter().copied().find(is_wanted);
                found.extend(first(&host.external).map(|it| (true, it)));
                found.extend(first(&host.internal).map(|it| (false, it)));
            }
            prefer(&mut found, |it| it.0);
            let found: BTreeSet<IpAddr> = found.into_iter().map(|it| it.1).collect_tree();
            for address in found.into_iter().take(MAX_PUBLISHED) {
                match self.check_other_owners(key, request, address) {
                    Ok(()) => given.push(address),
                    Err(reason) => refused.push(reason),
                }
            }
        }
        if given.is_empty() && refused.is_empty() {
            refused.push(Refused::NoNode);
        }
        (given, refused)
    }

    /// Whether the Services that have the address from a pool or from another controller leave room for this one.
    fn check_other_owners(
        &self,
        key: &str,
        request: &Request,
        address: IpAddr,
    ) -> Result<(), Refused> {
        let owners = self.owners.get(&address).into_iter().flatten();
        let earlier = owners
            .filter(|it| *it != key)
            .filter_map(|it| self.holders.get_key_value(it));
        for (name, holder) in earlier.filter(|it| !self.uses_nodes(it.1)) {
            if holder.request.announced.contains(&address) {
                return Err(Refused::Unusable(address, "another Service's virtual IP"));
            }
            request.has_other_ports(&holder.request).map_err(|why| {
                Refused::Taken(address, describe_service(name, namespace_of(key)), why)
            })?;
        }
        Ok(())
    }

    /// The entries of a Service's status for its allocated addresses.
    pub(in crate::service) fn ingress(
        &self,
        key: &str,
        given: &[IpAddr],
    ) -> Vec<LoadBalancerIngress> {
        let Some(holder) = self.holders.get(key) else {
            return Vec::new();
        };
        let uses_nodes = self.uses_nodes(holder);
        let taken = if uses_nodes && !given.is_empty() {
            self.taken_ports(key)
        } else {
            BTreeMap::new()
        };
        let entry = |address: &IpAddr| {
            let is_on_node = uses_nodes || self.is_on_node(*address);
            let host = is_on_node.then(|| self.host_of(*address)).flatten();
            let used = host.map_or_default(|it| it.1.conflicts(&holder.request));
            let error = |port: &Port| {
                let in_use = used.contains(&port).then_some(PORT_IN_USE);
                in_use.or(taken.contains_key(port).then_some(PORT_TAKEN))
            };
            // Kubernetes asks for an entry for every port, or for none.
            let ports = holder.request.ports.iter().map(|port| PortStatus {
                port: port.0,
                protocol: port.1.clone(),
                error: error(port).map(str::to_owned),
            });
            LoadBalancerIngress {
                ip: Some(address.to_string()),
                ip_mode: Some(if is_on_node { PROXY } else { "VIP" }.to_owned()),
                ports: (!used.is_empty() || !taken.is_empty()).then(|| ports.collect()),
                hostname: None,
            }
        };
        given.iter().map(entry).collect()
    }
}
