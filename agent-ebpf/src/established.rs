//! Established connections, which are in [`Table::Connections`] so that no other traffic can evict them.
//!
//! A connection starts in an LRU map of [`flows`](crate::flows). It is promoted once its TCP handshake is complete or
//! its first datagram is answered, and demoted by a RST or the second FIN. The agent removes those that time out.
//! Promotion leaves the LRU entries in place for the programs of 0.3.0, which know no others.
//!
//! Where packets are translated there is too little stack to change the table. So a change is only [`defer`]red there,
//! and each program ends with [`settle`].
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use pintle_ebpf_abi::table::{OWNER_SHIFT, Table, Tracked, UNOWNED};
use pintle_ebpf_abi::{
    ESTABLISHED, FINISHED, Flow, FlowKey, FrontendKey, INSIDE, LAST, OF_POD, OUTSIDE, ROUTE_FLAGS,
    SEEN, TCP_TIMEOUT, UNTOUCHED,
};

use crate::flows::{self, ends, now, ports};
use crate::ip::{FIN, IPPROTO_TCP, PSH, RST, SYN};
use crate::policy::established::update_policy_flow;
use crate::table::{self, Share, seconds};
use crate::{alias, maps};

/// Timeouts are renewed once in 2^n ticks, about 9 seconds,
const RENEWAL: u32 = 7;
/// so each is longer by this many seconds.
const SLACK: u32 = 10;
/// The timeout of a TCP connection after one FIN, with unacknowledged data, or of which one direction bypasses this
/// node. It lasts until the first keepalive (RFC 5382, REQ-5).
pub(crate) const PARTIAL_TIMEOUT: u32 = 7_800;
/// `nf_conntrack_udp_timeout`, for one request and its reply.
pub(crate) const UDP_TIMEOUT: u32 = 30;
/// `nf_conntrack_udp_timeout_stream`.
pub(crate) const UDP_STREAM_TIMEOUT: u32 = 120;

/// A change of the table. One packet causes at most one of each.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    /// Enters an outside client's connection.
    Promote,
    /// Enters a pod's.
    PromotePod,
    /// Moves a closed one to the LRU maps.
    Close,
    /// Removes one whose client's ports are reused.
    Supersede,
    /// Updates the NetworkPolicy flow of the pod that sends the packet.
    Egress,
    /// That of the pod that receives it.
    Ingress,
    /// Removes one whose port another has taken.
    Evict,
}

/// The changes that the current packet causes.
#[repr(C)]
struct Deferred {
    /// A bit for each [`Change`].
    due: u64,
    /// The [`ends`] and [`ports`] of one direction, for each.
    keys: [[u64; 2]; Change::Evict as usize + 1],
}

#[map]
static DEFERRED: PerCpuArray<Deferred> = PerCpuArray::with_max_entries(1, 0);

#[inline(always)]
fn deferred<'a>() -> Option<&'a mut Deferred> {
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    Some(unsafe { &mut *DEFERRED.get_ptr_mut(0)? })
}

/// Leaves a change of the connection with this key to [`settle`].
#[inline(always)]
pub(crate) fn defer(change: Change, key: &FlowKey) {
    if let Some(deferred) = deferred() {
        deferred.due |= 1 << change as u64;
        deferred.keys[change as usize] = [ends(key), ports(key)];
    }
}

