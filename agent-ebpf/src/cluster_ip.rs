//! Services for packets that no socket of this node has made: a virtual machine in a pod, or a network
//! namespace behind one, has sockets that [`socket`](crate::socket) never sees. They are reached at their ClusterIPs
//! and, as long as there are any, at node ports of this node and external addresses.
//!
//! ```text
//!   pod:40000 → ClusterIP:80        becomes   pod:61234 → backend:8080    and goes on as if sent like that
//!   backend:8080 → pod:61234        becomes   ClusterIP:80 → pod:40000    at the host side of the pod
//!   … the pod is its own backend    becomes   ClusterIP:61234 → pod:8080  back into the pod
//! ```
//! As long as they last, the port is one that sockets do not choose by default ([`ports`](crate::ports)). So a packet's
//! port tells whether it may be such an answer, and all other packets between pods cost no lookup. Policies are asked about the packet
//! as it is between the two: a pod's request after it was translated, and the answer before.
//! A connection stays with whom it was opened to: while an external address becomes a Service's, or is one no more,
//! only new ones go elsewhere.
//! Watches FRONTENDS, PODS and POD_FLOWS. Who reacts next: [`pod`](crate::pod), or the node's network stack, which refuses
//! where there is no endpoint. Where others have some, and the Service stays on this node, nobody answers.

use aya_ebpf::bindings::TC_ACT_OK;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{Flow, INSIDE, OF_POD, Pod, Reason};

use crate::drops::{note, shot, shot_unseen};
use crate::flows::{choose, frontend, goes_on, remember, silence};
use crate::ip::opens;
use crate::maps::Asker;
use crate::nat::icmp::Quoted;
use crate::packet::{Packet, TO_CLUSTER_IP, TO_POD};
use crate::{deliver, maps, nat};

/// Whether a pod's packet is for any address of a Service. Pod-to-pod packets cost no lookup.
#[inline(always)]
pub(crate) fn is_request(packet: &Packet) -> bool {
    packet.is(TO_CLUSTER_IP) || !packet.is(TO_POD) && maps::is_served(packet.key.destination)
}

/// What a pod sends to a Service: it goes on to a backend if the answer is `TC_ACT_OK`, and has gone
/// otherwise.
#[inline(always)]
pub(crate) fn request(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(key) = &nat::key(ctx, packet) else {
        return TC_ACT_OK;
    };
    let Some(sender) = sender(ctx, key.source) else {
        return TC_ACT_OK;
    };
    let flags = packet.control;
    let flow = match maps::flow_in_place(key, OF_POD) {
        Some(flow) if !opens(flags) && goes_on(key, flow, flags) => *flow,
        known => {
            let Some(mut frontend) = frontend(key, INSIDE) else {
                // The pod uses the port of a connection by way of a Service that is gone for one to who is there now.
                if known.is_some() {
                    maps::forget_flow(key, OF_POD);
                }
                return TC_ACT_OK;
            };
            if packet.is_tcp() && !opens(flags) && maps::is_external(key.destination) {
                // From before the Service had the address, and so with somebody else.
                return TC_ACT_OK;
            }
            let asker = Asker::packet(key.protocol, flags);
            if let Some(reason) = silence(&frontend, key, asker) {
                return shot(reason, key, key.source, sender.ifindex);
            }
            if frontend.count == 0 {
                note(Reason::NoEndpoints, key, key.source, sender.ifindex);
            } else if packet.is_tcp() && !opens(flags) {
                // Of a connection that is forgotten: no endpoint knows it by a new port.
                frontend.count = 0;
            }
            let client = u64::from(key.source);
            let Some((backend, port)) = choose(client, key, INSIDE, &frontend, known, asker) else {
                return TC_ACT_OK;
            };
            // Nobody takes a packet that seems to be his own.
            let source = if backend.address == key.source {
                key.destination
            } else {
                key.source
            };
            let Some(flow) = remember(ctx.skb.skb, key, &backend, source, port, OF_POD) else {
                return shot(Reason::NoPort, key, key.source, sender.ifindex);
            };
            flow
        }
    };
    if nat::translate(ctx, packet, key, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    go_on(ctx, &flow, key.source, sender)
}

/// What a pod says by ICMP of an answer that was translated for it.
#[inline(always)]
pub(crate) fn pass_on(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(quoted) = Quoted::read(ctx, packet) else {
        return TC_ACT_OK;
    };
    let receiver = quoted.answer.source;
    let (Some(flow), Some(sender)) = (maps::flow(&quoted.answer, OF_POD), sender(ctx, receiver))
    else {
        return TC_ACT_OK;
    };
    if quoted.translate(ctx, packet, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    go_on(ctx, &flow, receiver, sender)
}

/// The pod at an address, if the packet is from its interface. Others' packets are dropped by [`pod`](crate::pod).
#[inline(always)]
pub(crate) fn sender(ctx: &TcContext, address: u32) -> Option<&'static Pod> {
    // SAFETY: the context is valid for the whole program.
    let ifindex = unsafe { (*ctx.skb.skb).ifindex };
    maps::pod(address).filter(|pod| pod.ifindex == ifindex)
}

/// Sends a translated packet back into the pod if it is for that itself, which needs no policy's leave.
#[inline(always)]
fn go_on(ctx: &TcContext, flow: &Flow, address: u32, sender: &Pod) -> i32 {
    if flow.destination == address {
        deliver::enter(ctx, sender, true)
    } else {
        TC_ACT_OK
    }
}
