//! The kernel's list of TCP connections, and how to end one: sock_diag(7) and `linux/inet_diag.h`.
//!
//! Watches nothing. Changes the sockets that it is told to end, which takes a kernel with
//! `CONFIG_INET_DIAG_DESTROY`. Who reacts next: their processes, whose calls fail with ECONNABORTED.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::{Emitable as _, Parseable as _};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, SOCK_DESTROY, SOCK_DIAG_BY_FAMILY,
};
use pintle_kube_types::external::ExternalPort;
use pintle_util::sort::CollectTree as _;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};
use rtnetlink::sys::Socket;

use crate::netlink::raw;
use crate::{netns, sys};

/// The states in which a connection has been established and the peer has not closed it.
const OPEN: StateFlags = StateFlags::ESTABLISHED
    .union(StateFlags::FIN_WAIT1)
    .union(StateFlags::FIN_WAIT2);
/// The states in which a process may wait for the peer.
const WAITING: StateFlags = OPEN.union(StateFlags::SYN_SENT);
/// A UDP socket that is not connected has the state `CLOSE`.
const LISTENING: StateFlags = StateFlags::LISTEN.union(StateFlags::CLOSE);
/// By so much the kernel's clock for connections may be behind.
const TICK: Duration = Duration::from_millis(10);

/// One socket.
#[derive(Clone, Debug)]
pub(super) struct Connected {
    family: u8,
    id: SocketId,
}

impl Connected {
    /// What a dump names in place of a socket.
    fn unspecified(family: u8) -> Self {
        // It is encoded as zeros, and so it serves IPv6 too.
        let id = SocketId::new_v4();
        Self { family, id }
    }

    fn request(self, protocol: u8, states: StateFlags) -> Vec<u8> {
        let request = InetRequest {
            family: self.family,
            protocol,
            extensions: ExtensionFlags::INFO,
            states,
            socket_id: self.id,
        };
        let mut bytes = vec![0; request.buffer_len()];
        request.emit(&mut bytes);
        bytes
    }

    /// Cookie of its socket.
    pub(super) fn cookie(&self) -> u64 {
        // The low word comes first, and each has the byte order of the supported machines.
        u64::from_le_bytes(self.id.cookie)
    }

    /// The address of its peer.
    pub(super) fn peer(&self) -> SocketAddr {
        SocketAddr::new(
            self.id.destination_address.to_canonical(),
            self.id.destination_port,
        )
    }

    fn local(&self) -> SocketAddr {
        SocketAddr::new(self.id.source_address.to_canonical(), self.id.source_port)
    }
}

/// A socket of a dump.
#[derive(Debug)]
struct Message {
    subject: Connected,
    /// For how long the other side has acknowledged nothing.
    silence: Option<Duration>,
    /// The longest round trip that TCP expects.
    round_trip: Option<Duration>,
    /// Only IPv6 sockets in the states [`LISTENING`] report it.
    is_v6_only: Option<bool>,
}

impl Message {
    fn parse(payload: &[u8]) -> io::Result<Self> {
        let InetResponse { header, nlas } =
            InetResponse::parse(payload).map_err(io::Error::other)?;
        let mut message = Self {
            subject: Connected {
                family: header.family,
                id: header.socket_id,
            },
            silence: None,
            round_trip: None,
            is_v6_only: None,
        };
        for attribute in nlas {
            match attribute {
                Nla::TcpInfo(info) => {
                    message.silence = silence(&info);
                    message.round_trip = round_trip(&info);
                }
                Nla::SkV6Only(is_v6_only) => message.is_v6_only = Some(is_v6_only),
                _ => {}
            }
        }
        Ok(message)
    }
}

/// `info` is a `struct tcp_info`, whose length depends on the kernel.
fn silence(info: &[u8]) -> Option<Duration> {
    let milliseconds = raw::u32_at(info, offset_of!(libc::tcp_info, tcpi_last_ack_recv))?;
    Some(Duration::from_millis(milliseconds.into()))
}

