//! The conditions of an EndpointSlice's endpoint.

use k8s_openapi::api::discovery::v1::Endpoint;

use super::OrZero as _;

/// Whether new connections may go to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usability {
    /// They may.
    Ready,
    /// Only while no endpoint is ready: it is terminating and still serves.
    Draining,
    /// They may not.
    No,
}

/// An endpoint. A slice that a user wrote may leave out each condition.
pub trait EndpointFields {
    /// True unless the slice says otherwise.
    fn is_ready(&self) -> bool;

    /// True unless the slice says otherwise, whatever it says about readiness.
    fn is_serving(&self) -> bool;

    /// The choice that kube-proxy makes.
    fn usability(&self) -> Usability;
}

impl EndpointFields for Endpoint {
    fn is_ready(&self) -> bool {
        self.conditions.or_zero().ready != Some(false)
    }

    fn is_serving(&self) -> bool {
        self.conditions.or_zero().serving != Some(false)
    }

    fn usability(&self) -> Usability {
        if self.is_ready() {
            Usability::Ready
        } else if self.is_serving() && self.conditions.or_zero().terminating == Some(true) {
            Usability::Draining
        } else {
            Usability::No
        }
    }
}
