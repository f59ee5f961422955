//! What remembers the backend that datagrams and connections go to, and must not when the backend is gone.
//!
//! Watches nothing. Changes the maps that the programs fill. Who reacts next: the programs, which choose
//! another backend for the next datagram; connected sockets see no program again, so they are given to
//! [`stranded`](super::super::stranded), and over TCP to [`orphans`](super::super::orphans).

use std::collections::{BTreeMap, HashSet};
use std::os::fd::AsFd;

use aya::maps::MapError;
use pintle_ebpf_abi::conntrack::RESET;
use pintle_ebpf_abi::kept::PARKED;
use pintle_ebpf_abi::{
    Backend, Connection, Entry, FINISHED, Flow, FlowKey, FrontendKey, INSIDE, MOVED, OUTSIDE, Peer,
    PeerKey, THROUGH, UNTOUCHED, UdpFlowKey, map,
};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::{DataPath, DataPathError, is_not_found, map_error, pins};
use crate::service::stranded::nowhere;
use crate::service::tables::connections::is_evictable;
use crate::service::tables::{CONNECTIONS, Tables};
use crate::sys::bpf;

const TCP: u8 = 6;
const UDP: u8 = 17;

fn socket_error(source: MapError) -> DataPathError {
    map_error("SOCKETS", source)
}

/// Hands the worker's other tasks to another thread during a scan, which may visit millions of entries.
fn off_runtime<T>(scan: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|it| it.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(scan),
        _ => scan(),
    }
}

impl DataPath {
    /// Lets datagrams that are translated one by one be sent anew where their backend is gone. Connections
    /// over TCP end by themselves.
    pub(in crate::service) fn forget_flows(
        &self,
        is_valid: impl Fn(&FrontendKey, Backend) -> bool,
    ) -> Result<(), DataPathError> {
        let leads = |(address, port), (backend, backend_port)| {
            let backend = Backend {
                address: backend,
                port: backend_port,
                flags: 0,
            };
            // A ClusterIP has only one, and with other addresses both are of the same Service.
            [INSIDE, OUTSIDE].into_iter().any(|scope| {
                let frontend = FrontendKey {
                    address,
                    port,
                    protocol: UDP,
                    scope,
                };
                is_valid(&frontend, backend)
            })
        };
        let mut gone = Vec::new();
        self.each_flow(|way, flow| {
            // One of the two directions leads from the frontend to the backend, the other one back.
            if way.protocol != u32::from(UDP)
                || flow.flags & MOVED != 0
                || leads(
                    (way.destination, way.destination_port),
                    (flow.destination, flow.destination_port),
                )
                || leads(
                    (flow.source, flow.source_port),
                    (way.source, way.source_port),
                )
            {
                return;
            }
            gone.push((way, flow));
        })?;
        self.remove_flows(&gone)
    }

    /// Lets the programs translate the UDP flows that netfilter has translated to backends on the host's network.
    pub(super) fn forget_netfilter_flows(&self) -> Result<(), DataPathError> {
        let mut gone = Vec::new();
        self.each_flow(|key, flow| {
            if key.protocol == u32::from(UDP) && flow.flags & (UNTOUCHED | THROUGH) == UNTOUCHED {
                gone.push((key, flow));
            }
        })?;
        self.remove_flows(&gone)
    }

    fn remove_flows(&self, flows: &[(FlowKey, Flow)]) -> Result<(), DataPathError> {
        let removed = off_runtime(|| Tables::at(&self.inner.bpffs_dir).remove_flows(flows));
        removed.map_err(|source| map_error(CONNECTIONS, source))
    }

    fn each_flow(&self, visit: impl FnMut(FlowKey, Flow)) -> Result<(), DataPathError> {
        let read = off_runtime(|| Tables::at(&self.inner.bpffs_dir).each_flow(visit));
        read.map_err(|source| map_error(CONNECTIONS, source))
    }

    /// Lets UDP sockets choose anew where their backend is gone, and answers those that cannot: they
    /// are connected.
    pub(in crate::service) fn forget_udp_flows(
        &self,
        is_valid: impl Fn(&UdpFlowKey, Backend) -> bool,
    ) -> Result<Vec<(UdpFlowKey, Backend)>, DataPathError> {
        for (flow, backend) in self.entries::<UdpFlowKey, Backend>(map::UDP_FLOWS)? {
            if !is_valid(&flow, backend) {
                self.remove_udp_flow(&flow)?;
            }
        }
        // After that map, from which the programs would copy a flow back.
        let tables = Tables::at(&self.inner.bpffs_dir);
        let mut flows = off_runtime(|| tables.socket_flows()).map_err(socket_error)?;
        flows.retain(|(flow, backend)| !is_valid(flow, *backend));
        tables.mark_stale(&flows).map_err(socket_error)?;
        let mut connected = BTreeMap::new();
        for (cookie, connection) in self.connections()? {
            if connection.protocol != u16::from(UDP) {
                continue;
            }
            let flow = UdpFlowKey {
                cookie,
                address: connection.asked_address,
                port: connection.asked_port,
                flags: 0,
            };
            let backend = if connection.rest == PARKED {
                nowhere(flow.address, &self.inner.aliases)
            } else {
                connection.backend()
            };
            connected.insert(flow, backend);
        }
        // Only this map has the sockets of unknown origin. Every change is written to it, so it is never the older one.
        connected.extend(self.entries::<UdpFlowKey, Backend>(map::CONNECTED)?);
        connected.retain(|flow, backend| !is_valid(flow, *backend));
        Ok(connected.into_iter().collect())
    }