/// Makes the deferred changes, and returns the program's verdict.
#[inline(always)]
pub(crate) fn settle<T>(verdict: T) -> T {
    if deferred().is_some_and(|it| it.due != 0) {
        make_changes();
    }
    verdict
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn make_changes() -> u32 {
    let Some(deferred) = deferred() else {
        return 0;
    };
    let due = core::mem::take(&mut deferred.due);
    let key =
        |change: Change| (due >> change as u64 & 1 != 0).then(|| deferred.keys[change as usize]);
    if let Some([ends, ports]) = key(Change::Promote) {
        promote(ends, ports, 0);
    }
    if let Some([ends, ports]) = key(Change::PromotePod) {
        promote(ends, ports, OF_POD);
    }
    if let Some([ends, ports]) = key(Change::Close) {
        demote(ends, ports, 1);
    }
    if let Some([ends, ports]) = key(Change::Supersede) {
        demote(ends, ports, 0);
    }
    if let Some([ends, ports]) = key(Change::Egress) {
        update_policy_flow(ends, ports);
    }
    if let Some([ends, ports]) = key(Change::Ingress) {
        update_policy_flow(ends, ports);
    }
    // The other direction finds out with its next packet, or expires.
    if let Some([ends, ports]) = key(Change::Evict) {
        forget_established(ends, ports);
    }
    0
}

/// One direction of a connection.
#[inline(always)]
pub(crate) fn get<'a>(key: &FlowKey) -> Option<&'a mut Tracked<Flow>> {
    table::get(Table::Connections, key)
}

/// Whether a packet with these TCP flags changes nothing about an [`ESTABLISHED`] flow. After a FIN each is looked at,
/// since two CPUs that see both FINs at once may each miss the other's.
#[inline(always)]
pub(crate) fn is_current(flow: &Flow, flags: u8) -> bool {
    flags & (SYN | FIN | RST) == 0 && flow.flags & FINISHED == 0 && flow.flags >> LAST == period()
}

/// Whether the owner may open another TCP connection.
#[inline(always)]
pub(crate) fn has_room(owner: u32) -> bool {
    table::has_room(Table::Connections, owner, Share::Most)
}

/// Never 0.
#[inline(always)]
fn period() -> u32 {
    (now() >> RENEWAL) + 1
}

/// `flags` are those of both directions together.
#[inline(always)]
fn timeout(protocol: u32, flags: u32) -> u32 {
    if protocol != u32::from(IPPROTO_TCP) {
        UDP_STREAM_TIMEOUT
    } else if flags & (FINISHED | UNTOUCHED) == 0 {
        TCP_TIMEOUT
    } else {
        PARTIAL_TIMEOUT
    }
}

/// Takes note of a packet of an established flow. 0: the flow has expired, and another one has its port.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_established(ends: u64, ports: u64, flags: u32) -> u32 {
    let key = &flows::key(ends, ports);
    let flags = flags as u8;
    let Some(entry) = get(key) else {
        return 1;
    };
    let mut state = entry.value.flags & !(u32::MAX << LAST);
    if flags & FIN != 0 {
        state |= FINISHED;
    } else if flags & SYN != 0 {
        // The backend accepts a new connection on the same ports.
        state &= !FINISHED;
    }
    entry.value.flags = state | period() << LAST;
    let mut is_closed = flags & RST != 0 || state & (UNTOUCHED | FINISHED) == UNTOUCHED | FINISHED;
    let mut back = None;
    if state & UNTOUCHED == 0 {
        let reply = &entry.value.reverse(key.protocol);
        back = get(reply).filter(|it| (it.value.flags ^ state) & OF_POD == 0);
        let other = match &back {
            Some(back) => Some(&back.value),
            None => maps::recent_flow(reply, state).map(|it| &*it),
        };
        match other {
            Some(other) if other.reverse(key.protocol) != *key => {
                defer(Change::Evict, key);
                return 0;
            }
            Some(other) if other.flags & ESTABLISHED != 0 => {
                is_closed |= state & other.flags & FINISHED != 0;
                state |= other.flags;
                // A sender gives up on a vanished peer without a FIN or RST. A live peer's ACK renews the timeout.
                if flags & PSH != 0 && period().wrapping_sub(other.flags >> LAST) > 1 {
                    state |= FINISHED;
                }
            }
            // The LRU entries take over, if they are still there.
            _ => defer(Change::Evict, key),
        }
    }
    if is_closed {
        defer(Change::Close, key);
        return 1;
    }
    entry.expires = seconds() + timeout(key.protocol, state) + SLACK;
    if let Some(back) = back {
        back.expires = entry.expires;
    }
    1
}

/// Removes a connection, and leaves its other direction in the LRU map, which serves the last packets. With
/// `is_closed`, this direction is left there too.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn demote(ends: u64, ports: u64, is_closed: u32) -> u32 {
    let key = &flows::key(ends, ports);
    let Some(entry) = get(key) else {
        return 0;
    };
    // A removed entry may be reused at once.
    let owner = entry.owner;
    let back = &entry.value.reverse(key.protocol);
    let mut removed = 0;
    if let Some(other) = get(back).filter(|it| it.value.reverse(key.protocol) == *key) {
        remember_closed(back, &other.value);
        if other.owner == owner {
            removed = i32::from(table::remove_uncounted(Table::Connections, back));
        } else {
            table::remove(Table::Connections, back, other.owner);
        }
    }
    if is_closed != 0 {
        remember_closed(key, &entry.value);
    }
    removed += i32::from(table::remove_uncounted(Table::Connections, key));
    table::count(Table::Connections, owner, -removed);
    0
}

