//! Services from outside the cluster: node ports, external addresses, load balancers.
//!
//! Watches FRONTENDS, PODS, NODE and the connection table, on the interfaces with the node's addresses. A new
//! connection to a Service's outside address gets a backend, and both directions are remembered in
//! that table; from then on each packet costs one lookup. ClusterIPs are such addresses too, for machines that send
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
//! Where there is none at all the node's stack refuses. It would forward packets for other addresses, and a process
//! of the host may listen on a NodePort. So such a connection is translated too, to a port of the node where nobody can
//! listen, and the refusal goes out as the Service's.
//! Who reacts next: the pod, the next machine, or the node's network stack.

pub(crate) mod xdp;

use aya_ebpf::bindings::{
    __sk_buff, TC_ACT_OK, TC_ACT_RECLASSIFY, TC_ACT_REDIRECT, TC_ACT_SHOT, TC_ACT_UNSPEC,
};
use aya_ebpf::helpers::generated::bpf_redirect_neigh;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::{CLOSED, EXCLUDED, GUARDED, WIREGUARD};
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{
    DIRECT, Flow, FlowKey, HASHED, INSIDE, LIMITED, MOVED, Pod, Reason, THROUGH, UNTOUCHED,
};

use crate::argument::{checked, checked_mut};
use crate::backend::{self, ADDRESS, NOT_OURS, PLANNED, choose, frontend, silence};
use crate::conntrack::{self, KNOWN, NEW, OF_OTHERS, Translation, UNTRACKED, host_flows};
use crate::drops::{shot, shot_unseen};
use crate::exit::{EXPIRED, Exit, FOUND, SHORT, TOO_BIG, hop};
use crate::ip::opens;
use crate::maps::Asker;
use crate::nat::icmp::Quoted;
use crate::packet::{Packet, TO_POD};
use crate::policy::is_isolated;
use crate::tag::Tag;
use crate::{
    alias, announce, choice, cidr, deliver, firewall, ip6, link, maps, masquerade, mtu, nat, ports,
    snat, untranslated, wireguard,
};

/// In place of a verdict: the packet is translated and for an isolated pod, so [`deliver::admit`] decides.
pub(crate) const NEEDS_POLICY: i32 = TC_ACT_RECLASSIFY;

/// What comes in, but for what is [`pass_on`]'s. `scope` is that of what it may ask for.
#[inline(always)]
pub(crate) fn ingress(ctx: &TcContext, packet: &Packet, found: &mut Translation, scope: u8) -> i32 {
    let skb = ctx.skb.skb;
    let outcome = conntrack::lookup(skb, packet, found, OF_OTHERS);
    if outcome == UNTRACKED {
        return TC_ACT_OK;
    }
    if outcome != KNOWN && !backend::is_kept(found, outcome, scope) {
        let verdict = plan_for_client(skb, packet, found, scope.into());
        if verdict != PLANNED {
            return verdict;
        }
        if ports::is_of_host(skb, &found.key) {
            return NOT_OURS;
        }
        let verdict = firewall::enter(ctx, packet, found);
        if verdict != TC_ACT_UNSPEC {
            return verdict;
        }
        if !snat::bind(ctx, packet, found) {
            return TC_ACT_SHOT;
        }
    }
    forward_request(skb, packet, found)
}

/// The NAT and forwarding stages. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forward_request(skb: *mut __sk_buff, packet: &Packet, found: &Translation) -> i32 {
    let (Some(packet), Some(found @ Translation { flow, .. })) = (checked(packet), checked(found))
    else {
        return TC_ACT_SHOT;
    };
    let ctx = &TcContext::new(skb);
    if flow.flags & THROUGH != 0 && packet.ttl <= 1 {
        return EXPIRED;
    }
    let mut exit = find_exit(ctx, flow, packet.length);
    if exit >= TOO_BIG {
        exit = mtu::tunnel::exit_for_peer(skb, found, packet.length.into(), exit);
    }
    if exit >= TOO_BIG {
        return exit;
    }
    if flow.flags & UNTOUCHED == 0 && nat::rewrite_in_place(skb, packet, found) == TC_ACT_SHOT {
        return TC_ACT_SHOT;
    }
    dispatch(ctx, packet, flow, exit)
}

/// 1 if the link's flags forbid the packet. It may have been decapsulated and parsed again.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn link_drops(skb: *mut __sk_buff, packet: &mut Packet) -> u32 {
    let Some(packet) = checked_mut(packet) else {
        return 1;
    };
    let link = packet.link;
    u32::from(
        link & CLOSED != 0 && link::closed_link_drops(skb, packet) != 0
            || link & (GUARDED | WIREGUARD) != 0
                && wireguard::wireguard_ingress(skb, packet) == TC_ACT_SHOT,
    )
}

