//! TCP connections that another node forwards to a local pod with SNAT. Like those between pods
//! ([`remote`](crate::remote)), they bypass this node's routing and netfilter.
//!
//! They come from a node's address and, at first, a port that only NAT allocates. A pod may also connect to such a port,
//! and must then be masqueraded. So [`FORWARDED`] lists the pods' ports to which a node has forwarded, and only replies
//! from those bypass the stack. It has no entry per connection, and losing one is harmless: the next request restores
//! it, and the masquerade table exempts replies until then.
//!
//! Beyond a few thousand, SNAT uses lower ports too. These also bypass the stack for a listed port, or they would fill
//! conntrack, unless the pod is a [`CLIENT`] of that node from the same port.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_UNSPEC};
use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::{KERNEL, WIREGUARD};
use pintle_ebpf_abi::{FIRST_EPHEMERAL_PORT, FIRST_PORT, LOWEST_PORT};

use crate::exit::{Exit, FOUND, hop};
use crate::ip::opens;
use crate::maps;
use crate::packet::{FRAGMENT, FROM_POD, Packet, TO_POD, VALID_LENGTH, is_elsewhere};

/// In place of an interface: the paths are asymmetric, so both directions are left to the stack and its `rp_filter`.
const STACK: u32 = 0;

/// Beside the port in a key: the pod has opened a connection from it to a low port of that node.
const CLIENT: u32 = 1 << 16;

/// The other node, the pod and the pod's port → the interface of both directions.
#[map]
static FORWARDED: LruHashMap<[u32; 3], u32> = LruHashMap::pinned(4_096, 0);

#[inline(always)]
fn interface(key: &[u32; 3]) -> Option<&'static u32> {
    // SAFETY: an LRU element may be reused during the read, which at worst sends a packet along the other path.
    unsafe { FORWARDED.get(key) }
}

#[inline(always)]
fn is_client([node, pod, port]: [u32; 3]) -> bool {
    interface(&[node, pod, port | CLIENT]).is_some()
}

/// Ephemeral ports are left out: a stray packet to one must not end the masquerading of the pod's own connection.
#[inline(always)]
fn is_eligible(packet: &Packet, pod_port: u16) -> bool {
    packet.is_tcp()
        && packet.is(VALID_LENGTH)
        && !packet.is(FRAGMENT)
        && u16::from_be(pod_port) < FIRST_EPHEMERAL_PORT
}

/// Whether a packet from one of the host's links belongs to such a connection.
#[inline(always)]
pub(crate) fn is_request(ctx: &TcContext, packet: &Packet) -> bool {
    packet.is(TO_POD) && !packet.is(FROM_POD) && forwarded_request(ctx.skb.skb, packet) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forwarded_request(skb: *mut __sk_buff, packet: *const Packet) -> u32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return 0;
    };
    let ctx = &TcContext::new(skb);
    let (node, pod) = (packet.key.source, packet.key.destination);
    let node_port = u16::from_be(packet.key.source_port);
    if node_port < LOWEST_PORT
        || !is_eligible(packet, packet.key.destination_port)
        || is_elsewhere(ctx)
        || !maps::is_peer(node)
    {
        return 0;
    }
    let key = [node, pod, packet.key.destination_port.into()];
    if node_port < FIRST_PORT && (interface(&key).is_none() || is_client(key)) {
        return 0;
    }
    // SAFETY: the context is valid for the whole program.
    let index = unsafe { &raw const (*skb).ifindex };
    // SAFETY: as above. Volatile, or the compiler merges the two loads below, which the verifier refuses.
    let index = unsafe { index.read_volatile() };
    let (ingress, link) = if packet.link & WIREGUARD == 0 {
        (index, packet.link)
    } else if let Some(exit) = Exit::of(ctx, pod, node) {
        // Replies are routed to this link, which redirects them into WireGuard.
        (exit.interface, exit.link)
    } else {
        return 0;
    };
    let is_open = link & KERNEL == 0;
    let is_symmetric = match interface(&key) {
        Some(&known) if known == ingress && is_open => return 1,
        Some(&STACK) => return 0,
        Some(_) => false,
        None if maps::pod(pod).is_none_or(|pod| pod.ifindex == 0) => return 0,
        None => match Exit::of(ctx, pod, node) {
            Some(exit) => is_open && exit.interface == ingress,
            None => return 0,
        },
    };
    let interface = if is_symmetric { ingress } else { STACK };
    u32::from(FORWARDED.insert(key, interface, 0).is_ok() && is_symmetric)
}

/// Transmits a pod's packet, which its policies allow, if it is a reply. Returns `TC_ACT_UNSPEC` otherwise.
#[inline(always)]
pub(crate) fn reply(ctx: &TcContext, packet: &Packet) -> i32 {
    if u16::from_be(packet.key.destination_port) < LOWEST_PORT {
        return TC_ACT_UNSPEC;
    }
    forwarded_reply(ctx.skb.skb, packet)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forwarded_reply(skb: *mut __sk_buff, packet: *const Packet) -> i32 {
    // SAFETY: as above.
    let packet = unsafe { packet.as_ref() };
    packet
        .and_then(|packet| transmit(&TcContext::new(skb), packet))
        .unwrap_or(TC_ACT_UNSPEC)
}

#[inline(always)]
fn transmit(ctx: &TcContext, packet: &Packet) -> Option<i32> {
    if !is_eligible(packet, packet.key.source_port) {
        return None;
    }
    let (pod, node) = (packet.key.source, packet.key.destination);
    let key = [node, pod, packet.key.source_port.into()];
    let is_low = u16::from_be(packet.key.destination_port) < FIRST_PORT;
    if is_low && opens(packet.control) {
        if maps::is_peer(node) {
            _ = FORWARDED.insert([node, pod, key[2] | CLIENT], STACK, 0);
        }
        return None;
    }
    let known = *interface(&key)?;
    if is_low && is_client(key) {
        return None;
    }
    // The stack returns the ICMP error for a packet that is too big or has expired.
    if known == STACK || Exit::find(ctx, pod, node, packet.length) != FOUND {
        return None;
    }
    let exit = Exit::slot(pod, node)?;
    // The pod now uses the port as a client, or the route or the link has changed.
    if opens(packet.control) || exit.interface != known || exit.link & KERNEL != 0 {
        _ = FORWARDED.remove(key);
        return None;
    }
    hop(ctx, packet).ok()?;
    Some(exit.take(ctx))
}
