//! A node's settings, decoded from the session's message.

use std::collections::BTreeMap;

use pintle_kube_types::balancing::Forwarding;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::node_session::NetworkSettings;
use pintle_proto::node::NodeSettings;
use pintle_util::sort::CollectTree as _;

/// By BGP neighbor.
pub(crate) type Passwords = BTreeMap<String, Vec<u8>>;

/// See [`NodeSettings`].
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) network: Option<NetworkSettings>,
    pub(crate) strict_dns: Option<ClusterDns>,
    pub(crate) bgp_passwords: Passwords,
}

impl Settings {
    /// `None` if an address is invalid.
    pub(crate) fn decode(sent: &NodeSettings) -> Option<Self> {
        let mut settings = Self::default();
        if let Some(network) = &sent.network {
            let endpoints = network.server_endpoints.iter().map(|it| it.parse().ok());
            let api_address = network.api_address.as_deref().map(str::parse);
            let dsr = network.dsr.then_some(Forwarding::Dsr);
            settings.network = Some(NetworkSettings {
                wireguard: network.wireguard,
                forwarding: dsr.unwrap_or_default(),
                server_endpoints: endpoints.collect::<Option<_>>()?,
                api_address: api_address.transpose().ok()?,
            });
        }
        if let Some(dns) = &sent.strict_dns {
            settings.strict_dns = Some(ClusterDns {
                address: dns.address.parse().ok()?,
                pods: dns.pod_cidr.parse().ok()?,
            });
        }
        let passwords = sent.bgp_passwords.iter();
        let passwords = passwords.map(|(name, it)| (name.clone(), it.to_vec()));
        settings.bgp_passwords = passwords.collect_tree();
        Some(settings)
    }

    /// A server sends an empty password for a Secret that it cannot read, which must not end a BGP session.
    pub(crate) fn keep_unknown_passwords(&mut self, before: &Self) {
        self.bgp_passwords.retain(|name, password| {
            if password.is_empty() {
                *password = before.bgp_passwords.get(name).cloned().unwrap_or_default();
            }
            !password.is_empty()
        });
    }
}
