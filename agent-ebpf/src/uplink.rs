//! Services from outside the cluster: node ports, external addresses, load balancers.
//!
//! Watches FRONTENDS, PODS, NODE and FLOWS, on the interfaces with the node's addresses. A new
//! connection to a Service's outside address gets a backend, and both directions are remembered in
//! FLOWS; from then on each packet costs one lookup. ClusterIPs are such addresses too, for machines that send
//! here what is for them; as long as nothing else can be reached, other packets cost no lookup. What comes from
//! clients that a load balancer's address is not for is dropped, unless it belongs to a connection of before.
//!
//! ```text
//!   backend on this node   client → node:30080   becomes   client → pod:80       into the pod at once
//!                          pod:80 → client       becomes   node:30080 → client   out at once
//!   backend on another     client → node:30080   becomes   node:61234 → pod:80   out again at once
//!                          pod:80 → node:61234   becomes   node:30080 → client   out again at once
//!   … which answers itself client → node:30080   stays as it is                  to that node at once
//! ```
//! The last is for Services with direct server return, and the other node finds the same backend: both have
//! the same table of them. It can be only where no router lies between the two. A node that had no room for the
//! table sends on as in the second case, whoever asks it, and so does each where a node or a pod asks: the backend may
//! be on the same node, where answers to these do not pass here. Other nodes know only one address of this node, and
//! may return what it sends from another one. That is sent again with SNAT to the known address ([`is_returned`]).
//! So a backend on this node sees the client's address, as `externalTrafficPolicy: Local` promises.
//! Neither way passes the node's own stack, but for backends that are processes of the node itself, and
//! for a first packet if the host's [`firewall`] is to see it. What
//! goes out again does so before it costs a packet's memory, where the interface's driver can
//! ([`xdp`]); what reaches a pod has to meet its policies like anything else.
//! ICMP errors about such packets ([`icmp`](crate::nat::icmp)) go the same ways, or a smaller MTU on the path would be
//! known to nobody. A packet that exceeds the MTU of this node's own route goes to [`mtu`](crate::mtu).
//!
//! Where there is no endpoint on this node, but on others, and connections are to stay here, nobody answers, as with
//! kube-proxy: a client then tries the next node, which a refusal would keep it from.
//! Where there is none at all the node's stack refuses. It does so in the node's own name only, and sends on
//! what is for other addresses, perhaps back to the router that it came from. So that is translated too, to a
//! port of the node where nobody can listen, and the refusal goes out as the Service's.
//! Who reacts next: the pod, the next machine, or the node's network stack.

pub(crate) mod xdp;

