//! Tuples that are in use without a record: TCP in a backend's `TIME_WAIT`, and UDP that is not translated. NAT avoids them.
//!
//! Each has four bytes in a direct-mapped cache, in which the ports between two addresses never collide.

use pintle_ebpf_abi::conntrack::UDP_STREAM_TIMEOUT;
use pintle_ebpf_abi::{FlowKey, MOVED, OF_POD, THROUGH, is_client_alias, mix};

use super::record;
use crate::alias::NOBODY;
use crate::arena::{self, Slots};
use crate::argument::checked;
use crate::table::seconds;
use crate::tuple::{copy, is_tcp};

/// Seconds: the minute of Linux's `TIME_WAIT`, and the slack of its timer.
pub(crate) const TIME_WAIT: u32 = 67;

/// Flag of a slot: [`note`] has written it.
const OF_NAT: u32 = 1 << 31;

/// For each protocol, by the reply direction: a hash, and below it the second of the last use.
const RECENT: Slots<[u32; 1 << 16]> = Slots::new(arena::RECENT, 2);

/// The tuple's slot, and the value that says that it is in use now.
#[inline(always)]
fn slot<'a>(reply: &FlowKey) -> Option<(&'a mut u32, u32)> {
    // An IPv6 client has no alias before its first record.
    let client = if is_client_alias(reply.destination) {
        NOBODY
    } else {
        reply.destination
    };
    let hash =
        mix(mix(u64::from(reply.source) << 32 | u64::from(client)) ^ u64::from(reply.source_port));
    // SAFETY: the elements of an array are always there, and each slot is written whole.
    let slots = unsafe { &mut *RECENT.get_ptr_mut(is_tcp(reply).into())? };
    let slot = slots.get_mut(usize::from(hash as u16 ^ reply.destination_port))?;
    Some((
        slot,
        (hash >> 32) as u32 & !0xffff | OF_NAT | seconds() & 0xffff,
    ))
}

#[inline(always)]
pub(crate) fn note(reply: &FlowKey) {
    if let Some((slot, now)) = slot(reply)
        && *slot != now
    {
        *slot = now;
    }
}

/// Notes a TCP connection that the host's stack has closed, its own or a masqueraded one. There may be very many, so they
/// displace no tuple of NAT.
#[inline(always)]
pub(crate) fn note_of_host(reply: &FlowKey) {
    if let Some((slot, now)) = slot(reply)
        && (*slot & OF_NAT == 0 || age(*slot, now) > TIME_WAIT)
    {
        *slot = now & !OF_NAT;
    }
}

#[inline(always)]
fn age(then: u32, now: u32) -> u32 {
    now.wrapping_sub(then) & 0xffff
}

/// Whether [`note`] has the tuple.
#[inline(always)]
pub(crate) fn has(reply: &FlowKey) -> bool {
    matches(reply, u32::MAX)
}

/// Whether [`note`] or [`note_of_host`] has the tuple.
#[inline(always)]
pub(crate) fn has_any(reply: &FlowKey) -> bool {
    matches(reply, !OF_NAT)
}

#[inline(always)]
fn matches(reply: &FlowKey, mask: u32) -> bool {
    let timeout = if is_tcp(reply) {
        TIME_WAIT
    } else {
        UDP_STREAM_TIMEOUT
    };
    slot(reply)
        .is_some_and(|(slot, now)| ((now ^ *slot) & mask) >> 16 == 0 && age(*slot, now) <= timeout)
}

/// Notes the port that NAT gave the connection with this original direction.
#[inline(always)]
pub(super) fn note_closed(key: &FlowKey) {
    note_time_wait(key);
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_time_wait(key: &FlowKey) -> u32 {
    if let Some(key) = &checked(key).map(copy)
        && let Some(entry) = record::get(key)
        && entry.value.flags & (THROUGH | OF_POD | MOVED) != 0
    {
        note(&entry.value.reverse(key.protocol));
    }
    0
}
