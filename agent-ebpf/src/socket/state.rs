//! What belongs to a socket, from its first use of a Service until it is released.
//!
//! A connected socket has one [`Connection`]: in OPEN or, once that is full, in [`Table::Sockets`]. An unconnected one
//! has a list in that table, with the backend of each frontend that it sends to. The kernel locks a socket around its
//! hooks, so no two CPUs change one list.
//!
//! The LRU maps PEERS, UDP_FLOWS and CONNECTED have copies of the state of UDP sockets. They alone have the frontends
//! beyond [`MAX_SOCKET_FLOWS`], and the connection of a socket whose [`origin`] is unknown. A release removes the
//! copies too, so that closed sockets evict nothing there.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use pintle_ebpf_abi::kept::kind::{CLIENT, FLOW, HEAD, PEER, SERVER};
use pintle_ebpf_abi::kept::{DISCARD_PORT, MAX_SOCKET_FLOWS, PARKED, STALE, SocketEntry};
use pintle_ebpf_abi::table::{NEVER, Table, Tracked};
use pintle_ebpf_abi::{Backend, Connection, Peer, PeerKey, UdpFlowKey};

use super::origin;
use crate::ip::{IPPROTO_TCP, IPPROTO_UDP};
use crate::maps;
use crate::table::{self, Share};

/// Half of a [`Connection`].
type Half = [u64; 2];

/// An address and a port as one argument of a global function; 0 is none.
#[inline(always)]
pub(super) fn pack(address: u32, port: u16) -> u64 {
    u64::from(address) << 16 | u64::from(port)
}

#[inline(always)]
pub(super) fn unpack(packed: u64) -> Backend {
    Backend {
        address: (packed >> 16) as u32,
        port: packed as u16,
        flags: 0,
    }
}

#[inline(always)]
fn key(cookie: u64, packed: u64, kind: u16) -> UdpFlowKey {
    let Backend { address, port, .. } = unpack(packed);
    UdpFlowKey {
        cookie,
        address,
        port,
        flags: kind,
    }
}

#[inline(always)]
fn peer_key(cookie: u64, backend: u64) -> PeerKey {
    let Backend { address, port, .. } = unpack(backend);
    PeerKey {
        cookie,
        address,
        port,
        protocol: IPPROTO_UDP.into(),
    }
}

#[inline(always)]
fn get<'a, V>(cookie: u64, packed: u64, kind: u16) -> Option<&'a mut Tracked<V>> {
    table::get(Table::Sockets, &key(cookie, packed, kind))
}

#[inline(always)]
fn insert<V>(key: &UdpFlowKey, value: V, owner: u32) -> bool {
    let entry = Tracked {
        value,
        expires: NEVER,
        owner,
    };
    table::insert(Table::Sockets, key, &entry)
}

#[inline(always)]
fn entry(packed: u64, next: u64) -> SocketEntry {
    let (own, next) = (unpack(packed), unpack(next));
    SocketEntry {
        address: own.address,
        port: own.port,
        flags: 0,
        next_address: next.address,
        next_port: next.port,
        count: 0,
    }
}

/// Whether the pod with this address, or the node, may add to the table.
#[inline(always)]
pub(super) fn has_room(pod: u32) -> bool {
    table::has_room(Table::Sockets, maps::owner_of_pod(pod), Share::Most)
}

/// Tracks the connection of a socket, in place of its earlier one. False: there is no room.
#[inline(always)]
pub(super) fn open(cookie: u64, connection: &Connection, pod: u32) -> bool {
    if !maps::open(cookie, connection) && open_in_table(cookie, connection, pod) == 0 {
        return false;
    }
    maps::count_load(connection, 1);
    if connection.protocol == u16::from(IPPROTO_UDP) {
        open_evictable(cookie, connection);
    }
    true
}

/// Tracks a connection in LRU maps only.
#[inline(always)]
pub(super) fn open_evictable(cookie: u64, connection: &Connection) {
    if connection.protocol != u16::from(IPPROTO_UDP) {
        return origin::track(cookie, connection);
    }
    let asked = pack(connection.asked_address, connection.asked_port);
    maps::remember_connected(&key(cookie, asked, 0), &connection.backend());
    let (backend, frontend) = connection.sides(cookie);
    maps::remember_peer(&backend, &frontend);
}

