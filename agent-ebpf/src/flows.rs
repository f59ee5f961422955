//! Connections whose packets are translated one by one. FLOWS has two entries for each, or POD_FLOWS for a pod's:
//!
//! ```text
//!   the way there   client → Service             becomes   client, or the node → backend
//!   the way back    backend → client, or node    becomes   Service → client
//! ```
//! The way back is told by the port that answers are for. Where the client's own may be that of another
//! connection, this one gets a port that no socket chooses for itself. There are a few thousand of these
//! towards each backend, so that they pass on: each entry says when a packet went by that may have been the last
//! one that way, and when both ways are silent after that, a new connection may have the port.
//! The end of a TCP connection may never come by, as when a client loses its network. To note each packet's time would
//! cost all of them something. So the first one that asks for the port of such a connection notes its own: where
//! nothing takes that back for two hours, the connection is over.
//!
//! Watches FRONTENDS, and changes FLOWS and POD_FLOWS. Who reacts next: [`uplink`](crate::uplink) and
//! [`cluster_ip`](crate::cluster_ip), which translate.

use aya_ebpf::helpers::generated::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns};
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use pintle_ebpf_abi::{
    Backend, DOUBTED, ELSEWHERE, FIRST_PORT, Flow, FlowKey, Frontend, FrontendKey, LAST, OF_POD,
    OPENING, Reason, mix,
};

use crate::ip::{FIN, IPPROTO_TCP, RST, SYN};
use crate::maps::{self, Asker};
use crate::{choice, events};

/// From [`FIRST_PORT`] on.
const PORT_COUNT: u16 = u16::MAX - FIRST_PORT;
/// None of them in particular.
pub(crate) const ANY_PORT: u16 = 0;
/// That of the node's which no socket can have.
pub(crate) const CLOSED_PORT: u16 = 0;
/// Ports that are tried for a connection before it is dropped; the client tries again.
const ATTEMPTS: u32 = 16;
/// What [`turn_away`] answers.
const SERVED: u32 = 0;
const BARRED: u32 = 1;
const UNSERVED: u32 = 2;
/// Marks addresses among the clients of [`choice`], which are cookies otherwise.
const ADDRESS: u64 = 1 << 63;

/// The clock by which packets are noted ticks every 67 milliseconds: with each of these bits less, twice as
/// often.
const TICK: u32 = 26;
/// Ticks of silence after which no datagram is to be expected, nor an answer to who opens a TCP connection,
const IDLE: u32 = 450;
/// or need be, where the ports run short.
const SHORTAGE: u32 = 30;
/// The same after both sides have ended a TCP connection. The one that did first remembers it for a minute, and
/// may take another client's SYN for an old one,
const CLOSED: u32 = 900;
/// or need be.
const LINGER: u32 = 1;
/// The same after somebody asked for the port of a TCP connection that went on. After two hours of silence TCP asks
/// whether the other side is there, and no less is due to it (RFC 5382, REQ-5).
const ABANDONED: u32 = (7_800_000_000_000_u64 >> TICK) as u32;

/// After this many searches in a row without a long-idle port, a backend counts as having none until the next tick.
const EXHAUSTED: u32 = 4;
/// Bits of a slot in [`SEARCHES`].
const SEARCH_BITS: u32 = 6;

/// The recent searches for a source port towards a backend.
#[repr(C)]
struct Searches {
    /// A hash of the source, the backend and the tick.
    tag: u64,
    failures: u32,
}

#[map]
static SEARCHES: PerCpuArray<Searches> = PerCpuArray::with_max_entries(1 << SEARCH_BITS, 0);

/// Takes note of a packet of a known connection, with these flags of TCP, if it may be the last one, or the first
/// after those that open the connection: of datagrams each may be the last, and so may what comes after an end, in
/// which its receiver need not believe. False: they have lost the connection's port to another one after some
/// silence.
#[inline(always)]
pub(crate) fn goes_on(key: &FlowKey, flow: &Flow, flags: u8) -> bool {
    let last = flow.flags >> LAST;
    if key.protocol == u32::from(IPPROTO_TCP) && last == 0 && flags & (FIN | RST) == 0 {
        return true;
    }
    let is_noted = last == now() && flow.flags & (OPENING | DOUBTED) == 0 && flags & RST == 0;
    let whose = flow.flags & OF_POD;
    is_noted || note_packet(ends(key), ports(key), whose, u32::from(flags)) != 0
}

