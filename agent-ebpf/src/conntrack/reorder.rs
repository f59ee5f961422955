//! Holds the fragments that arrive before the first of their datagram, which alone has the ports (RFC 4787, REQ-14).
//!
//! A program cannot keep a packet, so it copies the fragment into a ring and drops it. Each fragment that passes looks
//! for the one that starts where it ends. If that is held, the interface receives both again: the current one as a
//! clone, and then the packet itself with the held bytes. A flood only overwrites the ring, and never delays a
//! datagram whose first fragment comes first.

use core::intrinsics::{AtomicOrdering, atomic_cxchg, atomic_xadd};

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_INGRESS, BPF_F_RECOMPUTE_CSUM, TC_ACT_SHOT, TC_ACT_UNSPEC,
};
use aya_ebpf::helpers::generated::{bpf_skb_change_tail, bpf_skb_load_bytes, bpf_skb_store_bytes};
use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::MAX_FRAGMENTS;

use crate::arena::{self, Slots};
use crate::argument::checked;
use crate::ip::{self, IPPROTO_UDP};
use crate::packet::{MORE_FRAGMENTS, Packet, TO_CLUSTER_IP, TO_POD, is_elsewhere, is_forwarded};
use crate::table::seconds;
use crate::{alias, ip6, maps};

/// Seconds for which the fragments of a datagram wait for each other: Linux's `ipfrag_time`.
const TIMEOUT: u32 = 30;
/// The bytes of the ring and of the longest fragment. They are powers of two, so that masks show the bounds to the verifier.
const RING_SIZE: u64 = 1 << 19;
const MAX_LENGTH: u32 = 1 << 14;

/// A position in a datagram.
#[repr(C)]
struct Key {
    /// The source and the destination, hashed for IPv6.
    ends: [u64; 2],
    id: u32,
    protocol: u32,
    /// The interface of the sending pod, whose source address is not checked yet, or [`ANY_LINK`].
    origin: u32,
    offset: u32,
}

/// The fragments of one datagram may arrive on different links.
pub(crate) const ANY_LINK: u32 = 0;

#[repr(C)]
struct Datagram {
    expires: u32,
    /// The sum of the fragments' starts, less the ends of all but the last. At 0 the datagram is complete, and its
    /// identification may be used again.
    balance: u32,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Held {
    /// The value of [`Ring::written`] before the IP packet was stored.
    position: u64,
    length: u32,
    expires: u32,
}

#[repr(C)]
struct Ring {
    written: u64,
    /// A packet that starts near the end continues into the extra bytes.
    bytes: [u8; RING_SIZE as usize + MAX_LENGTH as usize],
}

/// The datagrams whose first fragment has passed, by offset 0. An entry stays until it is evicted.
#[map]
static DATAGRAMS: LruHashMap<Key, Datagram> = LruHashMap::pinned(MAX_FRAGMENTS, 0);

/// The held fragments, by their start. The CPU that removes an entry delivers the fragment.
#[map]
static HELD_FRAGMENTS: LruHashMap<Key, Held> = LruHashMap::pinned(1_024, 0);

const FRAGMENT_RING: Slots<Ring> = Slots::new(arena::FRAGMENT_RING, 1);

/// Returns `TC_ACT_UNSPEC` if the caller is to process the fragment now. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn reorder_fragment(
    skb: *mut __sk_buff,
    packet: &Packet,
    origin: u32,
) -> i32 {
    checked(packet)
        .and_then(|it| reorder(&TcContext::new(skb), it, origin))
        .unwrap_or(TC_ACT_UNSPEC)
}

#[inline(always)]
fn reorder(ctx: &TcContext, packet: &Packet, origin: u32) -> Option<i32> {
    if !may_be_translated(ctx, packet, origin) {
        return None;
    }
    let (ends, start, end) = locate(ctx, packet)?;
    let key = &mut Key {
        ends,
        id: packet.id,
        protocol: packet.key.protocol,
        origin,
        offset: 0,
    };
    let now = seconds();
    if start == 0 {
        // If it is about to be requeued, further fragments must wait until it returns.
        key.offset = end;
        let is_requeued = held(key, now).is_some();
        key.offset = 0;
        let first = Datagram {
            expires: now + TIMEOUT,
            balance: if is_requeued { 0 } else { end.wrapping_neg() },
        };
        DATAGRAMS.insert(&*key, &first, 0).ok()?;
    } else if incomplete(key, now).is_none() {
        let held = &store(ctx, packet, now)?;
        key.offset = start;
        HELD_FRAGMENTS.insert(&*key, held, 0).ok()?;
        // Another CPU may have passed the first fragment meanwhile.
        let is_early = incomplete(key, now).is_none();
        key.offset = start;
        if is_early || HELD_FRAGMENTS.remove(&*key).is_err() {
            return Some(TC_ACT_SHOT);
        }
    }
    key.offset = end;
    if let Some(next) = held(key, now)
        && HELD_FRAGMENTS.remove(&*key).is_ok()
    {
        requeue(ctx)?;
        restore(ctx, packet, &next).and_then(|()| requeue(ctx));
        return Some(TC_ACT_SHOT);
    }
    if start != 0 {
        let balance = &raw mut incomplete(key, now)?.balance;
        // SAFETY: it points into a map value, and is aligned.
        unsafe {
            atomic_xadd::<u32, u32, { AtomicOrdering::Relaxed }>(balance, start.wrapping_sub(end))
        };
    }
    None
}