use aya_ebpf::bindings::{TC_ACT_OK, TC_ACT_RECLASSIFY, TC_ACT_REDIRECT, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::bpf_redirect_neigh;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::{EXCLUDED, GUARDED, WIREGUARD};
use pintle_ebpf_abi::{
    DIRECT, Flow, FlowKey, HASHED, INSIDE, LIMITED, Pod, Reason, THROUGH, UNTOUCHED,
};

use crate::drops::{shot, shot_unseen};
use crate::exit::{Exit, FOUND, SHORT, hop};
use crate::flows::{self, ANY_PORT, choose, frontend, goes_on, silence};
use crate::ip::opens;
use crate::maps::{Asker, OF_OTHERS};
use crate::mtu::TOO_BIG;
use crate::nat::icmp::Quoted;
use crate::packet::Packet;
use crate::policy::is_isolated;
use crate::tag::Tag;
use crate::{alias, announce, cidr, deliver, firewall, ip6, link, maps, nat};

/// In place of a verdict: the packet is translated and for an isolated pod, so [`deliver::admit`] decides.
pub(crate) const NEEDS_POLICY: i32 = TC_ACT_RECLASSIFY;

/// What comes in, but for what is [`pass_on`]'s. `scope` is that of what it may ask for.
#[inline(always)]
pub(crate) fn ingress(ctx: &TcContext, packet: &Packet, scope: u8) -> i32 {
    let Some(mut key) = nat::key(ctx, packet) else {
        return TC_ACT_OK;
    };
    let flags = packet.control;
    let flow = match maps::flow_in_place(&key, OF_OTHERS) {
        Some(flow) if !opens(flags) && goes_on(&key, flow, flags) => *flow,
        known => match open(ctx, packet, &mut key, scope, known) {
            Opened::Yes(flow) => flow,
            Opened::NotOurs => return TC_ACT_OK,
            Opened::Redirected => return TC_ACT_REDIRECT,
            Opened::No(reason) => return shot(reason, &key, 0, 0),
        },
    };
    let found = find_exit(ctx, &flow, packet.length);
    if found >= TOO_BIG {
        return found;
    }
    if flow.flags & UNTOUCHED == 0 && nat::translate(ctx, packet, &key, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    dispatch(ctx, packet, &flow, found)
}

/// What comes in by ICMP: an error about a packet that was translated goes to who sent that packet.
#[inline(always)]
pub(crate) fn pass_on(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(quoted) = Quoted::read(ctx, packet) else {
        return TC_ACT_OK;
    };
    let Some(flow) = maps::flow(&quoted.answer, OF_OTHERS) else {
        return TC_ACT_OK;
    };
    if flow.flags & UNTOUCHED == 0 && quoted.translate(ctx, packet, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    dispatch(ctx, packet, &flow, find_exit(ctx, &flow, SHORT))
}

/// [`Exit::find`] for a flow that leaves the node again.
#[inline(always)]
fn find_exit(ctx: &TcContext, flow: &Flow, length: u16) -> i32 {
    if flow.flags & THROUGH == 0 {
        return FOUND;
    }
    Exit::find(ctx, flow.source, flow.destination, length)
}

/// Sends a translated packet where its flow goes. `found` is the result of [`find_exit`].
#[inline(always)]
fn dispatch(ctx: &TcContext, packet: &Packet, flow: &Flow, found: i32) -> i32 {
    if flow.flags & THROUGH != 0 {
        return forward(ctx, packet, flow, found);
    }
    match maps::pod(flow.destination) {
        // Those that others have connected have no interface here.
        Some(Pod { ifindex: 0, .. }) | None => TC_ACT_OK,
        Some(pod) if is_isolated(pod) => NEEDS_POLICY,
        Some(pod) => deliver::from_link(ctx, packet, pod, pod.flags & LIMITED == 0),
    }
}

/// Sends a packet out again, with this node as one on the way.
#[inline(always)]
fn forward(ctx: &TcContext, packet: &Packet, flow: &Flow, found: i32) -> i32 {
    if hop(ctx, packet).is_err() {
        return shot_unseen(Reason::Expired);
    }
    if found != FOUND && maps::is_own(flow.destination) {
        return TC_ACT_OK;
    }
    if !link::ensure_ethernet(ctx, packet) {
        return shot_unseen(Reason::Unwritable);
    }
    if found == FOUND
        && let Some(exit) = Exit::slot(flow.source, flow.destination)
    {
        return exit.take(ctx);
    }
    let uplink = link::index(ctx);
    Tag::Translated.set(ctx);
    // SAFETY: without parameters the helper asks the routes itself; it drops what it cannot send.
    unsafe { bpf_redirect_neigh(uplink, core::ptr::null_mut(), 0, 0) as i32 }
}

/// What a pod of this node sends to somebody outside: an answer leaves in the name that its client knows, as the
/// question came.
#[inline(always)]
pub(crate) fn answer(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(key) = &nat::key(ctx, packet) else {
        return TC_ACT_OK;
    };
    // What the pod itself asks for is translated before its policies are asked, or not at all.
    match maps::flow(key, OF_OTHERS) {
        Some(flow) if goes_on(key, &flow, packet.control) => {
            send_back(ctx, &flow, packet.length, || {
                nat::translate(ctx, packet, key, &flow)
            })
        }
        _ => TC_ACT_OK,
    }
}

/// The same for an ICMP error about a client's packet.
#[inline(always)]
pub(crate) fn answer_error(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(quoted) = Quoted::read(ctx, packet) else {
        return TC_ACT_OK;
    };
    match maps::flow(&quoted.answer, OF_OTHERS) {
        Some(flow) => send_back(ctx, &flow, SHORT, || quoted.translate(ctx, packet, &flow)),
        None => TC_ACT_OK,
    }
}

/// Translates and transmits a packet of this length, once its route is known.
#[inline(always)]
fn send_back(
    ctx: &TcContext,
    flow: &Flow,
    length: u16,
    translate: impl FnOnce() -> Result<(), i64>,
) -> i32 {
    let found = Exit::find(ctx, flow.source, flow.destination, length);
    if found >= TOO_BIG {
        return found;
    }
    let (FOUND, Some(exit)) = (found, Exit::slot(flow.source, flow.destination)) else {
        // The stack says why, or `nat::reverse` sees it.
        return TC_ACT_OK;
    };
    if translate().is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    exit.take(ctx)
}

enum Opened {
    Yes(Flow),
    /// The node's stack takes it, and refuses what is for nobody.
    NotOurs,
    /// To the address's previous holder, or on its way to the host's firewall.
    Redirected,
    /// Nobody is to answer.
    No(Reason),
}

/// Who asks, by the address alone: each node has another alias for one of IPv6. A client of that gets one
/// here, and keeps it as long as his connections are remembered.
#[inline(always)]
fn client_of(ctx: &TcContext, packet: &Packet, key: &mut FlowKey) -> Option<u64> {
    if !alias::is_of_ipv6(key.destination) {
        return Some(u64::from(key.source));
    }
    let address = ip6::address(ctx, packet.ip() + ip6::SOURCE)?;
    key.source = alias::give_client(&address)?;
    Some(alias::hash(&address))
}

/// The flags of a frontend with so many backends without [`DIRECT`] where the other node would find another one, and
/// send the packet on again. A function of its own for the reason that `slot_of` of [`choice`](crate::choice) is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn own_flags(flags: u32, count: u32) -> u32 {
    if flags & HASHED != 0 || count < 2 {
        flags
    } else {
        flags & !DIRECT
    }
}

/// Whether another node may answer a client itself who asks at that address: none of the cluster, and not by way of a
/// third one. That has sent the packet here for its endpoint, so one of the two has not heard of a change yet, and might
/// get back what it has sent, again and again. A function of its own for the reason that `slot_of` of
/// [`choice`](crate::choice) is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn may_leave(client: u32, at: u32) -> u32 {
    let is_outside = !maps::is_peer(client) && !maps::is_own(client) && !cidr::is_pod(client);
    u32::from(is_outside && !maps::is_peer(at))
}

/// Whether this node sent the packet itself, from a secondary address, and another node took it for an external
/// client's and forwarded it here for direct server return. A local backend's reply would never pass the uplink, so
/// it could not be translated. A global function for the reason that `slot_of` of [`choice`](crate::choice) is one.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_returned(flags: u32, client: u32, at: u32) -> u32 {
    let is_secondary =
        flags & DIRECT != 0 && maps::is_own(client) && maps::node(client) != Some(client);
    u32::from(is_secondary && !maps::is_own(at))
}

