//! The addresses and ports that a server depends on, which no Service may capture.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use pintle_util::sort::CollectTree as _;

use crate::config::ControlPlaneConfig;

impl ControlPlaneConfig {
    /// `HOST:PORT` of this server's listeners, and of its external etcd or the Raft members that it knows at startup.
    pub fn endpoints(&self) -> Vec<String> {
        let listeners = self.listeners().into_iter().map(|at| at.to_string());
        let etcd = self.datastore.iter().flat_map(|it| it.address.members());
        let members = self.raft_members.borrow().clone();
        listeners.chain(etcd.cloned()).chain(members).collect()
    }

    /// Every address at which the API, Raft and the etcd API are reached. The certificate's addresses include those of
    /// a load balancer in front of the API, and all of a server that binds every address.
    pub(crate) fn listeners(&self) -> BTreeSet<SocketAddr> {
        let named = self.more_names.iter().filter_map(|name| name.parse().ok());
        let all: Vec<IpAddr> = named.chain([self.advertise_address()]).collect();
        let on_all = |port| {
            all.iter()
                .map(move |address| SocketAddr::new(*address, port))
        };
        let mut bound = vec![SocketAddr::new(self.bind, self.port)];
        if self.datastore.is_none() {
            let raft = [self.bind, self.raft_address()];
            bound.extend(raft.map(|address| SocketAddr::new(address, self.raft_port)));
        }
        bound.extend(self.etcd_listen.map(|listen| listen.address));
        let wildcards = bound.iter().filter(|at| at.ip().is_unspecified());
        let ports = wildcards.map(SocketAddr::port).chain([self.port]);
        let listeners = ports.flat_map(on_all).chain(bound.iter().copied());
        listeners.filter(|at| at.port() != 0).collect_tree()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_on_all_addresses_and_virtual_addresses_are_listed() {
        let mut config = ControlPlaneConfig {
            bind: [192, 0, 2, 1].into(),
            more_names: vec!["api.example".to_owned(), "192.0.2.9".to_owned()],
            etcd_listen: Some("0.0.0.0:2379".parse().unwrap()),
            ..ControlPlaneConfig::default()
        };
        assert_eq!(
            config.endpoints().join(" "),
            "0.0.0.0:2379 192.0.2.1:2379 192.0.2.1:2380 192.0.2.1:6443 192.0.2.9:2379 192.0.2.9:6443"
        );
        config.etcd_listen = None;
        config.datastore = Some(crate::DatastoreConfig {
            address: "etcd://db.example:2379".parse().unwrap(),
            tls: None,
        });
        assert_eq!(
            config.endpoints().join(" "),
            "192.0.2.1:6443 192.0.2.9:6443 db.example:2379"
        );
    }
}