#[inline(always)]
fn remember_closed(key: &FlowKey, flow: &Flow) {
    let closed = Flow {
        flags: flow.flags & (ROUTE_FLAGS | FINISHED) | now() << LAST,
        ..*flow
    };
    match maps::recent_flow(key, closed.flags) {
        Some(flow) => *flow = closed,
        None => _ = maps::remember_flow(key, &closed),
    }
}

/// Removes one direction of a connection.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forget_established(ends: u64, ports: u64) -> u32 {
    let key = &flows::key(ends, ports);
    if let Some(entry) = get(key) {
        table::remove(Table::Connections, key, entry.owner);
    }
    0
}

/// Before `flow` is remembered for the client's direction: ends an earlier connection with the same key, unless that is
/// translated alike and can go on.
#[inline(always)]
pub(crate) fn supersede(key: &FlowKey, flow: &Flow) {
    let Some(entry) = get(key) else {
        return;
    };
    let back = entry.value.reverse(key.protocol);
    if back == flow.reverse(key.protocol) && (entry.value.flags ^ flow.flags) & ROUTE_FLAGS == 0 {
        entry.value.flags &= !FINISHED;
    } else {
        defer(Change::Supersede, key);
    }
}

/// Enters a connection of an LRU map in the table. Where there is no room, its next packet tries again.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn promote(ends: u64, ports: u64, whose: u32) -> u32 {
    let key = &flows::key(ends, ports);
    let Some(flow) = maps::recent_flow(key, whose) else {
        return 0;
    };
    let back = flow.reverse(key.protocol);
    let (back_ends, back_ports) = (self::ends(&back), self::ports(&back));
    let is_one_way = flow.flags & UNTOUCHED != 0;
    let owner = match owner_of(ends, ports, whose) {
        UNOWNED => owner_of(back_ends, back_ports, whose),
        owner => owner,
    };
    // A TCP connection was admitted with its SYN. Of the others no packet shows the end, so without the agent they would
    // use up the room: they are not refused, but stay evictable.
    if (is_one_way || key.protocol != u32::from(IPPROTO_TCP))
        && !table::has_room(Table::Connections, owner, Share::Half)
    {
        return 0;
    }
    // The client is the source of one direction, and the other one is translated to it.
    if !alias::keep(key.source, owner) || !alias::keep(flow.destination, owner) {
        return 0;
    }
    let other = if is_one_way {
        0
    } else {
        enter(back_ends, back_ports, whose, owner)
    };
    if other < 0 {
        return 0;
    }
    let own = enter(ends, ports, whose, owner);
    table::count(Table::Connections, owner, other + own.max(0));
    // Without SEEN, another CPU has passed a RST meanwhile.
    // SAFETY: it is a reference. Volatile, because the flags were read before.
    if own < 0 || unsafe { (&raw const flow.flags).read_volatile() } & SEEN == 0 {
        forget_established(ends, ports);
        if !is_one_way {
            forget_established(back_ends, back_ports);
        }
    }
    0
}

/// Copies one direction from its LRU map. Returns how many entries are to be counted, or -1 if it failed.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn enter(ends: u64, ports: u64, whose: u32, owner: u32) -> i32 {
    let key = &flows::key(ends, ports);
    let Some(flow) = maps::recent_flow(key, whose) else {
        return -1;
    };
    let mut entry = Tracked {
        value: *flow,
        expires: seconds() + SLACK,
        owner,
    };
    entry.value.flags = flow.flags & (ROUTE_FLAGS | FINISHED) | ESTABLISHED;
    if key.protocol == u32::from(IPPROTO_TCP) {
        entry.value.flags |= period() << LAST;
        entry.expires += timeout(key.protocol, flow.flags);
    } else {
        // Without a period, the next datagram renews the timeout.
        entry.expires += UDP_TIMEOUT;
    }
    table::insert_uncounted(Table::Connections, key, &entry).unwrap_or(-1)
}

/// The owner of a connection, if the key is of its client's direction: the pod that opened it, or else the frontend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn owner_of(ends: u64, ports: u64, whose: u32) -> u32 {
    let key = flows::key(ends, ports);
    let mut asked = FrontendKey {
        address: key.destination,
        port: key.destination_port,
        protocol: key.protocol as u8,
        scope: OUTSIDE,
    };
    if whose & OF_POD == 0
        && let Some(frontend) = maps::frontend(&asked)
    {
        return frontend.flags >> OWNER_SHIFT;
    }
    asked.scope = INSIDE;
    match maps::frontend(&asked) {
        None => UNOWNED,
        Some(_) if whose & OF_POD != 0 => maps::owner_of_pod(key.source),
        Some(frontend) => frontend.flags >> OWNER_SHIFT,
    }
}
