//! The frontend that translates the API's address to this server's listener. It is one more port of the `kubernetes`
//! Service, and the only frontend at a reserved endpoint.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use pintle_ebpf_abi::{Backend, FrontendKey, INSIDE, OUTSIDE};
use pintle_util::sort::Tree as _;

use super::aliases::AliasBook;
use super::desired::{DesiredPort, Family, PortId, Sharing, TCP};

/// See the module's description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiFrontend {
    /// The API's address.
    pub address: SocketAddr,
    /// This server's listener, of the same family.
    pub backend: SocketAddr,
    /// Whether this node's own sockets are translated too. Otherwise they reach the holder over the link.
    pub is_local: bool,
}

impl ApiFrontend {
    pub(super) fn port(&self, aliases: &AliasBook) -> DesiredPort {
        let frontend = |scope| FrontendKey {
            address: aliases.wire(self.address.ip()),
            port: self.address.port().to_be(),
            protocol: TCP,
            scope,
        };
        let backend = Backend {
            address: aliases.wire(self.backend.ip()),
            port: self.backend.port().to_be(),
            flags: 0,
        };
        DesiredPort {
            id: PortId {
                // Not a valid name of a Service's port.
                name: "apiAddress".to_owned(),
                family: if self.address.is_ipv4() {
                    Family::V4
                } else {
                    Family::V6
                },
                protocol: TCP,
                near: true,
                restricted: false,
                direct: false,
            },
            frontends: [OUTSIDE]
                .into_iter()
                .chain(self.is_local.then_some(INSIDE))
                .map(frontend)
                .collect(),
            backends: BTreeSet::from_items([backend]),
            is_elsewhere: false,
            serving: BTreeSet::new(),
            affinity: 0,
            sources: None,
            sharing: Sharing::default(),
        }
    }
}
