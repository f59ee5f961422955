//! What pods of different nodes send to each other: past the routing and netfilter of both nodes, which have nothing to
//! do with it.
//!
//! ```text
//!   pod ──▶ host side of its interface ──▶ uplink, or overlay  ═══▶  uplink, or overlay ──▶ pod
//! ```
//! Watches PODS. Changes the time to live, as a router does, and who the frame is for. Policies are asked as ever: the
//! sender's by [`pod`](crate::pod) before, and the receiver's on the host side of its interface. What the kernel has to say
//! something about takes its way: a packet that is too long or has been sent on too often, a neighbour who is not
//! known yet, a fragment. Both directions of a connection are alike in this, or a firewall of the node's that follows connections
//! would see half of them. What the kernel does to packets on the way beside that, such as IPsec by its policies, is not
//! done to these.
//! Who reacts next: the other node, or the pod.

use aya_ebpf::bindings::TC_ACT_OK;
use aya_ebpf::bindings::bpf_check_mtu_flags::BPF_MTU_CHK_SEGS;
use aya_ebpf::helpers::generated::bpf_check_mtu;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::LIMITED;
use pintle_ebpf_abi::link::{KERNEL, WIREGUARD};

use crate::exit::{Exit, hop};
use crate::packet::{FRAGMENT, FROM_POD, ICMP_ERROR, Packet, TO_POD, is_elsewhere};
use crate::policy::{is_isolated, node};
use crate::{deliver, maps, ports};

/// Whether a packet that has come in is for a pod from another one, or says of such a packet that it did not arrive.
#[inline(always)]
pub(crate) fn comes_from_pod(packet: &Packet) -> bool {
    packet.is(TO_POD) && packet.is(FROM_POD | ICMP_ERROR)
}

/// Takes it into the pod, if that is here.
#[inline(always)]
pub(crate) fn arrive(ctx: &TcContext, packet: &Packet) -> i32 {
    if is_elsewhere(ctx) {
        return TC_ACT_OK;
    }
    // Those that others have connected have no interface here.
    let pod = maps::pod(packet.key.destination);
    let Some(pod) = pod.filter(|pod| pod.ifindex != 0) else {
        return TC_ACT_OK;
    };
    let is_isolated = is_isolated(pod);
    if is_isolated && is_here(packet.key.source) {
        // The kernel drops what comes in under such a name, and policies rely on that.
        return TC_ACT_OK;
    }
    // The host side has its limits and its policies.
    if pod.flags & LIMITED != 0 || is_isolated {
        return deliver::from_link(ctx, packet, pod, false);
    }
    let may_be_reply = ports::may_be_reply(packet);
    if may_be_reply && deliver::is_translated_early(packet) {
        return deliver::NEEDS_NAT;
    }
    deliver::from_link(ctx, packet, pod, !may_be_reply)
}

/// Whether an address is this node's, or a pod's of this node.
#[inline(always)]
fn is_here(address: u32) -> bool {
    maps::pod(address).is_some() || node::has_address(address)
}

/// Sends a pod's packet for one of another node on its way.
#[inline(always)]
pub(crate) fn leave(ctx: &TcContext, packet: &Packet) -> i32 {
    let receiver = packet.key.destination;
    // One that others have connected to this node takes the stack's way both times, and so do all pods of a node
    // that has no programs where their answers come in. So do fragments: the stack waits for all of them, and some
    // may be too long for the next hop.
    if !maps::has_uplink() || maps::pod(receiver).is_some() || packet.is(FRAGMENT) {
        return TC_ACT_OK;
    }
    let Some(exit) = Exit::resolved(ctx, packet) else {
        return TC_ACT_OK;
    };
    // `fits` would count the Ethernet header against WireGuard's MTU, which the route lookup has checked.
    if exit.link & KERNEL != 0
        || exit.link & WIREGUARD == 0 && !fits(ctx, exit.interface)
        || hop(ctx, packet).is_err()
    {
        return TC_ACT_OK;
    }
    exit.take(ctx)
}

/// Whether each segment that the packet becomes is short enough for an interface.
#[inline(always)]
fn fits(ctx: &TcContext, interface: u32) -> bool {
    let mut mtu = 0;
    let segments = u64::from(BPF_MTU_CHK_SEGS);
    // SAFETY: the context is valid for the whole program, and so is the place for the answer.
    unsafe { bpf_check_mtu(ctx.skb.skb.cast(), interface, &raw mut mtu, 0, segments) == 0 }
}
