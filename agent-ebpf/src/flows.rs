//! Connections whose packets are translated one by one. FLOWS has two entries for each, or POD_FLOWS for a pod's:
//!
//! ```text
//!   the way there   client → Service             becomes   client, or the node → backend
//!   the way back    backend → client, or node    becomes   Service → client
//! ```
//! Replies are told apart by their destination port. Where the client's own may be that of another connection, this one
//! gets a new port. Both maps evict, so they are only relied on for connections that are unanswered or closed; the others
//! are [`established`]. Each entry has the time of its last packet, and once both directions have been silent for long
//! enough, a new connection may have the port.
//!
//! Watches FRONTENDS, and changes FLOWS and POD_FLOWS. Who reacts next: [`uplink`](crate::uplink) and
//! [`cluster_ip`](crate::cluster_ip), which translate.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_get_prandom_u32, bpf_ktime_get_coarse_ns};
use aya_ebpf::macros::map;
use aya_ebpf::maps::PerCpuArray;
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{
    Backend, ELSEWHERE, ESTABLISHED, FINISHED, FIRST_PORT, Flow, FlowKey, Frontend, FrontendKey,
    LAST, LOWEST_PORT, OF_POD, OPENING, ROUTE_FLAGS, Reason, SEEN, TICK, UNTOUCHED, mix,
};

use crate::established::{Change, defer};
use crate::ip::{FIN, IPPROTO_TCP, RST, SYN, opens};
use crate::maps::{self, Asker};
use crate::ports::{is_foreign, is_free, stays_reserved};
use crate::{choice, established, events, firewall, sample, table};

/// None of them in particular.
pub(crate) const ANY_PORT: u16 = 0;
/// That of the node's which no socket can have.
pub(crate) const CLOSED_PORT: u16 = 0;
/// The search for a port. Before this attempt it takes only long-idle ports from [`FIRST_PORT`] on, which finds one
/// until about 3 500 are in use or in `TIME_WAIT`,
const IDLE_ATTEMPTS: u32 = 48;
/// then also those of closed connections, which finds one until about 4 000 are in use,
const HIGH_ATTEMPTS: u32 = 120;
/// then such ports of the whole range,
const CLOSED_ATTEMPTS: u32 = 248;
/// and at last also those of unanswered connections. With 60 000 ports in use, one SYN in 10^8 finds none.
const ATTEMPTS: u32 = 376;
/// The attempts that a search still makes while a backend has no ports left.
const LAST_ATTEMPTS: u32 = 16;
/// What [`probe_port`] answers: another connection has the key, or the same one does,
const TAKEN: u32 = 0;
const OWN: u32 = 1;
/// or none, or one of an LRU map that has ended, or an established one that has timed out,
const UNUSED: u32 = 2;
const OVER: u32 = 3;
const EXPIRED: u32 = 4;
/// or one that has ended and whose port [`stays_reserved`].
const RESERVED: u32 = 5;
/// What [`turn_away`] answers.
const SERVED: u32 = 0;
const BARRED: u32 = 1;
const UNSERVED: u32 = 2;
const FULL: u32 = 3;
/// Marks addresses among the clients of [`choice`], which are cookies otherwise.
const ADDRESS: u64 = 1 << 63;

/// Ticks of silence after which the port of a connection that is not established is free: the 120 seconds of
/// netfilter's `SYN_SENT`.
const IDLE: u32 = 1_800;
/// The same for an unanswered connection when no other port is left.
const SHORTAGE: u32 = 30;
/// The same for a closed one: the minute of Linux's `TIME_WAIT`, and the slack of its timer. Until then, a backend that
/// closed first may take another client's SYN for an old one, and the client has to retransmit it.
const TIME_WAIT: u32 = 1_000;
/// The same for a closed one when the ports run short.
const LINGER: u32 = 1;

/// After this many failures within a tick, a part of the search for a port is skipped until the next one.
const EXHAUSTED: u16 = 4;
/// Bits of a slot in [`SEARCHES`].
const SEARCH_BITS: u32 = 6;

/// The recent searches for a source port towards a backend.
#[repr(C)]
struct Searches {
    /// A hash of the source, the backend and the tick.
    tag: u64,
    /// Those in a row that found no long-idle port.
    failures: u16,
    /// The port after the last one found for TCP, or [`ANY_PORT`].
    next: u16,
    /// 1 once one has found none from [`FIRST_PORT`] on.
    overflows: u16,
    /// Those that found none at all.
    refusals: u16,
}

#[map]
static SEARCHES: PerCpuArray<Searches> = PerCpuArray::with_max_entries(1 << SEARCH_BITS, 0);

