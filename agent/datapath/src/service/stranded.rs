//! UDP sockets that are connected to a backend their Service does not have any more.
//!
//! Watches nothing: the synchroniser names them. Such a socket was translated once, when it connected,
//! and no program sees what it sends. Behind kube-proxy its next datagram would go to another endpoint.
//! Here the socket is connected to the Service's address again, by way of a duplicate of its process's
//! descriptor (`pidfd_getfd`, Linux 5.6); the process notices nothing. While there is no endpoint the
//! socket is connected to where nobody listens, so what it sends is refused, until there is one again.
//! A socket that connected before its peer had a frontend was never translated, and is connected again likewise.
//! Who reacts next: the programs, which choose a backend at that connect.

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::{fs, io};

use pintle_ebpf_abi::kept::DISCARD_PORT;
use pintle_ebpf_abi::{Backend, UdpFlowKey, is_alias};
use pintle_util::error;
use pintle_util::procfs::{self, Protocol};
use rustix::net::connect_unspec;
use rustix::net::sockopt::socket_cookie;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::aliases::AliasBook;
use super::datapath::DataPath;
use super::error::DataPathError;
use crate::sys;

/// Where a socket is connected to while its Service, which is at that address, has no endpoint.
pub(super) fn nowhere(service: u32, aliases: &AliasBook) -> Backend {
    let loopback = if is_alias(service) {
        Ipv6Addr::LOCALHOST.into()
    } else {
        Ipv4Addr::LOCALHOST.into()
    };
    Backend {
        address: aliases.wire(loopback),
        port: DISCARD_PORT.to_be(),
        flags: 0,
    }
}

/// Whether a socket waits there.
pub(super) fn is_nowhere(backend: Backend, aliases: &AliasBook) -> bool {
    backend.port == DISCARD_PORT.to_be() && aliases.address(backend.address).is_loopback()
}

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stranded {
    /// The socket, and what it believes it talks to.
    pub(super) flow: UdpFlowKey,
    /// What it is connected to.
    pub(super) backend: Backend,
    /// Whether there is something else to connect it to.
    pub(super) has_endpoints: bool,
}

/// The sockets to look for.
#[derive(Debug, Default)]
pub(super) struct Reconnects {
    pub(super) sockets: Vec<Stranded>,
    /// Also those that are connected to one of these without translation.
    pub(super) frontends: Vec<SocketAddr>,
}

impl Reconnects {
    pub(super) fn is_empty(&self) -> bool {
        self.sockets.is_empty() && self.frontends.is_empty()
    }
}

/// Reconnects them. It looks through the processes of the machine.
pub(super) fn reconnect(data_path: &DataPath, reconnects: &Reconnects) {
    if !reconnects.sockets.is_empty() {
        reconnect_stranded(data_path, &reconnects.sockets);
    }
    if !reconnects.frontends.is_empty()
        && let Err(error) = reconnect_early(data_path, &reconnects.frontends)
    {
        let error = error::chain(&error);
        tracing::warn!(
            error,
            "failed to look for UDP sockets that are older than their Service"
        );
    }
}

fn reconnect_early(data_path: &DataPath, frontends: &[SocketAddr]) -> Result<(), DataPathError> {
    let sockets = find(&frontends.iter().map(|at| (*at, *at)).collect());
    if sockets.is_empty() {
        return Ok(());
    }
    let namespaces = data_path.namespaces()?;
    // A backend on the host can have the address and port of a frontend.
    let translated = data_path.connections()?.into_iter();
    let translated: HashSet<u64> = translated.map(|(cookie, _)| cookie).collect();
    for (socket, frontend) in sockets {
        let is_ours = sys::netns::cookie(&socket).is_ok_and(|own| namespaces.contains(&own));
        let is_early = socket_cookie(&socket).is_ok_and(|own| !translated.contains(&own));
        if is_ours
            && is_early
            && let Err(error) = connect_again(&socket, frontend)
        {
            tracing::debug!(%frontend, %error, "failed to reconnect a UDP socket to a new frontend");
        }
    }
    Ok(())
}

