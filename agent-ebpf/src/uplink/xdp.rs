//! Connections that go on to another node, before the kernel has made packets of their frames (XDP).
//!
//! Watches the connection table, which [`uplink`](super) fills: the first and the last packets of a connection are not for here,
//! nor is anything out of the ordinary. All that passes untouched, and the same decision is made of it behind
//! the driver. So nothing in a frame changes before it is certain that it goes out again, by the
//! interface that it came by. Who reacts next: the next machine.

use aya_ebpf::bindings::xdp_action::{XDP_PASS, XDP_TX};
use aya_ebpf::bindings::xdp_md;
use aya_ebpf::helpers::generated::bpf_redirect;
use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use aya_ebpf::programs::XdpContext;
use pintle_ebpf_abi::conntrack::Segment;
use pintle_ebpf_abi::{FlowKey, UNTOUCHED};

mod ipv6;
mod way;

use crate::alias;
use crate::ip::{
    ETH_P_IP, FIN, IPPROTO_TCP, IPPROTO_UDP, MORE, OFFSET, PLAIN, RST, SYN, amend, difference, fold,
};
use crate::ip6::ETH_P_IPV6;
use way::Way;

/// Bytes of Ethernet and IPv4 headers.
const ETHERNET: u32 = 14;
const IPV4: u16 = 20;

// A frame as the 16-bit words that checksums are sums of; each field begins with one.
const RECEIVER: usize = 0;
const SENDER: usize = 3;
const KIND: usize = 6;
const VERSION: usize = 7;
const LENGTH: usize = 8;
const FRAGMENT: usize = 10;
const LIFE: usize = 11;
const CHECKSUM: usize = 12;
const SOURCE: usize = 13;
const DESTINATION: usize = 15;
const PORTS: usize = 17;
const UDP_CHECKSUM: usize = 20;
const TCP_FLAGS: usize = 23;
const TCP_CHECKSUM: usize = 25;
/// Up to the checksum.
const UDP_WORDS: usize = UDP_CHECKSUM + 1;
const TCP_WORDS: usize = TCP_CHECKSUM + 1;

/// Flags of segments that begin a TCP connection or end it.
const LIMITS: u8 = SYN | FIN | RST;

/// See [`pintle_ebpf_abi::map::XDP_PAUSED`].
#[map]
static XDP_PAUSED: Array<u32> = Array::with_max_entries(1, 0);

/// How a frame leaves by the interface that it came by.
#[derive(Clone, Copy)]
pub(crate) enum Back {
    /// As drivers do it best.
    Transmitted,
    /// A veth delivers the other kind only to programs at its other end.
    Redirected,
}

#[inline(always)]
pub(crate) fn receive(ctx: XdpContext, back: Back) -> u32 {
    if XDP_PAUSED.get(0) == Some(&1) {
        return XDP_PASS;
    }
    let verdict = forward_frame(ctx.ctx, back);
    way::settle(verdict != XDP_PASS);
    verdict
}

#[inline(never)]
fn forward_frame(ctx: *mut xdp_md, back: Back) -> u32 {
    send_on(&mut XdpContext::new(ctx), back).unwrap_or(XDP_PASS)
}

/// The first words of the frame, if it has so many.
#[inline(always)]
fn words<const COUNT: usize>(ctx: &mut XdpContext) -> Option<&mut [u16; COUNT]> {
    let start = ctx.data();
    if start + 2 * COUNT > ctx.data_end() {
        return None;
    }
    // SAFETY: these bytes are the frame's, which is this program's alone as long as it runs; drivers
    // put frames at even addresses.
    Some(unsafe { &mut *(start as *mut [u16; COUNT]) })
}

/// `None`: nothing for here.
#[inline(always)]
fn send_on(ctx: &mut XdpContext, back: Back) -> Option<u32> {
    let length = ctx.data_end() - ctx.data();
    let frame = words::<UDP_WORDS>(ctx)?;
    if alias::is_dual_stack() && u32::from(frame[KIND]) == ETH_P_IPV6 {
        return ipv6::send_on(ctx, back);
    }
    let [version, _] = frame[VERSION].to_ne_bytes();
    let [life, protocol] = frame[LIFE].to_ne_bytes();
    if u32::from(frame[KIND]) != ETH_P_IP
        || version != PLAIN
        || frame[FRAGMENT] & (OFFSET | MORE) != 0
        || life <= 1
        // Only a GSO packet may have no length, and the driver receives none.
        || frame[LENGTH] == 0
        // Cut short, or too long for one buffer.
        || ETHERNET + u32::from(u16::from_be(frame[LENGTH])) > length as u32
    {
        return None;
    }
    let key = FlowKey {
        source: address([frame[SOURCE], frame[SOURCE + 1]]),
        destination: address([frame[DESTINATION], frame[DESTINATION + 1]]),
        source_port: frame[PORTS],
        destination_port: frame[PORTS + 1],
        protocol: u32::from(protocol),
    };
    match protocol {
        IPPROTO_TCP => {
            let [_, flags] = words::<TCP_WORDS>(ctx)?[TCP_FLAGS].to_ne_bytes();
            if flags & LIMITS != 0 {
                return None;
            }
            translate::<TCP_WORDS>(ctx, &key, flags, TCP_CHECKSUM, back)
        }
        IPPROTO_UDP => translate::<UDP_WORDS>(ctx, &key, 0, UDP_CHECKSUM, back),
        _ => None,
    }
}

