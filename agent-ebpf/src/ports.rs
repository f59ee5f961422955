//! Keeps SNAT apart from the connections that the node and its pods open to the same backend.
//!
//! | first on the tuple | then |
//! |---|---|
//! | a socket, a NodePort or a `hostPort` | SNAT skips the port ([`is_free`]) |
//! | masqueraded UDP, which has no socket | likewise, by the time of its last datagram |
//! | masqueraded TCP, which may be idle for days | the backend answers the SYN with an ACK, and SNAT gives way ([`is_foreign`]) |
//! | SNAT | the later connection is [`MOVED`] to another port |
//! | a UDP NodePort or `hostPort`, which netfilter does not know | a flow that is masqueraded to that port is [`MOVED`] |
//!
//! Ports below [`FIRST_PORT`] cost other traffic a lookup only if [`LOW_PORTS`] lists its pod or backend.
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::{bpf_sk_lookup_tcp, bpf_sk_lookup_udp, bpf_sk_release};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, PerCpuArray};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::WIREGUARD_PORT;
use pintle_ebpf_abi::{
    FIRST_PORT, Flow, FlowKey, MOVED, OF_POD, OUTSIDE, OVERLAY_PORT, Reason, THROUGH, mix,
};

use crate::alias::{self, NOBODY};
use crate::flows::{self, frontend, goes_on};
use crate::ip::{IPPROTO_TCP, IPPROTO_UDP, opens};
use crate::maps::{self, OF_OTHERS};
use crate::packet::{Packet, TO_POD};
use crate::policy::node::is_forwarded;
use crate::route::words;
use crate::table::seconds;
use crate::tag::Tag;
use crate::{cidr, cluster_ip, drops, ip6, nat};

/// Slots of [`LOW_PORTS`] for backends, and as many for pods.
const SLOTS: u32 = 512;
/// Seconds: the longest that netfilter keeps idle UDP by default, as it did before Linux 5.0.
const UDP_TIMEOUT: u16 = 180;
/// `BPF_F_CURRENT_NETNS`.
const HOST_NAMESPACE: u64 = u64::MAX;

/// By the low bits of an address. A slot is never cleared, and one that is set needlessly costs only time.
#[map]
static LOW_PORTS: Array<u32> = Array::pinned(2 * SLOTS, 0);

/// By a hash of the reply direction: the second of the last datagram that the host's stack forwarded. Flows that share
/// a slot cost SNAT a port, but never hide each other.
#[map]
static MASQUERADED: Array<[u16; 1 << 16]> = Array::pinned(1, 0);

/// A `struct bpf_sock_tuple`, for which the callers leave too little stack.
#[map]
static TUPLE: PerCpuArray<[u32; 9]> = PerCpuArray::with_max_entries(1, 0);

/// `address` is a local pod's if `whose` has [`OF_POD`], and a backend's otherwise.
#[inline(always)]
fn slot(address: u32, whose: u32) -> u32 {
    u32::from_be(address) % SLOTS + if whose & OF_POD == 0 { 0 } else { SLOTS }
}

/// Whether SNAT may be using this port, for a pod or towards a backend.
#[inline(always)]
pub(crate) fn may_be_used(address: u32, port: u16, whose: u32) -> bool {
    u16::from_be(port) >= FIRST_PORT || LOW_PORTS.get(slot(address, whose)) == Some(&1)
}

#[inline(always)]
fn reversed(key: &FlowKey) -> FlowKey {
    FlowKey {
        source: key.destination,
        destination: key.source,
        source_port: key.destination_port,
        destination_port: key.source_port,
        protocol: key.protocol,
    }
}

/// Whether a flow may have this reply direction, as far as others than flows are concerned.
#[inline(always)]
pub(crate) fn is_free(skb: *mut __sk_buff, reply: &FlowKey, flow: *const Flow) -> bool {
    port_is_reserved(reply, flow) == 0 && port_is_unbound(skb, reply, flow) != 0
}