/// Takes note of a packet of a known connection, with these flags of TCP. False: the connection has lost its port to
/// another one after some silence.
#[inline(always)]
pub(crate) fn goes_on(key: &FlowKey, flow: &Flow, flags: u8) -> bool {
    if flow.flags & ESTABLISHED != 0 {
        return established::is_current(flow, flags)
            || established::note_established(ends(key), ports(key), flags.into()) != 0;
    }
    if key.protocol != u32::from(IPPROTO_TCP)
        && flow.flags & SEEN != 0
        && flow.flags >> LAST == now()
    {
        return true;
    }
    note_packet(ends(key), ports(key), flow.flags & OF_POD, flags.into()) != 0
}

/// [`goes_on`] for a flow of an LRU map. A connection counts as answered once both directions have been [`SEEN`]. That
/// also brings back one that outlived a RST, which its receiver need not have believed.
///
/// A function of its own for the reason that `slot_of` of [`choice`] is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn note_packet(ends: u64, ports: u64, whose: u32, flags: u32) -> u32 {
    let key = key(ends, ports);
    let is_tcp = key.protocol == u32::from(IPPROTO_TCP);
    let flags = if is_tcp { flags as u8 } else { 0 };
    let Some(flow) = maps::recent_flow(&key, whose).filter(|_| !opens(flags)) else {
        return 1;
    };
    let closed = |flow: &Flow| flow.flags & (ROUTE_FLAGS | FINISHED) | now() << LAST;
    let other = if flow.flags & UNTOUCHED != 0 {
        // No reply comes by, so the direction stands for both.
        SEEN | FINISHED
    } else {
        match maps::flow_mut(&flow.reverse(key.protocol), whose) {
            // Over TCP nothing comes after the end that would need an answer.
            Some(other) if other.reverse(key.protocol) != key => {
                return u32::from(is_tcp);
            }
            // Another CPU is promoting or demoting it.
            Some(other) if other.flags & ESTABLISHED != 0 => 0,
            Some(other) => {
                if flags & RST != 0 {
                    other.flags = closed(other);
                }
                other.flags
            }
            None => 0,
        }
    };
    // After such a silence a datagram opens a new flow, which has to pass the host's firewall.
    if firewall::is_enabled()
        && !is_tcp
        && is_silent(flow, key.protocol, 0)
        && (other >> LAST == 0 || silence_of(other) > IDLE)
    {
        return 0;
    }
    let is_unanswered = |flags| flags & (OPENING | SEEN) == OPENING;
    if flags & (SYN | RST) == 0
        && is_unanswered(flow.flags)
        && is_unanswered(other)
        && is_foreign(&key, flow)
    {
        // The client's next SYN gets another port.
        maps::forget_flow(&flow.reverse(key.protocol), whose);
        maps::forget_flow(&key, whose);
        return 0;
    }
    let state = if flags & RST != 0 {
        closed(flow)
    } else if flags & SYN != 0 {
        flow.flags | SEEN
    } else if flags & FIN != 0 {
        closed(flow) | SEEN | FINISHED
    } else if !is_tcp
        || flow.flags & FINISHED != 0
        || other & SEEN == 0 && is_closed(flow, key.protocol)
    {
        closed(flow) | SEEN
    } else {
        flow.flags & ROUTE_FLAGS | SEEN
    };
    flow.flags = state;
    if flags & SYN != 0 || !is_tcp {
        sample::answered(key.source);
    }
    if flags & SYN == 0 && state & other & (SEEN | FINISHED) == SEEN {
        if whose == OF_POD {
            defer(Change::PromotePod, &key);
        } else {
            defer(Change::Promote, &key);
        }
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
/// where it has no endpoint, so that the client tries another one, or there is no room for another connection.
#[inline(always)]
pub(crate) fn silence(frontend: &Frontend, key: &FlowKey, asker: Asker) -> Option<Reason> {
    let Frontend { service, flags, .. } = *frontend;
    match turn_away(service, flags, key.destination, key.source, asker.0) {
        SERVED => None,
        BARRED => Some(Reason::SourceRange),
        FULL => Some(Reason::TableFull),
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
    let owner = match maps::pod(client) {
        Some(_) => maps::owner_of_pod(client),
        None => flags >> OWNER_SHIFT,
    };
    let verdict = if flags & ELSEWHERE != 0 {
        UNSERVED
    } else if Asker(asker).is_syn() && !established::has_room(owner) {
        FULL
    } else {
        return SERVED;
    };
    maps::count_service(service, 1, asker);
    verdict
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
        && (flow.flags & FINISHED != 0
            || flow.flags >> LAST != 0 && flow.flags & (OPENING | ESTABLISHED) == 0)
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

/// Tracks an external connection. `plan` is its flow, with the wanted source port and without flags of its state.
#[inline(always)]
pub(crate) fn track(skb: *mut __sk_buff, key: &FlowKey, plan: &Flow) -> Option<Flow> {
    let backend = Backend {
        address: plan.destination,
        port: plan.destination_port,
        flags: 0,
    };
    if plan.flags & UNTOUCHED == 0 {
        return remember(
            skb,
            key,
            &backend,
            plan.source,
            plan.source_port,
            plan.flags,
        );
    }
    events::tell_of_translation(key, &backend, plan.flags);
    remember_request(key, plan).then_some(*plan)
}

/// Remembers both ways of a connection that goes on to `backend` in the name of `source`, and answers the way there.
/// `None`: no port is left, not even the wanted one.
#[inline(always)]
pub(crate) fn remember(
    skb: *mut __sk_buff,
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
    let source_port = claim(skb, key, backend, source, wanted, flags)?;
    let flow = Flow {
        source,
        destination: backend.address,
        source_port,
        destination_port: backend.port,
        flags: flags | if opening == 0 { SEEN } else { 0 },
    };
    events::tell_of_translation(key, backend, flags);
    // After a refusal there may be an endpoint for the next packet.
    (is_refused || remember_request(key, &flow)).then_some(flow)
}

/// Remembers the client's direction of a new connection.
#[inline(always)]
pub(crate) fn remember_request(key: &FlowKey, flow: &Flow) -> bool {
    store_request(key, flow) != 0
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn store_request(key: *const FlowKey, flow: *const Flow) -> u32 {
    let Some((key, flow)) = &copies(key, flow) else {
        return 0;
    };
    established::supersede(key, flow);
    u32::from(maps::remember_flow(key, flow))
}

/// The map helpers of Linux 6.1 accept no pointer that is an argument of a global function.
#[inline(always)]
pub(crate) fn copies(key: *const FlowKey, flow: *const Flow) -> Option<(FlowKey, Flow)> {
    // SAFETY: the callers pass references, which the verifier assumes may be null. Volatile forces the copies.
    (!key.is_null() && !flow.is_null())
        .then(|| unsafe { (key.read_volatile(), flow.read_volatile()) })
}

/// Remembers the way back, and answers the port by which the backend's answers are told from those
/// to others: the wanted one, if that is free.
#[inline(always)]
fn claim(
    skb: *mut __sk_buff,
    key: &FlowKey,
    backend: &Backend,
    source: u32,
    wanted: u16,
    flags: u32,
) -> Option<u16> {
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
    (claim_port(skb, &raw mut reply, &raw const flow) != 0).then_some(reply.destination_port)
}

/// Tracks a reply direction and returns 1. The key's destination port is replaced if it is taken or [`ANY_PORT`]. A
/// global function, which the verifier checks once, like the next ones.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn claim_port(skb: *mut __sk_buff, key: *mut FlowKey, flow: *const Flow) -> u32 {
    // SAFETY: the only caller passes references. The verifier assumes that they may be null.
    let Some(key) = (unsafe { key.as_mut() }) else {
        return 0;
    };
    if key.destination_port != ANY_PORT && take_port(skb, key, flow, 0) {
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
        (searches.tag, searches.failures, searches.next) = (tag, 0, ANY_PORT);
        (searches.overflows, searches.refusals) = (0, 0);
    }
    for attempt in 0..ATTEMPTS {
        // A flood towards a backend without ports must not cost a whole search for each packet.
        if attempt < IDLE_ATTEMPTS && searches.failures >= EXHAUSTED
            || attempt < HIGH_ATTEMPTS && searches.overflows != 0
            || attempt < ATTEMPTS - LAST_ATTEMPTS && searches.refusals >= EXHAUSTED
        {
            continue;
        }
        let first = if attempt < HIGH_ATTEMPTS {
            FIRST_PORT
        } else {
            LOWEST_PORT
        };
        let port = port_to_try(core::mem::take(&mut searches.next).into(), first.into()) as u16;
        key.destination_port = port.to_be();
        if take_port(skb, key, flow, attempt) {
            // UDP has no sequence numbers, so only a random port makes its replies hard to forge.
            if key.protocol == u32::from(IPPROTO_TCP) {
                searches.next = u16::from_be(key.destination_port).wrapping_add(1);
            }
            searches.failures = if attempt < IDLE_ATTEMPTS {
                0
            } else {
                searches.failures.saturating_add(1)
            };
            searches.overflows |= u16::from(attempt >= HIGH_ATTEMPTS);
            return 1;
        }
    }
    searches.refusals += 1;
    0
}

/// `next` if it is in the range from `first`, and else a random port of that range. Ports that are taken in sequence also
/// become free in sequence, so under load most searches need one attempt.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_to_try(next: u32, first: u32) -> u32 {
    let ports = u32::from(u16::MAX).wrapping_sub(first);
    if next.wrapping_sub(first) < ports {
        return next;
    }
    // SAFETY: the helper has no preconditions.
    let random = unsafe { bpf_get_prandom_u32() };
    first + random.checked_rem(ports).unwrap_or_default()
}

/// One attempt of [`claim_port`]. Its steps are called one after the other, since the stack has no room to nest them.
#[inline(always)]
fn take_port(skb: *mut __sk_buff, key: &FlowKey, flow: *const Flow, attempt: u32) -> bool {
    match probe_port(key, flow, attempt) {
        TAKEN => false,
        OWN => true,
        state => {
            (state == RESERVED || is_free(skb, key, flow)) && store_reply(key, flow, state) != 0
        }
    }
}

#[inline(always)]
fn is_same(holder: &Flow, flow: &Flow) -> bool {
    let flags = flow.flags;
    Flow { flags, ..*holder } == *flow
}

/// Who has the key. The lookup comes first, because even an insertion that fails takes locks and may evict other flows.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn probe_port(key: *const FlowKey, flow: *const Flow, attempt: u32) -> u32 {
    let Some((key, flow)) = &copies(key, flow) else {
        return TAKEN;
    };
    match established::get(key) {
        Some(holder) if is_same(&holder.value, flow) => OWN,
        Some(holder) if holder.expires >= table::seconds() => TAKEN,
        // Expired entries stay while the agent is down.
        Some(_) => EXPIRED,
        None => match maps::recent_flow(key, flow.flags) {
            Some(holder) if is_same(holder, flow) => {
                holder.flags = flow.flags;
                OWN
            }
            Some(holder) if !is_over(key, holder, attempt) => TAKEN,
            Some(holder) if stays_reserved(key, holder, flow) => RESERVED,
            Some(_) => OVER,
            None => UNUSED,
        },
    }
}

/// `state` is from [`probe_port`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn store_reply(key: *const FlowKey, flow: *const Flow, state: u32) -> u32 {
    let Some((key, flow)) = &copies(key, flow) else {
        return 0;
    };
    if state == EXPIRED {
        defer(Change::Evict, key);
    }
    u32::from(if state == UNUSED {
        // Another CPU may be tracking the same connection.
        maps::claim_flow(key, flow)
            || maps::recent_flow(key, flow.flags).is_some_and(|it| is_same(it, flow))
    } else {
        maps::remember_flow(key, flow)
    })
}

