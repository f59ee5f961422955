//! What does not get through: every place that drops or refuses something says why here.
//!
//! Counts it in REASONS, always. Tells the agent by DROPPED, but of what goes on no more than every few
//! seconds, and of no more than some each second, so that a flood costs a few lookups a packet and wakes
//! nobody. Who reacts next: the agent, which names pods and Services, and makes Events of it.

use aya_ebpf::bindings::TC_ACT_SHOT;
use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use pintle_ebpf_abi::{Dropped, FlowKey, Reason};

use crate::arena::{self, Slots};
use crate::{events, maps};

/// Seconds after which something that is dropped again and again is told of again.
const AGAIN: u32 = 5;
/// What is told of within a second, on each processor.
const EACH_SECOND: u32 = 32;
/// Slots of [`TOLD`]: as many as the upper bits of a hash say.
const SLOTS: u32 = 256;
const SLOT_SHIFT: u32 = 32 - SLOTS.ilog2();

/// What was told of last.
#[derive(Clone, Copy)]
#[repr(C)]
struct Told {
    /// Hash of who wanted to reach whom, and why he could not.
    what: u32,
    /// When, in seconds of the monotonic clock.
    second: u32,
    /// How often it was dropped since.
    since: u32,
}

/// By hash.
const TOLD: Slots<Told> = Slots::new(arena::TOLD, SLOTS);

/// The second that is, and of how many drops it has heard, as `since`.
const NOW: Slots<Told> = Slots::new(arena::NOW, 1);

/// Counts a packet, and tells of it; to be returned by the program that drops it. `pod` is the one of
/// this node on whose behalf that happens, 0 when there is none.
#[inline(always)]
pub(crate) fn shot(reason: Reason, flow: &FlowKey, pod: u32, ifindex: u32) -> i32 {
    note(reason, flow, pod, ifindex);
    TC_ACT_SHOT
}

/// A packet of which no more is known.
#[inline(always)]
pub(crate) fn addresses(source: u32, destination: u32) -> FlowKey {
    FlowKey {
        source,
        destination,
        source_port: 0,
        destination_port: 0,
        protocol: 0,
    }
}

/// Counts a packet of which nothing else is worth telling.
#[inline(always)]
pub(crate) fn shot_unseen(reason: Reason) -> i32 {
    maps::count_reason(reason);
    TC_ACT_SHOT
}

/// Counts something that did not get through, and tells of it. Not part of each program that drops: in
/// many places together they would need more stack than there is.
#[inline(never)]
pub(crate) fn note(reason: Reason, flow: &FlowKey, pod: u32, ifindex: u32) {
    maps::count_reason(reason);
    events::tell_of_refusal(flow, reason);
    let mut dropped = Dropped {
        time: 0,
        source: flow.source,
        destination: flow.destination,
        source_port: flow.source_port,
        destination_port: flow.destination_port,
        protocol: flow.protocol as u16,
        reason: reason as u16,
        pod,
        ifindex,
        count: 1,
        rest: 0,
    };
    // SAFETY: the helper has no preconditions.
    dropped.time = unsafe { bpf_ktime_get_coarse_ns() };
    let second = (dropped.time / 1_000_000_000) as u32;
    let what = hash(&dropped);
    let (Some(told), Some(now)) = (TOLD.get_ptr_mut(what >> SLOT_SHIFT), NOW.get_ptr_mut(0)) else {
        return;
    };
    // SAFETY: this processor's value is nobody else's, and stays until the program ends. Should another
    // program interrupt this one, the worst is a drop that is told of twice, or not.
    let told = unsafe { &mut *told };
    // SAFETY: as above.
    let now = unsafe { &mut *now };
    let is_known = told.what == what;
    if is_known && second.wrapping_sub(told.second) < AGAIN {
        told.since += 1;
        return;
    }
    if now.second != second {
        now.second = second;
        now.since = 0;
    }
    if now.since >= EACH_SECOND {
        return;
    }
    now.since += 1;
    if is_known {
        dropped.count += told.since;
    }
    *told = Told {
        what,
        second,
        since: 0,
    };
    maps::tell(&dropped);
}

/// Of all that makes two drops the same: clients take another port for each attempt. The upper bits
/// depend on all of it.
#[inline(always)]
fn hash(dropped: &Dropped) -> u32 {
    const FACTOR: u32 = 0x9e37_79b1;
    let kind = u32::from(dropped.protocol) << 16 | u32::from(dropped.reason);
    let mut hash = 0_u32;
    for word in [
        dropped.source,
        dropped.destination,
        u32::from(dropped.destination_port),
        kind,
    ] {
        hash = (hash.rotate_left(15) ^ word).wrapping_mul(FACTOR);
    }
    hash
}
