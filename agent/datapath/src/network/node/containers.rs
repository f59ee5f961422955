//! Containers of other runtimes on the pod network.
//!
//! They have what pods have: a lease, an interface, a route, an entry in the data path. Nobody here knows
//! when they end, so they stay until their runtime says so, or until their interface has gone.
//! Each has a name of its own among the pods' uids, which is that of its lease and on its link:
//!
//! ```text
//! cni.<hash of the network>.<hash of container and interface>.<container>
//! ```

use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use sha2::{Digest, Sha256};

use super::{Node, State};
use crate::link_names::{link_alias, link_name};
use crate::netlink::{Link, Netlink};
use crate::network::ipam;
use crate::network::pod::{Inside, PodPlan, host_mac, pod_mac, remove_link};
use crate::network::{Attachment, Bandwidth, Connection, NetworkError};

/// First part of the names; no pod's uid has a dot.
const PREFIX: &str = "cni.";
/// What of a container's id is shown in its name.
const SHOWN: usize = 64;

/// Whether a lease is a container's of another runtime.
pub(super) fn is_container(uid: &str) -> bool {
    uid.starts_with(PREFIX)
}

/// Cookie of a container's network namespace, as its link is marked; `None` for pods.
pub(super) fn namespace(uid: &str, link: &Link) -> Option<u64> {
    let alias = link.alias.as_deref().filter(|_| is_container(uid))?;
    alias.rsplit_once('@')?.1.parse().ok()
}

/// First part of the names of a network's containers.
fn network_prefix(network: &str) -> String {
    let hash = hex::encode(Sha256::digest(network.as_bytes()));
    format!("{PREFIX}{}.", &hash[..8])
}

impl Attachment {
    /// Its name among the pods' uids.
    pub(in crate::network) fn uid(&self) -> String {
        let hash = Sha256::new()
            .chain_update(self.container.as_bytes())
            // In no container's id.
            .chain_update([0])
            .chain_update(self.interface.as_bytes())
            .finalize();
        let allowed = |letter: &char| letter.is_ascii_alphanumeric() || "-_.".contains(*letter);
        let shown: String = self.container.chars().filter(allowed).take(SHOWN).collect();
        let hash = &hex::encode(hash)[..16];
        format!("{}{hash}.{shown}", network_prefix(&self.network))
    }
}

impl Node {
    /// Connects a container. What an interrupted attempt left is used again or goes; an interface that
    /// is there already is not touched.
    pub(in crate::network) fn connect_container(
        &self,
        attachment: &Attachment,
        netns: &Path,
        bandwidth: Bandwidth,
    ) -> Result<Connection, NetworkError> {
        self.check_own()?;
        let uid = attachment.uid();
        let mut state = self.state.lock();
        // Before anything is made: the way there ends with who asks, so that nothing is connected
        // any more after a runtime has given up and disconnected the container.
        let mut pod = Inside::open(netns)?;
        if pod.socket.namespace()? == state.netlink.namespace()? {
            return Err(NetworkError::OwnNamespace);
        }
        if pod.socket.link(&attachment.interface)?.is_some() {
            return Err(NetworkError::InterfaceExists(attachment.interface.clone()));
        }
        let connection = self.connect(&mut state, attachment, &mut pod, bandwidth);
        if connection.is_err()
            && let Err(error) = self.disconnect(&mut state, &uid)
        {
            tracing::warn!(uid, %error, "failed to clean up a container's network; retrying at the next start");
        }
        connection
    }

