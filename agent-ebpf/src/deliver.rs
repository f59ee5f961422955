//! Redirects a packet into a local pod's interface, bypassing the host's routing and netfilter.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_OK, TC_ACT_PIPE, TC_ACT_SHOT};
use aya_ebpf::helpers::generated::{bpf_check_mtu, bpf_redirect, bpf_redirect_peer};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{LIMITED, OF_POD, Pod, Reason};

use crate::conntrack::{self, NEW, REVERSE, Translation, UNTRACKED};
use crate::drops::{addresses, shot, shot_unseen};
use crate::packet::{FRAGMENT, ICMP_ERROR, Packet};
use crate::policy::{Subject, Way, permits};
use crate::route::halves;
use crate::{frame, link, maps, nat};

/// Mark of a packet that needs nothing any more on the host side of the pod that it is for. No mark goes from one
/// network namespace to another, so no pod can set it.
const SETTLED: u32 = 0x7069_6e74;

/// In place of a verdict: the packet may be a reply to a connection that was translated for a local pod, and
/// [`reply`] delivers it.
pub(crate) const NEEDS_NAT: i32 = TC_ACT_PIPE;

/// Whether [`reply`] can translate the packet. The others are translated on the host side of the pod's interface, which
/// costs a transmission and the backlog queue. All whole packets of a flow take one path, so none overtakes another.
#[inline(always)]
pub(crate) fn is_translated_early(packet: &Packet) -> bool {
    packet.has_ethernet() && !packet.is(FRAGMENT | ICMP_ERROR)
}

/// Applies reverse NAT, if the packet has a record, and puts it straight into its pod.
#[inline(always)]
pub(crate) fn reply(ctx: &TcContext, packet: &Packet, found: &mut Translation) -> i32 {
    let skb = ctx.skb.skb;
    let outcome = conntrack::lookup(skb, packet, found, OF_POD | REVERSE);
    if !matches!(outcome, UNTRACKED | NEW)
        && nat::rewrite_in_place(skb, packet, found) == TC_ACT_SHOT
    {
        return TC_ACT_SHOT;
    }
    enter_pod(skb, packet.key.destination)
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn enter_pod(skb: *mut __sk_buff, address: u32) -> i32 {
    match maps::pod(address) {
        Some(pod) => enter(&TcContext::new(skb), pod, true),
        // It has just been removed.
        None => shot_unseen(Reason::Unwritable),
    }
}

/// Delivers an external packet that NAT has addressed to an isolated pod, if its policies allow that.
#[inline(always)]
pub(crate) fn admit(ctx: &TcContext, packet: &Packet) -> i32 {
    let address = packet.key.destination;
    let Some(pod) = maps::pod(address) else {
        return TC_ACT_OK;
    };
    let Some(subject) = Subject::of(ctx, packet) else {
        return shot(Reason::Malformed, &addresses(0, address), address, 0);
    };
    if !permits(ctx, pod, address, packet, &subject, Way::In) {
        return TC_ACT_SHOT;
    }
    from_link(ctx, packet, pod, pod.flags & LIMITED == 0)
}

/// [`enter`] for a packet from one of the host's links. The host side of the pod's interface would drop one that
/// exceeds its MTU, so that is left to the host's stack.
#[inline(always)]
pub(crate) fn from_link(ctx: &TcContext, packet: &Packet, pod: &Pod, is_straight: bool) -> i32 {
    if !is_straight && fits_pod(ctx.skb.skb, packet, pod.ifindex) == 0 {
        return TC_ACT_OK;
    }
    if !link::ensure_ethernet(ctx, packet) {
        return shot_unseen(Reason::Unwritable);
    }
    enter(ctx, pod, is_straight)
}

/// 1 if the packet fits the interface. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn fits_pod(skb: *mut __sk_buff, packet: *const Packet, interface: u32) -> u32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return 0;
    };
    let mut length = u32::from(packet.length);
    if packet.is(FRAGMENT) {
        // The stack needs all fragments of a datagram or none, so each counts as the longest that its link carries.
        // SAFETY: the context is valid for the whole program. The helper replaces the length with the link's MTU.
        unsafe { bpf_check_mtu(skb.cast(), 0, &raw mut length, 0, 0) };
    }
    // SAFETY: as above.
    u32::from(unsafe { bpf_check_mtu(skb.cast(), interface, &raw mut length, 0, 0) } == 0)
}

/// Puts a packet into a pod's interface: straight, or via the host side, which applies its limits and any
/// reverse NAT that is still due.
#[inline(always)]
pub(crate) fn enter(ctx: &TcContext, pod: &Pod, is_straight: bool) -> i32 {
    let peer = pod.ifindex;
    if !frame::set_mac_addresses(ctx, [halves(pod.pod_mac), halves(pod.host_mac)]) {
        return shot_unseen(Reason::Unwritable);
    }
    if is_straight {
        // SAFETY: the context is valid for the whole program.
        let came_by = unsafe { (*ctx.skb.skb).ingress_ifindex };
        if came_by != 0 {
            // SAFETY: the helper (Linux 5.10) has no preconditions; an interface that is gone makes the
            // kernel drop the packet.
            return unsafe { bpf_redirect_peer(peer, 0) as i32 };
        }
        // A pod that is connected by netkit is just sending it, and no interface has received it yet: then the
        // kernel takes it into a pod by the host side only. The queue that it waits in is the only one, too.
        // SAFETY: as above, and programs like this one may write there.
        unsafe { (&raw mut (*ctx.skb.skb).mark).write(SETTLED) };
    }
    // SAFETY: as above.
    unsafe { bpf_redirect(peer, 0) as i32 }
}

/// Whether a packet that the host side sends into a pod has been straight on its way there.
#[inline(always)]
pub(crate) fn is_settled(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the whole program.
    let mark = unsafe { (*ctx.skb.skb).mark };
    mark == SETTLED
}
