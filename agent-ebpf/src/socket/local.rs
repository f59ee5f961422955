//! UDP between two sockets of the host, one of which has the port of a NodePort or `hostPort`.
//!
//! As in netfilter, the replies to that socket are not taken for a new client of the frontend.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::BPF_TCP_ESTABLISHED;
use aya_ebpf::helpers::generated::{bpf_sk_lookup_udp, bpf_sk_release};

use super::{HOST, Sock, V6, address6};
use crate::conntrack::host_flows::{is_watched, note_local_flow};
use crate::maps;

/// `BPF_F_CURRENT_NETNS`.
const OWN_NAMESPACE: u64 = u64::MAX;

/// Tracks a datagram of an unconnected socket, whose destination is final.
#[inline(always)]
pub(super) fn track<const K: u8>(sock: &Sock<'_, K>, address: u32, port: u16) {
    let own_port = sock.own_port();
    if is_watched(own_port) && maps::is_own(address) && maps::owner(sock.namespace()) == Some(HOST)
    {
        note_local_flow(own_port.into(), port.into(), 0);
    }
}

/// Whether a socket of the host sends to a frontend's port because a socket there has sent to it.
#[inline(always)]
pub(super) fn is_reply<const K: u8>(sock: &Sock<'_, K>) -> bool {
    let (port, own_port) = (sock.port(), sock.own_port());
    own_port != 0
        && maps::is_own(sock.address())
        && (note_local_flow(port.into(), own_port.into(), 1) != 0 || has_connected_peer(sock))
}

/// No hook sees the datagrams of a connected socket, so the socket itself stands for its flow.
#[inline(always)]
fn has_connected_peer<const K: u8>(sock: &Sock<'_, K>) -> bool {
    let ports = u32::from(sock.own_port()) | u32::from(sock.port()) << 16;
    let look_up = |tuple: &mut [u32]| {
        let (start, size) = (tuple.as_mut_ptr().cast(), size_of_val(tuple) as u32);
        // SAFETY: the `struct bpf_sock_tuple` has this size, which gives its family.
        unsafe { bpf_sk_lookup_udp(sock.ctx.as_ptr(), start, size, OWN_NAMESPACE, 0) }
    };
    // The route to a local address has that address as its source.
    let socket = if K == V6 {
        let [a, b, c, d] = crate::ip6::words(address6(sock.ctx));
        look_up(&mut [a, b, c, d, a, b, c, d, ports])
    } else {
        look_up(&mut [sock.address(), sock.address(), ports])
    };
    if socket.is_null() {
        return false;
    }
    // SAFETY: the lookup took a reference, which is held until below.
    let state = unsafe { (&raw const (*socket).state).read() };
    // SAFETY: it is that reference, and the socket is not used afterwards.
    unsafe { bpf_sk_release(socket.cast()) };
    state == BPF_TCP_ESTABLISHED
}
