//! The state of sockets, which the programs remove when a socket is released; see [`pintle_ebpf_abi::kept`].

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use aya::maps::{HashMap, MapData, MapError};
use pintle_ebpf_abi::kept::{PARKED, STALE, SocketEntry, kind};
use pintle_ebpf_abi::table::{Table, Tracked};
use pintle_ebpf_abi::{Backend, Connection, Entry, Peer, PeerKey, UdpFlowKey, map};
use pintle_util::sort::CollectTree as _;

use super::{ONLY_EXISTING, Raw, Tables, found};
use crate::service::pins;
use crate::sys::bpf;

const UDP: u16 = 17;

fn backend(entry: &SocketEntry) -> Backend {
    Backend {
        address: entry.address,
        port: entry.port,
        flags: 0,
    }
}

impl Tables {
    fn each_socket(&self, mut visit: impl FnMut(UdpFlowKey, Raw)) -> Result<(), MapError> {
        let table = self.open(Table::Sockets)?;
        table.each(|key, entry: Tracked<Raw>| visit(key, entry.value))
    }

    /// The TCP and UDP sockets that are connected to a Service's backend, by cookie.
    pub(crate) fn connections(&self) -> Result<BTreeMap<u64, Connection>, MapError> {
        let mut halves = BTreeMap::<u64, [Option<Raw>; 2]>::new();
        self.each_socket(|key, value| {
            if matches!(key.flags, kind::CLIENT | kind::SERVER) {
                let half = usize::from(key.flags == kind::SERVER);
                halves.entry(key.cookie).or_default()[half] = Some(value);
            }
        })?;
        let join = |(cookie, [client, server]): (u64, [Option<Raw>; 2])| {
            Some((
                cookie,
                Connection::from_slice(&[client?, server?].concat())?,
            ))
        };
        let mut all: BTreeMap<_, _> = halves.into_iter().filter_map(join).collect_tree();
        let open = bpf::obj_get(&pins::of(&self.bpffs_dir, map::OPEN))?;
        all.extend(bpf::entries::entries::<u64, Connection>(open.as_fd())?);
        Ok(all)
    }

    /// Each socket with a backend, and the frontend that it believes it talks to.
    pub(crate) fn peers(&self) -> Result<BTreeMap<PeerKey, Peer>, MapError> {
        let connections = self.connections()?.into_iter();
        let connections = connections.filter(|(_, it)| it.rest != PARKED);
        let mut peers: BTreeMap<_, _> = connections
            .map(|(cookie, it)| it.sides(cookie))
            .collect_tree();
        self.each_socket(|key, value| {
            if key.flags == kind::PEER {
                let SocketEntry { address, port, .. } = SocketEntry::from_bytes(value);
                let backend = PeerKey {
                    cookie: key.cookie,
                    address: key.address,
                    port: key.port,
                    protocol: UDP,
                };
                peers.insert(
                    backend,
                    Peer {
                        address,
                        port,
                        flags: 0,
                    },
                );
            }
        })?;
        let recent = bpf::obj_get(&pins::of(&self.bpffs_dir, map::PEERS))?;
        peers.extend(bpf::entries::entries::<PeerKey, Peer>(recent.as_fd())?);
        Ok(peers)
    }

    /// The backend that each unconnected UDP socket keeps for each frontend.
    pub(crate) fn socket_flows(&self) -> Result<Vec<(UdpFlowKey, Backend)>, MapError> {
        let mut flows = Vec::new();
        self.each_socket(|key, value| {
            let entry = SocketEntry::from_bytes(value);
            if key.flags == kind::FLOW && entry.flags & STALE == 0 {
                flows.push((UdpFlowKey { flags: 0, ..key }, backend(&entry)));
            }
        })?;
        Ok(flows)
    }

    /// Lets these of the [`socket_flows`](Self::socket_flows) choose another backend.
    pub(crate) fn mark_stale(&self, flows: &[(UdpFlowKey, Backend)]) -> Result<(), MapError> {
        self.change(Table::Sockets, |table| {
            for (flow, gone) in flows {
                let key = UdpFlowKey {
                    flags: kind::FLOW,
                    ..*flow
                };
                if let Some(mut entry) = table.get::<SocketEntry>(&key)?
                    && backend(&entry.value) == *gone
                {
                    entry.value.flags |= STALE;
                    table.update(&key, &entry)?;
                }
            }
            Ok(())
        })
    }

    /// Notes that a connected UDP socket waits for an endpoint. The caller holds the socket open.
    pub(crate) fn park(&self, cookie: u64) -> Result<(), MapError> {
        let mut open: HashMap<MapData, u64, <Connection as Entry>::Bytes> =
            self.pinned(map::OPEN)?;
        let parked = |bytes| {
            let connection = Connection::from_bytes(bytes);
            Connection {
                rest: PARKED,
                ..connection
            }
            .to_bytes()
        };
        if let Some(connection) = found(open.get(&cookie, 0))? {
            return found(open.insert(&cookie, &parked(connection), ONLY_EXISTING)).map(drop);
        }
        let key = UdpFlowKey {
            cookie,
            flags: kind::SERVER,
            ..UdpFlowKey::default()
        };
        self.change(Table::Sockets, |table| {
            let Some(mut entry) = table.get::<Raw>(&key)? else {
                return Ok(());
            };
            let mut whole = [0; 32];
            whole[16..].copy_from_slice(&entry.value);
            entry.value.copy_from_slice(&parked(whole)[16..]);
            table.update(&key, &entry)
        })
    }
}
