//! Crafted IP packets of both families, and a host that sends and captures them.

use socket2::{Domain, Protocol, Socket, Type};

use super::*;
use crate::network::checksum::checksum;

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
const FRAGMENT_HEADER: u8 = 44;

/// An ICMP type and code for IPv4, and for IPv6.
pub(super) type IcmpKind = [[u8; 2]; 2];
pub(super) const PORT_UNREACHABLE: IcmpKind = [[3, 3], [1, 4]];
pub(super) const TOO_BIG: IcmpKind = [[3, 4], [2, 0]];
pub(super) const TIME_EXCEEDED: IcmpKind = [[11, 0], [3, 0]];
pub(super) const ECHO: IcmpKind = [[8, 0], [128, 0]];
pub(super) const ECHO_REPLY: IcmpKind = [[0, 0], [129, 0]];

fn be16(number: usize) -> [u8; 2] {
    u16::try_from(number).unwrap().to_be_bytes()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ip {
    /// The source and the destination.
    pub(super) ends: [IpAddr; 2],
    pub(super) protocol: u8,
    pub(super) ttl: u8,
    /// The number of words of IPv4 options.
    pub(super) options: u8,
    pub(super) payload: Vec<u8>,
}

impl Ip {
    /// Fills in the checksum at that offset of the payload.
    fn new(ends: [IpAddr; 2], protocol: u8, payload: Vec<u8>, field: usize) -> Self {
        let mut packet = Self {
            ends,
            protocol,
            ttl: 64,
            options: 0,
            payload,
        };
        let sum = Some(packet.sum()).filter(|it| *it != [0; 2]);
        packet.payload[field..field + 2].copy_from_slice(&sum.unwrap_or([0xff; 2]));
        packet
    }

    fn with_ports(ends: [SocketAddr; 2], protocol: u8, rest: &[&[u8]], field: usize) -> Self {
        let ports = ends.map(|it| it.port().to_be_bytes()).concat();
        Self::new(
            ends.map(|it| it.ip()),
            protocol,
            [ports, rest.concat()].concat(),
            field,
        )
    }

    pub(super) fn udp(ends: [SocketAddr; 2], data: &[u8]) -> Self {
        Self::with_ports(ends, UDP, &[&be16(8 + data.len()), &[0; 2], data], 6)
    }

    /// `numbers` are the sequence and acknowledgement numbers.
    pub(super) fn tcp(ends: [SocketAddr; 2], flags: u8, numbers: [u32; 2], data: &[u8]) -> Self {
        let numbers = numbers.map(u32::to_be_bytes).concat();
        Self::with_ports(
            ends,
            TCP,
            &[&numbers, &[0x50, flags, 0xff, 0xff, 0, 0, 0, 0], data],
            16,
        )
    }

    /// The second word is an MTU of 1500, or an echo's identifier and sequence number.
    pub(super) fn icmp(ends: [IpAddr; 2], kind: IcmpKind, data: &[u8]) -> Self {
        let family = usize::from(ends[0].is_ipv6());
        let payload = [&kind[family][..], &[0; 4], &be16(1_500), data].concat();
        Self::new(ends, [ICMP, ICMPV6][family], payload, 2)
    }

    /// The error with which the receiver of this packet rejects it.
    pub(super) fn rejected(&self, kind: IcmpKind) -> Self {
        Self::icmp([self.ends[1], self.ends[0]], kind, &self.bytes())
    }

    pub(super) fn is(&self, kind: IcmpKind) -> bool {
        matches!(self.protocol, ICMP | ICMPV6)
            && self.payload[..2] == kind[usize::from(self.protocol == ICMPV6)]
    }

    /// The packet that this ICMP error quotes.
    pub(super) fn quoted(&self) -> Self {
        Self::parse(&self.payload[8..]).unwrap()
    }

    pub(super) fn sockets(&self) -> [SocketAddr; 2] {
        let port = |at: usize| u16::from_be_bytes([self.payload[at], self.payload[at + 1]]);
        [0, 1].map(|end| SocketAddr::new(self.ends[end], port(2 * end)))
    }

    fn addresses(&self) -> Vec<u8> {
        let octets = |ip| match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        self.ends.map(octets).concat()
    }

    /// The sum is 0 if the payload's checksum is right.
    fn sum(&self) -> [u8; 2] {
        if self.protocol == ICMP {
            return checksum(&self.payload);
        }
        let length = be16(self.payload.len());
        checksum(
            &[
                &self.addresses()[..],
                &[0, self.protocol],
                &length,
                &self.payload,
            ]
            .concat(),
        )
    }

    /// `fragment` is IPv4's second word.
    fn encode(&self, protocol: u8, fragment: [[u8; 2]; 2], payload: &[u8]) -> Vec<u8> {
        if self.ends[0].is_ipv6() {
            let start = [[0x60, 0], [0, 0], be16(payload.len()), [protocol, self.ttl]];
            return [&start.concat(), &self.addresses(), payload].concat();
        }
        let length = 20 + 4 * usize::from(self.options);
        let start = [[0x45 + self.options, 0], be16(length + payload.len())];
        let mut header = [start, fragment, [[self.ttl, protocol], [0, 0]]]
            .concat()
            .concat();
        header.extend(self.addresses());
        // Option 1 is No Operation.
        header.resize(length, 1);
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum);
        [&header, payload].concat()
    }

    /// An IPv4 packet gets the DF flag.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.encode(self.protocol, [[0, 1], [0x40, 0]], &self.payload)
    }

    pub(super) fn fragments(&self, id: u16, step: usize) -> Vec<Vec<u8>> {
        let id = id.to_be_bytes();
        let fragment = |(index, part): (usize, &[u8])| {
            let start = index * step;
            let more = usize::from(start + part.len() < self.payload.len());
            if self.ends[0].is_ipv4() {
                return self.encode(self.protocol, [id, be16((more << 13) + start / 8)], part);
            }
            let header = [[self.protocol, 0], be16(start + more), [0, 0], id].concat();
            self.encode(FRAGMENT_HEADER, [[0; 2]; 2], &[&header, part].concat())
        };
        self.payload
            .chunks(step)
            .enumerate()
            .map(fragment)
            .collect()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let v4 = |at: usize| IpAddr::from(*bytes[at..].first_chunk::<4>().unwrap());
        let v6 = |at: usize| IpAddr::from(*bytes[at..].first_chunk::<16>().unwrap());
        let (ends, protocol, ttl, options, length) = match bytes[0] >> 4 {
            4 => {
                let words = bytes[0] & 0xf;
                let length = 4 * usize::from(words);
                assert_eq!(checksum(&bytes[..length]), [0; 2], "{bytes:?}");
                ([v4(12), v4(16)], bytes[9], bytes[8], words - 5, length)
            }
            6 => ([v6(8), v6(24)], bytes[6], bytes[7], 0, 40),
            _ => return None,
        };
        Some(Self {
            ends,
            protocol,
            ttl,
            options,
            payload: bytes[length..].to_vec(),
        })
    }
}