/// A function of its own for the reason that `slot_of` of [`choice`] is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_packet(ends: u64, ports: u64, whose: u32, flags: u32) -> u32 {
    let key = key(ends, ports);
    let flags = flags as u8;
    let Some(flow) = maps::flow_mut(&key, whose) else {
        return 1;
    };
    let back = other_way(flow, key.protocol);
    // Over TCP nothing comes after the end that would need an answer.
    if (key.protocol != u32::from(IPPROTO_TCP) || flow.flags & DOUBTED != 0)
        && let Some(other) = maps::flow(&back, whose)
        && other_way(&other, key.protocol) != key
    {
        return 0;
    }
    if flow.flags & (OPENING | DOUBTED) == 0 || flags & (FIN | RST) != 0 {
        maps::set_mark(flow, now() << LAST);
    } else if flags & SYN == 0 {
        // Whoever opens a connection is answered. Only what comes after that shows that he is there.
        maps::set_mark(flow, 0);
    }
    // Nor will the other side say any more.
    if flags & RST != 0 {
        maps::mark_flow(&back, whose, now() << LAST);
    }
    1
}

/// What a packet asks for.
#[inline(always)]
pub(crate) fn frontend(key: &FlowKey, scope: u8) -> Option<Frontend> {
    maps::frontend(&FrontendKey {
        address: key.destination,
        port: key.destination_port,
        protocol: key.protocol as u8,
        scope,
    })
}

/// Why nobody is to answer, if that is so: the frontend is not for the client, or its connections stay on this node,
/// where it has no endpoint, so that the client tries another one.
#[inline(always)]
pub(crate) fn silence(frontend: &Frontend, key: &FlowKey, asker: Asker) -> Option<Reason> {
    let Frontend { service, flags, .. } = *frontend;
    match turn_away(service, flags, key.destination, key.source, asker.0) {
        SERVED => None,
        BARRED => Some(Reason::SourceRange),
        _ => Some(Reason::NoLocalEndpoints),
    }
}

/// A function of its own for the reason that `slot_of` of [`choice`] is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn turn_away(service: u32, flags: u32, at: u32, client: u32, asker: u32) -> u32 {
    let frontend = Frontend {
        service,
        flags,
        ..Frontend::default()
    };
    if !maps::admits(&frontend, at, client) {
        return BARRED;
    }
    if flags & ELSEWHERE == 0 {
        return SERVED;
    }
    maps::count_service(service, 1, asker);
    UNSERVED
}

/// Where a known flow goes, if new connections may go there too.
#[inline(always)]
fn backend_of(flow: &Flow, key: &FlowKey, scope: u8) -> Option<Backend> {
    let backend = Backend {
        address: flow.destination,
        port: flow.destination_port,
        flags: 0,
    };
    // Looked up for this alone: after the search the verifier knows as many counts as there are slots,
    // and would follow each of them through the search of `choose`.
    let frontend = frontend(key, scope)?;
    choice::find(&frontend, &backend)?;
    Some(backend)
}

/// The backend of a connection that is opened, and the port that it has there already, if any. Where there is no
/// endpoint it is one that refuses; `None`: the node's stack does so anyway.
///
/// `known` is of a SYN of a known connection. That is the client's, which uses the port of an earlier one
/// again, whose backend may be gone; or anybody's in its name, who must not move the connection there is. So such
/// a flow stays as it is as long as its backend is there, unless it was closed: then the SYN opens a new connection,
/// which is load-balanced like any other.
#[inline(always)]
pub(crate) fn choose(
    client: u64,
    key: &FlowKey,
    scope: u8,
    frontend: &Frontend,
    known: Option<&Flow>,
    asker: Asker,
) -> Option<(Backend, u16)> {
    let kept = match known {
        Some(flow) if !is_closed(flow, key.protocol) => {
            backend_of(flow, key, scope).map(|backend| (backend, flow.source_port))
        }
        _ => None,
    };
    match kept {
        Some(kept) => Some(kept),
        None => match choice::choose(
            ADDRESS | client,
            connection_of(client, key),
            frontend,
            asker,
        ) {
            Some(backend) => Some((backend, port_at(&backend, known))),
            None => {
                events::tell_of_lack(key, frontend);
                Some((closed(key.destination)?, ANY_PORT))
            }
        },
    }
}