/// 1 if [`release`] is known to run for this socket.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn will_be_released(cookie: u64) -> u32 {
    u32::from(
        origin::is_of_process(cookie)
            || maps::connection(cookie).is_some()
            || get::<Half>(cookie, 0, SERVER).is_some(),
    )
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn open_in_table(cookie: u64, connection: *const Connection, pod: u32) -> u32 {
    if connection.is_null() {
        return 0;
    }
    // SAFETY: the only caller passes a reference, to 32 bytes without padding that are aligned to 8.
    let [client, server] = unsafe { connection.cast::<[Half; 2]>().read() };
    let owner = maps::owner_of_pod(pod);
    // A socket that reconnects needs no more room.
    let is_known = close_in_table(cookie) != 0;
    if !is_known && !has_room(pod) || !insert(&key(cookie, 0, CLIENT), client, owner) {
        return 0;
    }
    if insert(&key(cookie, 0, SERVER), server, owner) {
        return 1;
    }
    table::remove(Table::Sockets, &key(cookie, 0, CLIENT), owner);
    0
}

/// Calls `take` with the connection of a socket from the table, and its owner.
#[inline(always)]
fn with_overflow(cookie: u64, take: impl FnOnce(&Connection, u32)) {
    if let Some(server) = get::<Half>(cookie, 0, SERVER)
        && let Some(client) = get::<Half>(cookie, 0, CLIENT)
    {
        // SAFETY: the sizes are equal, and all fields are integers.
        let connection =
            unsafe { core::mem::transmute::<[Half; 2], Connection>([client.value, server.value]) };
        take(&connection, server.owner);
    }
}

/// 1 if the socket had a connection in the table.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn close_in_table(cookie: u64) -> u32 {
    let mut found = 0;
    with_overflow(cookie, |connection, owner| {
        table::remove(Table::Sockets, &key(cookie, 0, SERVER), owner);
        table::remove(Table::Sockets, &key(cookie, 0, CLIENT), owner);
        maps::count_load(connection, -1);
        found = 1;
    });
    found
}

/// Calls `take` with the connection of a socket, if it has one.
#[inline(always)]
fn with_connection(cookie: u64, mut take: impl FnMut(&Connection)) {
    match maps::connection(cookie).or_else(|| origin::connection(cookie)) {
        Some(connection) => take(connection),
        None => with_overflow(cookie, |connection, _| take(connection)),
    }
}

/// The backend that an unconnected socket keeps for a frontend, or 0.
#[inline(always)]
pub(super) fn backend(cookie: u64, frontend: u64, pod: u32) -> u64 {
    if let Some(flow) = get::<SocketEntry>(cookie, frontend, FLOW)
        && flow.value.flags & STALE == 0
    {
        return pack(flow.value.address, flow.value.port);
    }
    let Some(backend) = maps::udp_flow(&key(cookie, frontend, 0)) else {
        return 0;
    };
    let backend = pack(backend.address, backend.port);
    keep_flow(cookie, frontend, backend, pod);
    backend
}

/// Whether a socket may send to a frontend that it has no backend for.
#[inline(always)]
pub(super) fn may_send(cookie: u64, frontend: u64, pod: u32) -> bool {
    get::<SocketEntry>(cookie, frontend, FLOW).is_some() || has_room(pod)
}

