//! Counts the endpoints that decide whether a node can announce a Service with `externalTrafficPolicy: Local`.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use pintle_kube_types::access::Usability;
use pintle_kube_types::access::prelude::*;

use super::cluster::supplies;
use super::desired::address;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LocalEndpoints {
    pub(crate) ready: usize,
    /// Those that still serve.
    pub(crate) terminating: usize,
    pub(crate) ready_anywhere: usize,
}

/// The endpoints on `node` of the Service with this key, in the family of its address `at`.
pub(crate) fn local_endpoints(
    slices: &[Arc<EndpointSlice>],
    key: &str,
    node: Option<&str>,
    at: IpAddr,
) -> LocalEndpoints {
    let mut counts = LocalEndpoints::default();
    let slices = slices.iter().filter(|it| supplies(it, key));
    for endpoint in slices.flat_map(|it| it.endpoints.iter().flatten()) {
        if address(endpoint).is_none_or(|it| it.is_ipv4() != at.is_ipv4()) {
            continue;
        }
        let here = usize::from(endpoint.node_name.as_deref() == node);
        match endpoint.usability() {
            Usability::Ready => {
                counts.ready += here;
                counts.ready_anywhere += 1;
            }
            Usability::Draining => counts.terminating += here,
            Usability::No => {}
        }
    }
    counts
}
