//! Keeps a pod from bypassing policies at a frontend that only another node knows.
//!
//! A pod's own node translates every frontend, so policies see both pods. But a node that is stopped or cut off misses
//! new frontends, and still serves removed ones. A pod's connection is then masqueraded, and translated by the other
//! node, and the policies of both pods would see a node. So its first packet is marked as it leaves:
//!
//! | the client | TTL | dropped |
//! |---|---|---|
//! | has egress rules | [`WITH_RULES`] | at the frontend, because those rules have not seen the backend |
//! | has none | [`WITHOUT_RULES`] | at a backend with ingress rules, which cannot see the client |
//!
//! The TTL is the one field of both IP families that NAT, tunnels and routers keep, and that no receiver acts on. Hosts
//! start at 64, 128 or 255, so none of their packets arrives in these ranges. Packets for the Internet are not marked.
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::Reason;

use crate::argument::{checked, checked_mut};
use crate::exit::{Exit, set_ttl};
use crate::ip::{IPPROTO_UDP, opens};
use crate::packet::{
    FRAGMENT, FROM_POD, HAS_TRANSPORT, ICMP, LATER_FRAGMENT, Packet, TO_CLUSTER_IP, TO_POD,
};
use crate::tuple::reversed;
use crate::{drops, maps};

const WITH_RULES: u8 = 192;
const WITHOUT_RULES: u8 = 160;
/// A mark lasts for fewer than so many hops.
const HOPS: u8 = 32;

#[inline(always)]
fn has_mark(packet: &Packet, mark: u8) -> bool {
    mark.wrapping_sub(packet.ttl) < HOPS
}

/// Whether a node has sent the packet. Over VXLAN its source is a pod gateway, and over WireGuard the pod itself.
#[inline(always)]
fn is_from_node(packet: &Packet) -> bool {
    packet.is(FROM_POD) || maps::is_other_node(packet.key.source)
}

/// Marks a pod's packet that is about to be masqueraded, if it may open a connection at a node. Returns `TC_ACT_UNSPEC`,
/// or `TC_ACT_SHOT` after a failure.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn mark_untranslated(skb: *mut __sk_buff, packet: &mut Packet) -> i32 {
    let Some(packet) = checked_mut(packet) else {
        return TC_ACT_SHOT;
    };
    let ctx = &TcContext::new(skb);
    // Netfilter may reassemble a SYN from fragments that show no flags.
    let is_established = packet.is_tcp()
        && packet.is(HAS_TRANSPORT)
        && !packet.is(FRAGMENT)
        && !opens(packet.control);
    if is_established || packet.is(TO_POD | ICMP) || packet.ttl <= 1 || !maps::marks_untranslated()
    {
        return TC_ACT_UNSPEC;
    }
    // On the node's own links may be nodes and load balancers that it does not know yet.
    let may_reach_node = packet.is(TO_CLUSTER_IP)
        || maps::is_other_node(packet.key.destination)
        || Exit::is_on_link(ctx, packet);
    if !may_reach_node {
        return TC_ACT_UNSPEC;
    }
    let mark = match maps::pod(packet.key.source) {
        Some(pod) if pod.egress == 0 => WITHOUT_RULES,
        _ => WITH_RULES,
    };
    if set_ttl(ctx, packet, mark).is_err() {
        return drops::shot_unseen(Reason::Unwritable);
    }
    packet.ttl = mark;
    TC_ACT_UNSPEC
}

/// Whether a new connection to a frontend is that of another node's pod with egress rules.
#[inline(always)]
pub(crate) fn bypasses_egress(packet: &Packet) -> bool {
    has_egress_mark(packet) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn has_egress_mark(packet: &Packet) -> u32 {
    let Some(packet) = checked(packet) else {
        return 0;
    };
    u32::from(has_mark(packet, WITH_RULES) && is_from_node(packet))
}

/// Whether a packet opens a connection from another node's pod to a pod with ingress rules. It is then counted.
#[inline(always)]
pub(crate) fn bypasses_ingress(packet: &Packet) -> bool {
    has_mark(packet, WITHOUT_RULES) && drop_at_backend(packet) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn drop_at_backend(packet: &Packet) -> u32 {
    let Some(packet) = checked(packet) else {
        return 0;
    };
    let key = &packet.key;
    if !is_from_node(packet) || maps::pod(key.destination).is_none_or(|pod| pod.ingress == 0) {
        return 0;
    }
    let is_new = if packet.protocol() == IPPROTO_UDP {
        // A backend's replies to the node that forwards them are marked too.
        !packet.is(LATER_FRAGMENT) && maps::verdict(&reversed(key)).is_none()
    } else {
        packet.is_tcp() && opens(packet.control)
    };
    if is_new {
        drops::note(Reason::Untranslated, key, key.destination, 0);
    }
    u32::from(is_new)
}
