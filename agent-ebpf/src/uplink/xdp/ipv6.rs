//! The same of IPv6, whose addresses [`alias`] knows. A packet with more headers than its own is out of the
//! ordinary.

use aya_ebpf::programs::XdpContext;
use pintle_ebpf_abi::{Address6, FlowKey, UNTOUCHED};

use super::{Back, ETHERNET, LIMITS, VERSION, address, halves, is_own, leave, way, words};
use crate::ip::{IPPROTO_TCP, IPPROTO_UDP, amend, difference, fold};
use crate::ip6::HEADER;
use crate::nat::difference6;
use crate::{alias, ip6};

// As for IPv4.
const LENGTH: usize = 9;
/// What follows the header, and how many routers the packet may still pass.
const NEXT: usize = 10;
const SOURCE: usize = 11;
const DESTINATION: usize = 19;
const PORTS: usize = 27;
const UDP_CHECKSUM: usize = 30;
const TCP_FLAGS: usize = 33;
const TCP_CHECKSUM: usize = 35;
const UDP_WORDS: usize = UDP_CHECKSUM + 1;
const TCP_WORDS: usize = TCP_CHECKSUM + 1;

/// `None`: nothing for here.
#[inline(always)]
pub(super) fn send_on(ctx: &mut XdpContext, back: Back) -> Option<u32> {
    let length = ctx.data_end() - ctx.data();
    let frame = words::<UDP_WORDS>(ctx)?;
    let [version, _] = frame[VERSION].to_ne_bytes();
    let [protocol, life] = frame[NEXT].to_ne_bytes();
    let carried = u32::from(u16::from_be(frame[LENGTH]));
    if version >> 4 != 6
        || life <= 1
        || carried == 0
        || ETHERNET + HEADER as u32 + carried > length as u32
    {
        return None;
    }
    match protocol {
        IPPROTO_TCP => {
            let [_, flags] = words::<TCP_WORDS>(ctx)?[TCP_FLAGS].to_ne_bytes();
            if flags & LIMITS != 0 {
                return None;
            }
            translate::<TCP_WORDS>(ctx, flags, TCP_CHECKSUM, back)
        }
        IPPROTO_UDP => translate::<UDP_WORDS>(ctx, 0, UDP_CHECKSUM, back),
        _ => None,
    }
}

#[inline(always)]
fn translate<const COUNT: usize>(
    ctx: &mut XdpContext,
    flags: u8,
    checksum: usize,
    back: Back,
) -> Option<u32> {
    let frame = words::<COUNT>(ctx)?;
    let [protocol, life] = frame[NEXT].to_ne_bytes();
    let before = addresses(frame);
    let [a, b, c, d, e, f, g, h] = before;
    let key = FlowKey {
        source: alias::of_client(&Address6 { a, b, c, d })?,
        destination: alias::of_client(&Address6 {
            a: e,
            b: f,
            c: g,
            d: h,
        })?,
        source_port: frame[PORTS],
        destination_port: frame[PORTS + 1],
        protocol: u32::from(protocol),
    };
    let segment = super::segment(frame, PORTS, u16::from_be(frame[LENGTH]), flags);
    let way = way::find(ctx, &key, segment)?;
    let flow = way.found.flow;
    let source = ip6::words(alias::address(flow.source)?);
    let destination = ip6::words(alias::address(flow.destination)?);

    let frame = words::<COUNT>(ctx)?;
    if is_unfinished(frame, &before, protocol, frame[checksum]) || !is_own(frame, way) {
        return None;
    }
    frame[NEXT] = u16::from_ne_bytes([protocol, life - 1]);
    if flow.flags & UNTOUCHED != 0 {
        return Some(leave(frame, way, back));
    }
    let ([a, b, c, d], [e, f, g, h]) = (source, destination);
    let after = [a, b, c, d, e, f, g, h];
    let ports = difference([
        (u32::from(key.source_port), u32::from(flow.source_port)),
        (
            u32::from(key.destination_port),
            u32::from(flow.destination_port),
        ),
    ]);
    let amended = amend(amend(frame[checksum], difference6(&before, &after)), ports);
    // A datagram must have a checksum, and 0 would say that it has none.
    frame[checksum] = if protocol == IPPROTO_UDP && amended == 0 {
        u16::MAX
    } else {
        amended
    };
    readdress(frame, &after);
    [frame[PORTS], frame[PORTS + 1]] = [flow.source_port, flow.destination_port];
    Some(leave(frame, way, back))
}

/// Source and destination.
#[inline(always)]
fn addresses<const COUNT: usize>(frame: &[u16; COUNT]) -> [u32; 8] {
    let word = |at: usize| address([frame[at], frame[at + 1]]);
    [
        word(SOURCE),
        word(SOURCE + 2),
        word(SOURCE + 4),
        word(SOURCE + 6),
        word(DESTINATION),
        word(DESTINATION + 2),
        word(DESTINATION + 4),
        word(DESTINATION + 6),
    ]
}

#[inline(always)]
fn readdress<const COUNT: usize>(frame: &mut [u16; COUNT], after: &[u32; 8]) {
    let mut at = SOURCE;
    for word in after {
        [frame[at], frame[at + 1]] = halves(*word);
        at += 2;
    }
}

/// As for IPv4.
#[inline(always)]
fn is_unfinished<const COUNT: usize>(
    frame: &[u16; COUNT],
    addresses: &[u32; 8],
    protocol: u8,
    checksum: u16,
) -> bool {
    let [a, b, c, d, e, f, g, h] = addresses.map(u64::from);
    let protocol = u16::from_ne_bytes([0, protocol]);
    let sum = a + b + c + d + e + f + g + h + u64::from(frame[LENGTH]) + u64::from(protocol);
    fold(sum) == checksum
}
