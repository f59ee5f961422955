//! Keeps SNAT apart from the connections that the node and its pods open to the same backend.
//!
//! | first on the tuple | then |
//! |---|---|
//! | a socket, a NodePort or a `hostPort` | SNAT skips the port ([`is_free`]) |
//! | masqueraded UDP, which has no socket | likewise, by the time of its last datagram |
//! | the host's or masqueraded TCP that has just closed | likewise, by the time of its FIN |
//! | masqueraded TCP, which may be idle for days | the backend answers the SYN with an ACK, and SNAT gives way |
//! | a direct connection to a local backend | the same client's connection through a Service gets another port |
//! | a tracked connection | the later one is [`MOVED`] to another port by [`clash`](crate::clash) |
//! | the host's TCP from the port of a NodePort or `hostPort` | a SYN goes to its socket ([`is_of_host`]) |
//! | the host's UDP from the port of a NodePort or `hostPort` | the frontend leaves it the replies ([`host_flows`](crate::conntrack::host_flows)) |
//!
//! Ports below [`FIRST_PORT`] cost other traffic a lookup only if [`LOW_PORTS`] lists its pod or backend.
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::{
    __sk_buff, BPF_TCP_ESTABLISHED, BPF_TCP_LISTEN, BPF_TCP_NEW_SYN_RECV, BPF_TCP_TIME_WAIT,
};
use aya_ebpf::helpers::generated::{bpf_sk_lookup_udp, bpf_sk_release, bpf_skc_lookup_tcp};
use aya_ebpf::macros::map;
use aya_ebpf::maps::Array;
use pintle_ebpf_abi::link::WIREGUARD_PORT;
use pintle_ebpf_abi::{FIRST_PORT, FlowKey, MOVED, OF_POD, OUTSIDE, OVERLAY_PORT, THROUGH, mix};

use crate::arena::{self, Slots};
use crate::argument::checked;
use crate::backend::frontend;
use crate::conntrack::Translation;
use crate::ip::IPPROTO_UDP;
use crate::ip6::words;
use crate::packet::{FRAGMENT, ICMP_ERROR, Packet};
use crate::table::seconds;
use crate::tuple::{self, is_tcp, reversed};
use crate::{alias, cidr, maps};

/// Slots of [`LOW_PORTS`] for backends, and as many for pods.
const SLOTS: u32 = 512;
/// Seconds: the longest that netfilter keeps idle UDP by default, as it did before Linux 5.0.
const UDP_TIMEOUT: u16 = 180;
/// `BPF_F_CURRENT_NETNS`.
const HOST_NAMESPACE: u64 = u64::MAX;

const NO_SOCKET: u32 = 0;

/// Which packets from links to a local address and port need a look at the connection table.
#[derive(Clone, Copy)]
pub(crate) enum Sharing {
    /// The first ones, because clients have reached it through a Service with their own addresses.
    Backend = 1,
    /// All, because a direct connection to it has been moved.
    Moved = 2,
}

/// A hash of a local backend → its [`Sharing`].
const SHARED_PORTS: Slots<[u8; 1 << 12]> = Slots::new(arena::SHARED_PORTS, 1);

/// A slot of [`LOW_PORTS`] → 1 while only UDP has caused it to be set.
const UDP_PORTS: Slots<u32> = Slots::new(arena::UDP_PORTS, 2 * SLOTS);

/// By the low bits of an address. A slot is never cleared, and one that is set needlessly costs only time.
#[map]
static LOW_PORTS: Array<u32> = Array::pinned(2 * SLOTS, 0);

/// By a hash of the reply direction: the second of the last datagram that the host's stack forwarded. Flows that share
/// a slot cost SNAT a port, but never hide each other.
const MASQUERADED: Slots<[u16; 1 << 16]> = Slots::new(arena::MASQUERADED, 1);

/// A `struct bpf_sock_tuple`, for which the callers leave too little stack.
const TUPLE: Slots<[u32; 9]> = Slots::new(arena::TUPLE, 1);

/// `address` is a local pod's if `whose` has [`OF_POD`], and a backend's otherwise.
#[inline(always)]
fn slot(address: u32, whose: u32) -> u32 {
    u32::from_be(address) % SLOTS + if whose & OF_POD == 0 { 0 } else { SLOTS }
}

