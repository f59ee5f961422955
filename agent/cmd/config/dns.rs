//! The key `dns` of the config file: the node's upstream nameservers, and the cluster's rules.

use pintle_control_plane::config::dns_rules::{DnsRules, Host, Rewrite, StubDomain};
use pintle_datapath::dns::Nameserver;
use serde::Deserialize;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Dns {
    pub(super) upstreams: Vec<Nameserver>,
    hosts: Vec<Host>,
    stub_domains: Vec<StubDomain>,
    rewrites: Vec<Rewrite>,
}

impl Dns {
    pub(super) fn rules(&self) -> DnsRules {
        DnsRules {
            hosts: self.hosts.clone(),
            stub_domains: self.stub_domains.clone(),
            rewrites: self.rewrites.clone(),
        }
    }
}