/// Whether `flow` may take this reply direction from `holder` without [`is_free`]. That was checked for the holder, and
/// while its entry exists, TCP connections on the tuple are [`MOVED`].
#[inline(always)]
pub(crate) fn stays_reserved(reply: &FlowKey, holder: &Flow, flow: &Flow) -> bool {
    reply.protocol == u32::from(IPPROTO_TCP)
        && holder.flags & flow.flags & THROUGH != 0
        && u16::from_be(reply.destination_port) >= FIRST_PORT
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_is_reserved(reply: *const FlowKey, flow: *const Flow) -> u32 {
    let Some((reply, flow)) = &flows::copies(reply, flow) else {
        return 1;
    };
    let port = u16::from_be(reply.destination_port);
    let is_udp = reply.protocol == u32::from(IPPROTO_UDP);
    // Pods may not send to the first, and replies to the second would bypass WireGuard.
    if is_udp && matches!(port, OVERLAY_PORT | WIREGUARD_PORT) {
        return 1;
    }
    if flow.flags & OF_POD != 0 || flow.flags & (THROUGH | MOVED) == 0 {
        return 0;
    }
    let may_be_masqueraded = is_udp && port < FIRST_PORT && !cidr::is_pod(reply.source);
    u32::from(may_be_masqueraded && is_masqueraded(reply) || frontend(reply, OUTSIDE).is_some())
}

/// 1 if no socket would receive the replies. It also updates [`LOW_PORTS`], before any of them can arrive.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_is_unbound(
    skb: *mut __sk_buff,
    reply: *const FlowKey,
    flow: *const Flow,
) -> u32 {
    let Some((reply, flow)) = &flows::copies(reply, flow) else {
        return 0;
    };
    let (address, namespace) = if flow.flags & OF_POD != 0 {
        // A pod that is its own backend gets the Service's address.
        let Some(pod) = maps::pod(reply.destination) else {
            return 1;
        };
        (reply.destination, pod.namespace.into())
    } else if flow.flags & (THROUGH | MOVED) != 0 {
        (reply.source, HOST_NAMESPACE)
    } else {
        // The address is the client's.
        return 1;
    };
    // The later fragments of a moved connection show no port.
    if (u16::from_be(reply.destination_port) < FIRST_PORT || flow.flags & MOVED != 0)
        && let Some(is_used) = LOW_PORTS.get_ptr_mut(slot(address, flow.flags))
    {
        // SAFETY: the elements of an array are always there, and nothing else is ever written to them.
        unsafe { is_used.write(1) };
    }
    u32::from(has_socket(skb, reply, namespace) != Some(true))
}

/// Whether a socket of the namespace would receive the packets with this key. `None`: an alias is unknown.
#[inline(always)]
fn has_socket(skb: *mut __sk_buff, key: &FlowKey, namespace: u64) -> Option<bool> {
    let slot = TUPLE.get_ptr_mut(0)?;
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    let tuple = unsafe { &mut *slot };
    let ports = [key.source_port, key.destination_port].map(u16::to_ne_bytes);
    let ports = u32::from_ne_bytes([ports[0][0], ports[0][1], ports[1][0], ports[1][1]]);
    let size = if alias::is_of_ipv6(key.source) {
        [tuple[0], tuple[1], tuple[2], tuple[3]] = words(alias::address(key.source)?);
        [tuple[4], tuple[5], tuple[6], tuple[7]] = words(alias::address(key.destination)?);
        tuple[8] = ports;
        size_of::<[u32; 9]>()
    } else {
        [tuple[0], tuple[1], tuple[2]] = [key.source, key.destination, ports];
        size_of::<[u32; 3]>()
    };
    let socket = if key.protocol == u32::from(IPPROTO_UDP) {
        // SAFETY: the tuple has at least this size, which gives its family.
        unsafe { bpf_sk_lookup_udp(skb.cast(), slot.cast(), size as u32, namespace, 0) }
    } else {
        // SAFETY: as above.
        unsafe { bpf_sk_lookup_tcp(skb.cast(), slot.cast(), size as u32, namespace, 0) }
    };
    if socket.is_null() {
        return Some(false);
    }
    // SAFETY: the lookup took a reference.
    unsafe { bpf_sk_release(socket.cast()) };
    Some(true)
}

#[inline(always)]
fn last_datagram<'a>(reply: &FlowKey) -> Option<&'a mut u16> {
    // SAFETY: the elements of an array are always there, and CPUs that write at once write the same time.
    let times = unsafe { &mut *MASQUERADED.get_ptr_mut(0)? };
    times.get_mut((mix(mix(flows::ends(reply)) ^ flows::ports(reply)) >> 48) as usize)
}

#[inline(always)]
fn is_masqueraded(reply: &FlowKey) -> bool {
    last_datagram(reply)
        .is_some_and(|last| *last != 0 && (seconds() as u16).wrapping_sub(*last) <= UDP_TIMEOUT)
}