/// 1 if the client may open no connection over a link with these flags. A global function, like the next one.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_excluded(link: u32, scope: u32, client: u32) -> u32 {
    u32::from(link & EXCLUDED != 0 && scope != u32::from(INSIDE) && !maps::is_peer(client))
}

/// 1 if the backend is a pod of this node, or at any of the node's addresses.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_local_backend(backend: u32, node: u32) -> u32 {
    u32::from(backend == node || maps::pod(backend).is_some() || maps::is_own(backend))
}

/// A packet of no known connection, or one that opens a known one again.
#[inline(always)]
fn open(
    ctx: &TcContext,
    packet: &Packet,
    key: &mut FlowKey,
    scope: u8,
    known: Option<&Flow>,
) -> Opened {
    let flags = packet.control;
    let Some(mut frontend) = frontend(key, scope) else {
        return Opened::NotOurs;
    };
    if is_excluded(packet.link, scope.into(), key.source) != 0 {
        return Opened::NotOurs;
    }
    frontend.flags = own_flags(frontend.flags, frontend.count);
    if packet.is_tcp() && !opens(flags) {
        if maps::is_own(key.destination) {
            return Opened::NotOurs;
        }
        // The previous holder would get the packet in clear.
        if packet.link & (GUARDED | WIREGUARD) == 0
            && announce::announce_drain(ctx.skb.skb) == TC_ACT_REDIRECT
        {
            return Opened::Redirected;
        }
        // Of a connection that is forgotten, or that came by way of another node. With direct server return its
        // endpoint knows it, and is found again; else none does.
        if frontend.flags & DIRECT == 0 {
            frontend.count = 0;
        }
    }
    let Some(client) = client_of(ctx, packet, key) else {
        return Opened::No(Reason::NoPort);
    };
    let key = &*key;
    let asker = Asker::packet(key.protocol, flags);
    if let Some(reason) = silence(&frontend, key, asker) {
        trace!(ctx, "nobody answers {:i}", u32::from_be(key.source));
        return Opened::No(reason);
    }
    // Another node decides by its table, which may have been another one before.
    let known = known.filter(|flow| flow.flags & UNTOUCHED == 0);
    let chosen = if is_returned(frontend.flags, key.source, key.destination) == 0 {
        choose(client, key, scope, &frontend, known, asker)
    } else {
        Some(flows::same_destination(key, known))
    };
    let Some((backend, port)) = chosen else {
        return Opened::NotOurs;
    };
    let Some(node) = maps::node(backend.address) else {
        return Opened::NotOurs;
    };
    if scope == INSIDE {
        maps::end_quiet();
    }
    let is_here = is_local_backend(backend.address, node) != 0;
    let (source, flags) = if is_here {
        (key.source, 0)
    } else {
        let exit = Exit::of(ctx, node, backend.address);
        let interface = exit.map_or(u32::MAX, |exit| exit.interface);
        if frontend.flags & DIRECT != 0
            && may_leave(key.source, key.destination) != 0
            && link::allows_dsr(packet.link, interface, backend.address) != 0
        {
            (key.source, THROUGH | UNTOUCHED)
        } else {
            (link::snat_source(interface, backend.address, node), THROUGH)
        }
    };
    let keeps_port = flags & UNTOUCHED != 0 || port == ANY_PORT && is_here;
    let plan = &Flow {
        source,
        destination: backend.address,
        source_port: if keeps_port { key.source_port } else { port },
        destination_port: backend.port,
        flags,
    };
    if scope != INSIDE {
        match firewall::enter(ctx, packet, key, plan) {
            TC_ACT_UNSPEC => {}
            TC_ACT_REDIRECT => return Opened::Redirected,
            _ => return Opened::NotOurs,
        }
    }
    match flows::track(ctx.skb.skb, key, plan) {
        Some(flow) => Opened::Yes(flow),
        None => {
            trace!(
                ctx,
                "no port left towards {:i}",
                u32::from_be(backend.address)
            );
            Opened::No(Reason::NoPort)
        }
    }
}