#[inline(always)]
fn may_be_translated(ctx: &TcContext, packet: &Packet, origin: u32) -> bool {
    let to = packet.key.destination;
    let is_tracked = if origin == ANY_LINK {
        packet.is(TO_POD) || maps::is_served(to) || maps::is_peer(to)
    } else {
        !packet.is(TO_POD) && !maps::is_quiet()
    };
    (is_tracked || packet.is(TO_CLUSTER_IP))
        && (packet.is_tcp() || packet.protocol() == IPPROTO_UDP)
        && !is_elsewhere(ctx)
        // Netkit runs the program as the pod transmits, so a requeued packet would bypass it.
        && is_forwarded(ctx)
}

/// Returns [`Key::ends`], and the start and the end of the fragment's data in the datagram. The last one's end is 0.
#[inline(always)]
fn locate(ctx: &TcContext, packet: &Packet) -> Option<([u64; 2], u32, u32)> {
    const FRAGMENT_HEADER: u16 = 8;
    let at = packet.ip();
    let (ends, start, length) = if packet.is_ipv6() {
        let header = ip6::header(ctx, at).filter(|it| it.next == ip6::FRAGMENT)?;
        let ends = [
            alias::hash(&header.source),
            alias::hash(&header.destination),
        ];
        let field: u16 = ctx.load(at + ip6::HEADER + 2).ok()?;
        (
            ends,
            u16::from_be(field & ip6::OFFSET),
            u16::from_be(header.length).checked_sub(FRAGMENT_HEADER)?,
        )
    } else {
        let (header, data) = ip::header(ctx, at)?;
        let length = u16::from_be(header.length).checked_sub((data - at) as u16)?;
        (
            [header.source.into(), header.destination.into()],
            u16::from_be(header.fragment & ip::OFFSET) * 8,
            length,
        )
    };
    let end = (u32::from(start) + u32::from(length)) * u32::from(packet.is(MORE_FRAGMENTS));
    Some((ends, start.into(), end))
}

#[inline(always)]
fn incomplete<'a>(key: &mut Key, now: u32) -> Option<&'a mut Datagram> {
    key.offset = 0;
    // SAFETY: an LRU element may be reused meanwhile, which at worst loses one datagram.
    let datagram = unsafe { &mut *DATAGRAMS.get_ptr_mut(&*key)? };
    (datagram.expires >= now && datagram.balance != 0).then_some(datagram)
}

#[inline(always)]
fn held(key: &Key, now: u32) -> Option<Held> {
    // SAFETY: an LRU element may be reused during the read, but then its removal fails.
    unsafe { HELD_FRAGMENTS.get(key) }
        .copied()
        .filter(|it| it.expires >= now)
}

/// The address and the length of a fragment's bytes, which always lie within the ring.
#[inline(always)]
fn bytes(ring: *mut Ring, held: &Held) -> (*mut u8, u32) {
    let offset = core::mem::offset_of!(Ring, bytes) + (held.position % RING_SIZE) as usize;
    (
        ring.cast::<u8>().wrapping_add(offset),
        (held.length.wrapping_sub(1) % MAX_LENGTH) + 1,
    )
}

/// Advances [`Ring::written`], and returns its value before. The target has no atomic addition with a result.
#[inline(always)]
fn reserve(ring: *mut Ring, length: u32) -> Option<u64> {
    const ORDER: AtomicOrdering = AtomicOrdering::SeqCst;
    const ATTEMPTS: u32 = 6;
    let mut expected = 0;
    for _ in 0..ATTEMPTS {
        let next = expected + u64::from(length);
        // SAFETY: the ring starts with `written`, which nothing else accesses.
        match unsafe { atomic_cxchg::<u64, ORDER, ORDER>(ring.cast(), expected, next) } {
            (_, true) => return Some(expected),
            (found, false) => expected = found,
        }
    }
    None
}

#[inline(always)]
fn store(ctx: &TcContext, packet: &Packet, now: u32) -> Option<Held> {
    let ring = FRAGMENT_RING.get_ptr_mut(0)?;
    let length = u32::from(packet.length);
    let position = reserve(ring, length)?;
    let held = Held {
        position,
        length,
        expires: now + TIMEOUT,
    };
    let (to, size) = bytes(ring, &held);
    // SAFETY: the ring has that many bytes there.
    let result =
        unsafe { bpf_skb_load_bytes(ctx.skb.skb.cast(), packet.ip() as u32, to.cast(), size) };
    (result == 0 && size == length).then_some(held)
}

/// Replaces the IP packet with a held one.
#[inline(always)]
fn restore(ctx: &TcContext, packet: &Packet, held: &Held) -> Option<()> {
    let (skb, at) = (ctx.skb.skb, packet.ip() as u32);
    let ring = FRAGMENT_RING.get_ptr_mut(0)?;
    // SAFETY: the context is valid for the whole program, which holds no pointer into the packet.
    if unsafe { bpf_skb_change_tail(skb, at + held.length, 0) } != 0 {
        return None;
    }
    let (from, size) = bytes(ring, held);
    // SAFETY: the ring has that many bytes there.
    let result =
        unsafe { bpf_skb_store_bytes(skb, at, from.cast(), size, BPF_F_RECOMPUTE_CSUM.into()) };
    // The atomic operation follows the copy, so it shows any writer that overtook it.
    let written = reserve(ring, 0)?;
    (result == 0 && written - held.position <= RING_SIZE).then_some(())
}

#[inline(always)]
fn requeue(ctx: &TcContext) -> Option<()> {
    // SAFETY: the context is valid for the whole program.
    let interface = unsafe { (*ctx.skb.skb).ifindex };
    ctx.clone_redirect(interface, BPF_F_INGRESS.into()).ok()
}
