//! Connection tracking: finds a packet's [`record`], and advances its state ([`pintle_ebpf_abi::conntrack`]).
//!
//! ```text
//!   original   client → Service             becomes   client, or the node → backend
//!   reply      backend → client, or node    becomes   Service → client
//! ```
//! A record is inserted once and removed once. While it is established it counts towards its owner's share, and only its
//! timeout ends it. Before and after that it waits in a bounded [`queue`], for which the table has extra room.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

pub(crate) mod host_flows;
pub(crate) mod queue;
pub(crate) mod recent;
pub(crate) mod record;
pub(crate) mod reorder;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::conntrack::{
    AWAITING, EVICTABLE, Pair, Phase, REPLY, Segment, follow, is_steady,
};
use pintle_ebpf_abi::table::Table;
use pintle_ebpf_abi::{
    FINISHED, FIRST_PORT, Flow, FlowKey, FragmentKey, FrontendKey, INSIDE, MOVED, OF_POD, OPENING,
    THROUGH, UNTOUCHED,
};

use crate::alias::{self, NOBODY};
use crate::argument::{checked, checked_mut};
use crate::ip::{IPPROTO_UDP, RST, SYN, opens};
use crate::packet::{
    COMMON, FRAGMENT, HAS_TRANSPORT, LATER_FRAGMENT, Packet, VALID_LENGTH, is_elsewhere,
};
use crate::table::{self, Share, seconds};
use crate::tuple::{copy, is_tcp};
use crate::zero::zeroed;
use crate::{cidr, ip6, maps, sample};

/// In place of [`OF_POD`]: the connections of external clients and of the host.
pub(crate) const OF_OTHERS: u32 = 0;
/// Beside either: only the entries that apply to a packet on its way out of the host's stack.
pub(crate) const REVERSE: u32 = 1 << 8;
/// Likewise, only the entries of packets that leave the node again.
pub(crate) const IN_DRIVER: u32 = 1 << 9;

// The results of a lookup.
/// NAT does not apply to the packet.
pub(crate) const UNTRACKED: u32 = 0;
/// The packet has a record.
pub(crate) const KNOWN: u32 = 1;
/// It has none. The flow is that of a closed connection which it has superseded, or has no destination.
pub(crate) const NEW: u32 = 2;
/// It is a SYN that an open record's backend has not answered before, so that backend may be gone.
pub(crate) const REPEATED: u32 = 3;
/// Only between its steps: the record has yet to be updated,
pub(crate) const DUE: u32 = 4;
/// or it has been removed, and its port is of no use.
const ENDED: u32 = 5;

const RETRIES: u32 = 4;

/// What the stages of the pipeline pass on.
#[repr(C)]
pub(crate) struct Translation {
    /// The packet's tuple.
    pub(crate) key: FlowKey,
    /// What it becomes.
    pub(crate) flow: Flow,
}

impl Translation {
    #[inline(always)]
    pub(crate) fn empty() -> Self {
        // SAFETY: all fields are integers.
        unsafe { zeroed::<Self, 8>() }
    }
}

/// The key by which the packet's flow is tracked. `None`: NAT does not apply to it. The source is [`NOBODY`] for an
/// IPv6 client that has no alias yet. Later fragments get the ports of the first.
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

/// Whether this is the original direction of a [`MOVED`] connection.
#[inline(always)]
pub(crate) fn is_moved(key: &FlowKey, flow: &Flow) -> bool {
    flow.flags & MOVED != 0 && flow.destination_port == key.destination_port
}

#[inline(always)]
fn applies(key: &FlowKey, flow: &Flow, whose: u32) -> bool {
    // A pod's connection was moved because translated packets have its tuple.
    let is_excluded =
        || flow.flags & THROUGH != 0 || flow.flags & OF_POD != 0 && is_moved(key, flow);
    (flow.flags ^ whose) & OF_POD == 0
        && (whose & REVERSE == 0 || !is_excluded())
        && (whose & IN_DRIVER == 0 || flow.flags & THROUGH != 0)
}

/// The flow for packets with this key, without renewing it. `whose` is [`OF_POD`] or [`OF_OTHERS`].
#[inline(always)]
pub(crate) fn peek<'a>(key: &FlowKey, whose: u32) -> Option<&'a Flow> {
    let entry = record::get(key)?;
    (applies(key, &entry.value, whose) && entry.expires >= seconds()).then_some(&entry.value)
}

/// The conntrack stage of the TC programs.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn lookup(
    skb: *mut __sk_buff,
    packet: &Packet,
    found: &mut Translation,
    whose: u32,
) -> u32 {
    let (Some(packet), Some(found)) = (checked(packet), checked_mut(found)) else {
        return UNTRACKED;
    };
    let ctx = &TcContext::new(skb);
    if packet.is(COMMON) && !is_elsewhere(ctx) {
        found.key = copy(&packet.key);
    } else {
        let outcome = read_key(skb, packet, found, whose);
        if outcome != DUE {
            return outcome;
        }
    }
    let (end, ack) = packet.sequence(ctx);
    track(found, packet.control.into(), end, ack, whose)
}

