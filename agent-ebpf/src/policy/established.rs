//! Established flows of isolated pods, which must outlive their entries in VERDICTS.
//!
//! All that an evicted flow needs is its opener. For most TCP connections the pod's own socket and the ports tell that, so
//! they cost no more state. The others, such as those of a virtual machine in the pod and all that are not TCP, are entered
//! in [`Table::Policies`] once packets have gone both ways. A RST or the second FIN removes them, and so does the agent
//! when they time out.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::conntrack::{PARTIAL_TIMEOUT, UDP_STREAM_TIMEOUT, UDP_TIMEOUT};
use pintle_ebpf_abi::kept::PolicyFlow;
use pintle_ebpf_abi::table::{Table, Tracked};
use pintle_ebpf_abi::{FlowKey, POD, SENT_FIN, SENT_PACKET, TCP_TIMEOUT, Verdict, mix};

use super::deferred::defer_update;
use super::opener;
use crate::ip::{FIN, IPPROTO_ICMP, IPPROTO_TCP, IPPROTO_UDP, RST};
use crate::ip6::IPPROTO_ICMPV6;
use crate::table::{self, Share, seconds};
use crate::{alias, maps, tuple};

// The bits of `Verdict::opener` above the opener.
const BOTH_SEEN: u32 = SENT_PACKET | SENT_PACKET << 1;
const BOTH_FINISHED: u32 = SENT_FIN | SENT_FIN << 1;
/// The flow is in the table.
const KEPT: u32 = 1 << 12;
/// It needs no entry there: a socket accounts for it, or it is closed, or it is ICMP.
const SETTLED: u32 = 1 << 13;

/// `nf_conntrack_generic_timeout`.
const GENERIC_TIMEOUT: u32 = 600;

/// Seconds of silence after which a flow that is not TCP is forgotten.
#[inline(always)]
pub(super) fn idle_timeout(protocol: u32) -> u32 {
    match protocol as u8 {
        IPPROTO_UDP | IPPROTO_ICMP | IPPROTO_ICMPV6 => UDP_STREAM_TIMEOUT,
        _ => GENERIC_TIMEOUT,
    }
}

/// Whether the pod at this address may take another TCP connection.
#[inline(always)]
pub(super) fn has_room(pod: u32) -> bool {
    table::has_room(Table::Policies, maps::owner_of_pod(pod), Share::Most)
}

/// Whether a packet with these TCP flags has to be [`track`]ed, given its flow's state.
#[inline(always)]
pub(super) fn is_due(state: u32, sender: u32, flags: u8, is_next_second: bool) -> bool {
    state & SETTLED == 0
        && (is_next_second || flags & (FIN | RST) != 0 || state & SENT_PACKET << sender == 0)
}

/// Advances the state of a flow by a packet that has passed.
#[inline(always)]
pub(super) fn track(ctx: &TcContext, flow: &FlowKey, sender: u32, flags: u8) {
    let opener = advance(flow, sender, flags.into());
    if opener != 0 {
        let has_socket = opener::is_evident(ctx, flow, opener & POD);
        establish(flow, sender, has_socket.into());
    }
}

/// A copy of a key, since the map helpers of Linux 6.1 accept no pointer that is an argument of a global function.
#[inline(always)]
pub(super) fn copy(flow: *const FlowKey) -> Option<FlowKey> {
    // SAFETY: all callers pass references. The verifier assumes that they may be null.
    (!flow.is_null()).then(|| unsafe { flow.read_volatile() })
}

#[inline(always)]
fn verdict<'a>(flow: &FlowKey) -> Option<&'a mut Verdict> {
    // SAFETY: elements of a map stay accessible until the program ends; see `maps::verdict` for one that is reused.
    Some(unsafe { &mut *maps::verdict(flow)? })
}

/// Writes a flow's verdict. A SYN for a connection in the table leaves it there, since anybody can send one.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn record_verdict(
    flow: *const FlowKey,
    generation: u32,
    seen: u32,
    state: u32,
) -> u32 {
    let Some(flow) = &copy(flow) else { return 0 };
    let new = Verdict {
        generation,
        seen,
        opener: state,
    };
    // To replace an element of an LRU map costs more than all the lookups of a connection.
    match verdict(flow) {
        Some(old) => {
            *old = Verdict {
                opener: state | old.opener & KEPT,
                ..new
            };
        }
        None => maps::remember_verdict(flow, &new),
    }
    0
}