/// Sends packets with their own IP headers, in this order.
pub(super) fn send_raw(netns: &Netns, to: IpAddr, packets: &[Vec<u8>]) {
    let to = SocketAddr::new(to, 0);
    let open = || {
        Socket::new(
            Domain::for_address(to),
            Type::RAW,
            Some(libc::IPPROTO_RAW.into()),
        )
    };
    let socket = netns.run(open).unwrap();
    for packet in packets {
        socket.send_to(packet, &to.into()).unwrap();
    }
}

/// A host whose kernel ignores TCP, UDP and path MTUs, so that the test decides on each response.
pub(super) struct Host {
    pub(super) netns: Netns,
    pub(super) addresses: [IpAddr; 2],
    capture: Socket,
}

impl Host {
    pub(super) fn new(netns: Netns, addresses: Pair) -> Self {
        const ETH_P_ALL: u16 = 3;
        let chain = "type filter hook input priority 0; meta l4proto { tcp, udp } drop;
            icmp type destination-unreachable drop; icmpv6 type packet-too-big drop;";
        nft(
            &netns,
            &format!("table inet mute {{ chain input {{ {chain} }}; }}"),
        );
        let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
        let capture = netns
            .run(|| Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol)))
            .unwrap();
        capture.set_read_timeout(Some(WAIT)).unwrap();
        Self {
            netns,
            addresses: each(addresses),
            capture,
        }
    }

    pub(super) fn send(&self, packet: &Ip) {
        send_raw(&self.netns, packet.ends[1], &[packet.bytes()]);
    }

    /// The next packet for this host that matches.
    #[track_caller]
    pub(super) fn receive_if(&self, matches: impl Fn(&Ip) -> bool) -> Ip {
        /// Neighbour discovery and multicast have the ICMPv6 types from here on.
        const FIRST_OF_LINK: u8 = 130;
        let mut bytes = [0; 2_000];
        loop {
            let length = (&self.capture).read(&mut bytes).expect("a packet arrives");
            if let Some(packet) = Ip::parse(&bytes[..length])
                && self.addresses.contains(&packet.ends[1])
                && (packet.protocol != ICMPV6 || packet.payload[0] < FIRST_OF_LINK)
                && matches(&packet)
            {
                return packet;
            }
        }
    }

    /// The next packet for this host, whose checksum must be right.
    #[track_caller]
    pub(super) fn receive(&self) -> Ip {
        let packet = self.receive_if(|_| true);
        assert_eq!(packet.sum(), [0; 2], "the checksum of {packet:?}");
        packet
    }

    /// Discards what has arrived.
    pub(super) fn drain(&self) {
        self.capture.set_nonblocking(true).unwrap();
        while (&self.capture).read(&mut [0]).is_ok() {}
        self.capture.set_nonblocking(false).unwrap();
    }
}

/// A UDP socket of the address's family, bound to all addresses.
pub(super) fn bind(netns: &Netns, family: IpAddr, port: u16) -> UdpSocket {
    let any = if family.is_ipv4() { "0.0.0.0" } else { "::" };
    let socket = netns.run(|| UdpSocket::bind((any, port))).unwrap();
    socket.set_read_timeout(Some(WAIT)).unwrap();
    socket
}

/// Asserts the content of the next datagram, and returns its source.
#[track_caller]
pub(super) fn expect(socket: &UdpSocket, data: &[u8]) -> SocketAddr {
    let mut bytes = vec![0; 1 << 16];
    let (length, source) = socket.recv_from(&mut bytes).expect("a datagram arrives");
    assert_eq!(&bytes[..length], data);
    source
}

/// Sends a datagram, asserts that `receiver` gets it next, and returns its source there.
#[track_caller]
pub(super) fn pass(sender: &UdpSocket, to: SocketAddr, receiver: &UdpSocket) -> SocketAddr {
    let data = rand::random::<u64>().to_ne_bytes();
    sender.send_to(&data, to).unwrap();
    expect(receiver, &data)
}
