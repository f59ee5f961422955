//! Decides which sessions this node has, and which routes it announces in each. Pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_bgp::{Community, Config, Password, Peer, Routes, Status};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::bgp::{self, Neighbor, RouteKind, Rule, SECRET_NAMESPACE, covers};
use pintle_kube_types::cidr::{self, IpNet};
use pintle_kube_types::external::Reserved;
use pintle_util::sort::CollectTree as _;
use pintle_view::desired::BgpState;

use crate::links::HostLink;
use crate::service::{Served, ServedBy};

/// How much traffic the node can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Serving,
    /// Its pods are about to stop, and stay reachable until then.
    Leaving,
    /// Its pod network or the link of its InternalIP is down.
    Broken,
}

pub(super) struct Situation<'a> {
    pub(super) bgp: &'a BgpState,
    pub(super) node: &'a Node,
    /// The router ID and the next hops.
    pub(super) addresses: (Ipv4Addr, Option<Ipv6Addr>),
    /// The node's links, on one of which a router may be.
    pub(super) links: Vec<&'a HostLink>,
    pub(super) served: &'a Served,
    pub(super) reserved: &'a Reserved,
    pub(super) standing: Standing,
    /// Whether this node is a server that can serve requests.
    pub(super) serves_api: bool,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) peers: BTreeMap<String, Peer>,
    /// The other neighbors, each with the reason why it gets no session.
    pub(super) errors: BTreeMap<String, String>,
    /// Why routes are withheld.
    pub(super) note: Option<&'static str>,
}

impl Plan {
    /// The announced addresses of Services and of the API.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        let all = self.peers.values().flat_map(|it| it.routes.keys());
        all.filter(|it| it.prefix_len() == it.max_prefix_len())
            .map(IpNet::addr)
            .collect_tree()
    }

    /// Names a route of an established session that lacks the route's family, unless another session carries it.
    pub(super) fn unannounced(
        &self,
        name: &str,
        statuses: &BTreeMap<String, Status>,
    ) -> Option<String> {
        let is_carried = |prefix: &IpNet| {
            self.peers.iter().any(|(name, peer)| {
                let has_family = |it: &Status| match prefix {
                    IpNet::V4(_) => it.ipv4,
                    IpNet::V6(_) => it.ipv6,
                };
                statuses.get(name).is_some_and(has_family) && peer.routes.contains_key(prefix)
            })
        };
        let Peer { config, routes } = self.peers.get(name)?;
        let prefix = routes.keys().find(|it| !is_carried(it))?;
        let reason = match prefix {
            IpNet::V4(_) => "the router has not enabled IPv4 unicast for this session",
            IpNet::V6(_) if config.address.is_ipv4() && config.next_hop_v6.is_none() => {
                "the node has no address of that family to use as the next hop"
            }
            IpNet::V6(_) => "the router has not enabled IPv6 unicast for this session",
        };
        Some(format!("{prefix} is not announced: {reason}"))
    }
}