/// Whether NAT may be using this port, for a pod or towards a backend.
#[inline(always)]
pub(crate) fn may_be_used(address: u32, port: u16, whose: u32, is_udp: bool) -> bool {
    let slot = slot(address, whose);
    let is_only_udp = || {
        let flag = UDP_PORTS.get_ptr_mut(slot);
        // SAFETY: the elements of an array are always there.
        flag.is_some_and(|it| unsafe { *it } != 0)
    };
    u16::from_be(port) >= FIRST_PORT
        || LOW_PORTS.get(slot) == Some(&1) && (is_udp || !is_only_udp())
}

/// Whether a packet for a pod may need reverse NAT: a reply to a port that NAT may have allocated, an ICMP error,
/// or a packet whose ports are unknown.
#[inline(always)]
pub(crate) fn may_be_reply(packet: &Packet) -> bool {
    packet.is(FRAGMENT | ICMP_ERROR)
        || may_be_used(
            packet.key.destination,
            packet.key.destination_port,
            OF_POD,
            !packet.is_tcp(),
        )
}

#[inline(always)]
fn note_low_port(slot: u32, is_udp: bool) -> Option<()> {
    // SAFETY: the elements of an array are always there. Each TCP connection repairs what a race may have left.
    let (is_used, is_only_udp) = unsafe {
        (
            &mut *LOW_PORTS.get_ptr_mut(slot)?,
            &mut *UDP_PORTS.get_ptr_mut(slot)?,
        )
    };
    if *is_used == 0 || !is_udp && *is_only_udp != 0 {
        (*is_only_udp, *is_used) = (is_udp.into(), 1);
    }
    Some(())
}

#[inline(always)]
fn shared<'a>(address: u32, port: u16) -> Option<&'a mut u8> {
    // SAFETY: the elements of an array are always there, and values only rise.
    let slots = unsafe { &mut *SHARED_PORTS.get_ptr_mut(0)? };
    slots.get_mut(
        ((u32::from_be(address) ^ u32::from(port) << 16).wrapping_mul(0x9e37_79b1) >> 20) as usize,
    )
}

/// The [`Sharing`] of a destination on this node, or 0.
#[inline(always)]
pub(crate) fn sharing(address: u32, port: u16) -> u8 {
    shared(address, port).map_or(0, |it| *it)
}

#[inline(always)]
pub(crate) fn share(address: u32, port: u16, sharing: Sharing) {
    if let Some(slot) = shared(address, port).filter(|it| **it < sharing as u8) {
        *slot = sharing as u8;
    }
}

/// Whether a new flow may have its source port, as far as others than flows are concerned.
#[inline(always)]
pub(crate) fn is_free(skb: *mut __sk_buff, new: &Translation) -> bool {
    port_is_reserved(new) == 0 && port_is_unbound(skb, new) != 0
}

