//! Which side has opened a TCP connection that is not tracked, as the pod's sockets and the ports tell.

use aya_ebpf::bindings::{
    __sk_buff, BPF_TCP_LISTEN, BPF_TCP_SYN_SENT, BPF_TCP_TIME_WAIT,
    bpf_sock_tuple__bindgen_ty_1__bindgen_ty_1 as Connection,
    bpf_sock_tuple__bindgen_ty_1__bindgen_ty_2 as Connection6,
};
use aya_ebpf::helpers::generated::{bpf_sk_release, bpf_skc_lookup_tcp};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{FIRST_EPHEMERAL_PORT, FlowKey, POD, REMOTE};

use crate::ip::IPPROTO_TCP;
use crate::ip6::words;
use crate::{alias, maps};

/// Instead of a socket's state: there is none.
const NO_SOCKET: u32 = 0;

/// The opener of a connection from before the pod was isolated, or of one that was evicted. `None`: the pod has no socket
/// for it, and forwards the connection, if there is one.
#[inline(always)]
pub(super) fn by_socket(ctx: &TcContext, flow: &FlowKey) -> Option<u32> {
    let state = socket_state(ctx.skb.skb, flow, flow.destination_port.into());
    if state == NO_SOCKET || state == BPF_TCP_LISTEN {
        return None;
    }
    // Its SYN may have been denied, and a listener on the same port must not turn it into an inbound connection.
    if state == BPF_TCP_SYN_SENT {
        return Some(POD);
    }
    let listens = socket_state(ctx.skb.skb, flow, 0) != NO_SOCKET;
    // A server that drains has closed its listener.
    Some(if listens { REMOTE } else { by_ports(flow, POD) })
}

/// The side whose port is ephemeral (RFC 6056), or `otherwise` if the ports do not tell.
#[inline(always)]
pub(super) fn by_ports(flow: &FlowKey, otherwise: u32) -> u32 {
    let is_ephemeral = |port| u16::from_be(port) >= FIRST_EPHEMERAL_PORT;
    match (
        is_ephemeral(flow.source_port),
        is_ephemeral(flow.destination_port),
    ) {
        (true, false) => POD,
        (false, true) => REMOTE,
        _ => otherwise,
    }
}

/// Whether the pod has a socket that sends or accepts this SYN.
#[inline(always)]
pub(super) fn is_local(ctx: &TcContext, flow: &FlowKey) -> bool {
    socket_state(ctx.skb.skb, flow, flow.destination_port.into()) != NO_SOCKET
}

/// Whether [`by_socket`] will find this opener for as long as the connection lasts.
#[inline(always)]
pub(super) fn is_evident(ctx: &TcContext, flow: &FlowKey, opener: u32) -> bool {
    flow.protocol == u32::from(IPPROTO_TCP)
        && by_ports(flow, opener ^ 1) == opener
        && !matches!(
            socket_state(ctx.skb.skb, flow, flow.destination_port.into()),
            NO_SOCKET | BPF_TCP_LISTEN | BPF_TCP_TIME_WAIT
        )
}

/// The state of the pod's socket for packets from that port of the peer, or [`NO_SOCKET`]. A handshake in progress counts
/// as a socket. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn socket_state(skb: *mut __sk_buff, flow: *const FlowKey, remote_port: u32) -> u32 {
    // SAFETY: all callers pass references. The verifier assumes that they may be null.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return NO_SOCKET;
    };
    let address = flow.source;
    let Some(pod) = maps::pod(address) else {
        return NO_SOCKET;
    };
    let (namespace, remote_port) = (u64::from(pod.namespace), remote_port as u16);
    let socket = if alias::is_of_ipv6(flow.source) {
        // One after the other: the compiler would spill the unset words of a `None`, which the verifier refuses.
        let Some(remote) = alias::address(flow.destination) else {
            return NO_SOCKET;
        };
        let Some(own) = alias::address(flow.source) else {
            return NO_SOCKET;
        };
        let mut connection = Connection6 {
            saddr: words(remote),
            daddr: words(own),
            sport: remote_port,
            dport: flow.source_port,
        };
        // SAFETY: the connection is as long as is said, which also tells that it is of IPv6.
        unsafe {
            bpf_skc_lookup_tcp(
                skb.cast(),
                (&raw mut connection).cast(),
                size_of::<Connection6>() as u32,
                namespace,
                0,
            )
        }
    } else {
        let mut connection = Connection {
            saddr: flow.destination,
            daddr: flow.source,
            sport: remote_port,
            dport: flow.source_port,
        };
        // SAFETY: the connection is as long as is said, which also tells that it is of IPv4.
        unsafe {
            bpf_skc_lookup_tcp(
                skb.cast(),
                (&raw mut connection).cast(),
                size_of::<Connection>() as u32,
                namespace,
                0,
            )
        }
    };
    if socket.is_null() {
        return NO_SOCKET;
    }
    // SAFETY: the lookup gave a reference, which is held until below.
    let state = unsafe { (&raw const (*socket).state).read() };
    // SAFETY: it is that reference, and nobody looks at the socket after this.
    unsafe { bpf_sk_release(socket.cast()) };
    state
}