fn connect_again(socket: &UdpSocket, frontend: SocketAddr) -> io::Result<()> {
    match socket.connect(frontend) {
        // No route leads from a loopback address to a pod, and only a disconnect frees the source address.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            connect_unspec(socket)?;
            socket.connect(frontend)
        }
        connected => connected,
    }
}

/// Also forgets those that are closed, or connected to something else by now.
fn reconnect_stranded(data_path: &DataPath, stranded: &[Stranded]) {
    let aliases = data_path.aliases();
    let peers = stranded.iter().map(|one| {
        let at = address(&aliases, one.backend.address, one.backend.port);
        (at, one.backend)
    });
    let peers = peers.collect();
    // A socket is in here once for each Service it was ever connected to.
    let mut named: HashMap<(u64, Backend), Vec<&Stranded>> = HashMap::new();
    for one in stranded {
        let same = named.entry((one.flow.cookie, one.backend));
        same.or_default().push(one);
    }
    for (socket, backend) in find(&peers) {
        // Others are connected to the same address, but not by way of a Service.
        let cookie = socket_cookie(&socket).unwrap_or_default();
        let Some(same) = named.get_mut(&(cookie, backend)) else {
            continue;
        };
        let Some(current) = same
            .iter()
            .position(|one| one.is_current(&socket, &aliases))
        else {
            continue;
        };
        let one = same.swap_remove(current);
        if let Err(error) = one.connect(data_path, &socket) {
            let error = error::chain(&error);
            tracing::warn!(service = %one.service(&aliases), error, "failed to reconnect a UDP socket; it keeps sending to a removed endpoint");
        }
    }
    for closed in named.into_values().flatten() {
        if let Err(error) = data_path.forget_closed(&closed.flow, closed.backend) {
            tracing::debug!(%error, "failed to remove a closed socket from the BPF map");
        }
    }
}

/// Why a socket stays where it is.
#[derive(Debug, thiserror::Error)]
enum ReconnectError {
    #[error(transparent)]
    Map(#[from] DataPathError),
    #[error("failed to reconnect the socket to {to}")]
    Connect { to: SocketAddr, source: io::Error },
}

impl Stranded {
    fn service(&self, aliases: &AliasBook) -> SocketAddr {
        address(aliases, self.flow.address, self.flow.port)
    }

    /// Whether the socket's last connection was to this Service, and not to another one with the same
    /// endpoint.
    fn is_current(&self, socket: &UdpSocket, aliases: &AliasBook) -> bool {
        let Ok(peer) = socket.peer_addr() else {
            return false;
        };
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        // The endpoint itself shows where the programs have forgotten which Service it was.
        let endpoint = address(aliases, self.backend.address, self.backend.port);
        [self.service(aliases), endpoint].contains(&peer)
    }

    fn connect(&self, data_path: &DataPath, socket: &UdpSocket) -> Result<(), ReconnectError> {
        let aliases = data_path.aliases();
        // If the last endpoint has gone since, the programs park the socket or refuse.
        if self.has_endpoints && socket.connect(self.service(&aliases)).is_ok() {
            return Ok(());
        }
        let nowhere = nowhere(self.flow.address, &aliases);
        let to = address(&aliases, nowhere.address, nowhere.port);
        data_path.set_connected(&self.flow, nowhere)?;
        let connected = socket.connect(to);
        connected.map_err(|source| ReconnectError::Connect { to, source })
    }
}

fn address(aliases: &AliasBook, address: u32, port: u16) -> SocketAddr {
    SocketAddr::new(aliases.address(address), u16::from_be(port))
}

/// One of the machine.
pub(super) struct Process {
    pid: Pid,
    /// Its directory in `/proc`.
    pub(super) path: PathBuf,
    /// What its network namespace is called there.
    pub(super) namespace: PathBuf,
}

/// The processes of the machine; one that ends meanwhile has no sockets.
pub(super) fn processes() -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let path = entry.path();
        let namespace = fs::read_link(path.join("ns/net")).ok()?;
        Some(Process {
            pid,
            path,
            namespace,
        })
    })
}

