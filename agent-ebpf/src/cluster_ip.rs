//! Services for UDP, and for packets that no socket of this node has made: a virtual machine in a pod, or a network
//! namespace behind one, has sockets that [`socket`](crate::socket) never sees. They are reached at their ClusterIPs
//! and, as long as there are any, at node ports and external addresses.
//!
//! ```text
//!   pod:40000 → ClusterIP:80        becomes   pod:61234 → backend:8080    and goes on as if sent like that
//!   backend:8080 → pod:61234        becomes   ClusterIP:80 → pod:40000    as it enters the pod
//!   … the pod is its own backend    becomes   ClusterIP:61234 → pod:8080  back into the pod
//! ```
//! UDP keeps its source port where that is free. As long as they last, TCP's port is one that sockets do not choose by default ([`ports`](crate::ports)). So a packet's
//! port tells whether it may be such an answer, and all other packets between pods cost no lookup. Policies are asked about the packet
//! as it is between the two: a pod's request after it was translated, and the answer before.
//! A connection stays with whom it was opened to: while an external address becomes a Service's, or is one no more,
//! only new ones go elsewhere.
//! Watches FRONTENDS, PODS and the connection table. Who reacts next: [`pod`](crate::pod), or the node's network stack, which refuses
//! where there is no endpoint. Where others have some, and the Service stays on this node, nobody answers.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_OK, TC_ACT_SHOT};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{Flow, INSIDE, OF_POD, Pod, Reason};

use crate::argument::{checked, checked_mut};
use crate::backend::{self, NOT_OURS, PLANNED, choose, frontend_for_pod, silence};
use crate::conntrack::{self, KNOWN, OF_OTHERS, Translation, UNTRACKED, host_flows};
use crate::drops::{note, shot, shot_unseen};
use crate::ip::opens;
use crate::maps::{Asker, sender};
use crate::nat::icmp::Quoted;
use crate::packet::{FRAGMENT, ICMP_ERROR, Packet, TO_CLUSTER_IP, TO_POD};
use crate::tuple::{CLOSED_PORT, copy};
use crate::{deliver, link, maps, nat, ports, snat};

/// Whether a pod's packet is for any address of a Service. Pod-to-pod packets cost no lookup.
#[inline(always)]
pub(crate) fn is_request(packet: &Packet) -> bool {
    packet.is(TO_CLUSTER_IP) || !packet.is(TO_POD) && is_for_frontend(packet) != 0
}

/// The replies to connections that other nodes forward have no watched port, and so cost no further lookup. A global
/// function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_for_frontend(packet: &Packet) -> u32 {
    let Some(packet) = checked(packet) else {
        return 0;
    };
    let (address, port) = (packet.key.destination, packet.key.destination_port);
    let may_have_port = || packet.is(FRAGMENT | ICMP_ERROR) || host_flows::is_watched(port);
    u32::from(maps::is_served(address) || may_have_port() && maps::is_other_node(address))
}

/// What a pod sends to a Service: it goes on to a backend if the answer is `TC_ACT_OK`, and has gone
/// otherwise.
#[inline(always)]
pub(crate) fn request(ctx: &TcContext, packet: &Packet, found: &mut Translation) -> i32 {
    let skb = ctx.skb.skb;
    let Some(sender) = sender(ctx, packet.key.source) else {
        return TC_ACT_OK;
    };
    let outcome = conntrack::lookup(skb, packet, found, OF_POD);
    if outcome == UNTRACKED {
        return TC_ACT_OK;
    }
    if outcome != KNOWN && !backend::is_kept(found, outcome, INSIDE) {
        let verdict = plan_for_pod(skb, packet, found);
        if verdict != PLANNED {
            return verdict;
        }
        if ports::is_of_host(skb, &found.key) {
            return NOT_OURS;
        }
        if !snat::bind(ctx, packet, found) {
            return TC_ACT_SHOT;
        }
    }
    if nat::rewrite_in_place(skb, packet, found) == TC_ACT_SHOT {
        return TC_ACT_SHOT;
    }
    go_on(ctx, &found.flow, found.key.source, sender)
}

/// The backend stage. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn plan_for_pod(skb: *mut __sk_buff, packet: &Packet, new: &mut Translation) -> i32 {
    let (Some(packet), Some(new)) = (checked(packet), checked_mut(new)) else {
        return NOT_OURS;
    };
    let (key, interface) = (&new.key, link::index(&TcContext::new(skb)));
    let Some(mut frontend) = frontend_for_pod(key) else {
        return NOT_OURS;
    };
    // A client on another node may have the port of a frontend.
    let is_to_client = !packet.is_tcp()
        && !packet.is(TO_CLUSTER_IP)
        && conntrack::peek(&copy(key), OF_OTHERS).is_some();
    if is_to_client || host_flows::is_reply(&TcContext::new(skb), packet, key) {
        return NOT_OURS;
    }
    let is_stray = packet.is_tcp() && !opens(packet.control);
    if is_stray && !packet.is(TO_CLUSTER_IP) {
        // From before the Service had the address, and so with somebody else.
        return NOT_OURS;
    }
    let asker = Asker::packet(key.protocol, packet.control);
    if let Some(reason) = silence(&frontend, key, asker) {
        return shot(reason, key, key.source, interface);
    }
    if frontend.count == 0 {
        note(Reason::NoEndpoints, key, key.source, interface);
    } else if is_stray {
        // Of a connection that is forgotten: no endpoint knows it by a new port.
        frontend.count = 0;
    }
    let Some(backend) = choose(key.source.into(), key, &frontend, asker) else {
        return NOT_OURS;
    };
    // A pod would drop a packet from its own address.
    let is_hairpin = backend.address == key.source;
    let source = if !is_hairpin {
        key.source
    } else if maps::is_other_node(key.destination) {
        // A reply to a high port of another node would not count as a request.
        maps::node(key.destination).unwrap_or(key.destination)
    } else {
        key.destination
    };
    let keeps_port = !packet.is_tcp() && !is_hairpin && backend.port != CLOSED_PORT;
    let flags = maps::owner_of_pod(key.source) << OWNER_SHIFT | OF_POD;
    backend::plan(new, &backend, source, flags, keeps_port);
    PLANNED
}

/// What a pod says by ICMP of an answer that was translated for it.
#[inline(always)]
pub(crate) fn pass_on(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(quoted) = Quoted::read(ctx, packet) else {
        return TC_ACT_OK;
    };
    let receiver = quoted.answer.source;
    let (Some(flow), Some(sender)) = (
        conntrack::peek(&quoted.answer, OF_POD).copied(),
        sender(ctx, receiver),
    ) else {
        return TC_ACT_OK;
    };
    if quoted.translate(ctx, packet, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    go_on(ctx, &flow, receiver, sender)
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