/// In place of [`choose`], for a connection that gets SNAT only.
#[inline(always)]
pub(crate) fn same_destination(key: &FlowKey, known: Option<&Flow>) -> (Backend, u16) {
    let backend = Backend {
        address: key.destination,
        port: key.destination_port,
        flags: 0,
    };
    (backend, port_at(&backend, known))
}

/// Whether a flow is of a TCP connection on which the client has sent a FIN, or either side a RST.
#[inline(always)]
fn is_closed(flow: &Flow, protocol: u32) -> bool {
    protocol == u32::from(IPPROTO_TCP)
        && flow.flags >> LAST != 0
        && flow.flags & (OPENING | DOUBTED) == 0
}

/// The source port that a known flow has at this backend. Reusing it takes no second port, and a forged FIN and SYN
/// that lead to the same backend change nothing.
#[inline(always)]
fn port_at(backend: &Backend, known: Option<&Flow>) -> u16 {
    match known {
        Some(flow)
            if flow.destination == backend.address && flow.destination_port == backend.port =>
        {
            flow.source_port
        }
        _ => ANY_PORT,
    }
}

/// What tells the client's connections apart. Nodes have addresses of their own, and are to choose alike.
#[inline(always)]
fn connection_of(client: u64, key: &FlowKey) -> u64 {
    client << 32 | u64::from(key.source_port) << 16 | u64::from(key.destination_port)
}

/// Where the node's stack refuses what is for another address; `None`: it does so there.
#[inline(always)]
fn closed(address: u32) -> Option<Backend> {
    if maps::is_own(address) {
        return None;
    }
    Some(Backend {
        address: maps::node(address)?,
        port: CLOSED_PORT,
        flags: 0,
    })
}

/// Remembers both ways of a connection that goes on to `backend` in the name of `source`, and answers the way there.
/// `None`: no port is left, not even the wanted one.
#[inline(always)]
pub(crate) fn remember(
    key: &FlowKey,
    backend: &Backend,
    source: u32,
    wanted: u16,
    flags: u32,
) -> Option<Flow> {
    let is_refused = backend.port == CLOSED_PORT;
    let opening = if key.protocol == u32::from(IPPROTO_TCP) {
        OPENING
    } else {
        0
    };
    let flags = flags | opening | now() << LAST;
    let source_port = claim(key, backend, source, wanted, flags)?;
    let flow = Flow {
        source,
        destination: backend.address,
        source_port,
        destination_port: backend.port,
        flags,
    };
    events::tell_of_translation(key, backend, flags);
    // After a refusal there may be an endpoint for the next packet.
    (is_refused || maps::remember_flow(key, &flow)).then_some(flow)
}

/// Remembers the way back, and answers the port by which the backend's answers are told from those
/// to others: the wanted one, if that is free.
#[inline(always)]
fn claim(key: &FlowKey, backend: &Backend, source: u32, wanted: u16, flags: u32) -> Option<u16> {
    let mut reply = FlowKey {
        source: backend.address,
        destination: source,
        source_port: backend.port,
        destination_port: wanted,
        protocol: key.protocol,
    };
    let flow = Flow {
        source: key.destination,
        destination: key.source,
        source_port: key.destination_port,
        destination_port: key.source_port,
        flags,
    };
    (claim_port(&raw mut reply, &raw const flow) != 0).then_some(reply.destination_port)
}

/// Tracks a reply direction and returns 1. The key's destination port is replaced if it is taken or [`ANY_PORT`]. A
/// global function, which the verifier checks once, like the next one.
///
/// The first half of the attempts accepts only long-idle ports. A busy backend has none, so it accepts others at once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim_port(key: *mut FlowKey, flow: *const Flow) -> u32 {
    // SAFETY: the only caller passes references. The verifier assumes that they may be null.
    let Some(key) = (unsafe { key.as_mut() }) else {
        return 0;
    };
    if key.destination_port != ANY_PORT && take_port(key, flow, IDLE) != 0 {
        return 1;
    }
    key.destination_port = ANY_PORT;
    let tag = mix(mix(ends(key) ^ u64::from(now())) ^ ports(key));
    let Some(searches) = SEARCHES.get_ptr_mut((tag >> (u64::BITS - SEARCH_BITS)) as u32) else {
        return 0;
    };
    // SAFETY: this CPU's values are not used elsewhere while the program runs.
    let searches = unsafe { &mut *searches };
    if searches.tag != tag {
        (searches.tag, searches.failures) = (tag, 0);
    }
    for attempt in 0..ATTEMPTS {
        // SAFETY: the helper has no preconditions.
        let random = unsafe { bpf_get_prandom_u32() };
        key.destination_port = (FIRST_PORT + (random as u16 % PORT_COUNT)).to_be();
        if attempt < ATTEMPTS / 2 && searches.failures < EXHAUSTED {
            if take_port(key, flow, IDLE) != 0 {
                searches.failures = 0;
                return 1;
            }
        } else if take_port(key, flow, SHORTAGE) != 0 {
            searches.failures += 1;
            return 1;
        }
    }
    0
}