/// Whether the connection with this reply direction has ended.
#[inline(always)]
fn is_over(key: &FlowKey, reply: &Flow, attempt: u32) -> bool {
    let is_silent = |flow: &Flow| is_silent(flow, key.protocol, attempt);
    match maps::recent_flow(&reply.reverse(key.protocol), reply.flags) {
        // Both are checked: one direction says nothing about the other.
        Some(flow) if flow.reverse(key.protocol) == *key => is_silent(reply) && is_silent(flow),
        // Its client has reused its port, which does not end `TIME_WAIT` at this backend.
        Some(_) => attempt >= IDLE_ATTEMPTS || !is_closed(reply, key.protocol) || is_silent(reply),
        None => is_silent(reply),
    }
}

/// Whether nothing went by for a while after what may have been the last packet.
#[inline(always)]
fn is_silent(flow: &Flow, protocol: u32, attempt: u32) -> bool {
    let silence = silence_of(flow.flags);
    let timeout = if is_closed(flow, protocol) {
        if attempt < IDLE_ATTEMPTS {
            TIME_WAIT
        } else {
            LINGER
        }
    } else if attempt >= CLOSED_ATTEMPTS {
        SHORTAGE
    } else {
        IDLE
    };
    !flow.goes_on() && silence > timeout
}

/// Ticks since the time in these flags.
#[inline(always)]
fn silence_of(flags: u32) -> u32 {
    now().wrapping_sub(flags >> LAST) & (u32::MAX >> LAST)
}

/// Ticks of the monotonic clock, as far as there is room for them, and never 0.
#[inline(always)]
pub(crate) fn now() -> u32 {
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