/// What comes in by ICMP: an error about a packet that was translated goes to who sent that packet.
#[inline(always)]
pub(crate) fn pass_on(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(quoted) = Quoted::read(ctx, packet) else {
        return TC_ACT_OK;
    };
    let Some(flow) = conntrack::peek(&quoted.answer, OF_OTHERS).copied() else {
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
        Some(Pod { ifindex: 0, .. }) | None => {
            firewall::to_host(ctx, flow);
            TC_ACT_OK
        }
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
pub(crate) fn answer(ctx: &TcContext, packet: &Packet, found: &mut Translation) -> i32 {
    match conntrack::lookup(ctx.skb.skb, packet, found, OF_OTHERS) {
        UNTRACKED | NEW if !masquerade::open(ctx, packet, found) => TC_ACT_OK,
        _ => forward_reply(ctx.skb.skb, packet, found),
    }
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn forward_reply(skb: *mut __sk_buff, packet: &Packet, found: &Translation) -> i32 {
    let (Some(packet), Some(found @ Translation { flow, .. })) = (checked(packet), checked(found))
    else {
        return TC_ACT_SHOT;
    };
    // A routed client's direct connection passes netfilter in both directions.
    if flow.flags & MOVED != 0
        && flow.source == found.key.source
        && !packet.is(TO_POD)
        && !(packet.is_tcp() && maps::is_peer(flow.destination))
    {
        return TC_ACT_OK;
    }
    send_back(&TcContext::new(skb), flow, packet.length, || {
        nat::rewrite_in_place(skb, packet, found)
    })
}

/// The same for an ICMP error about a client's packet.
#[inline(always)]
pub(crate) fn answer_error(ctx: &TcContext, packet: &Packet) -> i32 {
    let Some(quoted) = Quoted::read(ctx, packet) else {
        return TC_ACT_OK;
    };
    match conntrack::peek(&quoted.answer, OF_OTHERS).copied() {
        Some(flow) => send_back(ctx, &flow, SHORT, || {
            match quoted.translate(ctx, packet, &flow) {
                Ok(()) => TC_ACT_UNSPEC,
                Err(_) => shot_unseen(Reason::Unwritable),
            }
        }),
        None => TC_ACT_OK,
    }
}

/// Translates and transmits a packet of this length, once its route is known.
#[inline(always)]
fn send_back(ctx: &TcContext, flow: &Flow, length: u16, translate: impl FnOnce() -> i32) -> i32 {
    let found = Exit::find(ctx, flow.source, flow.destination, length);
    if found >= TOO_BIG {
        return found;
    }
    let (FOUND, Some(exit)) = (found, Exit::slot(flow.source, flow.destination)) else {
        // The stack says why, or `nat::reverse` sees it.
        return TC_ACT_OK;
    };
    if translate() == TC_ACT_SHOT {
        return TC_ACT_SHOT;
    }
    exit.take(ctx)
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

/// The backend stage, for a packet without a record.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn plan_for_client(
    skb: *mut __sk_buff,
    packet: &Packet,
    new: &mut Translation,
    scope: u32,
) -> i32 {
    let (Some(packet), Some(new)) = (checked(packet), checked_mut(new)) else {
        return NOT_OURS;
    };
    let (ctx, key, scope) = (&TcContext::new(skb), &mut new.key, scope as u8);
    let flags = packet.control;
    let Some(mut frontend) = frontend(key, scope) else {
        return NOT_OURS;
    };
    if is_excluded(packet.link, scope.into(), key.source) != 0
        || host_flows::is_reply(ctx, packet, key)
    {
        return NOT_OURS;
    }
    if untranslated::bypasses_egress(packet) {
        return shot(Reason::Untranslated, key, 0, 0);
    }
    frontend.flags = own_flags(frontend.flags, frontend.count);
    if packet.is_tcp() && !opens(flags) {
        if maps::is_own(key.destination) {
            return NOT_OURS;
        }
        // The previous holder would get the packet in clear.
        if packet.link & (GUARDED | WIREGUARD) == 0
            && announce::announce_drain(ctx.skb.skb) == TC_ACT_REDIRECT
        {
            return TC_ACT_REDIRECT;
        }
        // Of a connection that is forgotten, or that came by way of another node. With direct server return its
        // endpoint knows it, and is found again; else none does.
        if frontend.flags & DIRECT == 0 {
            frontend.count = 0;
        }
    }
    let Some(client) = client_of(ctx, packet, key) else {
        return shot(Reason::NoPort, key, 0, 0);
    };
    let key = &*key;
    let asker = Asker::packet(key.protocol, flags);
    if let Some(reason) = silence(&frontend, key, asker) {
        // No `trace!` in this program: with the maps of the log, it would use more than 64.
        return shot(reason, key, 0, 0);
    }
    let chosen = if is_returned(frontend.flags, key.source, key.destination) == 0 {
        choose(client, key, &frontend, asker)
    } else {
        Some(backend::same_destination(key))
    };
    let Some(backend) = chosen else {
        return NOT_OURS;
    };
    let Some(node) = maps::node(backend.address) else {
        return NOT_OURS;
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
            && choice::allows_dsr(ADDRESS | client, key, &frontend, &backend)
        {
            (key.source, THROUGH | UNTOUCHED)
        } else {
            (link::snat_source(interface, backend.address, node), THROUGH)
        }
    };
    let owner = frontend.flags >> OWNER_SHIFT << OWNER_SHIFT;
    backend::plan(new, &backend, source, owner | flags, flags != THROUGH);
    PLANNED
}