/// Returns the state of a flow that is established and not accounted for yet, or else 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn advance(flow: *const FlowKey, sender: u32, flags: u32) -> u32 {
    let Some(flow) = &copy(flow) else { return 0 };
    let Some(verdict) = verdict(flow) else {
        return 0;
    };
    let (before, sender, flags) = (verdict.opener, sender & POD, flags as u8);
    let mut state = before;
    let is_answered = state & SENT_PACKET << (sender ^ 1) != 0;
    if flow.protocol != u32::from(IPPROTO_TCP) || sender != state & POD || is_answered {
        state |= SENT_PACKET << sender;
    }
    if flags & FIN != 0 {
        state |= SENT_FIN << sender;
    }
    if flags & RST != 0 {
        // If it was forged, the next packets establish the flow again.
        state &= !(BOTH_SEEN | KEPT);
    } else if state & BOTH_FINISHED == BOTH_FINISHED
        || matches!(flow.protocol as u8, IPPROTO_ICMP | IPPROTO_ICMPV6)
    {
        state = state & !KEPT | SETTLED;
    }
    verdict.opener = state;
    if before & KEPT != 0 {
        defer_update(flow, sender);
    } else if state & (BOTH_SEEN | SETTLED) == BOTH_SEEN {
        return state;
    }
    0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn establish(flow: *const FlowKey, sender: u32, has_socket: u32) -> u32 {
    let Some(flow) = &copy(flow) else { return 0 };
    let Some(verdict) = verdict(flow) else {
        return 0;
    };
    if has_socket == 0 {
        verdict.opener |= KEPT;
        defer_update(flow, sender);
    } else {
        verdict.opener |= SETTLED;
    }
    0
}

/// Turns a flow's key into that of the table, and returns the rest of its peer's address.
#[inline(always)]
fn locate(key: &mut FlowKey) -> Option<[u32; 3]> {
    if !alias::is_of_ipv6(key.destination) {
        return Some([0; 3]);
    }
    let peer = alias::address(key.destination)?;
    let prefix = mix(u64::from(peer.a) << 32 | u64::from(peer.b));
    key.destination = peer.d ^ mix(prefix ^ u64::from(peer.c)) as u32;
    Some([peer.a, peer.b, peer.c])
}

#[inline(always)]
fn is_with(kept: &PolicyFlow, [a, b, c]: [u32; 3]) -> bool {
    kept.a == a && kept.b == b && kept.c == c
}

/// The state of a flow that is in the table, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn kept_state(flow: *const FlowKey) -> u32 {
    let Some(mut key) = copy(flow) else { return 0 };
    let Some(peer) = locate(&mut key) else {
        return 0;
    };
    match table::get::<_, PolicyFlow>(Table::Policies, &key) {
        Some(kept) if is_with(&kept.value, peer) && seconds() <= kept.expires => kept.value.state,
        _ => 0,
    }
}

/// Makes the table agree with a flow's state. A flow for which there is no room stays evictable, and is tried again in
/// another second.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn update_policy_flow(ends: u64, ports: u64) -> u32 {
    let mut key = tuple::key(ends, ports);
    let Some(verdict) = verdict(&key) else {
        return 0;
    };
    let Some(peer @ [a, b, c]) = locate(&mut key) else {
        return 0;
    };
    let state = verdict.opener;
    let is_tcp = key.protocol == u32::from(IPPROTO_TCP);
    let timeout = match (is_tcp, state & BOTH_FINISHED) {
        (true, 0) => TCP_TIMEOUT,
        (true, _) => PARTIAL_TIMEOUT,
        (false, _) => idle_timeout(key.protocol),
    };
    let is_kept = match table::get::<_, PolicyFlow>(Table::Policies, &key) {
        Some(kept) if !is_with(&kept.value, peer) => false,
        Some(kept) if state & KEPT != 0 => {
            (kept.value.state, kept.expires) = (state, seconds() + timeout + 1);
            true
        }
        Some(kept) => {
            table::remove(Table::Policies, &key, kept.owner);
            false
        }
        None if state & KEPT == 0 => false,
        None => {
            let is_udp = key.protocol == u32::from(IPPROTO_UDP);
            let entry = Tracked {
                value: PolicyFlow { a, b, c, state },
                expires: seconds() + 1 + if is_udp { UDP_TIMEOUT } else { timeout },
                owner: maps::owner_of_pod(key.source),
            };
            // Only TCP shows its end, so without the agent the others would use up the room.
            let share = if is_tcp { Share::Most } else { Share::Half };
            table::has_room(Table::Policies, entry.owner, share)
                && table::insert(Table::Policies, &key, &entry)
        }
    };
    if !is_kept {
        verdict.opener &= !KEPT;
    }
    0
}
