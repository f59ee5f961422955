//! The fields of Services, their endpoints and their ports that several checks read.

use k8s_openapi::api::core::v1::{ContainerPort, LoadBalancerIngress, Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use k8s_openapi::api::networking::v1::NetworkPolicyPort;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::selector::Labels;

pub(super) trait ServiceFields {
    /// `spec.type`.
    fn type_(&self) -> &str;
    /// `spec.clusterIP`.
    fn cluster_ip(&self) -> &str;
    /// `spec.selector`.
    fn selector(&self) -> &Labels;
    /// `spec.ports`.
    fn ports(&self) -> &[ServicePort];
    /// `status.loadBalancer.ingress`.
    fn ingress(&self) -> &[LoadBalancerIngress];

    fn is_headless(&self) -> bool {
        self.cluster_ip() == "None"
    }
}

impl ServiceFields for Service {
    fn type_(&self) -> &str {
        self.spec.or_zero().type_.or_zero()
    }

    fn cluster_ip(&self) -> &str {
        self.spec.or_zero().cluster_ip.or_zero()
    }

    fn selector(&self) -> &Labels {
        self.spec.or_zero().selector.or_zero()
    }

    fn ports(&self) -> &[ServicePort] {
        self.spec.or_zero().ports.or_zero()
    }

    fn ingress(&self) -> &[LoadBalancerIngress] {
        let balancer = self.status.or_zero().load_balancer.or_zero();
        balancer.ingress.or_zero()
    }
}

/// A port of any kind.
pub(super) trait Protocol {
    /// `protocol`, which is TCP by default.
    fn protocol(&self) -> &str;
}

macro_rules! protocols {
    ($($port:ty),+) => {$(
        impl Protocol for $port {
            fn protocol(&self) -> &str {
                self.protocol.as_deref().unwrap_or("TCP")
            }
        }
    )+};
}

protocols!(ContainerPort, EndpointPort, NetworkPolicyPort, ServicePort);

/// A port as `80/TCP (http)`.
pub(super) fn describe_port(number: i32, protocol: &str, name: &str) -> String {
    match name {
        "" => format!("{number}/{protocol}"),
        name => format!("{number}/{protocol} ({name})"),
    }
}

/// The ready endpoints of a slice.
pub(super) fn ready_in(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    let endpoints = slice.endpoints.or_zero().iter();
    endpoints.filter(|endpoint| endpoint.is_ready())
}
