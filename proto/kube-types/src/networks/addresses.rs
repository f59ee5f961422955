//! The addresses that no interface of a secondary network may have. Admission and the nodes both decide with this.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};

use crate::announce::Report;
use crate::external::Claim;
use crate::node_session::NetworkSettings;

/// An address that the cluster uses. The message names no object, since the client may have no right to see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", pintle_util::reason::ADDRESS_RESERVED.with([.address, .owner]))]
pub struct ReservedAddress {
    address: IpAddr,
    owner: &'static str,
}

/// What is reserved against the pods of one namespace.
#[derive(Clone, Debug, Default)]
pub struct ReservedAddresses {
    /// Of pods and ClusterIPs.
    pub cidrs: Vec<IpNet>,
    /// `loadBalancerRanges` and `loadBalancerPools`.
    pub ranges: Vec<IpNet>,
    /// Of nodes, servers and the API.
    pub hosts: BTreeSet<IpAddr>,
    /// Of other namespaces' load balancers.
    pub balancers: BTreeSet<IpAddr>,
    /// The next hops of the node's routes.
    pub gateways: BTreeSet<IpAddr>,
}

impl ReservedAddresses {
    /// Adds the addresses of a node.
    pub fn add_node(&mut self, node: &Node) {
        let listed = node.status.iter().flat_map(|it| &it.addresses).flatten();
        self.hosts
            .extend(listed.filter_map(|it| it.address.parse::<IpAddr>().ok()));
        let links = Report::of(node).into_iter().flat_map(|it| it.links);
        self.hosts.extend(links.map(|it| it.addr()));
    }

    /// Adds the addresses of the servers and of the API.
    pub fn add_servers(&mut self, settings: &NetworkSettings) {
        for endpoint in settings
            .server_endpoints
            .iter()
            .chain(&settings.api_address)
        {
            self.hosts.insert(endpoint.ip().to_canonical());
        }
    }

    /// Adds the addresses of a load balancer, unless it is in the pod's `namespace`.
    pub fn add_service(&mut self, service: &Service, namespace: &str) {
        let balancer = service.status.iter().flat_map(|it| &it.load_balancer);
        let has_addresses = balancer.flat_map(|it| &it.ingress).any(|it| !it.is_empty());
        if has_addresses && service.metadata.namespace.as_deref() != Some(namespace) {
            self.balancers.extend(Claim::of(service).balancers);
        }
    }

    /// Whether a pod may have the address.
    pub fn check(&self, address: IpAddr) -> Result<(), ReservedAddress> {
        let address = address.to_canonical();
        let is_in = |cidrs: &[IpNet]| cidrs.iter().any(|it| it.contains(&address));
        let owner = if is_in(&self.cidrs) {
            "pods and ClusterIPs"
        } else if self.hosts.contains(&address) {
            "the cluster's servers and nodes"
        } else if is_in(&self.ranges) || self.balancers.contains(&address) {
            "load balancers"
        } else if self.gateways.contains(&address) {
            "a gateway of the node"
        } else {
            return Ok(());
        };
        Err(ReservedAddress { address, owner })
    }
}