/// As the retransmission timeout of RFC 6298, without its backoff, which also grows for a dead peer.
fn round_trip(info: &[u8]) -> Option<Duration> {
    let smoothed = raw::u32_at(info, offset_of!(libc::tcp_info, tcpi_rtt))?;
    let variation = raw::u32_at(info, offset_of!(libc::tcp_info, tcpi_rttvar))?;
    Some(Duration::from_micros(
        u64::from(smoothed) + 4 * u64::from(variation),
    ))
}

/// The connections of one network namespace: that of the thread that opened it.
#[derive(Debug)]
pub(super) struct Connections(Socket);

impl Connections {
    pub(super) fn open() -> io::Result<Self> {
        raw::connect(NETLINK_SOCK_DIAG).map(Self)
    }

    /// Cookie of the namespace.
    pub(super) fn namespace(&self) -> io::Result<u64> {
        sys::netns::cookie(&self.0)
    }

    /// All but those of which the other side has told the end.
    pub(super) fn list(&mut self) -> io::Result<Vec<Connected>> {
        let answers = self.of_both(IPPROTO_TCP, WAITING)?;
        Ok(answers.into_iter().map(|answer| answer.subject).collect())
    }

    /// Who has acknowledged anything within that time.
    pub(super) fn heard_of(&mut self, within: Duration) -> io::Result<HashSet<IpAddr>> {
        let within = within.saturating_sub(TICK);
        let mut answers = self.of_both(IPPROTO_TCP, OPEN)?;
        answers.retain(|answer| answer.silence.is_some_and(|silence| silence < within));
        let peers = answers.iter().map(|answer| answer.subject.peer().ip());
        Ok(peers.collect())
    }

    /// For each peer, the longest round trip that a connection to it expects.
    pub(super) fn round_trips(&mut self) -> io::Result<HashMap<SocketAddr, Duration>> {
        let mut longest = HashMap::<_, Duration>::new();
        for message in self.of_both(IPPROTO_TCP, OPEN)? {
            let known = longest.entry(message.subject.peer()).or_default();
            *known = message.round_trip.unwrap_or_default().max(*known);
        }
        Ok(longest)
    }

    fn of_both(&mut self, protocol: u8, states: StateFlags) -> io::Result<Vec<Message>> {
        // Those of IPv6 sockets to IPv4 addresses are among the second.
        let mut all = self.dump(AF_INET, protocol, states.clone())?;
        all.extend(self.dump(AF_INET6, protocol, states)?);
        Ok(all)
    }

    fn dump(&mut self, family: u8, protocol: u8, states: StateFlags) -> io::Result<Vec<Message>> {
        let request = Connected::unspecified(family).request(protocol, states);
        let responses = raw::request(&self.0, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &request)?;
        responses.iter().map(|it| Message::parse(it)).collect()
    }

    /// Ends one; it may have ended already.
    pub(super) fn end(&mut self, subject: Connected) -> io::Result<()> {
        let request = subject.request(IPPROTO_TCP, StateFlags::empty());
        match raw::request(&self.0, SOCK_DESTROY, NLM_F_ACK, &request) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            _ => Ok(()),
        }
    }
}

/// The listening TCP sockets of a network namespace. Unlike /proc/net/tcp, this does not walk the host's connection table.
#[derive(Debug)]
pub struct Listeners(Connections);

impl Listeners {
    /// Keeps the namespace alive until it is dropped.
    pub fn open(netns: &File) -> io::Result<Self> {
        netns::within(netns, Connections::open)?.map(Self)
    }

    /// Fails if the kernel lacks `tcp_diag`.
    pub fn ports(&mut self) -> io::Result<BTreeSet<u16>> {
        let sockets = self.0.of_both(IPPROTO_TCP, StateFlags::LISTEN)?.into_iter();
        Ok(sockets
            .map(|socket| socket.subject.id.source_port)
            .collect_tree())
    }
}

