//! Turns a packet into an ICMP Fragmentation Needed (RFC 1191), Packet Too Big (RFC 4443) or Time Exceeded for its sender.
//!
//! The error returns to the previous hop, with the packet's destination as its source. So it passes every reverse-path
//! filter, NAT and VPN that a reply passes. As in Linux, only Time Exceeded has a rate limit.

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{__sk_buff, TC_ACT_SHOT};
use aya_ebpf::helpers::generated::{
    bpf_csum_diff, bpf_redirect, bpf_skb_change_tail, bpf_skb_load_bytes,
};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::Reason;
use pintle_ebpf_abi::link::ETHERNET;

use crate::arena::{self, Slots};
use crate::ip::{self, IPPROTO_ICMP, PLAIN, fold};
use crate::ip6::{self, IPPROTO_ICMPV6};
use crate::packet::{LATER_FRAGMENT, PACKET_HOST, Packet};
use crate::table::seconds;
use crate::tag::Tag;
use crate::zero::zeroed;
use crate::{link, maps, nat};

/// The offset of the error's IP header.
const IP: usize = ETHERNET as usize;
const ICMP_HEADER: usize = 8;
/// Bytes of the packet that the error quotes: enough for the TCP header, or for QUIC's connection ID.
const QUOTE: usize = 88;
/// The most bytes that a checksum covers: two IPv6 addresses, the ICMP header and the quote.
const SUMMED: usize = 32 + ICMP_HEADER + QUOTE;
const TTL: u8 = 64;
/// ICMP type and code.
const FRAGMENTATION_NEEDED: [u8; 2] = [3, 4];
const PACKET_TOO_BIG: [u8; 2] = [2, 0];
const TIME_EXCEEDED: [u8; 2] = [11, 0];
const TIME_EXCEEDED_6: [u8; 2] = [3, 0];
/// In place of an MTU, for Time Exceeded.
pub(super) const NO_MTU: u32 = 0;
/// The most Time Exceeded messages of a CPU in a second: Linux's `icmp_msgs_burst`.
const RATE: u32 = 50;

/// A second, and the packets that expired in it.
const EXPIRIES: Slots<[u32; 2]> = Slots::new(arena::EXPIRIES, 1);

#[inline(always)]
fn is_within_rate() -> bool {
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    let Some([second, count]) = EXPIRIES.get_ptr_mut(0).map(|it| unsafe { &mut *it }) else {
        return false;
    };
    let now = seconds();
    (*second, *count) = (now, if *second == now { *count + 1 } else { 1 });
    *count <= RATE
}

/// Returns the verdict. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn send_error(skb: *mut __sk_buff, packet: *const Packet, mtu: u32) -> i32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return TC_ACT_SHOT;
    };
    let ctx = &TcContext::new(skb);
    if mtu == NO_MTU {
        maps::count_reason(Reason::Expired);
        if !is_within_rate() {
            return TC_ACT_SHOT;
        }
    } else {
        maps::count_reason(Reason::TooBig);
    }
    // SAFETY: the context is valid for the whole program.
    let is_unicast = unsafe { (*skb).pkt_type } == PACKET_HOST;
    // RFC 1812, section 4.3.2.7.
    if !is_unicast || packet.is(LATER_FRAGMENT) || rewrite(ctx, packet, mtu as u16).is_none() {
        return TC_ACT_SHOT;
    }
    Tag::Translated.set(ctx);
    // SAFETY: the helper has no preconditions. It strips the Ethernet header for a link that has none.
    unsafe { bpf_redirect(link::index(ctx), 0) as i32 }
}

#[inline(always)]
fn rewrite(ctx: &TcContext, packet: &Packet, mtu: u16) -> Option<()> {
    // SAFETY: the context is valid for the whole program, which holds no pointer into the packet.
    if unsafe { bpf_skb_change_tail(ctx.skb.skb, (packet.ip() + QUOTE) as u32, 0) } != 0 {
        return None;
    }
    neutralise_offload(ctx, packet)?;
    link::ensure_ethernet(ctx, packet).then_some(())?;
    let [receiver, sender]: [[u16; 3]; 2] = ctx.load(0).ok()?;
    ctx.store(0, &[sender, receiver], 0).ok()?;
    if packet.is_ipv6() {
        wrap_ipv6(ctx, mtu).ok()
    } else {
        wrap_ipv4(ctx, packet, mtu).ok()
    }
}