impl Situation<'_> {
    pub(super) fn plan(&self) -> Plan {
        let mut plan = Plan {
            note: self.note(),
            ..Plan::default()
        };
        let balancers = self
            .served
            .balancers
            .iter()
            .filter(|(address, by)| self.announces(**address, by));
        let balancers: Vec<_> = balancers.map(|(address, _)| *address).collect();
        let mut names = BTreeMap::new();
        for (name, neighbor) in &self.bgp.config.neighbors {
            let config = self.config(name, neighbor).and_then(|config| {
                // The router would reset one session for the other.
                match *names.entry(config.address).or_insert(name) {
                    first if first == name => Ok(config),
                    first => Err(format!(
                        "BGPNeighbor {first} already connects this node to {}",
                        config.address
                    )),
                }
            });
            match config {
                Ok(config) => {
                    let routes = self.routes(neighbor, &balancers);
                    plan.peers.insert(name.clone(), Peer { config, routes });
                }
                Err(error) => drop(plan.errors.insert(name.clone(), error)),
            }
        }
        plan
    }

    fn note(&self) -> Option<&'static str> {
        match self.standing {
            Standing::Leaving => Some("the node is stopping"),
            Standing::Broken => {
                Some("the pod network or the link of the node's InternalIP is down")
            }
            Standing::Serving => None,
        }
    }

    fn config(&self, name: &str, neighbor: &Neighbor) -> Result<Config, String> {
        let password = neighbor
            .password_secret
            .as_ref()
            .map(|secret| self.password(name, secret));
        Ok(Config {
            address: SocketAddr::new(neighbor.address, neighbor.port),
            peer_asn: neighbor.peer_asn,
            local_asn: neighbor.local_asn,
            router_id: self.addresses.0,
            password: password.transpose()?,
            hold_time: neighbor.hold_time_seconds,
            restart_time: neighbor.restart_time_seconds,
            next_hop_v4: Some(self.addresses.0),
            next_hop_v6: self.addresses.1,
            link_local: self.link_local(neighbor.address),
        })
    }

    /// That of the link which has both the router and the IPv6 next hop.
    fn link_local(&self, router: IpAddr) -> Option<Ipv6Addr> {
        let has_next_hop = |link: &HostLink| {
            router.is_ipv6() || self.addresses.1.is_some_and(|it| link.has(it.into()))
        };
        let mut links = self.links.iter();
        let link = links.find(|it| it.is_on_link(router) && has_next_hop(it))?;
        link.link_local()
    }

    fn password(&self, name: &str, secret: &str) -> Result<Password, String> {
        let stored = self.bgp.passwords.get(name).ok_or_else(|| {
            format!("Secret {SECRET_NAMESPACE}/{secret} or its key `password` is missing or empty, or no server has sent it since the node booted")
        })?;
        // An editor adds these to a file for `kubectl create secret --from-file`. The rest is not decoded as text,
        // because a key may be any bytes.
        let mut bytes = stored.strip_prefix("\u{feff}".as_bytes()).unwrap_or(stored);
        while let [rest @ .., b'\r' | b'\n'] = bytes {
            bytes = rest;
        }
        Password::new(bytes.to_vec())
            .map_err(|error| format!("Secret {SECRET_NAMESPACE}/{secret}: {error}"))
    }

    /// A cordoned node keeps the routes that no other node would have.
    fn announces(&self, address: IpAddr, by: &ServedBy) -> bool {
        let mut successors = self
            .bgp
            .config
            .successors
            .iter()
            .filter(|it| covers(&it.cidrs, address));
        let has_successor = successors.any(|it| match by {
            ServedBy::AnyNode => !it.nodes.is_empty(),
            ServedBy::Nodes(nodes) => !nodes.is_disjoint(&it.nodes),
        });
        by.includes(self.node.name())
            && !has_successor
            && !bgp::is_excluded(self.node)
            && self.reserved.may_announce(address)
    }

    fn prefixes(&self, rule: &Rule, balancers: &[IpAddr]) -> Vec<IpNet> {
        let addresses = match (rule.kind, self.standing) {
            (RouteKind::LoadBalancer, Standing::Serving) => balancers,
            (RouteKind::ApiAddress, Standing::Serving) if self.serves_api => {
                self.served.api.as_slice()
            }
            (RouteKind::PodCidr, Standing::Serving | Standing::Leaving) => {
                let own = self
                    .node
                    .spec
                    .iter()
                    .flat_map(|it| it.pod_cidrs.iter().flatten());
                let own = own.filter_map(|it| Some(cidr::parse(it)?.trunc()));
                return own
                    .filter(|own| {
                        rule.cidrs.is_empty() || rule.cidrs.iter().any(|it| it.contains(own))
                    })
                    .filter(|own| self.reserved.cidrs.iter().any(|it| it.contains(own)))
                    .collect();
            }
            _ => &[],
        };
        // Another controller may give a Service the nodes' addresses. Peers can report any address, so theirs count
        // only in CIDRs that have this node's too.
        let own = [
            Some(self.addresses.0.into()),
            self.addresses.1.map(IpAddr::V6),
        ];
        let has_nodes = rule.kind == RouteKind::LoadBalancer
            && own.into_iter().flatten().any(|it| covers(&rule.cidrs, it));
        let is_node = |it| self.reserved.is_local(it) || has_nodes && self.reserved.is_node(it);
        let allowed = (addresses.iter()).filter(|it| covers(&rule.cidrs, **it) && !is_node(**it));
        allowed.copied().map(IpNet::from).collect()
    }

    /// A route has the communities of all rules that match it, and their highest preference.
    fn routes(&self, neighbor: &Neighbor, balancers: &[IpAddr]) -> Routes {
        let mut routes = Routes::new();
        for rule in &neighbor.announce {
            let communities: Vec<_> = rule
                .communities
                .iter()
                .filter_map(|it| community(it))
                .collect();
            for prefix in self.prefixes(rule, balancers) {
                let attributes = Arc::make_mut(routes.entry(prefix).or_default());
                attributes.communities.extend(&communities);
                attributes.local_pref = attributes.local_pref.max(rule.local_preference);
            }
        }
        routes
    }
}

fn community(text: &str) -> Option<Community> {
    Some(match bgp::Community::parse(text)? {
        bgp::Community::Standard(value) => Community::Standard(value),
        bgp::Community::Large(global, first, second) => Community::Large(global, first, second),
    })
}
