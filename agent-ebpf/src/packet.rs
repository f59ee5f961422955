//! The parser of the TC programs. Each program parses a packet once and hands the [`Packet`] to its stages; only a
//! stage that follows NAT parses the rewritten headers.
//!
//! No stage takes a length from the IP header. A GSO packet over 64 KiB (BIG TCP) has 0 there, and on IPv6 may have
//! a hop-by-hop header with the jumbo option (RFC 2675), which is skipped like any other extension header.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::FlowKey;
use pintle_ebpf_abi::link::{ETHERNET, PLAIN};

use crate::alias::{self, NOBODY};
use crate::argument::checked;
use crate::cidr::{self, CLUSTER_IPS, CLUSTER_IPS_6, POD_IPS, POD_IPS_6, contains, contains_6};
use crate::frame::{self, IP, TRANSPORT};
use crate::ip::{
    self, ETH_P_IP, ETHER_TYPE, IPPROTO_ICMP, IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP, MORE, OFFSET,
    ether_type,
};
use crate::ip6::{self, ETH_P_IPV6, IPPROTO_ICMPV6};
use crate::zero::zeroed;

// The bits of `Packet::flags`.
/// By the EtherType.
pub(crate) const IPV4: u16 = 1 << 0;
/// By the EtherType, and only in a dual-stack cluster.
const IPV6: u16 = 1 << 1;
/// The IP header is valid, so the addresses and the TTL are set.
pub(crate) const HAS_ADDRESSES: u16 = 1 << 2;
/// The protocol is set, and so are its ports and `control`, unless this is a [`LATER_FRAGMENT`].
pub(crate) const HAS_TRANSPORT: u16 = 1 << 3;
/// The length in the IP header is within the frame and covers the ports and the TCP flags.
pub(crate) const VALID_LENGTH: u16 = 1 << 4;
pub(crate) const MORE_FRAGMENTS: u16 = 1 << 5;
/// A fragment other than the first. It has no transport header.
pub(crate) const LATER_FRAGMENT: u16 = 1 << 6;
pub(crate) const FRAGMENT: u16 = MORE_FRAGMENTS | LATER_FRAGMENT;
/// ICMP over IPv4 or ICMPv6 over IPv6, with its type in `control`.
pub(crate) const ICMP: u16 = 1 << 7;
/// Unfragmented [`ICMP`] that may quote another packet.
pub(crate) const ICMP_ERROR: u16 = 1 << 8;
/// An IPv6 address is link-local or unspecified.
pub(crate) const LINK_LOCAL: u16 = 1 << 9;
pub(crate) const FROM_POD: u16 = 1 << 10;
pub(crate) const TO_POD: u16 = 1 << 11;
pub(crate) const TO_CLUSTER_IP: u16 = 1 << 12;
/// [`Packet::parse_common`] has read it, so the frame's own EtherType is IPv4 too.
pub(crate) const COMMON: u16 = 1 << 13;

const ECHO_REPLY: u8 = 0;
const ECHO: u8 = 8;
/// The first ICMPv6 type that is not an error.
const INFORMATIONAL: u8 = 128;
/// Bytes of the shortest transport header with ports.
pub(crate) const UDP_HEADER: usize = 8;
/// The first byte of 127.0.0.0/8.
const LOOPBACK_NETWORK: u8 = 127;
/// `skb->pkt_type` of frames for this host, and for another.
pub(crate) const PACKET_HOST: u32 = 0;
const PACKET_OTHERHOST: u32 = 3;
const VLAN_ID: u32 = 0xfff;

/// The headers of a packet. At most 32 bytes, the least stack that Linux 6.1 charges a program anyway.
#[repr(C)]
pub(crate) struct Packet {
    /// An IPv6 address is its cluster alias, or [`NOBODY`].
    pub(crate) key: FlowKey,
    /// Identifies the fragments of a datagram.
    pub(crate) id: u32,
    transport: u16,
    flags: u16,
    pub(crate) ttl: u8,
    /// The TCP flags, the ICMP type or the type of the first SCTP chunk.
    pub(crate) control: u8,
    /// The length that an MTU limits: of the IP packet, or of the longest segment of a GSO packet.
    pub(crate) length: u16,
    /// The flags of the link that it is on.
    pub(crate) link: u32,
}

/// The start of a TCP header.
#[repr(C)]
#[derive(Clone, Copy)]
struct Tcp {
    ports: [u16; 2],
    numbers: [u16; 4],
    offset: u8,
    flags: u8,
}

