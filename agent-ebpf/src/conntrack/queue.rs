//! Bounds the [`EVICTABLE`](pintle_ebpf_abi::conntrack::EVICTABLE) records without the agent.
//!
//! Such a record gets a ticket in a ring whenever it changes. The ticket that this overwrites removes its own record,
//! unless that has changed since. Unanswered connections, closed ones and those of pods have a ring each, so a flood of
//! one kind evicts no other.

use core::intrinsics::{AtomicOrdering, atomic_cxchg};

use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use pintle_ebpf_abi::conntrack::{PART_SIZE, Pair, Phase, QUEUE_PARTS};
use pintle_ebpf_abi::{FlowKey, OF_POD};

use super::{recent, record};
use crate::arena::{self, Slots};
use crate::argument::checked;
use crate::maps;
use crate::tuple::copy;

// The rings, by their first part. The last one has all the remaining parts.
const OF_PODS: u32 = 0;
const CLOSED: u32 = 1;
const UNANSWERED: u32 = 2;
/// A CPU reserves this many slots at a time.
const BATCH: u64 = 16;
const RETRIES: u32 = 8;
const ORDER: AtomicOrdering = AtomicOrdering::SeqCst;

/// An entry as it was queued.
#[repr(C)]
struct Ticket {
    key: FlowKey,
    flags: u32,
    expires: u32,
}

/// The agent sets its size.
#[map]
static EVICTIONS: Array<Ticket> = Array::pinned(QUEUE_PARTS, 0);

/// A ring → the position of its next batch.
const HEADS: Slots<u64> = Slots::new(arena::HEADS, UNANSWERED + 1);

/// A ring → the next position in this CPU's batch.
const POSITIONS: Slots<u64> = Slots::new(arena::POSITIONS, UNANSWERED + 1);

/// Queues the entry with these values. `other` has the flags of the opposite direction.
#[inline(always)]
pub(super) fn push(key: &FlowKey, flags: u32, expires: u32, other: u32) {
    push_ticket(key, flags, expires, other);
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn push_ticket(key: &FlowKey, flags: u32, expires: u32, other: u32) -> u32 {
    let Some(key) = checked(key) else {
        return 0;
    };
    let phase = Pair { own: flags, other }.phase();
    if phase == Phase::Closed {
        recent::note_closed(key);
    }
    let Some(ticket) = next(ring(flags, phase)) else {
        return 0;
    };
    if ticket.flags != 0 {
        record::remove_record(&ticket.key, ticket.flags, ticket.expires);
    }
    (ticket.key, ticket.flags, ticket.expires) = (copy(key), flags, expires);
    0
}

/// Voids the ticket of a record that has just been established, if it is among this CPU's last ones. They are still in
/// its cache, whereas a lap later the record's lookup would miss it. A global function too.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn void_ticket(key: &FlowKey, flags: u32) -> u32 {
    let ring = ring(flags, Phase::Unanswered);
    let (Some(key), Some(position)) = (checked(key), POSITIONS.get_ptr_mut(ring)) else {
        return 0;
    };
    let (first, size) = extent(ring);
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    let Some(next) = unsafe { *position }.checked_rem(size) else {
        return 0;
    };
    for newer in 0..BATCH as u32 {
        let slot = (next as u32).checked_sub(newer + 1);
        let Some(ticket) = slot.and_then(|slot| EVICTIONS.get_ptr_mut(first + slot)) else {
            break;
        };
        // SAFETY: the elements of an array are always there. Another CPU writes this one only after a whole lap.
        let ticket = unsafe { &mut *ticket };
        if ticket.key == *key {
            ticket.flags = 0;
            break;
        }
    }
    0
}

#[inline(always)]
fn ring(flags: u32, phase: Phase) -> u32 {
    if flags & OF_POD != 0 {
        OF_PODS
    } else if phase == Phase::Unanswered {
        UNANSWERED
    } else {
        CLOSED
    }
}

/// A ring's first slot, and its size.
#[inline(always)]
fn extent(ring: u32) -> (u32, u64) {
    let part = maps::conntrack_setting(PART_SIZE);
    let size = if ring == UNANSWERED {
        (QUEUE_PARTS - UNANSWERED) * part
    } else {
        part
    };
    (ring * part, size.into())
}

#[inline(always)]
fn next<'a>(ring: u32) -> Option<&'a mut Ticket> {
    let (first, size) = extent(ring);
    let head = HEADS.get_ptr_mut(ring)?;
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    let position = unsafe { &mut *POSITIONS.get_ptr_mut(ring)? };
    // The other CPUs may be about to lap the batch of an idle one.
    // SAFETY: the elements of an array are always there.
    if position.is_multiple_of(BATCH) || unsafe { head.read_volatile() } - *position > size / 2 {
        // The instruction set has no fetch-and-add. A record whose ticket is lost to a race lasts until its timeout.
        for _ in 0..RETRIES {
            // SAFETY: as above.
            let (next, is_reserved) =
                unsafe { atomic_cxchg::<u64, ORDER, ORDER>(head, *position, *position + BATCH) };
            *position = next;
            if is_reserved {
                break;
            }
        }
    }
    let slot = first + position.checked_rem(size)? as u32;
    *position += 1;
    // SAFETY: the slot is in this CPU's batch.
    Some(unsafe { &mut *EVICTIONS.get_ptr_mut(slot)? })
}