/// Whether a segment without SYN or RST, on a flow that has seen nothing but its SYN, is from a backend that has another
/// connection on the tuple. The client would answer with a RST and end that one.
#[inline(always)]
pub(crate) fn is_foreign(key: &FlowKey, flow: &Flow) -> bool {
    // Connections to pods are never masqueraded. No client sends such a segment, so the direction does not matter.
    let may_be_shared = if flow.flags & OF_POD != 0 {
        cidr::is_pod(key.destination)
    } else {
        flow.flags & (THROUGH | MOVED) != 0
            && !cidr::is_pod(key.source)
            && !cidr::is_pod(flow.destination)
    };
    // On the other ports it comes from `TIME_WAIT`, which the client's RST ends sooner than a retransmission would.
    may_be_shared && u16::from_be(key.destination_port) < FIRST_PORT
}

/// Moves a packet that the host's stack transmits to another source port if necessary. False: it must be dropped.
#[inline(always)]
pub(crate) fn of_host(ctx: &TcContext, packet: &mut Packet) -> bool {
    let key = packet.key;
    let is_udp = packet.protocol() == IPPROTO_UDP;
    let may_be_masqueraded = is_udp && is_forwarded(ctx) && !packet.is(TO_POD);
    if may_be_masqueraded
        && key.destination != NOBODY
        && let Some(last) = last_datagram(&reversed(&key))
    {
        *last = (seconds() as u16).max(1);
    }
    if may_be_masqueraded && port_is_frontend(ctx.skb.skb, packet) != 0 {
        return move_port(ctx.skb.skb, packet, OF_OTHERS, 1) != 0;
    }
    // `nat::reverse` translates the rest of a TCP connection.
    !(is_udp || opens(packet.control))
        || !may_be_used(key.destination, key.source_port, OF_OTHERS)
        || move_port(ctx.skb.skb, packet, OF_OTHERS, 0) != 0
}

/// The same for a pod's packet.
#[inline(always)]
pub(crate) fn of_pod(ctx: &TcContext, packet: &mut Packet) -> bool {
    !may_be_used(packet.key.source, packet.key.source_port, OF_POD)
        || move_port(ctx.skb.skb, packet, OF_POD, 0) != 0
}

/// 1 if a frontend at the node's address would take the replies to this datagram for requests. An IPv6 destination then
/// gets the alias that its flow needs.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_is_frontend(skb: *mut __sk_buff, packet: *const Packet) -> u32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return 0;
    };
    let reply = &reversed(&packet.key);
    if frontend(reply, OUTSIDE).is_none() || !maps::is_own(reply.destination) {
        return 0;
    }
    if packet.is_ipv6()
        && let Some(address) = ip6::address(&TcContext::new(skb), packet.ip() + ip6::DESTINATION)
    {
        _ = alias::give_client(&address);
    }
    1
}

/// `is_frontend` is the result of [`port_is_frontend`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn move_port(
    skb: *mut __sk_buff,
    packet: *mut Packet,
    whose: u32,
    is_frontend: u32,
) -> u32 {
    // SAFETY: the callers pass a `&mut Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_mut() }) else {
        return 0;
    };
    let ctx = &TcContext::new(skb);
    let Some(key) = &nat::key(ctx, packet) else {
        return 1;
    };
    let is_moved =
        |flow: &Flow| flow.flags & MOVED != 0 && flow.destination_port == key.destination_port;
    let is_taken = || {
        (!packet.is_tcp() || opens(packet.control))
            && maps::flow_in_place(&reversed(key), whose).map_or(is_frontend != 0, |it| {
                it.flags & (THROUGH | MOVED | OF_POD) != 0
            })
    };
    let known = maps::flow_in_place(key, whose);
    if !known.map_or_else(is_taken, is_moved)
        || whose & OF_POD != 0 && cluster_ip::sender(ctx, key.source).is_none()
    {
        return 1;
    }
    let flow = match known {
        Some(flow) if !opens(packet.control) && goes_on(key, flow, packet.control) => *flow,
        _ => {
            let (backend, port) = flows::same_destination(key, known);
            let flags = whose & OF_POD | MOVED;
            let Some(flow) = flows::remember(skb, key, &backend, key.source, port, flags) else {
                drops::note(Reason::NoPort, key, 0, 0);
                return 0;
            };
            flow
        }
    };
    if nat::translate(ctx, packet, key, &flow).is_err() {
        maps::count_reason(Reason::Unwritable);
        return 0;
    }
    packet.key.source_port = flow.source_port;
    // A pod's packet may yet be masqueraded.
    if whose & OF_POD == 0 {
        Tag::Translated.set(ctx);
    }
    1
}