#[inline(always)]
fn translate<const COUNT: usize>(
    ctx: &mut XdpContext,
    key: &FlowKey,
    flags: u8,
    checksum: usize,
    back: Back,
) -> Option<u32> {
    let frame = words::<COUNT>(ctx)?;
    let segment = segment(
        frame,
        PORTS,
        u16::from_be(frame[LENGTH]).wrapping_sub(IPV4),
        flags,
    );
    let way = way::find(ctx, key, segment)?;
    let mut flow = way.found.flow;
    if flow.flags & UNTOUCHED != 0 {
        flow.destination = key.destination;
        flow.destination_port = key.destination_port;
    }
    let frame = words::<COUNT>(ctx)?;
    if is_unfinished(frame, key, frame[checksum]) || !is_own(frame, way) {
        return None;
    }

    let is_udp = checksum == UDP_CHECKSUM;
    let addresses = [
        (key.source, flow.source),
        (key.destination, flow.destination),
    ];
    let [life, protocol] = frame[LIFE].to_ne_bytes();
    let aged = u16::from_ne_bytes([life - 1, protocol]);
    let aging = difference([(u32::from(frame[LIFE]), u32::from(aged))]);
    frame[CHECKSUM] = amend(amend(frame[CHECKSUM], difference(addresses)), aging);
    frame[LIFE] = aged;
    // A datagram without a checksum stays without, and one that has one never shows none.
    if !is_udp || frame[checksum] != 0 {
        let ports = difference([
            (u32::from(key.source_port), u32::from(flow.source_port)),
            (
                u32::from(key.destination_port),
                u32::from(flow.destination_port),
            ),
        ]);
        let amended = amend(amend(frame[checksum], difference(addresses)), ports);
        frame[checksum] = if is_udp && amended == 0 {
            u16::MAX
        } else {
            amended
        };
    }
    [frame[SOURCE], frame[SOURCE + 1]] = halves(flow.source);
    [frame[DESTINATION], frame[DESTINATION + 1]] = halves(flow.destination);
    [frame[PORTS], frame[PORTS + 1]] = [flow.source_port, flow.destination_port];
    Some(leave(frame, way, back))
}

/// The TCP segment of `length` bytes that begins at the word `ports`. The words of a UDP frame end before its numbers.
#[inline(always)]
fn segment(frame: &[u16], ports: usize, length: u16, control: u8) -> Segment {
    let Some(&[a, b, c, d, offset]) = frame.get(ports + 2..ports + 7) else {
        return Segment {
            control,
            end: 0,
            ack: 0,
        };
    };
    let data = length.wrapping_sub((u16::from_be(offset) >> 12) * 4);
    Segment {
        control,
        end: u32::from_be(address([a, b])).wrapping_add(data.into()),
        ack: u32::from_be(address([c, d])),
    }
}

/// Addresses the frame to the next machine, and sends it there.
#[inline(always)]
fn leave<const COUNT: usize>(frame: &mut [u16; COUNT], way: &Way, back: Back) -> u32 {
    [frame[RECEIVER], frame[RECEIVER + 1], frame[RECEIVER + 2]] = way.receiver;
    [frame[SENDER], frame[SENDER + 1], frame[SENDER + 2]] = way.sender;
    match back {
        Back::Transmitted => XDP_TX,
        // SAFETY: the helper has no preconditions; it takes the interface that the frame came by.
        Back::Redirected => unsafe { bpf_redirect(way.interface, 0) as u32 },
    }
}

/// Whether the sender has left the checksum to its interface, as machines at the other end of a veth do:
/// then there is so far only the sum of addresses, protocol and length. Nobody finishes it here, and
/// behind the driver it is known for what it is. One of 65 536 others looks like that.
#[inline(always)]
fn is_unfinished<const COUNT: usize>(frame: &[u16; COUNT], key: &FlowKey, checksum: u16) -> bool {
    let length = u16::from_be(frame[LENGTH]).wrapping_sub(IPV4).to_be();
    let protocol = u16::from_ne_bytes([0, key.protocol as u8]);
    let sum = u64::from(key.source)
        + u64::from(key.destination)
        + u64::from(length)
        + u64::from(protocol);
    fold(sum) == checksum
}

/// Whether the frame is for this machine: an interface may see others' too.
#[inline(always)]
fn is_own<const COUNT: usize>(frame: &[u16; COUNT], way: &Way) -> bool {
    [frame[RECEIVER], frame[RECEIVER + 1], frame[RECEIVER + 2]] == way.sender
}

#[inline(always)]
fn address([high, low]: [u16; 2]) -> u32 {
    let ([a, b], [c, d]) = (high.to_ne_bytes(), low.to_ne_bytes());
    u32::from_ne_bytes([a, b, c, d])
}

#[inline(always)]
fn halves(address: u32) -> [u16; 2] {
    let [a, b, c, d] = address.to_ne_bytes();
    [u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])]
}
