//! The kernel's list of TCP connections, and how to end one: sock_diag(7) and `linux/inet_diag.h`.
//!
//! Watches nothing. Changes the sockets that it is told to end, which takes a kernel with
//! `CONFIG_INET_DIAG_DESTROY`. Who reacts next: their processes, whose calls fail with ECONNABORTED.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use libc::NETLINK_SOCK_DIAG;
use pintle_kube_types::external::ExternalPort;
use pintle_util::sort::CollectTree as _;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};
use rtnetlink::sys::Socket;

use crate::netlink::raw;
use crate::{netns, sys};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// A bit for each state in which a process may wait for the other side: `SYN_SENT`, `ESTABLISHED`, and
/// `FIN_WAIT1` and `FIN_WAIT2`, when it has finished itself (`net/tcp_states.h`).
const WAITING: u32 = 0b11_0110;
/// The same without `SYN_SENT`, in which nothing has come yet.
const OPEN: u32 = 0b11_0010;
/// Attribute of an answer, `struct tcp_info` (`INET_DIAG_INFO`), and the bit that asks for it.
const INFO: u16 = 2;
const WITH_INFO: u8 = 1 << (INFO - 1);
const TCP_LISTEN: u32 = 1 << 10;
/// `TCP_LISTEN`, and `TCP_CLOSE` for a UDP socket that is not connected.
const LISTENING: u32 = TCP_LISTEN | (1 << 7);
/// `INET_DIAG_SKV6ONLY`, which IPv6 sockets have in those states.
const V6_ONLY: u16 = 11;
/// Bytes of an answer between the [`Id`] and the attributes.
const REST: usize = 20;
/// By so much the kernel's clock for connections may be behind.
const TICK: Duration = Duration::from_millis(10);

/// Ports, addresses, interface and cookie: `struct inet_diag_sockid`.
type Id = [u8; 48];
/// Of nobody in particular.
const NOBODY: Id = [0; 48];

/// One connection.
#[derive(Clone, Debug)]
pub(super) struct Connected {
    family: u8,
    id: Id,
}

impl Connected {
    fn bytes<const N: usize>(&self, from: usize) -> [u8; N] {
        std::array::from_fn(|at| self.id[from + at])
    }

    /// `struct inet_diag_req_v2`.
    fn request(self, states: u32) -> Vec<u8> {
        let head = [self.family, TCP, WITH_INFO, 0];
        [&head[..], &states.to_ne_bytes(), &self.id].concat()
    }

    /// Cookie of its socket.
    pub(super) fn cookie(&self) -> u64 {
        let [low, high] = [40, 44].map(|at| u64::from(u32::from_ne_bytes(self.bytes(at))));
        low | (high << 32)
    }

    /// Whom it is to.
    pub(super) fn peer(&self) -> SocketAddr {
        self.end(20, 2)
    }

    fn local(&self) -> SocketAddr {
        self.end(4, 0)
    }

    /// The end whose address and port are at these offsets.
    fn end(&self, address: usize, port: usize) -> SocketAddr {
        let address: IpAddr = if self.family == IPV4 {
            Ipv4Addr::from(self.bytes::<4>(address)).into()
        } else {
            Ipv6Addr::from(self.bytes::<16>(address)).to_canonical()
        };
        SocketAddr::new(address, u16::from_be_bytes(self.bytes(port)))
    }
}

/// `struct inet_diag_msg`.
#[derive(Debug)]
struct Message {
    subject: Connected,
    /// For how long the other side has acknowledged nothing.
    silence: Option<Duration>,
    /// The longest round trip that TCP expects.
    round_trip: Option<Duration>,
}

impl Message {
    fn parse(payload: &[u8]) -> io::Result<Self> {
        let read = || {
            let ([family, _state, _timer, _retransmits], rest) = payload.split_first_chunk()?;
            let (id, rest) = rest.split_first_chunk()?;
            let subject = Connected {
                family: *family,
                id: *id,
            };
            let attributes = rest.get(REST..);
            Some(Self {
                subject,
                silence: attributes.and_then(silence),
                round_trip: attributes.and_then(round_trip),
            })
        };
        Ok(read().ok_or(io::ErrorKind::InvalidData)?)
    }
}

/// What the attributes of an answer say of that.
fn silence(attributes: &[u8]) -> Option<Duration> {
    let info = raw::attribute(attributes, 0, INFO)?;
    let milliseconds = raw::u32_at(info, offset_of!(libc::tcp_info, tcpi_last_ack_recv))?;
    Some(Duration::from_millis(milliseconds.into()))
}