/// Fills in the key. A later fragment changes no state, so its lookup ends here.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_key(
    skb: *mut __sk_buff,
    packet: &Packet,
    found: &mut Translation,
    whose: u32,
) -> u32 {
    let (Some(packet), Some(found)) = (checked(packet), checked_mut(found)) else {
        return UNTRACKED;
    };
    let Some(key) = key(&TcContext::new(skb), packet) else {
        return UNTRACKED;
    };
    found.key = key;
    if !packet.is(LATER_FRAGMENT) {
        return DUE;
    }
    let Some(flow) = peek(&key, whose) else {
        found.flow.destination = NOBODY;
        return if is_refused(&key, whose) {
            NEW
        } else {
            UNTRACKED
        };
    };
    found.flow = copy(flow);
    KNOWN
}

/// Whether the packet is for a Service without endpoints. A refusal has no entry in this direction, so each fragment is
/// planned again, to reach the host's stack at the address of the first.
#[inline(always)]
fn is_refused(key: &FlowKey, whose: u32) -> bool {
    let asked = &FrontendKey {
        address: key.destination,
        port: key.destination_port,
        protocol: key.protocol as u8,
        scope: INSIDE,
    };
    let of_other_node = || maps::frontend_of_other_node(asked).filter(|_| whose & OF_POD != 0);
    let frontend = maps::frontend(asked).or_else(of_other_node);
    frontend.is_some_and(|it| it.count == 0) && !maps::is_own(key.destination)
}

/// Fills in the flow for the key, and takes note of the packet. The numbers are those of a [`Segment`].
#[inline(always)]
fn track(found: &mut Translation, control: u32, end: u32, ack: u32, whose: u32) -> u32 {
    let mut outcome = find_record(found, control, end, whose);
    for _ in 0..RETRIES {
        if outcome != DUE {
            return outcome;
        }
        outcome = advance_record(&found.key, control, end, ack);
        if outcome == ENDED {
            found.flow.destination = NOBODY;
            return NEW;
        }
    }
    if outcome == DUE { KNOWN } else { outcome }
}

/// The fast path: one lookup, and for TCP data one write. A UDP flow without replies takes a second lookup.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn find_record(
    found: &mut Translation,
    control: u32,
    end: u32,
    whose: u32,
) -> u32 {
    let Some(found) = checked_mut(found) else {
        return UNTRACKED;
    };
    let key = &copy(&found.key);
    found.flow.destination = NOBODY;
    let Some(entry) = record::get(key) else {
        return NEW;
    };
    let seen = record::Seen::of(entry);
    if !applies(key, &entry.value, whose) {
        return NEW;
    }
    let now = seconds();
    let Some(left) = entry.expires.checked_sub(now) else {
        record::remove(key, entry);
        return NEW;
    };
    found.flow = copy(&entry.value);
    let own = seen.flags();
    if !is_tcp(key) {
        // A flow that is not evictable has been answered.
        let other = if own & EVICTABLE == 0 {
            0
        } else {
            let back = &found.flow.reverse(key.protocol);
            record::partner(key, back).map_or(0, |other| other.value.flags)
        };
        let is_steady = Pair { own, other }.is_udp_steady(now, left);
        return if is_steady { KNOWN } else { DUE };
    }
    if !is_steady(own, control as u8, left) {
        return DUE;
    }
    let flags = follow(own, end);
    if flags != own {
        seen.replace(entry, flags);
    }
    KNOWN
}

/// Updates both directions, or removes the record.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn advance_record(key: &FlowKey, control: u32, end: u32, ack: u32) -> u32 {
    let Some(key) = &checked(key).map(copy) else {
        return ENDED;
    };
    let Some(own) = record::get(key) else {
        return ENDED;
    };
    let own_seen = record::Seen::of(own);
    if record::is_refusal(key, own_seen.flags()) {
        return KNOWN;
    }
    let back = &own.value.reverse(key.protocol);
    // The one entry of a DSR connection stands in for the other too.
    let is_single = own_seen.flags() & UNTOUCHED != 0;
    let other = if is_single {
        record::get(key)
    } else {
        record::partner(key, back)
    };
    let Some(other) = other else {
        record::remove(key, own);
        return ENDED;
    };
    let other_seen = record::Seen::of(other);
    let before = Pair {
        own: own_seen.flags(),
        other: if is_single {
            Pair::UNSEEN
        } else {
            other_seen.flags()
        },
    };
    let outcome = classify(key, before.own, before.other, control);
    if outcome != KNOWN && outcome != REPEATED {
        record::remove(key, own);
        return outcome;
    }
    let state = next_state(pack(before), key.protocol, control, end, ack);
    let state = place(key, state, own.owner, own.value.destination);
    let after = unpack(state);
    // Both are swapped even if unchanged, so that of two FINs on two CPUs one sees the other.
    if !own_seen.replace(own, after.own) || !is_single && !other_seen.replace(other, after.other) {
        return DUE;
    }
    // As in netfilter, the first reply does not yet make a UDP flow a stream.
    let timed = if is_tcp(key) { state } else { pack(before) };
    let expires = expiry(timed, key.protocol, own.expires);
    let is_renewed = expires != own.expires;
    (own.expires, other.expires) = (expires, expires);
    if (other_seen.flags() ^ after.own) & EVICTABLE != 0 {
        let entries = if is_single { 1 } else { 2 };
        let change = if after.own & EVICTABLE == 0 {
            entries
        } else {
            -entries
        };
        table::count(Table::Connections, own.owner, change);
    }
    if after.own & EVICTABLE != 0 {
        if after.own & REPLY == 0 {
            if is_renewed || after.own != own_seen.flags() {
                queue::push(key, after.own, expires, after.other);
            }
        } else if is_renewed || after.other != other_seen.flags() {
            queue::push(back, after.other, expires, after.own);
        }
    } else if own_seen.flags() & EVICTABLE != 0 {
        let original = if after.own & REPLY == 0 { key } else { back };
        queue::void_ticket(original, after.own);
    }
    outcome
}