/// Tracks the backend that was chosen for it.
#[inline(always)]
pub(super) fn set_backend(cookie: u64, frontend: u64, backend: u64, pod: u32) {
    maps::remember_udp_flow(&key(cookie, frontend, 0), &unpack(backend));
    keep_flow(cookie, frontend, backend, pod);
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn keep_flow(cookie: u64, frontend: u64, backend: u64, pod: u32) -> u32 {
    let owner = if let Some(flow) = get::<SocketEntry>(cookie, frontend, FLOW) {
        let SocketEntry {
            address,
            port,
            next_address,
            next_port,
            ..
        } = flow.value;
        table::remove(
            Table::Sockets,
            &key(cookie, pack(address, port), PEER),
            flow.owner,
        );
        flow.value = entry(backend, pack(next_address, next_port));
        flow.owner
    } else {
        if get::<SocketEntry>(cookie, 0, HEAD).is_none() {
            insert(&key(cookie, 0, HEAD), entry(0, 0), maps::owner_of_pod(pod));
        }
        let Some(head) = get::<SocketEntry>(cookie, 0, HEAD) else {
            return 0;
        };
        let flow = entry(backend, pack(head.value.next_address, head.value.next_port));
        let count = head.value.count;
        if count >= MAX_SOCKET_FLOWS || !insert(&key(cookie, frontend, FLOW), flow, head.owner) {
            return 0;
        }
        head.value = SocketEntry {
            count: count + 1,
            ..entry(0, frontend)
        };
        head.owner
    };
    u32::from(insert(
        &key(cookie, backend, PEER),
        entry(frontend, 0),
        owner,
    ))
}

/// Makes the replies of a backend appear to come from this frontend. Two frontends may have the same backend.
#[inline(always)]
pub(super) fn set_frontend(cookie: u64, backend: u64, frontend: u64) {
    let Backend { address, port, .. } = unpack(frontend);
    let peer = Peer {
        address,
        port,
        flags: 0,
    };
    if maps::remember_peer(&peer_key(cookie, backend), &peer)
        && let Some(kept) = get::<SocketEntry>(cookie, backend, PEER)
    {
        kept.value = entry(frontend, 0);
    }
}

/// Lets the replies of a backend show its own address, after the socket has sent to that.
#[inline(always)]
pub(super) fn show_backend(cookie: u64, backend: u64) {
    if get::<SocketEntry>(cookie, backend, PEER).is_some() {
        set_frontend(cookie, backend, backend);
    }
}

/// The frontend that a socket believes it talks to when its peer is this backend, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn frontend_of(cookie: u64, backend: u64, protocol: u32) -> u64 {
    let recent = PeerKey {
        protocol: protocol as u16,
        ..peer_key(cookie, backend)
    };
    if let Some(peer) = maps::peer(&recent) {
        return pack(peer.address, peer.port);
    }
    let mut frontend = 0;
    with_connection(cookie, |it| {
        let is_parked = it.rest == PARKED && recent.port == DISCARD_PORT.to_be();
        if is_parked || pack(it.address, it.port) == backend {
            frontend = pack(it.asked_address, it.asked_port);
        }
    });
    if frontend != 0 || protocol == u32::from(IPPROTO_TCP) {
        return frontend;
    }
    get::<SocketEntry>(cookie, backend, PEER).map_or(0, |it| pack(it.value.address, it.value.port))
}

/// Removes the connection of a socket that connects again without translation. Its peer may once have been its backend.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn disconnect(cookie: u64, peer: u64) -> u32 {
    close(cookie, |_| {});
    maps::forget_peer(&peer_key(cookie, peer));
    show_backend(cookie, peer);
    0
}

/// Removes the connection of a socket, and calls `ended` with it.
#[inline(always)]
fn close(cookie: u64, ended: impl Fn(&Connection)) {
    let end = |connection: &Connection| {
        ended(connection);
        if connection.protocol == u16::from(IPPROTO_UDP) {
            let asked = pack(connection.asked_address, connection.asked_port);
            maps::forget_connected(&key(cookie, asked, 0));
            maps::forget_peer(&connection.sides(cookie).0);
        }
    };
    if let Some(connection) = maps::connection(cookie) {
        end(connection);
        maps::close(cookie);
    }
    // One that has reconnected may be in both.
    with_overflow(cookie, |connection, _| {
        end(connection);
        close_in_table(cookie);
    });
}

/// Removes all that belongs to a socket. `ended` is called with its connection.
#[inline(always)]
pub(super) fn release(cookie: u64, protocol: u32, ended: impl Fn(&Connection)) {
    close(cookie, ended);
    if protocol == u32::from(IPPROTO_TCP) {
        return;
    }
    let Some(head) = get::<SocketEntry>(cookie, 0, HEAD) else {
        return;
    };
    let mut next = pack(head.value.next_address, head.value.next_port);
    table::remove(Table::Sockets, &key(cookie, 0, HEAD), head.owner);
    for _ in 0..MAX_SOCKET_FLOWS {
        next = release_flow(cookie, next);
        if next == 0 {
            return;
        }
    }
}

/// Removes one frontend of a socket's list, and returns the next.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn release_flow(cookie: u64, frontend: u64) -> u64 {
    let Some(flow) = get::<SocketEntry>(cookie, frontend, FLOW) else {
        return 0;
    };
    let Tracked { value, owner, .. } = *flow;
    let backend = pack(value.address, value.port);
    table::remove(Table::Sockets, &key(cookie, frontend, FLOW), owner);
    table::remove(Table::Sockets, &key(cookie, backend, PEER), owner);
    maps::forget_udp_flow(&key(cookie, frontend, 0));
    maps::forget_peer(&peer_key(cookie, backend));
    pack(value.next_address, value.next_port)
}
