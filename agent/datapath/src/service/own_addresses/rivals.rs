//! Decides between a pod's `hostPort` and a LoadBalancer Service at this node's addresses: the first keeps the port. Pure.
//!
//! A port that the host has is stored for the next agent, and a Service's status says where it is served. So the order
//! outlasts a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use pintle_kube_types::external::{ExternalPort, describe_service, namespace_of};
use pintle_kube_types::load_balancer;
use pintle_view::ClusterChange;

use super::OwnAddresses;
use crate::service::host_ports;

#[derive(Debug, Default)]
pub(crate) struct Rivals {
    /// The pods with `hostPort`s.
    pods: BTreeMap<String, (Arc<Pod>, Vec<ExternalPort>)>,
    /// The Services at any node's addresses.
    services: BTreeMap<String, Arc<Service>>,
    /// The pods that have been told to wait, each with the number of the port.
    told: BTreeSet<(String, u16)>,
}

/// The result of [`Rivals::decide`].
#[derive(Default)]
pub(crate) struct Decision {
    /// The `hostPort`s that no Service may take.
    pub(crate) of_pods: Vec<ExternalPort>,
    /// The pods that have begun to wait, each with a message.
    pub(crate) waiting: Vec<(Arc<Pod>, String)>,
}

impl Rivals {
    pub(crate) fn observe(&mut self, change: &ClusterChange) {
        match change {
            ClusterChange::Pod(key, pod) => {
                self.pods.remove(key);
                if let Some(pod) = pod {
                    let ports: Vec<_> = host_ports::claim(pod).ports.into_keys().collect();
                    if !ports.is_empty() {
                        self.pods.insert(key.clone(), (Arc::clone(pod), ports));
                    }
                }
            }
            ClusterChange::Service(key, service) => {
                self.services.remove(key);
                let is_on_nodes = |service: &&Arc<Service>| {
                    load_balancer::proxy_addresses(service).next().is_some()
                };
                if let Some(service) = service.as_ref().filter(is_on_nodes) {
                    self.services.insert(key.clone(), Arc::clone(service));
                }
            }
            _ => {}
        }
    }

    /// `is_hosts` tells the ports that the host has already.
    pub(crate) fn decide(
        &mut self,
        own: &OwnAddresses,
        is_hosts: &dyn Fn(&ExternalPort) -> bool,
    ) -> Decision {
        let (mut decision, mut told) = (Decision::default(), BTreeSet::new());
        for (key, (pod, ports)) in &self.pods {
            // The host's sockets always get their port.
            let has_socket = pod
                .spec
                .as_ref()
                .is_some_and(|spec| spec.host_network == Some(true));
            for at in ports {
                let may_wait = !has_socket && !is_hosts(at);
                let Some(owner) = may_wait.then(|| self.owner(own, at)).flatten() else {
                    decision.of_pods.push(*at);
                    continue;
                };
                let name = (key.clone(), at.port);
                if told.insert(name.clone()) && !self.told.contains(&name) {
                    let (port, owner) = (at.port, describe_service(owner, namespace_of(key)));
                    let message = format!(
                        "hostPort {port} is not served at the node's addresses, because {owner} had it first"
                    );
                    decision.waiting.push((Arc::clone(pod), message));
                }
            }
        }
        self.told = told;
        decision
    }

    /// The Service that this node serves at a `hostPort`.
    pub(crate) fn owner(&self, own: &OwnAddresses, at: &ExternalPort) -> Option<&String> {
        let serves = |service: &Service| {
            let ports = service
                .spec
                .iter()
                .flat_map(|spec| spec.ports.iter().flatten());
            let mut ports =
                ports.map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")));
            let (number, protocol) = ports.find(|(number, protocol)| {
                ExternalPort::new(at.address, *number, Some(protocol)) == Some(*at)
            })?;
            let mut addresses = load_balancer::node_addresses(service).into_iter();
            addresses.find(|(address, refused)| {
                let all = own.served.get(address);
                all.is_some_and(|all| at.address.is_unspecified() || all.contains(&at.address))
                    && !refused.contains(&(number, protocol.to_owned()))
                    && load_balancer::is_served(service, &own.classes)
            })
        };
        let mut services = self.services.iter();
        services.find_map(|(key, service)| serves(service).map(|_| key))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_host_port_waits_only_for_a_service_that_this_node_serves_there() {
        let address = "192.0.2.1".parse().unwrap();
        let own = OwnAddresses {
            served: [(address, [address].into())].into(),
            ..OwnAddresses::default()
        };
        let refused = json!([{"port": 80, "protocol": "TCP", "error": load_balancer::PORT_IN_USE}]);
        for (ip, ports, protocol, is_hosts, waits) in [
            ("192.0.2.1", json!([]), "TCP", false, true),
            ("192.0.2.1", json!([]), "TCP", true, false),
            ("192.0.2.1", json!([]), "UDP", false, false),
            ("192.0.2.1", refused, "TCP", false, false),
            ("192.0.2.2", json!([]), "TCP", false, false),
        ] {
            let service = json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
                "status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "Proxy", "ports": ports}]}}});
            let pod = json!({"status": {"podIP": "10.244.0.2"},
                "spec": {"containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 80, "protocol": protocol}]}]}});
            let mut rivals = Rivals::default();
            rivals.observe(&ClusterChange::Service(
                "a/web".to_owned(),
                serde_json::from_value(service).ok().map(Arc::new),
            ));
            rivals.observe(&ClusterChange::Pod(
                "a/p".to_owned(),
                serde_json::from_value(pod).ok().map(Arc::new),
            ));
            for is_first in [true, false] {
                let decision = rivals.decide(&own, &|_| is_hosts);
                assert_eq!(
                    decision.of_pods.is_empty(),
                    waits,
                    "{ip} {ports} {protocol}"
                );
                assert_eq!(decision.waiting.len(), usize::from(waits && is_first));
            }
            rivals.observe(&ClusterChange::Service("a/web".to_owned(), None));
            assert_eq!(rivals.decide(&own, &|_| false).of_pods.len(), 1);
        }
    }
}