// Global functions take and return only numbers and pointers.
#[inline(always)]
fn pack(pair: Pair) -> u64 {
    u64::from(pair.own) << 32 | u64::from(pair.other)
}

#[inline(always)]
fn unpack(state: u64) -> Pair {
    Pair {
        own: (state >> 32) as u32,
        other: state as u32,
    }
}

/// Whether the packet continues the record with these flags.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn classify(key: &FlowKey, own: u32, other: u32, control: u32) -> u32 {
    let Some(key) = checked(key) else {
        return ENDED;
    };
    let control = control as u8;
    let pair = Pair { own, other };
    if own & REPLY != 0 && (!is_tcp(key) || control & SYN != 0) {
        sample::answered(key.source);
    }
    if !opens(control) {
        let is_stale = own & (REPLY | OPENING) == REPLY | OPENING && control & (SYN | RST) == 0;
        return if is_stale && is_tcp(key) && may_be_foreign(key, own) {
            ENDED
        } else {
            KNOWN
        };
    }
    if pair.phase() == Phase::Closed {
        NEW
    } else if own & REPLY != 0 {
        // A simultaneous open.
        KNOWN
    } else if own & UNTOUCHED != 0 || other & (OPENING | AWAITING) == OPENING | AWAITING {
        // With DSR the backend's node decides. In the other case, the backend holds the tuple in `TIME_WAIT` and a
        // firewall keeps the client from resetting that, so it needs another port.
        ENDED
    } else if pair.has(OPENING | FINISHED | AWAITING) {
        REPEATED
    } else {
        // Anybody can send one, so the backend gets to answer first (RFC 5961, 4.2).
        KNOWN
    }
}

/// Whether a backend that answers a SYN with an ACK may have a live connection of another owner on the tuple: a
/// masqueraded one, or that of a VM in the pod. The client's RST would end that.
#[inline(always)]
fn may_be_foreign(reply: &FlowKey, flags: u32) -> bool {
    let is_of_pod = flags & OF_POD != 0;
    let address = if is_of_pod {
        reply.destination
    } else {
        reply.source
    };
    flags & (OF_POD | THROUGH | MOVED) != 0
        && u16::from_be(reply.destination_port) < FIRST_PORT
        && cidr::is_pod(address) == is_of_pod
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn next_state(state: u64, protocol: u32, control: u32, end: u32, ack: u32) -> u64 {
    let Pair { own, other } = unpack(state);
    let control = control as u8;
    pack(if protocol == u32::from(IPPROTO_UDP) {
        Pair {
            own: own & !OPENING,
            other,
        }
    } else {
        Pair { own, other }.after(Segment { control, end, ack })
    })
}

/// Sets or clears [`EVICTABLE`]. An established connection for which there is no room tries again with its next packet.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn place(key: &FlowKey, state: u64, owner: u32, destination: u32) -> u64 {
    const BOTH: u64 = (EVICTABLE as u64) << 32 | EVICTABLE as u64;
    let Some(key) = checked(key) else {
        return state;
    };
    let pair = unpack(state);
    if pair.phase() != Phase::Established {
        return state | BOTH;
    }
    // TCP was admitted with its SYN. No packet shows the end of the others, so without the agent they would fill the table.
    let share = if is_tcp(key) && !pair.has(UNTOUCHED) {
        Share::All
    } else {
        Share::Half
    };
    let is_protected = !pair.has(EVICTABLE)
        || table::has_room(Table::Connections, owner, share)
            && alias::keep(key.source, owner)
            && alias::keep(destination, owner);
    if is_protected {
        state & !BOTH
    } else {
        state | BOTH
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn expiry(state: u64, protocol: u32, before: u32) -> u32 {
    let now = seconds();
    if protocol == u32::from(IPPROTO_UDP) {
        before.max(now + unpack(state).udp_timeout(now))
    } else {
        now + unpack(state).tcp_timeout()
    }
}
