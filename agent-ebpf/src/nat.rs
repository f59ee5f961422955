//! NAT of TCP and UDP packets, and of [`icmp`] errors about them.
//!
//! Reads and writes FRAGMENTS: only the first fragment of a datagram has ports, and the others are translated as it
//! was. Changes nothing else but the packet.

pub(crate) mod icmp;

use aya_ebpf::bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, TC_ACT_OK};
use aya_ebpf::helpers::generated::bpf_csum_update;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{Flow, FlowKey, FragmentKey, Reason, THROUGH};

use crate::alias::{self, NOBODY};
use crate::drops::shot_unseen;
use crate::flows::goes_on;
use crate::ip::{IP_CHECKSUM, IP_SOURCE, IPPROTO_UDP, difference};
use crate::packet::{FRAGMENT, HAS_TRANSPORT, LATER_FRAGMENT, Packet, VALID_LENGTH, is_elsewhere};
use crate::route::words;
use crate::tag::Tag;
use crate::{ip6, maps};
use icmp::Quoted;

/// Offsets in the transport headers.
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;

/// The key by which the packet's flow is tracked. `None`: NAT does not apply to it. The source is [`NOBODY`] for an
/// IPv6 client that has no alias yet.
#[inline(always)]
pub(crate) fn key(ctx: &TcContext, packet: &Packet) -> Option<FlowKey> {
    let is_served = packet.is_tcp() || packet.protocol() == IPPROTO_UDP;
    if !is_served || !packet.is(HAS_TRANSPORT) || !packet.is(VALID_LENGTH) || is_elsewhere(ctx) {
        return None;
    }
    let mut key = packet.key;
    if packet.is_ipv6() {
        if key.destination == NOBODY {
            key.destination = alias::client(&ip6::address(ctx, packet.ip() + ip6::DESTINATION)?)?;
        }
        if key.source == NOBODY {
            key.source =
                alias::client(&ip6::address(ctx, packet.ip() + ip6::SOURCE)?).unwrap_or(NOBODY);
        }
    }
    if packet.is(FRAGMENT) {
        let datagram = FragmentKey {
            source: if packet.is_ipv6() {
                // A new client gets its alias between the first fragment and the second.
                alias::hash(&ip6::address(ctx, packet.ip() + ip6::SOURCE)?) as u32
            } else {
                key.source
            },
            destination: key.destination,
            id: packet.id as u16,
            protocol: u16::from(packet.protocol()) | (packet.id >> 16) as u16 & 0xff00,
        };
        if packet.is(LATER_FRAGMENT) {
            [key.source_port, key.destination_port] = maps::fragment(&datagram)?;
        } else {
            maps::remember_fragment(&datagram, &[key.source_port, key.destination_port]);
        }
    }
    Some(key)
}

/// Applies reverse NAT to what the host's stack transmits: replies of backends on the host network, refusals, the
/// host's own connections that [`ports`](crate::ports) has moved, and replies for a pod. `whose` is as for [`maps::flow`].
#[inline(always)]
pub(crate) fn reverse(ctx: &TcContext, packet: &Packet, whose: u32) -> i32 {
    if let Some(key) = key(ctx, packet) {
        if let Some(flow) = maps::flow(&key, whose)
            && flow.flags & THROUGH == 0
            && goes_on(&key, &flow, packet.control)
        {
            // A stacked device shows the packet again.
            Tag::Translated.set(ctx);
            if translate(ctx, packet, &key, &flow).is_err() {
                return shot_unseen(Reason::Unwritable);
            }
        }
    } else if let Some(quoted) = Quoted::read(ctx, packet)
        && let Some(flow) = maps::flow(&quoted.answer, whose)
        && flow.flags & THROUGH == 0
        && quoted.translate(ctx, packet, &flow).is_err()
    {
        return shot_unseen(Reason::Unwritable);
    }
    TC_ACT_OK
}

/// Replaces the addresses and ports of `key` with those of `flow` and updates the checksums, also offloaded ones.
/// `packet` still describes the old headers afterwards.
#[inline(always)]
pub(crate) fn translate(
    ctx: &TcContext,
    packet: &Packet,
    key: &FlowKey,
    flow: &Flow,
) -> Result<(), i64> {
    let is_ipv6 = packet.is_ipv6();
    let addresses = if is_ipv6 {
        u64::from(readdress6(ctx, packet, flow)?)
    } else {
        let addresses = u64::from(difference([
            (key.source, flow.source),
            (key.destination, flow.destination),
        ]));
        ctx.l3_csum_replace(packet.ip() + IP_CHECKSUM, 0, addresses, 0)?;
        ctx.store(packet.ip() + IP_SOURCE, &[flow.source, flow.destination], 0)?;
        addresses
    };
    if packet.is(LATER_FRAGMENT) {
        return Ok(());
    }
    let start = packet.transport();
    let checksum = checksum_offset(packet);
    let mangled = if packet.is_tcp() {
        0
    } else {
        // A datagram without a checksum stays without.
        u64::from(BPF_F_MARK_MANGLED_0)
    };
    let flags = mangled | u64::from(BPF_F_PSEUDO_HDR);
    ctx.l4_csum_replace(checksum, 0, addresses, flags)?;
    if is_ipv6 {
        keep_sum(ctx, addresses as u32);
    }
    let ports = difference([
        (u32::from(key.source_port), u32::from(flow.source_port)),
        (
            u32::from(key.destination_port),
            u32::from(flow.destination_port),
        ),
    ]);
    ctx.l4_csum_replace(checksum, 0, u64::from(ports), mangled)?;
    ctx.store(start, &[flow.source_port, flow.destination_port], 0)
}

/// The offset of the TCP or UDP checksum in the frame.
#[inline(always)]
pub(crate) fn checksum_offset(packet: &Packet) -> usize {
    let field = if packet.is_tcp() {
        TCP_CHECKSUM
    } else {
        UDP_CHECKSUM
    };
    packet.transport() + field
}

/// Replaces the addresses of an IPv6 packet, and answers by what that changes sums.
#[inline(always)]
fn readdress6(ctx: &TcContext, packet: &Packet, flow: &Flow) -> Result<u32, i64> {
    let source = alias::address(flow.source).ok_or(0)?;
    let destination = alias::address(flow.destination).ok_or(0)?;
    let before: [u32; 8] = ctx.load(packet.ip() + ip6::SOURCE)?;
    let [a, b, c, d] = words(source);
    let [e, f, g, h] = words(destination);
    let after = [a, b, c, d, e, f, g, h];
    ctx.store(packet.ip() + ip6::SOURCE, &after, 0)?;
    Ok(difference6(&before, &after))
}

/// As [`difference`], of two addresses.
#[inline(always)]
pub(crate) fn difference6(before: &[u32; 8], after: &[u32; 8]) -> u32 {
    let [a, b, c, d, e, f, g, h] = *before;
    let [i, j, k, l, m, n, o, p] = *after;
    difference([
        (a, i),
        (b, j),
        (c, k),
        (d, l),
        (e, m),
        (f, n),
        (g, o),
        (h, p),
    ])
}

/// Where an interface has summed up the whole packet, the kernel has just taken a checksum's change for one
/// of that sum. With IPv4, whose header has a checksum of its own, it is one; here the addresses change it
/// back.
#[inline(always)]
fn keep_sum(ctx: &TcContext, addresses: u32) {
    // SAFETY: the context is valid for the whole program; the helper refuses where there is no such sum.
    unsafe { bpf_csum_update(ctx.skb.skb, addresses) };
}
