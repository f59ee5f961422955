//! A pod's containers, and the host ports that they take.

use k8s_openapi::api::core::v1::ContainerPort;
use serde_json::Value;

use super::OrZero as _;
use crate::lookup;

/// A container, or a projection of one.
pub trait ContainerFields {
    /// `restartPolicy`.
    fn restart_policy(&self) -> &str;
    /// `ports`.
    fn ports(&self) -> &[ContainerPort];

    /// For an init container: whether it keeps running beside the later containers.
    fn is_sidecar(&self) -> bool {
        self.restart_policy() == "Always"
    }
}

/// A pod or its spec. Ephemeral containers are not included: they have another type, and neither ports nor resources.
pub trait Containers {
    /// An item of the lists.
    type Container: ContainerFields;

    /// `initContainers`.
    fn init_containers(&self) -> &[Self::Container];
    /// `containers`.
    fn app_containers(&self) -> &[Self::Container];

    /// The init containers, then the others.
    fn all_containers(&self) -> impl Iterator<Item = &Self::Container> {
        self.init_containers().iter().chain(self.app_containers())
    }

    /// The containers that run once the pod is initialized: the app containers, then the sidecars. That is the order
    /// in which Kubernetes looks for a named port.
    fn lasting_containers(&self) -> impl Iterator<Item = &Self::Container> {
        let init = self.init_containers().iter();
        let sidecars = init.filter(|container| container.is_sidecar());
        self.app_containers().iter().chain(sidecars)
    }

    /// The entries of `ports` that take a port of the node. As in Kubernetes' `GetHostPorts`, those of an init container
    /// count only if it is a sidecar.
    fn published_ports(&self) -> impl Iterator<Item = &ContainerPort> {
        let ports = self.lasting_containers().flat_map(ContainerFields::ports);
        ports.filter(|port| port.host_port.is_some_and(|number| number > 0))
    }

    /// The ports that the pod takes on its node, in a form that can be compared.
    fn host_ports(&self) -> impl Iterator<Item = HostPort> {
        self.published_ports().filter_map(HostPort::of)
    }
}

/// The same as [`Containers::all_containers`], for a pod's `spec` as JSON.
pub fn containers_in(spec: &Value) -> impl Iterator<Item = &Value> + Clone {
    let init = lookup::items(&spec["initContainers"]).iter();
    init.chain(lookup::items(&spec["containers"]))
}

/// A port that a pod takes on its node.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    /// `hostIP`; `None` for all addresses.
    pub address: Option<String>,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// `hostPort`.
    pub number: i32,
    /// `containerPort`.
    pub target: i32,
}

impl HostPort {
    fn of(port: &ContainerPort) -> Option<Self> {
        let number = port.host_port?;
        let address = match port.host_ip.or_zero() {
            "" | "0.0.0.0" | "::" => None,
            address => Some(address.to_owned()),
        };
        Some(Self {
            address,
            protocol: port.protocol.as_deref().unwrap_or("TCP").to_owned(),
            number,
            target: port.container_port,
        })
    }

    /// Whether two pods with these ports cannot share a node.
    #[inline]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.number == other.number
            && self.protocol == other.protocol
            && (self.address.is_none() || other.address.is_none() || self.address == other.address)
    }
}