/// As the retransmission timeout of RFC 6298, without its backoff, which also grows for a dead peer.
fn round_trip(attributes: &[u8]) -> Option<Duration> {
    let info = raw::attribute(attributes, 0, INFO)?;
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
        let answers = self.of_both(WAITING)?;
        Ok(answers.into_iter().map(|answer| answer.subject).collect())
    }

    /// Who has acknowledged anything within that time.
    pub(super) fn heard_of(&mut self, within: Duration) -> io::Result<HashSet<IpAddr>> {
        let within = within.saturating_sub(TICK);
        let mut answers = self.of_both(OPEN)?;
        answers.retain(|answer| answer.silence.is_some_and(|silence| silence < within));
        let peers = answers.iter().map(|answer| answer.subject.peer().ip());
        Ok(peers.collect())
    }

    /// For each peer, the longest round trip that a connection to it expects.
    pub(super) fn round_trips(&mut self) -> io::Result<HashMap<SocketAddr, Duration>> {
        let mut longest = HashMap::<_, Duration>::new();
        for message in self.of_both(OPEN)? {
            let known = longest.entry(message.subject.peer()).or_default();
            *known = message.round_trip.unwrap_or_default().max(*known);
        }
        Ok(longest)
    }

    fn of_both(&mut self, states: u32) -> io::Result<Vec<Message>> {
        // Those of IPv6 sockets to IPv4 addresses are among the second.
        let mut all = self.in_states(IPV4, states)?;
        all.extend(self.in_states(IPV6, states)?);
        Ok(all)
    }

    fn in_states(&mut self, family: u8, states: u32) -> io::Result<Vec<Message>> {
        let request = Connected { family, id: NOBODY }.request(states);
        let responses = raw::request(&self.0, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &request)?;
        responses.iter().map(|it| Message::parse(it)).collect()
    }

    /// Ends one; it may have ended already.
    pub(super) fn end(&mut self, subject: Connected) -> io::Result<()> {
        match raw::request(&self.0, SOCK_DESTROY, NLM_F_ACK, &subject.request(0)) {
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
        let sockets = self.0.of_both(TCP_LISTEN)?.into_iter();
        Ok(sockets
            .map(|it| u16::from_be_bytes(it.subject.bytes(0)))
            .collect_tree())
    }
}

/// The listening TCP sockets and the unconnected UDP sockets of the caller's network namespace.
pub(super) fn bound_ports() -> io::Result<BTreeSet<ExternalPort>> {
    let Connections(socket) = Connections::open()?;
    let mut ports = BTreeSet::new();
    for family in [IPV4, IPV6] {
        for (protocol, states) in [(TCP, TCP_LISTEN), (UDP, LISTENING)] {
            let request = [
                &[family, protocol, 0, 0][..],
                &states.to_ne_bytes(),
                &NOBODY,
            ]
            .concat();
            for response in raw::request(&socket, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &request)? {
                let at = ExternalPort::tcp(Message::parse(&response)?.subject.local());
                ports.insert(ExternalPort { protocol, ..at });
            }
        }
    }
    Ok(ports)
}

/// The local ports of its open TCP connections, except those on loopback.
pub(super) fn connected_ports() -> io::Result<BTreeSet<u16>> {
    let all = Connections::open()?.of_both(OPEN)?.into_iter();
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
    connections.in_states(IPV4, 0)?;
    connections.end(Connected {
        family: IPV4,
        id: NOBODY,
    })
}

/// Whether a socket in a network namespace listens on `[::]:port` without `IPV6_V6ONLY`, which /proc does not show.
pub fn has_dual_stack_listener(netns: &File, protocol: u8, port: u16) -> io::Result<bool> {
    let Connections(socket) = netns::within(netns, Connections::open)??;
    let request = [
        &[IPV6, protocol, 0, 0][..],
        &LISTENING.to_ne_bytes(),
        &NOBODY,
    ]
    .concat();
    for response in raw::request(&socket, SOCK_DIAG_BY_FAMILY, NLM_F_DUMP, &request)? {
        let found = Message::parse(&response)?.subject;
        if found.bytes::<2>(0) == port.to_be_bytes() && found.bytes::<16>(4) == [0; 16] {
            let flag = raw::attribute(&response, 4 + NOBODY.len() + REST, V6_ONLY);
            return Ok(flag.ok_or(io::ErrorKind::Unsupported)? == [0]);
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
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
        let one = answer(IPV4, &[10, 1, 2, 3]).unwrap().subject;
        assert_eq!(one.peer(), "10.1.2.3:80".parse().unwrap());
        assert_eq!(one.cookie(), 0x1_0000_0005);
        let mapped = Ipv4Addr::new(10, 1, 2, 3).to_ipv6_mapped().octets();
        let one = answer(IPV6, &mapped).unwrap().subject;
        assert_eq!(one.peer(), "10.1.2.3:80".parse().unwrap());
        let other: Ipv6Addr = "2001:db8::1".parse().unwrap();
        let one = answer(IPV6, &other.octets()).unwrap().subject;
        assert_eq!(one.peer(), "[2001:db8::1]:80".parse().unwrap());
        let mut info = vec![0; 4 + 60];
        info[..4].copy_from_slice(&[64_u16, INFO].map(u16::to_ne_bytes).concat());
        info[60..].copy_from_slice(&1_500_u32.to_ne_bytes());
        let other = [5_u16, 8].map(u16::to_ne_bytes).concat();
        let attributes = [other, vec![1, 0, 0, 0], info].concat();
        assert_eq!(silence(&attributes), Some(Duration::from_millis(1_500)));
        assert_eq!(silence(&attributes[..40]), None);
        let short = Message::parse(&[IPV4; 50]);
        assert!(short.is_err());
    }
}
