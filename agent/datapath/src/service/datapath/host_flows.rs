//! Keeps a new UDP frontend from taking the replies of flows that the host already has on its port.
//!
//! First the programs start to track the host's flows from that port. Then the earlier flows are copied from
//! netfilter's conntrack, and only then is the frontend written. So no flow is missed.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use aya::Ebpf;
use aya::maps::{Array, HashMap, MapData};
use pintle_ebpf_abi::conntrack::{CONNTRACK, HOST_TIMEOUTS};
use pintle_ebpf_abi::host_flows::{HOST_FLOWS, HostFlow, WATCHED_PORTS};
use pintle_ebpf_abi::{Entry, FROM_PODS, FrontendKey, INSIDE, ONLY_CLUSTER_IPS};

use super::{DataPath, DataPathError, Maps, Op, is_not_found, take};
use crate::links::HostLinks;
use crate::netlink::conntrack::{self, UDP, UdpFlow};
use crate::sys::clock::monotonic_seconds;

pub(super) struct HostFlowMaps {
    flows: HashMap<MapData, [u8; 36], <HostFlow as Entry>::Bytes>,
    /// A port stays watched after its frontend is gone, which costs only a lookup.
    watched: Array<MapData, u64>,
    settings: Array<MapData, u32>,
}

impl HostFlowMaps {
    pub(super) fn take(ebpf: &mut Ebpf) -> Result<Self, DataPathError> {
        Ok(Self {
            flows: take(ebpf, HOST_FLOWS)?,
            watched: take(ebpf, WATCHED_PORTS)?,
            settings: take(ebpf, CONNTRACK)?,
        })
    }
}

fn is_external_udp(key: FrontendKey) -> bool {
    key.protocol == UDP && key.scope != INSIDE
}

impl DataPath {
    /// Adopts the host's flows on the ports of the frontends that these writes will add.
    pub(super) fn prepare_frontends(&self, ops: &[Op]) {
        let is_new = |key: &FrontendKey| {
            let loaded = self.inner.loaded.lock();
            loaded.maps.frontends.get(&key.to_bytes(), 0).is_err()
        };
        self.adopt_host_flows(ops.iter().filter_map(|op| match op {
            Op::PutFrontend(key, _)
                if (is_external_udp(*key) || key.scope == FROM_PODS) && is_new(key) =>
            {
                Some(*key)
            }
            _ => None,
        }));
    }

    /// Adopts the host's flows on the ports of these frontends. A failure must not keep them from being served, and
    /// the programs still track each flow from its next outgoing datagram.
    pub(in crate::service) fn adopt_host_flows(
        &self,
        frontends: impl Iterator<Item = FrontendKey>,
    ) {
        let (mut ports, mut of_other_nodes) = (BTreeSet::new(), BTreeSet::new());
        for key in frontends {
            if is_external_udp(key) {
                ports.insert(u16::from_be(key.port));
            } else if key.scope == FROM_PODS {
                of_other_nodes.insert(u16::from_be(key.port));
            }
        }
        // The programs look for a frontend at another node's address only if its port is watched.
        if !of_other_nodes.is_empty()
            && let Err(error) = watch(&mut self.inner.loaded.lock().maps, &of_other_nodes)
        {
            tracing::warn!(%error, "failed to watch the ports of other nodes");
        }
        if !ports.is_empty()
            && let Err(error) = self.copy_host_flows(&ports)
        {
            tracing::warn!(%error, "failed to read the host's UDP flows from conntrack");
        }
    }

    /// Gives the clients of a listener of the host to the frontend, as kube-proxy does. If the port was already watched,
    /// the programs have taken that listener's replies for flows of the host.
    fn release_inbound(&self, flows: &[UdpFlow], ports: &BTreeSet<u16>) -> io::Result<()> {
        let map = &mut self.inner.loaded.lock().maps.host_flows.flows;
        for flow in flows.iter().filter(|it| ports.contains(&it.server.port())) {
            match map.remove(&key(flow.server, flow.client)) {
                Err(error) if !is_not_found(&error) => return Err(io::Error::other(error)),
                _ => {}
            }
        }
        Ok(())
    }

    fn copy_host_flows(&self, ports: &BTreeSet<u16>) -> io::Result<()> {
        watch(&mut self.inner.loaded.lock().maps, ports).map_err(io::Error::other)?;
        let mut flows = conntrack::udp_flows(self.inner.dual_stack)?;
        self.release_inbound(&flows, ports)?;
        flows.retain(|flow| ports.contains(&flow.client.port()));
        if flows.is_empty() {
            return Ok(());
        }
        let links = HostLinks::read().map_err(io::Error::other)?;
        flows.retain(|flow| links.with_address(flow.client.ip()).is_some());
        let now = monotonic_seconds()?;
        let map = &mut self.inner.loaded.lock().maps.host_flows.flows;
        for flow in &flows {
            let value = HostFlow {
                expires: now.saturating_add(flow.seconds_left).saturating_add(1),
                opened: 0,
                is_answered: flow.is_answered.into(),
            };
            let key = if links.with_address(flow.server.ip()).is_some() {
                local_key(flow.client, flow.server)
            } else {
                key(flow.client, flow.server)
            };
            map.insert(&key, &value.to_bytes(), 0)
                .map_err(io::Error::other)?;
        }
        Ok(())
    }
}

fn watch(maps: &mut Maps, ports: &BTreeSet<u16>) -> Result<(), aya::maps::MapError> {
    let HostFlowMaps {
        watched, settings, ..
    } = &mut maps.host_flows;
    for (index, timeout) in (HOST_TIMEOUTS..).zip(conntrack::udp_timeouts()) {
        settings.set(index, &timeout, 0)?;
    }
    for port in ports {
        let index = u32::from(port / 64);
        let word = watched.get(&index, 0)?;
        watched.set(index, &(word | (1 << (port % 64))), 0)?;
    }
    // The egress programs of a node without external frontends look at no packet.
    maps.quiet.set(ONLY_CLUSTER_IPS, &0, 0)
}

/// The key of a flow between two sockets of the host.
fn local_key(host: SocketAddr, peer: SocketAddr) -> [u8; 36] {
    let mut key = key(host, peer);
    key[..32].fill(0);
    key
}

/// The bytes of a [`HostFlowKey`](pintle_ebpf_abi::host_flows::HostFlowKey).
fn key(host: SocketAddr, peer: SocketAddr) -> [u8; 36] {
    let octets = |end: SocketAddr| match end.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let mut key = [0; 36];
    key[..16].copy_from_slice(&octets(host));
    key[16..32].copy_from_slice(&octets(peer));
    key[32..34].copy_from_slice(&host.port().to_be_bytes());
    key[34..].copy_from_slice(&peer.port().to_be_bytes());
    key
}
