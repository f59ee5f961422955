//! What a pod sends and gets, on the host side of the pair of interfaces that connects it.
//!
//! Watches PODS. Drops what does not come from the pod's own address, and moves packets for
//! another pod of this node straight into that pod's interface, past routing, netfilter and the
//! backlog queue of the host; to a pod whose bandwidth is limited by way of the host side of its
//! interface, where that is done. Everything else takes the host's ordinary way, unless it looks
//! like a packet of the overlay between nodes: that is dropped. So is what
//! [`policy`](crate::policy) does not permit: here for both pods when one sends to the other, and
//! on the way from the host to an isolated pod for all others. Answers to clients outside the
//! cluster are [`uplink`](crate::uplink)'s, and what is for a ClusterIP has been [`cluster_ip`](crate::cluster_ip)'s before.

use aya_ebpf::bindings::{TC_ACT_OK, TC_ACT_RECLASSIFY, TC_ACT_SHOT};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{FlowKey, LIMITED, OVERLAY_PORT, Reason};

use crate::argument::checked;
use crate::conntrack::{self, OF_OTHERS};
use crate::deliver::{NEEDS_NAT, enter, is_translated_early};
use crate::drops::{addresses, shot, shot_unseen};
use crate::ip::{ETHER_TYPE, IPPROTO_UDP, ether_type};
use crate::packet::{COMMON, HAS_ADDRESSES, IPV4, LINK_LOCAL, Packet, is_forwarded};
use crate::policy::{Subject, Way, is_isolated, permits};
use crate::tuple::reversed;
use crate::{events, maps, ports};

/// In place of a verdict: policies allow the packet, and [`answer`](crate::uplink::answer) decides.
pub(crate) const MAY_BE_REPLY: i32 = TC_ACT_RECLASSIFY;
const ETH_P_ARP: u32 = 0x0806_u16.to_be() as u32;
const DHCP_SERVER_PORT: u16 = 67;

#[inline(always)]
pub(crate) fn egress(ctx: &TcContext, packet: &Packet) -> i32 {
    // With netkit, the protocol is what the sender's socket claims, and a redirected frame keeps its own EtherType.
    if !packet.is(COMMON) && ctx.load::<u16>(ETHER_TYPE).map(u32::from) != Ok(ether_type(ctx)) {
        return shot_unseen(Reason::Malformed);
    }
    if !packet.is_ip() {
        if ether_type(ctx) == ETH_P_ARP {
            return TC_ACT_OK;
        }
        return shot_unseen(Reason::NotIpv4);
    }
    if !packet.is(HAS_ADDRESSES) {
        return shot_unseen(Reason::Malformed);
    }
    // Neighbour discovery and the like: both ends are configured statically.
    if packet.is(LINK_LOCAL) {
        return shot_unseen(Reason::OfLink);
    }
    let (source, destination) = (packet.key.source, packet.key.destination);
    // SAFETY: the context is valid for the whole program.
    let ifindex = unsafe { (*ctx.skb.skb).ifindex };
    let sender = match maps::pod(source) {
        Some(pod) if pod.ifindex == ifindex => pod,
        _ => {
            return shot(
                Reason::ForeignSource,
                &addresses(source, destination),
                0,
                ifindex,
            );
        }
    };
    // Pods that others have connected have no interface here.
    let receiver = maps::pod(destination).filter(|pod| pod.ifindex != 0);
    if is_isolated(sender) || receiver.is_some_and(is_isolated) {
        let Some(subject) = Subject::of(ctx, packet) else {
            return shot(
                Reason::Malformed,
                &addresses(source, destination),
                source,
                ifindex,
            );
        };
        // They say themselves why not.
        if !permits(ctx, sender, source, packet, &subject, Way::Out)
            || receiver
                .is_some_and(|pod| !permits(ctx, pod, destination, packet, &subject, Way::In))
        {
            return TC_ACT_SHOT;
        }
    }
    let Some(pod) = receiver else {
        if is_for_overlay(packet) {
            let flow = FlowKey {
                destination_port: OVERLAY_PORT.to_be(),
                protocol: u32::from(IPPROTO_UDP),
                ..addresses(source, destination)
            };
            return shot(Reason::Overlay, &flow, source, ifindex);
        }
        return if maps::is_quiet() {
            TC_ACT_OK
        } else {
            MAY_BE_REPLY
        };
    };
    if pod.flags & LIMITED != 0 {
        return enter(ctx, pod, false);
    }
    let may_be_reply = ports::may_be_reply(packet);
    if may_be_reply && is_translated_early(packet) {
        return NEEDS_NAT;
    }
    enter(ctx, pod, !may_be_reply)
}

/// Whether a packet is for where nodes take packets of pods out of others. A node takes them from
/// anybody and sends them on, past whatever is checked here. Fragments after the first are worth
/// nothing without that one.
#[inline(always)]
fn is_for_overlay(packet: &Packet) -> bool {
    packet.is(IPV4)
        && packet.protocol() == IPPROTO_UDP
        && packet.key.destination_port == OVERLAY_PORT.to_be()
}

/// Whether the packet is the broadcast of a DHCP client on the host, which is then counted. The pod's offer could not be
/// dropped instead: clients read from packet sockets, which receive a frame before any TC program.
#[inline(always)]
pub(crate) fn drops_dhcp(packet: &Packet) -> bool {
    let is_request = packet.key.destination == u32::MAX
        && packet.is(IPV4)
        && packet.protocol() == IPPROTO_UDP
        && packet.key.destination_port == DHCP_SERVER_PORT.to_be();
    if is_request {
        maps::count_reason(Reason::OfLink);
    }
    is_request
}

/// What the host sends to an isolated pod: its own packets, and those it forwards from elsewhere.
#[inline(always)]
pub(crate) fn ingress(ctx: &TcContext, packet: &Packet) -> i32 {
    let destination = packet.key.destination;
    let Some(pod) = maps::pod(destination) else {
        // No rule can apply, as to ARP or multicast, so only the node itself may send it.
        return if is_forwarded(ctx) {
            shot_unseen(Reason::NoConnection)
        } else {
            TC_ACT_OK
        };
    };
    if !is_isolated(pod) || packet.is(LINK_LOCAL) && !is_forwarded(ctx) {
        return TC_ACT_OK;
    }
    let Some(subject) = Subject::of(ctx, packet) else {
        return shot(
            Reason::Malformed,
            &addresses(0, destination),
            destination,
            0,
        );
    };
    if !permits(ctx, pod, destination, packet, &subject, Way::In) {
        return TC_ACT_SHOT;
    }
    if subject.opens() {
        report_arrival(&subject.flow());
    }
    TC_ACT_OK
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn report_arrival(flow: &FlowKey) -> u32 {
    // Local sockets and translated connections have been reported already.
    if let Some(flow) = checked(flow)
        && events::are_followed()
        && maps::pod(flow.source).is_none()
        && !maps::is_own(flow.source)
        && conntrack::peek(&reversed(flow), OF_OTHERS).is_none()
    {
        events::tell_of_arrival(flow);
    }
    0
}