/// A packet from GRO, a pod or a VM still asks the next device to finish its transport checksum, and no helper cancels
/// that. The device would change the quote, and so invalidate the ICMP checksum. It replaces the field `f` with
/// `-(rest + f)`, which changes nothing if `f` is `-rest / 2`. Receivers ignore the checksum of a truncated quote.
#[inline(always)]
fn neutralise_offload(ctx: &TcContext, packet: &Packet) -> Option<()> {
    let field = nat::checksum_offset(packet);
    ctx.store(field, &0_u16, 0).ok()?;
    let rest = sum_from(ctx.skb.skb, packet.transport() as u32) as u16;
    ctx.store(field, &(!rest).rotate_right(1), 0).ok()
}

#[inline(always)]
fn wrap_ipv4(ctx: &TcContext, packet: &Packet, mtu: u16) -> Result<(), i64> {
    const HEADER: usize = size_of::<ip::Header>();
    insert_headers(ctx, HEADER, [FRAGMENTATION_NEEDED, TIME_EXCEEDED], mtu)?;
    let header = ip::Header {
        version: PLAIN,
        service: 0,
        length: ((HEADER + ICMP_HEADER + QUOTE) as u16).to_be(),
        id: 0,
        fragment: ip::DONT_FRAGMENT,
        ttl: TTL,
        protocol: IPPROTO_ICMP,
        checksum: 0,
        source: packet.key.destination,
        destination: packet.key.source,
    };
    ctx.store(IP, &header, 0)?;
    set_checksum(ctx, IP + HEADER + 2, IP + HEADER, 0)?;
    // The ICMP message now adds nothing to a sum.
    set_checksum(ctx, IP + ip::IP_CHECKSUM, IP, 0)
}

#[inline(always)]
fn wrap_ipv6(ctx: &TcContext, mtu: u16) -> Result<(), i64> {
    const LENGTH: u8 = (ICMP_HEADER + QUOTE) as u8;
    let addresses: [[u32; 4]; 2] = ctx.load(IP + ip6::SOURCE)?;
    insert_headers(ctx, ip6::HEADER, [PACKET_TOO_BIG, TIME_EXCEEDED_6], mtu)?;
    let start = u64::from_ne_bytes([0x60, 0, 0, 0, 0, LENGTH, IPPROTO_ICMPV6, TTL]);
    ctx.store(IP, &start, 0)?;
    ctx.store(IP + ip6::SOURCE, &addresses[1], 0)?;
    ctx.store(IP + ip6::DESTINATION, &addresses[0], 0)?;
    let pseudo = (u16::from(LENGTH) + u16::from(IPPROTO_ICMPV6)).to_be();
    set_checksum(ctx, IP + ip6::HEADER + 2, IP + ip6::SOURCE, pseudo)
}

/// Inserts `header` bytes for IP, and the ICMP header, before the quote.
#[inline(always)]
fn insert_headers(
    ctx: &TcContext,
    header: usize,
    [too_big, expired]: [[u8; 2]; 2],
    mtu: u16,
) -> Result<(), i64> {
    let kind = if u32::from(mtu) == NO_MTU {
        expired
    } else {
        too_big
    };
    ctx.adjust_room((header + ICMP_HEADER) as i32, BPF_ADJ_ROOM_MAC, 0)?;
    let icmp = [u16::from_ne_bytes(kind), 0, 0, mtu.to_be()];
    ctx.store(IP + header, &icmp, 0)
}

/// Stores the checksum of `extra` and the bytes from `start` on at `field`.
#[inline(always)]
fn set_checksum(ctx: &TcContext, field: usize, start: usize, extra: u16) -> Result<(), i64> {
    let sum = u64::from(sum_from(ctx.skb.skb, start as u32)) + u64::from(extra);
    ctx.store(field, &!fold(sum), 0)
}

/// The 16-bit sum (RFC 1071) from `start` to the end of the packet, which must be 1 to [`SUMMED`] bytes.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn sum_from(skb: *mut __sk_buff, start: u32) -> u32 {
    const { assert!(SUMMED.is_power_of_two()) };
    // SAFETY: it is an array of integers.
    let mut buffer = unsafe { zeroed::<[u32; SUMMED / 4], { SUMMED / 4 }>() };
    let words = buffer.as_mut_ptr();
    // The mask shows the bounds to the verifier.
    let length = (TcContext::new(skb).len().wrapping_sub(start + 1) & (SUMMED as u32 - 1)) + 1;
    // SAFETY: the buffer has at least `length` bytes. A failure leaves it zeroed.
    unsafe { bpf_skb_load_bytes(skb.cast(), start, words.cast(), length) };
    // SAFETY: the buffer has that many bytes.
    let sum = unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, words, SUMMED as u32, 0) };
    u32::from(fold(u64::from(sum as u32)))
}
