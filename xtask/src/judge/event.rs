//! What programs observe during a step, without the numbers that differ between runs. Pure.

use std::fmt;
use std::io;
use std::net::SocketAddr;

use super::history::{End, Host, Port, Target};

/// The peer's address, as a socket reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    /// The client's own address and port.
    Client,
    /// An address of this host, with any other port.
    Host(Host),
    Target(Target),
    Unknown(SocketAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Bind,
    Connect,
    Send,
    Receive,
    Shutdown,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Errno(pub(super) i32);

impl From<io::Error> for Errno {
    fn from(error: io::Error) -> Self {
        Self(error.raw_os_error().unwrap_or(0))
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        nix::errno::Errno::from_raw(self.0).fmt(f)
    }
}

/// A `u8` is the number of the client's socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// `connect` has succeeded, and `getpeername` returns this.
    Connected(u8, Peer),
    /// A server has received a connection or a datagram.
    Request {
        at: Host,
        port: Port,
        from: Peer,
        bytes: usize,
    },
    /// A client has received a datagram.
    Datagram {
        socket: u8,
        from: Peer,
        bytes: usize,
    },
    /// This end of a connection has read so many bytes.
    Read(u8, End, usize),
    Eof(u8, End),
    Failed(u8, End, Call, Errno),
    /// This host has received data that was damaged or sent by another history.
    Foreign(Host),
    /// This host has seen a client with a privileged port come from an unprivileged one.
    Unprivileged(Host),
    /// This host has accepted a connection that no client of the history has open.
    Unsolicited(Host),
    /// This host has served clients of a burst.
    Served(Host),
    /// Clients of a burst got this error.
    Refused(Errno),
    /// A SYN, or a client of a burst, got no answer.
    NoAnswer,
}

/// The sorted events of a step on the reference, and on Pintle.
pub(super) type Outcomes = [Vec<Event>; 2];