/// A global function: the verifier checks it once, instead of following each of its paths through the caller.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn parse_packet(skb: *mut __sk_buff, packet: *mut Packet, link: u32) -> u32 {
    // SAFETY: the only caller passes a `&mut Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_mut() }) else {
        return 0;
    };
    let ctx = TcContext::new(skb);
    if packet.parse_common(&ctx, link) {
        packet.match_added_cidrs();
        return 0;
    }
    *packet = Packet::empty();
    packet.link = link;
    let protocol = ether_type(&ctx);
    let parsed = if protocol == ETH_P_IP {
        packet.ipv4(&ctx)
    } else if alias::is_dual_stack() && protocol == ETH_P_IPV6 {
        packet.ipv6(&ctx)
    } else {
        None
    };
    if parsed
        .and_then(|start| packet.read_transport(&ctx, start))
        .is_some()
    {
        packet.flags |= HAS_TRANSPORT;
    }
    packet.measure(&ctx);
    packet.match_added_cidrs();
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_sequence(skb: *mut __sk_buff, packet: &Packet) -> u64 {
    let ctx = TcContext::new(skb);
    let Some(packet) = checked(packet) else {
        return 0;
    };
    let words = if packet.is(COMMON) {
        frame::tcp_numbers(&ctx)
    } else {
        ctx.load(packet.transport() + size_of::<[u16; 2]>()).ok()
    };
    let Some(words) = words else {
        return 0;
    };
    let [mut sequence, ack, rest] = words.map(u32::from_be);
    if packet.control & ip::RST == 0 {
        let mut end = ctx.len();
        // Ethernet pads a short frame.
        if packet.flags & (COMMON | IPV4) == IPV4
            && let Ok(length @ 1..) =
                ctx.load::<u16>(packet.ip() + core::mem::offset_of!(ip::Header, length))
        {
            end = packet.ip() as u32 + u32::from(u16::from_be(length));
        }
        let data = end.wrapping_sub(u32::from(packet.transport) + (rest >> 28) * 4);
        let flag = u32::from(packet.control & (ip::SYN | ip::FIN) != 0);
        sequence = sequence.wrapping_add(data).wrapping_add(flag);
    }
    u64::from(sequence) << 32 | u64::from(ack)
}

impl Packet {
    /// A packet that is not IP.
    #[inline(always)]
    pub(crate) fn empty() -> Self {
        // SAFETY: all fields are integers.
        unsafe { zeroed::<Self, 8>() }
    }

    /// Reads the headers as they are now, on a pod's interface.
    #[inline(always)]
    pub(crate) fn parse(&mut self, ctx: &TcContext) {
        self.parse_on(ctx, PLAIN);
    }

    /// The same on a link with these flags.
    #[inline(always)]
    pub(crate) fn parse_on(&mut self, ctx: &TcContext, link: u32) {
        parse_packet(ctx.skb.skb, self, link);
    }

    #[inline(always)]
    pub(crate) fn has_ethernet(&self) -> bool {
        self.ip() != 0
    }

    /// The offset of the IP header in the frame.
    #[inline(always)]
    pub(crate) fn ip(&self) -> usize {
        // SAFETY: it points into `self`. Volatile keeps the compiler from saving each derived offset on the stack.
        (unsafe { (&raw const self.link).read_volatile() } & ETHERNET) as usize
    }