    fn connect(
        &self,
        state: &mut State,
        attachment: &Attachment,
        pod: &mut Inside,
        bandwidth: Bandwidth,
    ) -> Result<Connection, NetworkError> {
        let State {
            netlink,
            ipam,
            service_cidrs,
        } = state;
        let uid = &attachment.uid();
        let namespace = pod.socket.namespace()?;
        let address = ipam.lease(uid)?;
        let config = &self.config;
        let name = link_name(&config.instance_id, uid);
        let near = [Some(config.cluster_cidr), config.service_cidr];
        let near_6 = config.ipv6.map(|it| [it.cluster_cidr, it.service_cidr]);
        let near = near.into_iter().flatten().map(IpNet::V4);
        let near: Vec<IpNet> = near
            .chain(near_6.into_iter().flatten().map(IpNet::V6))
            .chain(service_cidrs.iter().copied())
            .collect();
        let ipv6 = self.ipv6_of(address);
        let plan = PodPlan {
            // Kata Containers refuses interfaces of netkit (kata-containers#12159).
            by_netkit: false,
            name: &name,
            inside: &attachment.interface,
            alias: &format!("{}@{namespace}", link_alias(&config.instance_id, uid)),
            address,
            gateway: self.gateway,
            ipv6,
            mtu: self.mtu(),
            gso_size: self.pod_gso_size(netlink)?,
            bandwidth,
            near: &near,
        };
        let connected = plan.connect(netlink, pod, |connected| {
            self.attach_data_path(uid, connected, address, Some(0))
        })?;
        tracing::info!(container = attachment.container, %address, "connected a container of another runtime");
        Ok(Connection {
            address,
            gateway: self.gateway,
            ipv6,
            mtu: self.mtu(),
            hardware: pod_mac(address),
            host_interface: connected.link.name,
            host_hardware: host_mac(address),
            routes: connected.routes,
            resolver: config.cluster_dns,
        })
    }

    /// Disconnects a container; one that is not connected stays so.
    pub(in crate::network) fn disconnect_container(
        &self,
        attachment: &Attachment,
    ) -> Result<(), NetworkError> {
        self.disconnect(&mut self.state.lock(), &attachment.uid())
    }

    fn disconnect(&self, state: &mut State, uid: &str) -> Result<(), NetworkError> {
        let State { netlink, ipam, .. } = state;
        let name = link_name(&self.config.instance_id, uid);
        remove_link(netlink, &name)?;
        if let Some(address) = ipam.get(uid) {
            if let Some(data_path) = &self.data_path {
                data_path.detach_pod(&name, address)?;
            }
            tracing::info!(uid, %address, "disconnected a container of another runtime");
        }
        Ok(ipam.release(uid)?)
    }

    /// Whether a container is connected as it was when it got these addresses.
    pub(in crate::network) fn check_container(
        &self,
        attachment: &Attachment,
        netns: &Path,
        addresses: &[IpAddr],
    ) -> Result<(), NetworkError> {
        let uid = attachment.uid();
        let mut state = self.state.lock();
        let State { netlink, ipam, .. } = &mut *state;
        let differs = |what: String| Err(NetworkError::Differs(what));
        let Some(address) = ipam.get(&uid) else {
            return differs("no address is leased to it".to_owned());
        };
        if !addresses.contains(&address.into()) {
            return differs(format!("its address is {address}"));
        }
        // Before the cluster had IPv6 it got none.
        let second = self.ipv6_of(address).map(|(second, _)| second);
        let second = second.filter(|_| addresses.iter().any(IpAddr::is_ipv6));
        let Some(link) = netlink.link(&link_name(&self.config.instance_id, &uid))? else {
            return differs("its host-side interface no longer exists".to_owned());
        };
        let mut pod = Inside::open(netns)?;
        let name = &attachment.interface;
        let inside = pod.socket.link(name)?;
        let Some(inside) = inside.filter(|inside| inside.peer == Some(link.index)) else {
            return differs(format!("it has no interface {name} to this node"));
        };
        if !pod.socket.addresses(inside.index)?.contains(&address) {
            return differs(format!("{name} does not have the address {address}"));
        }
        if let Some(second) = second
            && !pod.socket.addresses(inside.index)?.contains(&second)
        {
            return differs(format!("{name} does not have the address {second}"));
        }
        if let Some(data_path) = &self.data_path
            && !data_path.pods()?.contains(&(address, link.index))
        {
            return differs("it is missing from the data path".to_owned());
        }
        Ok(())
    }