/// The listening TCP sockets and the unconnected UDP sockets of the caller's network namespace.
pub(super) fn bound_ports() -> io::Result<BTreeSet<ExternalPort>> {
    let mut connections = Connections::open()?;
    let mut ports = BTreeSet::new();
    for (protocol, states) in [(IPPROTO_TCP, StateFlags::LISTEN), (IPPROTO_UDP, LISTENING)] {
        for socket in connections.of_both(protocol, states)? {
            let at = ExternalPort::tcp(socket.subject.local());
            ports.insert(ExternalPort { protocol, ..at });
        }
    }
    Ok(ports)
}

/// The local ports of its open TCP connections, except those on loopback.
pub(super) fn connected_ports() -> io::Result<BTreeSet<u16>> {
    let all = Connections::open()?.of_both(IPPROTO_TCP, OPEN)?.into_iter();
    let ends = all.map(|it| it.subject.local());
    Ok(ends
        .filter(|it| !it.ip().is_loopback())
        .map(|it| it.port())
        .collect_tree())
}

/// Whether the kernel ends connections for those who may ask it to.
pub fn probe() -> io::Result<()> {
    let mut connections = Connections::open()?;
    // Fails where it does not even list them.
    connections.dump(AF_INET, IPPROTO_TCP, StateFlags::empty())?;
    connections.end(Connected::unspecified(AF_INET))
}

/// Whether a socket in a network namespace listens on `[::]:port` without `IPV6_V6ONLY`, which /proc does not show.
pub fn has_dual_stack_listener(netns: &File, protocol: u8, port: u16) -> io::Result<bool> {
    let mut connections = netns::within(netns, Connections::open)??;
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    let sockets = connections.dump(AF_INET6, protocol, LISTENING)?;
    let listener = sockets
        .iter()
        .find(|socket| socket.subject.local() == wildcard);
    let is_v6_only = listener.ok_or(io::ErrorKind::NotFound)?.is_v6_only;
    Ok(!is_v6_only.ok_or(io::ErrorKind::Unsupported)?)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn the_kernels_answers_are_read() {
        let answer = |family: u8, to: &[u8]| {
            let mut bytes = vec![family, 1, 0, 0, 0x9c, 0x40, 0, 80];
            bytes.resize(24, 7);
            bytes.extend(to);
            bytes.resize(44, 0);
            bytes.extend([5_u32, 1].map(u32::to_ne_bytes).concat());
            bytes.resize(72, 0);
            Message::parse(&bytes)
        };
        let one = answer(AF_INET, &[10, 1, 2, 3]).unwrap().subject;
        assert_eq!(one.peer(), "10.1.2.3:80".parse().unwrap());
        assert_eq!(one.cookie(), 0x1_0000_0005);
        let mapped = Ipv4Addr::new(10, 1, 2, 3).to_ipv6_mapped().octets();
        let one = answer(AF_INET6, &mapped).unwrap().subject;
        assert_eq!(one.peer(), "10.1.2.3:80".parse().unwrap());
        let other: Ipv6Addr = "2001:db8::1".parse().unwrap();
        let one = answer(AF_INET6, &other.octets()).unwrap().subject;
        assert_eq!(one.peer(), "[2001:db8::1]:80".parse().unwrap());
        let mut info = [0; 60];
        info[56..].copy_from_slice(&1_500_u32.to_ne_bytes());
        assert_eq!(silence(&info), Some(Duration::from_millis(1_500)));
        assert_eq!(silence(&info[..40]), None);
        let short = Message::parse(&[AF_INET; 50]);
        assert!(short.is_err());
    }

    #[test]
    fn a_connection_on_loopback_is_listed_with_its_cookie_and_round_trip() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(server).unwrap();
        let mut connections = Connections::open().unwrap();
        let all = connections.list().unwrap();
        let found = all
            .iter()
            .find(|connection| connection.peer() == server)
            .unwrap();
        assert_eq!(
            found.cookie(),
            rustix::net::sockopt::socket_cookie(&client).unwrap()
        );
        assert!(!connections.round_trips().unwrap()[&server].is_zero());
        assert!(
            Listeners(connections)
                .ports()
                .unwrap()
                .contains(&server.port())
        );
    }
}