/// One attempt of [`claim_port`]. It fails if another connection has the key and is not over after `timeout` ticks.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn take_port(key: *const FlowKey, flow: *const Flow, timeout: u32) -> u32 {
    if key.is_null() || flow.is_null() {
        return 0;
    }
    // SAFETY: the caller passes references. Volatile forces copies, since the map helpers of Linux 6.1 accept no
    // pointer that is an argument of a global function.
    let key = &unsafe { key.read_volatile() };
    // SAFETY: as above.
    let flow = &unsafe { flow.read_volatile() };
    let flags = flow.flags;
    let is_own = |holder: &Flow| Flow { flags, ..*holder } == *flow;
    // The lookup comes first, because even an insertion that fails takes locks and may evict other flows.
    u32::from(match maps::flow_mut(key, flags) {
        Some(holder) if is_own(holder) => {
            holder.flags = flags;
            true
        }
        Some(holder) => is_over(key, holder, timeout) && maps::remember_flow(key, flow),
        // Another CPU may be tracking the same connection.
        None => maps::claim_flow(key, flow) || maps::flow_in_place(key, flags).is_some_and(is_own),
    })
}

/// Whether the connection with this reply direction has ended.
#[inline(always)]
fn is_over(key: &FlowKey, reply: &mut Flow, timeout: u32) -> bool {
    let is_silent = |flow: &mut Flow| {
        if flow.flags >> LAST == 0 {
            maps::set_mark(flow, now() << LAST | DOUBTED);
            return false;
        }
        is_silent(flow, key.protocol, timeout)
    };
    match maps::flow_mut(&other_way(reply, key.protocol), reply.flags) {
        // Both are checked: one direction says nothing about the other.
        Some(flow) if other_way(flow, key.protocol) == *key => is_silent(reply) & is_silent(flow),
        // Its client has reused its port.
        Some(_) => true,
        None => is_silent(reply),
    }
}

/// What comes the other way once packets were translated like that.
#[inline(always)]
fn other_way(flow: &Flow, protocol: u32) -> FlowKey {
    FlowKey {
        source: flow.destination,
        destination: flow.source,
        source_port: flow.destination_port,
        destination_port: flow.source_port,
        protocol,
    }
}

/// Whether nothing went by for a while after what may have been the last packet.
#[inline(always)]
fn is_silent(flow: &Flow, protocol: u32, patience: u32) -> bool {
    let last = flow.flags >> LAST;
    let silence = now().wrapping_sub(last) & (u32::MAX >> LAST);
    let has_ended = protocol == u32::from(IPPROTO_TCP) && flow.flags & OPENING == 0;
    let patience = if flow.flags & DOUBTED != 0 {
        ABANDONED
    } else if !has_ended {
        patience
    } else if patience == IDLE {
        CLOSED
    } else {
        LINGER
    };
    last != 0 && silence > patience
}

/// Ticks of the monotonic clock, as far as there is room for them, and never 0.
#[inline(always)]
fn now() -> u32 {
    // SAFETY: the helper has no preconditions.
    let ticks = (unsafe { bpf_ktime_get_coarse_ns() } >> TICK) as u32;
    (ticks & (u32::MAX >> LAST)).max(1)
}

// A key as what functions of their own are given: the verifier knows numbers only.

#[inline(always)]
pub(crate) fn ends(key: &FlowKey) -> u64 {
    u64::from(key.source) << 32 | u64::from(key.destination)
}

#[inline(always)]
pub(crate) fn ports(key: &FlowKey) -> u64 {
    u64::from(key.source_port) << 48
        | u64::from(key.destination_port) << 32
        | u64::from(key.protocol)
}

#[inline(always)]
pub(crate) fn key(ends: u64, ports: u64) -> FlowKey {
    FlowKey {
        source: (ends >> 32) as u32,
        destination: ends as u32,
        source_port: (ports >> 48) as u16,
        destination_port: (ports >> 32) as u16,
        protocol: ports as u32,
    }
}
