//! The load-balancer addresses that the maps serve, for BGP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use pintle_kube_types::external::{Field, external_addresses};

use super::cluster::ClusterServices;
use super::desired::ready_address;

/// The nodes that can serve an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServedBy {
    /// `externalTrafficPolicy: Cluster`.
    AnyNode,
    /// `Local`: those with a ready endpoint of the address's family.
    Nodes(BTreeSet<String>),
}

impl ServedBy {
    /// Whether the node is among them.
    pub fn includes(&self, node: &str) -> bool {
        match self {
            Self::AnyNode => true,
            Self::Nodes(nodes) => nodes.contains(node),
        }
    }
}

/// The addresses that have a frontend in the maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// From the status of the built-in load balancer's Services; never a node's address, or `externalIPs`, which tenants choose.
    pub balancers: BTreeMap<IpAddr, ServedBy>,
    /// The API's address, on a server.
    pub api: Option<IpAddr>,
}

impl Served {
    /// `written` are the external addresses in the maps.
    pub(super) fn of(
        cluster: &ClusterServices,
        api: Option<IpAddr>,
        written: &BTreeSet<IpAddr>,
    ) -> Self {
        let mut balancers = BTreeMap::new();
        for key in cluster.keys() {
            let Some((service, spec)) = cluster
                .balanced_service(key)
                .and_then(|it| Some((it, it.spec.as_ref()?)))
            else {
                continue;
            };
            for (address, field) in external_addresses(service) {
                if field != Field::LoadBalancer || !written.contains(&address) {
                    continue;
                }
                // The union over Services that share the address, so that one cannot withdraw another's route.
                let by = balancers
                    .entry(address)
                    .or_insert_with(|| ServedBy::Nodes(BTreeSet::new()));
                if spec.external_traffic_policy.as_deref() != Some("Local") {
                    *by = ServedBy::AnyNode;
                } else if let ServedBy::Nodes(nodes) = by {
                    let endpoints = cluster
                        .proxied_slices(key)
                        .flat_map(|it| it.endpoints.iter().flatten());
                    let ready = endpoints.filter(|it| {
                        ready_address(it).is_some_and(|ip| ip.is_ipv4() == address.is_ipv4())
                    });
                    nodes.extend(ready.filter_map(|it| it.node_name.clone()));
                }
            }
        }
        Self {
            balancers,
            api: api.filter(|it| written.contains(it)),
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ServiceSpec;

    use super::super::cluster::fixtures::{adjusted, balanced, endpoint, service, slice};
    use super::*;

    #[test]
    fn only_written_addresses_of_the_built_in_load_balancer_and_ready_endpoints_count() {
        let ip = |last: u8| IpAddr::from([203, 0, 113, last]);
        let ports = [("", 80, "TCP")];
        let mut cluster = ClusterServices::default();
        let mut add = |last: u8, adjust: fn(&mut ServiceSpec)| {
            let service = service(&format!("s{last}"), &format!("10.96.1.{last}"), &ports);
            cluster.apply(adjusted(balanced(service, &ip(last).to_string()), |spec| {
                spec.type_ = Some("LoadBalancer".to_owned());
                adjust(spec);
            }));
        };
        add(1, |it| {
            it.external_ips = Some(vec!["203.0.113.5".to_owned()]);
        });
        add(2, |it| {
            it.external_traffic_policy = Some("Local".to_owned());
        });
        add(3, |it| {
            it.load_balancer_class = Some("example.com/lb".to_owned());
        });
        add(4, |it| it.type_ = Some("ClusterIP".to_owned()));
        add(6, |_| {});
        let endpoints = [
            ("ready", endpoint("10.244.0.2", true, true, false)),
            ("starting", endpoint("10.244.1.2", false, false, false)),
            ("terminating", endpoint("10.244.2.2", false, true, true)),
            ("other-family", endpoint("fd00::2", true, true, false)),
        ];
        let endpoints = endpoints.map(|(node, mut endpoint)| {
            endpoint.node_name = Some(node.to_owned());
            endpoint
        });
        cluster.apply(slice("s2", &ports, endpoints.into()));
        let served = Served::of(&cluster, Some(ip(7)), &(1..=5).map(ip).collect());
        let balancers = [
            (ip(1), ServedBy::AnyNode),
            (ip(2), ServedBy::Nodes(["ready".to_owned()].into())),
        ]
        .into();
        assert_eq!(
            served,
            Served {
                balancers,
                api: None
            }
        );
        cluster.set_own_addresses(super::super::OwnAddresses {
            classes: vec!["example.com/lb".to_owned()],
            ..super::super::OwnAddresses::default()
        });
        let served = Served::of(&cluster, None, &[ip(3)].into());
        assert_eq!(served.balancers, [(ip(3), ServedBy::AnyNode)].into());
    }
}