/// Whether a SYN for a frontend has the tuple of an open connection of the host, whose socket must answer it (RFC 5961, 4.2).
#[inline(always)]
pub(crate) fn is_of_host(skb: *mut __sk_buff, key: &FlowKey) -> bool {
    is_tcp(key)
        && maps::is_own(key.destination)
        && !matches!(
            tuple_socket_state(skb, key, HOST_NAMESPACE),
            NO_SOCKET | BPF_TCP_LISTEN | BPF_TCP_TIME_WAIT | BPF_TCP_NEW_SYN_RECV
        )
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_is_reserved(new: &Translation) -> u32 {
    let Some(Translation { key, flow }) = checked(new) else {
        return 1;
    };
    let reply = &flow.reverse(key.protocol);
    let port = u16::from_be(reply.destination_port);
    let is_udp = reply.protocol == u32::from(IPPROTO_UDP);
    // Pods may not send to the first, and replies to the second would bypass WireGuard.
    if is_udp && matches!(port, OVERLAY_PORT | WIREGUARD_PORT) {
        return 1;
    }
    // Only the change of the port tells the two directions of such a record apart.
    if flow.flags & MOVED != 0 && flow.source_port == key.source_port {
        return 1;
    }
    if flow.flags & OF_POD != 0 || flow.flags & (THROUGH | MOVED) == 0 {
        return 0;
    }
    let may_be_masqueraded = is_udp && port < FIRST_PORT && !cidr::is_pod(reply.source);
    u32::from(may_be_masqueraded && is_masqueraded(reply) || frontend(reply, OUTSIDE).is_some())
}

/// 1 if no other socket has the tuple. It also updates the filters, before any reply can arrive.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn port_is_unbound(skb: *mut __sk_buff, new: &Translation) -> u32 {
    let Some(Translation { key, flow }) = checked(new) else {
        return 0;
    };
    let reply = &flow.reverse(key.protocol);
    let (address, namespace) = if flow.flags & OF_POD != 0 {
        // A pod that is its own backend gets the Service's address.
        let Some(pod) = maps::pod(reply.destination) else {
            return 1;
        };
        (reply.destination, pod.namespace.into())
    } else if flow.flags & THROUGH != 0 || flow.flags & MOVED != 0 && maps::is_own(flow.source) {
        (reply.source, HOST_NAMESPACE)
    } else {
        // The address is the client's, which may also have a direct connection to this local backend.
        share(flow.destination, flow.destination_port, Sharing::Backend);
        let namespace =
            maps::pod(flow.destination).map_or(HOST_NAMESPACE, |it| it.namespace.into());
        return u32::from(
            !is_tcp(key)
                || match tuple_socket_state(skb, &reversed(reply), namespace) {
                    NO_SOCKET | BPF_TCP_LISTEN => true,
                    // A client may reopen its own port.
                    BPF_TCP_TIME_WAIT | BPF_TCP_NEW_SYN_RECV => flow.source_port == key.source_port,
                    _ => false,
                },
        );
    };
    // The later fragments of a moved connection show no port.
    if u16::from_be(reply.destination_port) < FIRST_PORT || flow.flags & MOVED != 0 {
        note_low_port(slot(address, flow.flags), !is_tcp(key));
    }
    let is_own = !is_tcp(key)
        && flow.flags & (OF_POD | MOVED) == OF_POD
        && flow.source_port == key.source_port;
    u32::from(is_own || tuple_socket_state(skb, reply, namespace) == NO_SOCKET)
}

/// The state of the namespace's socket that would receive the packets with this key, or [`NO_SOCKET`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tuple_socket_state(skb: *mut __sk_buff, key: &FlowKey, namespace: u64) -> u32 {
    checked(key)
        .and_then(|key| find_socket(skb, key, namespace))
        .unwrap_or(NO_SOCKET)
}

#[inline(always)]
fn find_socket(skb: *mut __sk_buff, key: &FlowKey, namespace: u64) -> Option<u32> {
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
    // The verifier lets no instruction read both kinds of socket.
    if key.protocol == u32::from(IPPROTO_UDP) {
        // SAFETY: the tuple has at least this size, which gives its family.
        let socket =
            unsafe { bpf_sk_lookup_udp(skb.cast(), slot.cast(), size as u32, namespace, 0) };
        if socket.is_null() {
            return None;
        }
        // SAFETY: the lookup took a reference.
        unsafe { bpf_sk_release(socket.cast()) };
        return Some(BPF_TCP_ESTABLISHED);
    }
    // SAFETY: as above. This lookup also finds sockets in `TIME_WAIT`.
    let socket = unsafe { bpf_skc_lookup_tcp(skb.cast(), slot.cast(), size as u32, namespace, 0) };
    // SAFETY: a socket that the lookup returns is valid until it is released.
    let state = unsafe { socket.as_ref() }?.state;
    // SAFETY: the lookup took a reference.
    unsafe { bpf_sk_release(socket.cast()) };
    Some(state)
}

#[inline(always)]
fn last_datagram<'a>(reply: &FlowKey) -> Option<&'a mut u16> {
    // SAFETY: the elements of an array are always there, and CPUs that write at once write the same time.
    let times = unsafe { &mut *MASQUERADED.get_ptr_mut(0)? };
    times.get_mut((mix(mix(tuple::ends(reply)) ^ tuple::ports(reply)) >> 48) as usize)
}

#[inline(always)]
fn is_masqueraded(reply: &FlowKey) -> bool {
    last_datagram(reply)
        .is_some_and(|last| *last != 0 && (seconds() as u16).wrapping_sub(*last) <= UDP_TIMEOUT)
}

#[inline(always)]
pub(crate) fn note_masqueraded(reply: &FlowKey) {
    if let Some(last) = last_datagram(reply) {
        *last = (seconds() as u16).max(1);
    }
}
