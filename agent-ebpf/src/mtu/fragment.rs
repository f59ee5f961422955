//! Translates an IPv4 packet and transmits it in fragments (RFC 791). The packet may itself be a fragment.
//! An IPv6 packet is fragmented only if it was [`reassembled`].
//!
//! The payload is saved first. The packet then becomes each fragment in turn, and all but the last leave as clones.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_OK, TC_ACT_SHOT};
use aya_ebpf::helpers::generated::{
    bpf_get_prandom_u32, bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_store_bytes,
};
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::ETHERNET;
use pintle_ebpf_abi::{Reason, THROUGH, UNTOUCHED};

use super::reassembled;
use crate::conntrack::{self, OF_OTHERS, Translation};
use crate::drops::shot_unseen;
use crate::exit::{Exit, hop};
use crate::ip::{DONT_FRAGMENT, Header, MORE, PLAIN, amend, difference, fold};
use crate::packet::{FRAGMENT, Packet, gso_size};
use crate::{ip6, link, nat};

const HEADER: u32 = size_of::<Header>() as u32;
/// The offset of the payload, once the packet has an Ethernet header.
const START: u32 = ETHERNET + HEADER;
/// The largest payload of a packet, and of a fragment. Powers of two, so that masks show the bounds to the verifier.
pub(super) const MAX_PAYLOAD: u32 = 1 << 14;
const MAX_STEP: u32 = 1 << 11;
const MAX_FRAGMENTS: u32 = 32;

#[map]
static PAYLOAD: PerCpuArray<[u8; (MAX_PAYLOAD + MAX_STEP) as usize]> =
    PerCpuArray::with_max_entries(1, 0);

/// Returns the verdict, or `TC_ACT_OK` if the packet is unchanged because it cannot be fragmented. The functions here
/// are global, so that the verifier checks each of them once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn send_fragments(
    skb: *mut __sk_buff,
    packet: *const Packet,
    mtu: u32,
) -> i32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return TC_ACT_SHOT;
    };
    let ctx = &TcContext::new(skb);
    let (step, is_possible) = if packet.is_ipv6() {
        (reassembled::STEP, reassembled::is_reassembled(ctx, packet))
    } else {
        let step = mtu.saturating_sub(HEADER).min(MAX_STEP) & !7;
        (step, can_fragment(ctx, packet, step))
    };
    if !is_possible {
        return TC_ACT_OK;
    }
    let Some(key) = conntrack::key(ctx, packet) else {
        return TC_ACT_OK;
    };
    let Some(flow) = conntrack::peek(&key, OF_OTHERS).copied() else {
        return TC_ACT_OK;
    };
    if !Exit::of(ctx, flow.source, flow.destination).is_some_and(|exit| exit.is_known()) {
        return TC_ACT_OK;
    }
    if flow.flags & THROUGH != 0 && hop(ctx, packet).is_err() {
        return shot_unseen(Reason::Expired);
    }
    if flow.flags & UNTOUCHED == 0
        && nat::rewrite(skb, packet, &Translation { key, flow }) == TC_ACT_SHOT
    {
        return TC_ACT_SHOT;
    }
    if !link::ensure_ethernet(ctx, packet) {
        return shot_unseen(Reason::Unwritable);
    }
    split_packet(skb, flow.source, flow.destination, step)
}

#[inline(always)]
fn can_fragment(ctx: &TcContext, packet: &Packet, step: u32) -> bool {
    let Ok(header) = ctx.load::<Header>(packet.ip()) else {
        return false;
    };
    let payload = payload(&header);
    if header.version != PLAIN
        || header.fragment & DONT_FRAGMENT != 0
        || gso_size(ctx) != 0
        || payload.wrapping_sub(1) >= MAX_PAYLOAD.min(step * MAX_FRAGMENTS)
    {
        return false;
    }
    // An offloaded checksum holds only the sum of the pseudo-header, and a device would finish it in each fragment.
    let pseudo = u64::from(header.source)
        + u64::from(header.destination)
        + u64::from((payload + u32::from(header.protocol)).to_be());
    packet.is(FRAGMENT) || ctx.load(nat::checksum_offset(packet)) != Ok(fold(pseudo))
}