    /// Disconnects the containers of a network other than `valid`, as many as can be.
    pub(in crate::network) fn retain_containers(
        &self,
        network: &str,
        valid: &[Attachment],
    ) -> Result<(), NetworkError> {
        let mut state = self.state.lock();
        let leases = state.ipam.leases().map(|(uid, _)| uid.clone());
        let mut result = Ok(());
        for uid in stale(network, valid, leases) {
            result = result.and(self.disconnect(&mut state, &uid));
        }
        result
    }

    /// Why no container can be connected, if none can.
    pub(in crate::network) fn check_room(&self) -> Result<(), NetworkError> {
        self.check_own()?;
        Ok(self.state.lock().ipam.check_room()?)
    }

    /// Where plugins connect pods there is nothing for containers to be on. One of these plugins might
    /// even be Pintle's own.
    pub(in crate::network) fn check_own(&self) -> Result<(), NetworkError> {
        match &self.config.plugins {
            Some(plugins) if plugins.networks.is_some() => Err(NetworkError::NoOwnNetwork),
            _ => Ok(()),
        }
    }

    /// Containers of other runtimes that are connected.
    pub(in crate::network) fn containers(&self) -> usize {
        let state = self.state.lock();
        let uids = state.ipam.leases().map(|(uid, _)| uid);
        uids.filter(|uid| is_container(uid)).count()
    }
}

fn stale(network: &str, valid: &[Attachment], leases: impl Iterator<Item = String>) -> Vec<String> {
    let prefix = network_prefix(network);
    let valid: Vec<String> = valid.iter().map(Attachment::uid).collect();
    leases
        .filter(|uid| uid.starts_with(&prefix) && !valid.contains(uid))
        .collect()
}

/// Which containers go while no agent runs.
#[derive(Clone, Debug)]
pub enum Release {
    /// One.
    One(Attachment),
    /// Those of a network other than these.
    Others {
        /// Name of the network.
        network: String,
        /// Containers that stay.
        valid: Vec<Attachment>,
    },
}

/// Disconnects containers in place of an agent, of which none may run meanwhile. What the data path
/// knows of them goes when the next one starts.
pub(in crate::network) fn release(
    instance: &str,
    state_dir: &Path,
    which: &Release,
) -> Result<(), NetworkError> {
    let leases = ipam::names(state_dir)?;
    let gone = match which {
        Release::One(attachment) => vec![attachment.uid()],
        Release::Others { network, valid } => stale(network, valid, leases.into_iter()),
    };
    let mut netlink = Netlink::open()?;
    for uid in gone {
        remove_link(&mut netlink, &link_name(instance, &uid))?;
        ipam::remove(state_dir, &uid)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attachment(network: &str, container: &str, interface: &str) -> Attachment {
        Attachment {
            network: network.to_owned(),
            container: container.to_owned(),
            interface: interface.to_owned(),
        }
    }

    #[test]
    fn every_attachment_has_a_name_that_a_lease_can_have() {
        let long = "f".repeat(300);
        let all = [
            attachment("a", "x", "eth0"),
            attachment("b", "x", "eth0"),
            attachment("a", "x.y", "z"),
            attachment("a", "x", "y.z"),
            attachment("a", &long, "eth0"),
            attachment("a", &long, "eth@1"),
        ];
        let mut names: Vec<String> = all.iter().map(Attachment::uid).collect();
        for name in &names {
            assert!(ipam::is_uid(name) && is_container(name), "{name}");
        }
        assert_eq!(stale("b", &[], names.iter().cloned()), [names[1].clone()]);
        let kept = [all[0].clone(), all[3].clone()];
        assert_eq!(stale("a", &kept, names.iter().cloned()).len(), 3);
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), all.len());
    }
}
