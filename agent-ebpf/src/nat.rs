//! NAT of TCP and UDP packets, and of [`icmp`] errors about them.

pub(crate) mod icmp;

use aya_ebpf::bindings::{__sk_buff, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::bpf_csum_update;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{Flow, FlowKey, Reason};

use crate::argument::checked;
use crate::conntrack::{self, NEW, REVERSE, Translation, UNTRACKED};
use crate::drops::shot_unseen;
use crate::ip::{IP_CHECKSUM, IP_SOURCE, difference};
use crate::ip6::words;
use crate::packet::{COMMON, ICMP_ERROR, LATER_FRAGMENT, Packet};
use crate::tag::Tag;
use crate::{alias, frame, ip6};
use icmp::Quoted;

/// Offsets in the transport headers.
const TCP_CHECKSUM: usize = 16;
const UDP_CHECKSUM: usize = 6;

/// Applies reverse NAT to what the host's stack transmits: replies of backends on the host network, refusals, the
/// host's own connections that [`clash`](crate::clash) has moved, and replies for a pod. `whose` is as for [`conntrack::peek`].
#[inline(always)]
pub(crate) fn reverse(
    ctx: &TcContext,
    packet: &Packet,
    found: &mut Translation,
    whose: u32,
) -> i32 {
    let skb = ctx.skb.skb;
    if packet.is(ICMP_ERROR) {
        return reverse_error(skb, packet, whose);
    }
    match conntrack::lookup(skb, packet, found, whose | REVERSE) {
        UNTRACKED | NEW => TC_ACT_UNSPEC,
        _ => {
            // A stacked device shows the packet again.
            Tag::Translated.set(ctx);
            rewrite(skb, packet, found)
        }
    }
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reverse_error(skb: *mut __sk_buff, packet: &Packet, whose: u32) -> i32 {
    let ctx = &TcContext::new(skb);
    if let Some(packet) = checked(packet)
        && let Some(quoted) = Quoted::read(ctx, packet)
        && let Some(flow) = conntrack::peek(&quoted.answer, whose | REVERSE).copied()
        && quoted.translate(ctx, packet, &flow).is_err()
    {
        return shot_unseen(Reason::Unwritable);
    }
    TC_ACT_UNSPEC
}

/// [`translate`] as a global function. Returns `TC_ACT_UNSPEC`, or `TC_ACT_SHOT` after a failure.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn rewrite(skb: *mut __sk_buff, packet: &Packet, found: &Translation) -> i32 {
    if let (Some(packet), Some(found)) = (checked(packet), checked(found))
        && translate(&TcContext::new(skb), packet, &found.key, &found.flow).is_ok()
    {
        return TC_ACT_UNSPEC;
    }
    shot_unseen(Reason::Unwritable)
}

/// [`rewrite`] for the programs that may write [in place](frame).
#[inline(always)]
pub(crate) fn rewrite_in_place(skb: *mut __sk_buff, packet: &Packet, found: &Translation) -> i32 {
    if packet.is(COMMON) {
        rewrite_common(skb, packet, found)
    } else {
        rewrite(skb, packet, found)
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn rewrite_common(skb: *mut __sk_buff, packet: &Packet, found: &Translation) -> i32 {
    let ctx = &TcContext::new(skb);
    if let (Some(packet), Some(Translation { key, flow })) = (checked(packet), checked(found))
        && let Some(headers) = frame::headers(ctx)
    {
        let addresses = address_difference(key, flow);
        headers.amend(addresses);
        (headers.ip.source, headers.ip.destination) = (flow.source, flow.destination);
        headers.ports = [flow.source_port, flow.destination_port];
        if amend_transport(ctx, packet, addresses, key, flow).is_ok() {
            return TC_ACT_UNSPEC;
        }
    }
    shot_unseen(Reason::Unwritable)
}

/// Replaces the addresses and ports of `key` with those of `flow` and updates the checksums, also offloaded ones.
/// `packet` still describes the old headers afterwards.
#[inline(always)]
fn translate(ctx: &TcContext, packet: &Packet, key: &FlowKey, flow: &Flow) -> Result<(), i64> {
    let addresses = if packet.is_ipv6() {
        let addresses = readdress6(ctx, packet, flow)?;
        keep_sum(ctx, addresses);
        addresses
    } else {
        let addresses = address_difference(key, flow);
        ctx.l3_csum_replace(packet.ip() + IP_CHECKSUM, 0, addresses.into(), 0)?;
        ctx.store(packet.ip() + IP_SOURCE, &[flow.source, flow.destination], 0)?;
        addresses
    };
    if packet.is(LATER_FRAGMENT) {
        return Ok(());
    }
    amend_transport(ctx, packet, addresses, key, flow)?;
    let ports = [flow.source_port, flow.destination_port];
    ctx.store(packet.transport(), &ports, 0)
}

#[inline(always)]
fn address_difference(key: &FlowKey, flow: &Flow) -> u32 {
    difference([
        (key.source, flow.source),
        (key.destination, flow.destination),
    ])
}

/// Updates the TCP or UDP checksum, given the [`difference`] of the addresses. Only the kernel knows whether the checksum
/// is offloaded, and then covers only the addresses so far.
#[inline(always)]
fn amend_transport(
    ctx: &TcContext,
    packet: &Packet,
    addresses: u32,
    key: &FlowKey,
    flow: &Flow,
) -> Result<(), i64> {
    let checksum = checksum_offset(packet);
    let mangled = if packet.is_tcp() {
        0
    } else {
        // A datagram without a checksum stays without.
        u64::from(BPF_F_MARK_MANGLED_0)
    };
    let flags = mangled | u64::from(BPF_F_PSEUDO_HDR);
    ctx.l4_csum_replace(checksum, 0, addresses.into(), flags)?;
    let word = |source: u16, destination: u16| u32::from(source) | u32::from(destination) << 16;
    let before = word(key.source_port, key.destination_port);
    let after = word(flow.source_port, flow.destination_port);
    if before == after {
        return Ok(());
    }
    ctx.l4_csum_replace(checksum, 0, difference([(before, after)]).into(), mangled)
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

/// Adds a change of IPv6 addresses to the sum of the whole packet (`CHECKSUM_COMPLETE`), if it has one. With IPv4, the
/// header's checksum offsets the change.
#[inline(always)]
fn keep_sum(ctx: &TcContext, addresses: u32) {
    // SAFETY: the context is valid for the whole program; the helper refuses where there is no such sum.
    unsafe { bpf_csum_update(ctx.skb.skb, addresses) };
}