    /// Whether any of these flags is set.
    #[inline(always)]
    pub(crate) fn is(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    #[inline(always)]
    pub(crate) fn is_ip(&self) -> bool {
        self.is(IPV4 | IPV6)
    }

    /// In a single-stack cluster the verifier removes the code that depends on this.
    #[inline(always)]
    pub(crate) fn is_ipv6(&self) -> bool {
        alias::is_dual_stack() && self.is(IPV6)
    }

    #[inline(always)]
    pub(crate) fn protocol(&self) -> u8 {
        self.key.protocol as u8
    }

    #[inline(always)]
    pub(crate) fn is_tcp(&self) -> bool {
        self.protocol() == IPPROTO_TCP
    }

    /// The offset of the transport header in the frame.
    #[inline(always)]
    pub(crate) fn transport(&self) -> usize {
        usize::from(self.transport)
    }

    /// The end of a TCP segment's sequence numbers and its acknowledgment number, as conntrack's `Segment` has them.
    #[inline(always)]
    pub(crate) fn sequence(&self, ctx: &TcContext) -> (u32, u32) {
        let numbers = if self.is_tcp() {
            read_sequence(ctx.skb.skb, self)
        } else {
            0
        };
        ((numbers >> 32) as u32, numbers as u32)
    }

    #[inline(always)]
    fn set(&mut self, flag: u16, value: bool) {
        if value {
            let flags = &raw mut self.flags;
            // SAFETY: it points into `self`. Volatile keeps the flags out of registers, where the verifier would
            // follow each of their combinations.
            let before = unsafe { flags.read_volatile() };
            // SAFETY: as above.
            unsafe { flags.write_volatile(before | flag) };
        }
    }

    /// Packets for pods and for the first Service CIDR cost no lookup.
    #[inline(always)]
    fn match_added_cidrs(&mut self) {
        if !self.is(TO_POD | TO_CLUSTER_IP) {
            self.set(TO_CLUSTER_IP, cidr::is_added(self.key.destination));
        }
    }

    /// Parses valid, unfragmented TCP or UDP over IPv4 and Ethernet without a helper call. Returns false for other
    /// packets, and for those with IP options or with headers outside the linear data.
    #[inline(always)]
    fn parse_common(&mut self, ctx: &TcContext, link: u32) -> bool {
        let data = ctx.data();
        if link & ETHERNET == 0
            || ether_type(ctx) != ETH_P_IP
            || data + TRANSPORT + size_of::<Tcp>() > ctx.data_end()
        {
            return false;
        }
        // SAFETY: the bytes are within the linear data, and the verifier refuses a load that the CPU cannot align.
        let own_type = unsafe { *((data + ETHER_TYPE) as *const u16) };
        // SAFETY: as above.
        let header = unsafe { &*((data + IP) as *const ip::Header) };
        // SAFETY: as above. UDP has its ports at the same offset.
        let tcp = unsafe { &*((data + TRANSPORT) as *const Tcp) };
        let (source, destination) = (header.source, header.destination);
        let length = (ctx.len() as usize).wrapping_sub(IP);
        if u32::from(own_type) != ETH_P_IP
            || header.version != ip::PLAIN
            || header.fragment & (MORE | OFFSET) != 0
            || usize::from(u16::from_be(header.length)) != length
            || is_martian(source, destination)
        {
            return false;
        }
        (self.control, self.length) = match header.protocol {
            IPPROTO_TCP => (tcp.flags, u16::from(tcp.offset >> 4) * 4),
            IPPROTO_UDP => (0, UDP_HEADER as u16),
            _ => return false,
        };
        self.key = FlowKey {
            source,
            destination,
            source_port: tcp.ports[0],
            destination_port: tcp.ports[1],
            protocol: header.protocol.into(),
        };
        (self.id, self.ttl) = (header.id.into(), header.ttl);
        (self.transport, self.link) = (TRANSPORT as u16, link);
        let flag = |flag, cidr, address| flag * u16::from(contains(cidr, address));
        self.flags = (COMMON | IPV4 | HAS_ADDRESSES | HAS_TRANSPORT | VALID_LENGTH)
            | flag(FROM_POD, &POD_IPS, source)
            | flag(TO_POD, &POD_IPS, destination)
            | flag(TO_CLUSTER_IP, &CLUSTER_IPS, destination);
        if gso_size(ctx) == 0 {
            self.length = length as u16;
        } else {
            self.measure(ctx);
        }
        true
    }

    /// Returns the offset of the transport header.
    #[inline(always)]
    fn ipv4(&mut self, ctx: &TcContext) -> Option<usize> {
        self.flags = IPV4;
        let (header, start) = ip::header(ctx, self.ip())?;
        if is_martian(header.source, header.destination) {
            return None;
        }
        self.flags |= HAS_ADDRESSES;
        self.key.source = header.source;
        self.key.destination = header.destination;
        self.key.protocol = u32::from(header.protocol);
        self.id = u32::from(header.id);
        self.ttl = header.ttl;
        self.set(FROM_POD, contains(&POD_IPS, header.source));
        self.set(TO_POD, contains(&POD_IPS, header.destination));
        self.set(TO_CLUSTER_IP, contains(&CLUSTER_IPS, header.destination));
        self.set(MORE_FRAGMENTS, header.fragment & MORE != 0);
        self.set(LATER_FRAGMENT, header.fragment & OFFSET != 0);
        self.check_length(ctx, self.ip(), header.length, start);
        Some(start)
    }

    /// Returns the offset of the transport header.
    #[inline(always)]
    fn ipv6(&mut self, ctx: &TcContext) -> Option<usize> {
        self.flags = IPV6;
        let header = ip6::header(ctx, self.ip())?;
        let (source, destination) = (&header.source, &header.destination);
        if ip6::is_loopback(destination) {
            return None;
        }
        self.flags |= HAS_ADDRESSES;
        self.key.source = alias::of(source).unwrap_or(NOBODY);
        self.key.destination = alias::of(destination).unwrap_or(NOBODY);
        self.ttl = header.hop_limit;
        self.set(
            LINK_LOCAL,
            ip6::is_of_link(source) || ip6::is_of_link(destination),
        );
        self.set(FROM_POD, contains_6(&POD_IPS_6, source));
        self.set(TO_POD, contains_6(&POD_IPS_6, destination));
        self.set(TO_CLUSTER_IP, contains_6(&CLUSTER_IPS_6, destination));
        let payload = ip6::payload(ctx, self.ip(), header.next)?;
        self.key.protocol = u32::from(payload.protocol);
        self.id = payload.id;
        self.set(MORE_FRAGMENTS, payload.has_more);
        self.set(LATER_FRAGMENT, payload.is_rest);
        self.check_length(ctx, self.ip() + ip6::HEADER, header.length, payload.start);
        Some(payload.start)
    }

    /// Sets [`VALID_LENGTH`], given the IP header's big-endian `length`, which counts from the offset `from`.
    #[inline(always)]
    fn check_length(&mut self, ctx: &TcContext, from: usize, length: u16, transport: usize) {
        let is_gso = gso_size(ctx) != 0;
        let frame = ctx.len() as usize;
        // As the kernel's `iph_totlen` does.
        let end = if length == 0 && is_gso {
            frame
        } else {
            from + usize::from(u16::from_be(length))
        };
        let header = if self.is_tcp() {
            size_of::<Tcp>()
        } else {
            UDP_HEADER
        };
        let has_ports = self.is(LATER_FRAGMENT) || transport + header <= end;
        self.set(VALID_LENGTH, has_ports && end <= frame);
    }

    /// Sets `length`, which so far holds that of the transport header.
    #[inline(always)]
    fn measure(&mut self, ctx: &TcContext) {
        let mut end = ctx.len() as usize;
        let segment = gso_size(ctx) as usize;
        if segment != 0 {
            end = end.min(self.transport() + usize::from(self.length) + segment);
        }
        self.length = end.wrapping_sub(self.ip()).min(u16::MAX.into()) as u16;
    }

    /// `None`: the header is truncated.
    #[inline(always)]
    fn read_transport(&mut self, ctx: &TcContext, start: usize) -> Option<()> {
        if self.is(LATER_FRAGMENT) {
            return Some(());
        }
        self.transport = start as u16;
        self.length = UDP_HEADER as u16;
        let ports = match self.protocol() {
            IPPROTO_TCP => {
                let tcp: Tcp = ctx.load(start).ok()?;
                self.control = tcp.flags;
                self.length = u16::from(tcp.offset >> 4) * 4;
                tcp.ports
            }
            IPPROTO_UDP => ctx.load(start).ok()?,
            IPPROTO_SCTP => {
                // The first chunk follows the ports, the tag and the checksum.
                self.control = ctx.load(start + 12).ok()?;
                ctx.load(start).ok()?
            }
            IPPROTO_ICMP if self.is(IPV4) => {
                return self.icmp(ctx, start, |kind| kind != ECHO && kind != ECHO_REPLY);
            }
            IPPROTO_ICMPV6 if self.is_ipv6() => {
                return self.icmp(ctx, start, |kind| kind < INFORMATIONAL);
            }
            _ => return Some(()),
        };
        [self.key.source_port, self.key.destination_port] = ports;
        Some(())
    }

    #[inline(always)]
    fn icmp(&mut self, ctx: &TcContext, start: usize, is_error: impl Fn(u8) -> bool) -> Option<()> {
        self.control = ctx.load(start).ok()?;
        self.flags |= ICMP;
        self.set(ICMP_ERROR, is_error(self.control) && !self.is(FRAGMENT));
        Some(())
    }
}

/// Whether an IPv4 packet has an address that the maps would take for an IPv6 one, or is for loopback. Only the node's
/// own sockets may reach that, or a NodePort or `hostPort` there.
#[inline(always)]
fn is_martian(source: u32, destination: u32) -> bool {
    alias::is_of_ipv6(source)
        || alias::is_of_ipv6(destination)
        || destination.to_ne_bytes()[0] == LOOPBACK_NETWORK
}

/// The payload of each segment of a GSO packet; 0 for other packets.
#[inline(always)]
pub(crate) fn gso_size(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the whole program.
    unsafe { (*ctx.skb.skb).gso_size }
}

/// Whether the frame is for another host, or for a VLAN or macvlan interface, which sees it later. A priority tag
/// (VLAN ID 0) leaves a frame in the untagged network.
#[inline(always)]
pub(crate) fn is_elsewhere(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the whole program.
    let kind = unsafe { (*ctx.skb.skb).pkt_type };
    // SAFETY: as above.
    let is_tagged = unsafe { (*ctx.skb.skb).vlan_present };
    // SAFETY: as above.
    let tag = unsafe { (*ctx.skb.skb).vlan_tci };
    // Linux 6.1 keeps the value of a removed tag. A product spares its verifier a branch.
    kind == PACKET_OTHERHOST || is_tagged.wrapping_mul(tag) & VLAN_ID != 0
}

/// Whether the packet arrived on an interface, so that its source address proves nothing.
#[inline(always)]
pub(crate) fn is_forwarded(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the whole program.
    unsafe { (*ctx.skb.skb).ingress_ifindex != 0 }
}