    /// The connections that sockets have by way of Services, by the sockets' cookies. Those of the kernel's own
    /// sockets may have ended.
    pub(in crate::service) fn connections(&self) -> Result<Vec<(u64, Connection)>, DataPathError> {
        let connections = off_runtime(|| Tables::at(&self.inner.bpffs_dir).connections());
        let mut all = self.entries(map::KERNEL_SOCKETS)?;
        all.extend(connections.map_err(socket_error)?);
        Ok(all)
    }

    /// The cookies of the network namespaces in which Services exist.
    pub(in crate::service) fn namespaces(&self) -> Result<HashSet<u64>, DataPathError> {
        let entries = self.entries::<u64, u32>(map::NAMESPACES)?;
        Ok(entries.into_iter().map(|(cookie, _)| cookie).collect())
    }

    /// All addresses that are remembered of sockets and connections.
    pub(super) fn remembered(&self) -> Result<HashSet<u32>, DataPathError> {
        let mut addresses = HashSet::new();
        self.each_flow(|way, flow| {
            addresses.extend([way.source, way.destination, flow.source, flow.destination]);
        })?;
        let tables = Tables::at(&self.inner.bpffs_dir);
        for (flow, backend) in tables.socket_flows().map_err(socket_error)? {
            addresses.extend([flow.address, backend.address]);
        }
        for (key, peer) in tables.peers().map_err(socket_error)? {
            addresses.extend([key.address, peer.address]);
        }
        for name in [map::UDP_FLOWS, map::CONNECTED] {
            for (flow, backend) in self.entries::<UdpFlowKey, Backend>(name)? {
                addresses.extend([flow.address, backend.address]);
            }
        }
        let connections = self.connections()?.into_iter();
        for (_, connection) in connections {
            addresses.extend([connection.address, connection.asked_address]);
        }
        Ok(addresses)
    }

    /// The addresses, among the `candidates`, that have TCP connections which are translated per packet.
    pub(super) fn in_use(
        &self,
        candidates: &BTreeMap<u32, u32>,
    ) -> Result<HashSet<u32>, DataPathError> {
        let mut addresses = HashSet::new();
        self.each_flow(|way, flow| {
            // An evictable record may be that of a handshake, or of an open connection beyond its share.
            let is_open = flow.flags & (FINISHED | RESET) == 0;
            if way.protocol == u32::from(TCP)
                && (!is_evictable(&flow) || is_open)
                && candidates.contains_key(&way.destination)
            {
                addresses.insert(way.destination);
            }
        })?;
        Ok(addresses)
    }

    /// Everything in a map, of which there may be very much.
    fn entries<K: Entry, V: Entry>(&self, map: &'static str) -> Result<Vec<(K, V)>, DataPathError> {
        let pin = pins::of(&self.inner.bpffs_dir, map);
        let entries = bpf::obj_get(&pin).and_then(|map| bpf::entries::entries(map.as_fd()));
        entries.map_err(|source| map_error(map, MapError::from(source)))
    }

    /// Takes note that a connected socket waits at `backend` for an endpoint, whatever it believes.
    pub(in crate::service) fn set_connected(
        &self,
        flow: &UdpFlowKey,
        backend: Backend,
    ) -> Result<(), DataPathError> {
        let parked = Tables::at(&self.inner.bpffs_dir).park(flow.cookie);
        parked.map_err(socket_error)?;
        let mut loaded = self.inner.loaded.lock();
        let maps = &mut loaded.maps;
        let named = [flow.address, backend.address];
        maps.aliases.write(&self.inner.aliases, named)?;
        let key = PeerKey {
            cookie: flow.cookie,
            address: backend.address,
            port: backend.port,
            protocol: u16::from(UDP),
        };
        let peer = Peer {
            address: flow.address,
            port: flow.port,
            flags: 0,
        };
        maps.peers
            .insert(&key.to_bytes(), &peer.to_bytes(), 0)
            .map_err(|source| map_error(map::PEERS, source))?;
        maps.connected
            .insert(&flow.to_bytes(), &backend.to_bytes(), 0)
            .map_err(|source| map_error(map::CONNECTED, source))
    }

    /// Forgets a connected socket that is closed, unless it has been given another backend since.
    pub(in crate::service) fn forget_closed(
        &self,
        flow: &UdpFlowKey,
        backend: Backend,
    ) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let connected = &mut loaded.maps.connected;
        let key = flow.to_bytes();
        let forgotten = match connected.get(&key, 0) {
            Ok(current) if Backend::from_bytes(current) == backend => connected.remove(&key),
            other => other.map(drop),
        };
        match forgotten {
            Err(source) if !is_not_found(&source) => Err(map_error(map::CONNECTED, source)),
            _ => Ok(()),
        }
    }

    fn remove_udp_flow(&self, flow: &UdpFlowKey) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        match loaded.maps.udp_flows.remove(&flow.to_bytes()) {
            Err(source) if !is_not_found(&source) => Err(map_error(map::UDP_FLOWS, source)),
            _ => Ok(()),
        }
    }
}
