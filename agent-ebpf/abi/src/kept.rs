//! What the [tables](crate::table) keep of sockets, NetworkPolicy flows, session affinity and IPv6 clients.
//!
//! Each of these is also written to an LRU map, which alone has the entries that a table does not take.

use crate::{Address6, Entry};

/// What an entry of `Table::Sockets` is. Its key is a `UdpFlowKey` with one of these as `flags`.
pub mod kind {
    /// Without an address: the start of the socket's list of [`FLOW`]s, as a `SocketEntry`.
    pub const HEAD: u16 = 1;
    /// A frontend that an unconnected socket sends to → its backend, as a `SocketEntry`.
    pub const FLOW: u16 = 2;
    /// That backend → the frontend, as a `SocketEntry`.
    pub const PEER: u16 = 3;
    /// Without an address: the first half of a `Connection` that did not fit into `OPEN`.
    pub const CLIENT: u16 = 4;
    /// Its second half.
    pub const SERVER: u16 = 5;
}

/// The length of a socket's list. Further frontends are only in the LRU maps.
pub const MAX_SOCKET_FLOWS: u16 = 1_024;
/// Flag of a [`SocketEntry`]: its backend is gone. The agent cannot take it out of the list.
pub const STALE: u16 = 1;
/// `Connection::rest` of a UDP socket that the agent has connected to [`DISCARD_PORT`], for lack of an endpoint.
pub const PARKED: u16 = 1;
/// On the socket's own loopback device it leads nowhere.
pub const DISCARD_PORT: u16 = 9;

entry! {
    /// An address and port, and the next frontend in a socket's list.
    SocketEntry, 16 {
        /// The backend of a [`kind::FLOW`], or the frontend of a [`kind::PEER`].
        address: u32,
        /// Its port.
        port: u16,
        /// [`STALE`].
        flags: u16,
        /// The next frontend.
        next_address: u32,
        /// Its port; 0 at the end of the list.
        next_port: u16,
        /// Of a [`kind::HEAD`]: the length of the list.
        count: u16,
    }
}

entry! {
    /// An established flow of an isolated pod. The alias of an IPv6 peer may be evicted, so the key has a hash in its
    /// place, which identifies the address together with these words.
    PolicyFlow, 16 {
        /// The first word of an IPv6 peer's address, or 0.
        a: u32,
        /// The second.
        b: u32,
        /// The third.
        c: u32,
        /// As `Verdict::opener`.
        state: u32,
    }
}

entry! {
    /// An `Affinity` in 16 bytes.
    KeptAffinity, 16 {
        /// `Affinity::seen`.
        seen: u64,
        /// Address of the backend.
        address: u32,
        /// Its port.
        port: u16,
        /// The slot in which to look for it first.
        slot: u16,
    }
}

entry! {
    /// The alias of an IPv6 client, by its address.
    KeptAlias, 16 {
        /// The alias.
        alias: u32,
        /// When a connection with it was last established, in seconds of the monotonic clock.
        used: u32,
        /// Reserved.
        rest: u64,
    }
}

/// The key under which `Table::Clients` has the address of an alias.
#[inline]
pub const fn alias_key(alias: u32) -> Address6 {
    Address6 {
        a: alias,
        b: 0,
        c: 0,
        d: 0,
    }
}

/// Whether an address could be taken for an [`alias_key`]. No host has one like that.
#[inline]
pub const fn is_alias_key(address: &Address6) -> bool {
    address.b | address.c | address.d == 0
}
