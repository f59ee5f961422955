//! The server's settings, and why it can fail.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use pintle_rest::Api;

/// The cluster that the page shows.
pub struct Config {
    /// The API, with the caller's credentials.
    pub api: Arc<dyn Api>,
    /// The API server's URL, for display.
    pub server: String,
    /// The name of the kubeconfig context, for display.
    pub context: String,
    /// The namespace to read where RBAC forbids reading all of them.
    pub namespace: String,
    /// Whether the page opens with that namespace selected, and not with all.
    pub select_namespace: bool,
}

/// Why the server cannot start or go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Other machines could reach the address.
    #[error(
        "invalid address {0}: expected a loopback address; to open the page from another machine, \
         forward its port with `ssh -L`"
    )]
    NotLoopback(std::net::IpAddr),
    /// The address is taken or not allowed.
    #[error("failed to listen on {address}")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The kernel's error.
        source: io::Error,
    },
    /// The system's random number generator failed.
    #[error("failed to generate a token")]
    Random,
}
