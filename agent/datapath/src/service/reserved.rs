//! Keeps the data path away from the connections that this node needs to reach the control plane.
//!
//! It uses only the node's own settings and no API object, so it works before the node has any state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use pintle_host::resolv;
use pintle_kube_types::external::{ExternalPort, Reserved};
use pintle_util::error;
use pintle_util::sort::CollectTree as _;

use super::datapath::remove_frontends;
use crate::link_names::is_own_link;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// TCP endpoints, each given as `HOST:PORT`.
#[derive(Debug, Default)]
pub struct Endpoints {
    addresses: Vec<SocketAddr>,
    /// With the result of the last lookup that succeeded.
    names: BTreeMap<String, Vec<SocketAddr>>,
}

impl Endpoints {
    /// From `HOST:PORT` strings.
    pub fn new<'a>(texts: impl IntoIterator<Item = &'a String>) -> Self {
        let mut endpoints = Self::default();
        for text in texts {
            match text.parse() {
                Ok(address) => endpoints.addresses.push(address),
                Err(_) => drop(endpoints.names.insert(text.clone(), Vec::new())),
            }
        }
        endpoints
    }

    /// Whether any host needs a DNS lookup.
    pub fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    /// Looks up the names; false if a lookup failed.
    pub async fn resolve(&mut self) -> bool {
        let mut is_complete = true;
        for (name, addresses) in &mut self.names {
            let lookup = tokio::net::lookup_host(name.clone());
            if let Ok(Ok(found)) = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
                *addresses = found.collect();
            } else {
                tracing::debug!(name, "failed to resolve a server's name");
                is_complete = false;
            }
        }
        is_complete
    }

    /// Adds the endpoints, the nameservers that they depend on, and this node's addresses.
    pub fn reserve(&self, mut reserved: Reserved) -> Reserved {
        let all = self.addresses.iter().chain(self.names.values().flatten());
        reserved
            .endpoints
            .extend(all.copied().map(ExternalPort::tcp));
        if self.has_names() {
            let files = resolv::HOST_FILES.iter();
            let servers = files.flat_map(|path| resolv::read(path).servers);
            reserved.nameservers = servers.filter_map(|text| text.parse().ok()).collect_tree();
        }
        reserved.local = local_addresses();
        reserved
    }
}

/// The addresses of the host's interfaces, without those of Pintle's own.
fn local_addresses() -> BTreeSet<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let interfaces = interfaces.filter(|it| !is_own_link(&it.interface_name));
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        if let Some(v6) = address.as_sockaddr_in6() {
            return Some(v6.ip().into());
        }
        Some(address.as_sockaddr_in()?.ip().into())
    });
    addresses.collect_tree()
}

/// Removes the pinned frontends that capture these `HOST:PORT`s. For connections that precede the agent's start.
pub async fn release_endpoints(bpffs_dir: &Path, endpoints: &[String]) {
    if !bpffs_dir.exists() {
        return;
    }
    let mut endpoints = Endpoints::new(endpoints);
    release(bpffs_dir, &endpoints.reserve(Reserved::default()));
    if endpoints.has_names() {
        endpoints.resolve().await;
        release(bpffs_dir, &endpoints.reserve(Reserved::default()));
    }
}

/// The maps do not say whose a frontend is. If its Service may serve a nameserver's address, the first sync restores it.
pub(super) fn release(bpffs_dir: &Path, reserved: &Reserved) {
    let captures = |at: &ExternalPort| reserved.is_endpoint(at) || reserved.is_nameserver(at);
    let ports = |port| reserved.has_port(port) || port == 53;
    if let Err(error) = remove_frontends(bpffs_dir, ports, captures) {
        let error = error::chain(&error);
        tracing::warn!(error, "failed to remove frontends at reserved addresses");
    }
}