/// What sockets are connected to, by the address that the kernel shows.
type Peers<T> = HashMap<SocketAddr, T>;

/// The machine's UDP sockets that are connected to one of `peers`, with which one.
fn find<T: Copy>(peers: &Peers<T>) -> Vec<(UdpSocket, T)> {
    let mut namespaces: HashMap<PathBuf, HashMap<u64, T>> = HashMap::new();
    let mut found = Vec::new();
    for process in processes() {
        let Process {
            pid,
            path,
            namespace,
        } = process;
        let sockets = namespaces
            .entry(namespace)
            .or_insert_with(|| connected_to(&path, peers));
        if sockets.is_empty() {
            continue;
        }
        let descriptors = fs::read_dir(path.join("fd"));
        for descriptor in descriptors.into_iter().flatten().flatten() {
            let target = fs::read_link(descriptor.path()).ok();
            let inode = target.as_deref().and_then(socket_inode);
            let Some((inode, peer)) = inode.and_then(|inode| sockets.get_key_value(&inode)) else {
                continue;
            };
            let (inode, peer) = (*inode, *peer);
            let number = descriptor.file_name();
            let number = number.to_str().and_then(|number| number.parse().ok());
            match number.map(|number| duplicate(pid, number)) {
                Some(Ok(socket)) => {
                    // Other processes may share it.
                    sockets.remove(&inode);
                    found.push((socket, peer));
                }
                Some(Err(error)) => {
                    tracing::debug!(?pid, %error, "failed to access a process's socket");
                }
                None => {}
            }
        }
    }
    found
}

fn duplicate(pid: Pid, descriptor: i32) -> io::Result<UdpSocket> {
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let socket = pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty())?;
    Ok(UdpSocket::from(socket))
}

/// The number in `socket:[123]`.
fn socket_inode(target: &Path) -> Option<u64> {
    let number = target.to_str()?.strip_prefix("socket:[")?;
    number.strip_suffix(']')?.parse().ok()
}

/// By inode, the sockets in the network namespace of a process that are connected to one of `peers`.
fn connected_to<T: Copy>(process: &Path, peers: &Peers<T>) -> HashMap<u64, T> {
    let sockets = procfs::sockets(process, Protocol::Udp).unwrap_or_default();
    let connected = sockets.iter().filter_map(|socket| {
        // An IPv6 socket has an IPv4 peer as a mapped address.
        let peer = SocketAddr::new(socket.remote.ip().to_canonical(), socket.remote.port());
        Some((socket.inode, *peers.get(&peer)?))
    });
    connected.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_found_by_its_peer_also_if_that_is_a_mapped_address() {
        let process = tempfile::tempdir().unwrap();
        fs::create_dir(process.path().join("net")).unwrap();
        for (table, prefix, inode) in [("udp", "", 1), ("udp6", "0000000000000000FFFF0000", 2)] {
            let text = format!(
                "heading\n315: {prefix}0708090A:A740 {prefix}0302010A:0035 01 00000000:00000000 00:00000000 00000000 0 0 {inode} 2 0 0"
            );
            fs::write(process.path().join("net").join(table), text).unwrap();
        }
        let peers = Peers::from_iter([("10.1.2.3:53".parse().unwrap(), 'a')]);
        assert_eq!(
            connected_to(process.path(), &peers),
            HashMap::from([(1, 'a'), (2, 'a')])
        );
        assert_eq!(socket_inode(Path::new("socket:[56742]")), Some(56_742));
        assert_eq!(socket_inode(Path::new("/dev/null")), None);
    }
}