#[inline(always)]
fn payload(header: &Header) -> u32 {
    u32::from(u16::from_be(header.length)).wrapping_sub(HEADER)
}

/// Transmits fragments with `step` bytes of payload, by the exit that was last found for these addresses.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn split_packet(skb: *mut __sk_buff, source: u32, destination: u32, step: u32) -> i32 {
    split(&TcContext::new(skb), source, destination, step)
        .unwrap_or_else(|| shot_unseen(Reason::Unwritable))
}

#[inline(always)]
fn split(ctx: &TcContext, source: u32, destination: u32, step: u32) -> Option<i32> {
    let skb = ctx.skb.skb;
    let exit = Exit::slot(source, destination)?;
    let (first, total, field) = if reassembled::is_ipv6(ctx) {
        let total = ctx.load(reassembled::LENGTH).map(u16::from_be).ok()?;
        // SAFETY: the helper has no arguments.
        (ETHERNET + ip6::HEADER as u32, total.into(), unsafe {
            bpf_get_prandom_u32()
        })
    } else {
        let header: Header = ctx.load(ETHERNET as usize).ok()?;
        (START, payload(&header), u32::from(header.fragment))
    };
    let total = bounded(total, MAX_PAYLOAD);
    let saved = PAYLOAD.get_ptr_mut(0)?;
    // SAFETY: the buffer has at least `total` bytes, and no other program uses this CPU's while this one runs.
    if unsafe { bpf_skb_load_bytes(skb.cast(), first, saved.cast(), total) } != 0 {
        return None;
    }
    let mut start = 0;
    for _ in 0..MAX_FRAGMENTS {
        start = cut_fragment(skb, start, step, total, field);
        if start == 0 {
            break;
        }
        if start == total {
            return Some(exit.take(ctx));
        }
        exit.send_clone(ctx);
    }
    None
}

/// Makes the packet the fragment from `start` on, and returns its end, or 0 after a failure. `total` and `field` are
/// the length of the original's payload, and its flags and fragment offset, or for IPv6 the identification.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn cut_fragment(
    skb: *mut __sk_buff,
    start: u32,
    step: u32,
    total: u32,
    field: u32,
) -> u32 {
    let ctx = TcContext::new(skb);
    let size = bounded(step.min(total.wrapping_sub(start)), MAX_STEP);
    let first = if reassembled::is_ipv6(&ctx) {
        reassembled::START
    } else {
        START
    };
    let Some(saved) = PAYLOAD.get_ptr(0) else {
        return 0;
    };
    // SAFETY: the context is valid for the whole program, which holds no pointer into the packet.
    if unsafe { bpf_skb_change_tail(skb, first + size, 0) } != 0 {
        return 0;
    }
    let offset = (start & (MAX_PAYLOAD - 1)) as usize;
    let part = saved.cast::<u8>().wrapping_add(offset);
    // SAFETY: the buffer has at least `MAX_STEP` bytes from there on.
    if unsafe { bpf_skb_store_bytes(skb, first, part.cast(), size, 0) } != 0 {
        return 0;
    }
    let end = start + size;
    if first != START {
        return reassembled::write_headers(&ctx, start | u32::from(end < total), size, field)
            .map_or(0, |()| end);
    }
    let Ok(mut header) = ctx.load::<Header>(ETHERNET as usize) else {
        return 0;
    };
    let more = if end < total { MORE } else { 0 };
    let fragment = (u16::from_be(field as u16) + (start / 8) as u16).to_be() | more;
    let length = ((HEADER + size) as u16).to_be();
    let change = difference([
        (header.length.into(), length.into()),
        (header.fragment.into(), fragment.into()),
    ]);
    header.checksum = amend(header.checksum, change);
    (header.length, header.fragment) = (length, fragment);
    ctx.store(ETHERNET as usize, &header, 0).map_or(0, |()| end)
}

/// A length from 1 to `limit`, unchanged, in a form whose bounds the verifier knows.
#[inline(always)]
fn bounded(length: u32, limit: u32) -> u32 {
    (length.wrapping_sub(1) & (limit - 1)) + 1
}
