//! What a pod asks of its network. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use pintle_ebpf_abi::{AT_SOCKET, PER_PACKET};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::external::{ExternalPort, Field, Reserved};

use super::bandwidth::{Bandwidth, BandwidthError};
use super::mesh::{self, TranslationError};

/// Annotation of the addresses that a pod wants, separated by commas. Only plugins of others give them.
pub const IPS: &str = "pintle.io/pod-ips";
/// Annotation of the hardware address that a pod wants. Only plugins of others give it.
pub const MAC: &str = "pintle.io/pod-mac";

/// An invalid network annotation of a pod.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// A bandwidth limit.
    #[error(transparent)]
    Bandwidth(#[from] BandwidthError),
    /// The choice of Service translation.
    #[error(transparent)]
    Translation(#[from] TranslationError),
}

/// A pod that is to be connected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRequest {
    /// Its uid.
    pub uid: String,
    /// The UID that CNI plugins are told, if `uid` is the ID of a CRI client's sandbox.
    pub pod_uid: Option<String>,
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// How fast it may send and get.
    pub bandwidth: Bandwidth,
    /// Its Service traffic is to be translated per packet, as a sidecar proxy needs.
    pub per_packet: bool,
    /// The same is preferred, because it has secondary networks.
    pub is_multihomed: bool,
    /// Its UDP and MPTCP sockets are to be translated at the socket too.
    pub at_socket: bool,
    /// Ports of the node that lead to it.
    pub ports: Vec<PortMapping>,
    /// Addresses that it wants; none: any.
    pub addresses: Vec<String>,
    /// Hardware address that it wants.
    pub hardware: Option<String>,
}

/// A port of the node that leads to a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortMapping {
    /// On the node.
    pub host_port: i32,
    /// In the pod.
    pub container_port: i32,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The only address of the node to do so; empty: all do.
    pub host_ip: String,
}

impl PodRequest {
    /// What a pod's object asks for.
    pub fn of(pod: &Pod) -> Result<Self, RequestError> {
        let meta = &pod.metadata;
        let none = BTreeMap::new();
        let annotations = meta.annotations.as_ref().unwrap_or(&none);
        let addresses = annotations.get(IPS).into_iter();
        let addresses = addresses.flat_map(|text| text.split(','));
        Ok(Self {
            uid: meta.uid.clone().unwrap_or_default(),
            pod_uid: None,
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            bandwidth: Bandwidth::of(annotations)?,
            per_packet: mesh::is_per_packet(annotations, pod.spec.as_ref())?,
            is_multihomed: mesh::is_multihomed(annotations),
            at_socket: mesh::is_at_socket(annotations),
            ports: ports(pod),
            addresses: addresses.map(|text| text.trim().to_owned()).collect(),
            hardware: annotations.get(MAC).cloned(),
        })
    }

    /// See [`PodLink::translation`](crate::service::PodLink::translation).
    pub(super) fn translation(&self) -> u32 {
        if self.per_packet || self.is_multihomed {
            PER_PACKET
        } else if self.at_socket {
            AT_SOCKET
        } else {
            0
        }
    }

    /// Drops the port mappings with which a CNI plugin would capture a reserved address.
    #[must_use]
    pub fn without_reserved(mut self, reserved: &Reserved) -> Self {
        let key = format!("{}/{}", self.namespace, self.name);
        self.ports.retain(|port| {
            let protocol = port.protocol.to_uppercase();
            let at = ExternalPort::of_host(&port.host_ip, port.host_port, Some(&protocol));
            at.is_none_or(|at| reserved.check(&key, Field::HostPort, &at).is_ok())
        });
        self
    }
}

fn ports(pod: &Pod) -> Vec<PortMapping> {
    pod.published_ports()
        .filter_map(|port| {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            Some(PortMapping {
                host_port: port.host_port?,
                container_port: port.container_port,
                protocol: protocol.to_lowercase(),
                host_ip: port.host_ip.clone().unwrap_or_default(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_ports_that_the_scheduler_counts_are_mapped() {
        let container =
            |port: i32| serde_json::json!({"ports": [{"containerPort": 80, "hostPort": port}]});
        let mut sidecar = container(8082);
        sidecar["restartPolicy"] = "Always".into();
        let spec = serde_json::json!({"initContainers": [container(8081), sidecar], "containers": [container(8083)]});
        let pod =
            pintle_kube_codec::Codec::from_json_value(&serde_json::json!({"spec": spec})).unwrap();
        let mapped: Vec<_> = ports(&pod).iter().map(|port| port.host_port).collect();
        assert_eq!(mapped, [8083, 8082]);
    }

    #[test]
    fn a_pod_says_what_it_wants() {
        let pod = serde_json::json!({
            "metadata": {
                "name": "p", "namespace": "ns", "uid": "u",
                "annotations": {IPS: "10.1.0.7, 10.1.0.8", "kubernetes.io/ingress-bandwidth": "1M"},
            },
            "spec": {"containers": [{"name": "c", "ports": [
                {"containerPort": 80, "hostPort": 8080},
                {"containerPort": 53, "hostPort": 53, "protocol": "UDP", "hostIP": "192.0.2.1"},
                {"containerPort": 81},
            ]}]},
        });
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let request = PodRequest::of(&pod).unwrap();
        assert_eq!(request.addresses, ["10.1.0.7", "10.1.0.8"]);
        assert_eq!(request.bandwidth.ingress, Some(1_000_000));
        let reserved = Reserved {
            endpoints: [ExternalPort::tcp(([127, 0, 0, 1], 8080).into())].into(),
            ..Reserved::default()
        };
        assert_eq!(
            request.clone().without_reserved(&reserved).ports,
            request.ports[1..]
        );
        let ports = request.ports.iter();
        let ports = ports.map(|port| {
            (
                port.host_port,
                port.protocol.as_str(),
                port.host_ip.as_str(),
            )
        });
        assert_eq!(
            ports.collect::<Vec<_>>(),
            [(8080, "tcp", ""), (53, "udp", "192.0.2.1")]
        );
    }
}
