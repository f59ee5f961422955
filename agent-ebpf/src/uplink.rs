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
//! Neither way passes the node's own stack, but for backends that are processes of the node itself. What
//! goes out again does so before it costs a packet's memory, where the interface's driver can
//! ([`xdp`]); what reaches a pod has to meet its policies like anything else.
//! ICMP errors about such packets ([`icmp`]) go the same ways, or a smaller MTU on the path would be
//! known to nobody.
//!
//! Where there is no endpoint on this node, but on others, and connections are to stay here, nobody answers, as with
//! kube-proxy: a client then tries the next node, which a refusal would keep it from.
//! Where there is none at all the node's stack refuses. It does so in the node's own name only, and sends on
//! what is for other addresses, perhaps back to the router that it came from. So that is translated too, to a
//! port of the node where nobody can listen, and the refusal goes out as the Service's.
//! Who reacts next: the pod, the next machine, or the node's network stack.

pub(crate) mod icmp;
pub(crate) mod packet;
pub(crate) mod xdp;

use aya_ebpf::bindings::{
    BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS, TC_ACT_OK,
    bpf_fib_lookup as Route, bpf_redir_neigh as Neighbour,
};
use aya_ebpf::helpers::generated::bpf_redirect_neigh;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{DIRECT, Flow, FlowKey, HASHED, INSIDE, Reason, THROUGH, UNTOUCHED};

use crate::drops::{shot, shot_unseen};
use crate::flows::{self, ANY_PORT, choose, frontend, goes_on, silence};
use crate::ip::{IP, IPPROTO_ICMP};
use crate::maps::{Asker, OF_OTHERS};
use crate::route::{self, AF_INET};
use crate::{alias, cluster_ip, events, ip6, maps, pod};
use packet::{Packet, hop, opens};

const IP_CHECKSUM: usize = IP + 10;
/// Version 4 and a header of 20 bytes, without options.
pub(crate) const PLAIN: u8 = 0x45;

/// What comes in, but for what is [`pass_on`]'s. `scope` is that of what it may ask for.
#[inline(always)]
pub(crate) fn ingress(ctx: &TcContext, scope: u8) -> i32 {
    let Some(mut packet) = Packet::read(ctx) else {
        return TC_ACT_OK;
    };
    let flags = packet.flags(ctx);
    let flow = match maps::flow_in_place(&packet.key, OF_OTHERS) {
        Some(flow) if !opens(flags) && goes_on(&packet.key, flow, flags) => *flow,
        known => match open(ctx, &mut packet, scope, flags, known) {
            Opened::Yes(flow) => flow,
            Opened::NotOurs => return TC_ACT_OK,
            Opened::No(reason) => return shot(reason, &packet.key, 0, 0),
        },
    };
    if flow.flags & UNTOUCHED == 0 && packet.translate(ctx, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    deliver(ctx, &flow, packet.ttl, packet.key.protocol as u8)
}

/// What comes in by ICMP: an error about a packet that was translated goes to who sent that packet.
#[inline(always)]
pub(crate) fn pass_on(ctx: &TcContext) -> i32 {
    let Some(quoted) = icmp::Quoted::read(ctx) else {
        return TC_ACT_OK;
    };
    let Some(flow) = maps::flow(&quoted.answer, OF_OTHERS) else {
        return TC_ACT_OK;
    };
    if flow.flags & UNTOUCHED == 0 && quoted.translate(ctx, &flow).is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    deliver(ctx, &flow, quoted.ttl, IPPROTO_ICMP)
}

/// Sends a translated packet where its flow goes.
#[inline(always)]
fn deliver(ctx: &TcContext, flow: &Flow, ttl: u8, protocol: u8) -> i32 {
    if flow.flags & THROUGH != 0 {
        return forward(ctx, flow, ttl, protocol);
    }
    match maps::pod(flow.destination) {
        // Those that others have connected have no interface here.
        Some(pod) if pod.ifindex != 0 => pod::admit(ctx, pod, flow.destination),
        _ => TC_ACT_OK,
    }
}

/// Sends a packet out again, with this node as one on the way.
#[inline(always)]
fn forward(ctx: &TcContext, flow: &Flow, ttl: u8, protocol: u8) -> i32 {
    if hop(ctx, ttl, protocol).is_err() {
        return shot_unseen(Reason::Expired);
    }
    if let Some(exit) = Exit::of(ctx, flow) {
        return exit.take();
    }
    if maps::is_own(flow.destination) {
        return TC_ACT_OK;
    }
    // SAFETY: the context is valid for the whole program.
    let uplink = unsafe { (*ctx.skb.skb).ifindex };
    // SAFETY: without parameters the helper asks the routes itself; it drops what it cannot send.
    unsafe { bpf_redirect_neigh(uplink, core::ptr::null_mut(), 0, 0) as i32 }
}

/// By which interface a packet leaves the node, and who takes it there.
pub(crate) struct Exit {
    interface: u32,
    neighbour: Neighbour,
}

impl Exit {
    /// `None`: the node has no way there, or forwards nothing.
    #[inline(always)]
    fn of(ctx: &TcContext, flow: &Flow) -> Option<Self> {
        // SAFETY: the context is valid for the whole program.
        let interface = unsafe { (*ctx.skb.skb).ifindex };
        let (route, found) = route::find(ctx, interface, flow.source, flow.destination)?;
        // A neighbour that is not known yet is asked for by who sends the packet; one that is too long
        // is sent as well, and cut up on the way where it may be.
        if found != i64::from(BPF_FIB_LKUP_RET_SUCCESS)
            && found != i64::from(BPF_FIB_LKUP_RET_NO_NEIGH)
            && found != i64::from(BPF_FIB_LKUP_RET_FRAG_NEEDED)
        {
            return None;
        }
        Some(Self::by(&route))
    }

    /// That of a route that was found.
    #[inline(always)]
    pub(crate) fn by(route: &Route) -> Self {
        // SAFETY: zeros are valid for all of its fields.
        let mut neighbour: Neighbour = unsafe { core::mem::zeroed() };
        neighbour.nh_family = u32::from(route.family);
        if route.family == AF_INET {
            // SAFETY: the lookup was of an IPv4 address, and leaves one there.
            neighbour.__bindgen_anon_1.ipv4_nh = unsafe { route.__bindgen_anon_4.ipv4_dst };
        } else {
            // SAFETY: as above, of IPv6.
            neighbour.__bindgen_anon_1.ipv6_nh = unsafe { route.__bindgen_anon_4.ipv6_dst };
        }
        Self {
            interface: route.ifindex,
            neighbour,
        }
    }

    #[inline(always)]
    pub(crate) fn take(mut self) -> i32 {
        let length = size_of::<Neighbour>() as i32;
        // SAFETY: the structure is as long as is said; the helper drops what it cannot send.
        unsafe { bpf_redirect_neigh(self.interface, &raw mut self.neighbour, length, 0) as i32 }
    }
}

/// What a pod of this node sends to somebody outside: an answer leaves in the name that its client knows, as the
/// question came.
#[inline(always)]
pub(crate) fn answer(ctx: &TcContext) -> i32 {
    if maps::is_quiet() {
        return TC_ACT_OK;
    }
    let packet = Packet::read(ctx);
    let quoted = match packet {
        Some(_) => None,
        None => icmp::Quoted::read(ctx),
    };
    let key = match (&packet, &quoted) {
        (Some(packet), _) => packet.key,
        (None, Some(quoted)) => quoted.answer,
        (None, None) => return TC_ACT_OK,
    };
    // What the pod itself asks for is translated before its policies are asked, or not at all.
    let Some(flow) = maps::flow(&key, OF_OTHERS) else {
        return TC_ACT_OK;
    };
    let Some(exit) = Exit::of(ctx, &flow) else {
        // The stack says why, or `egress` sees it.
        return TC_ACT_OK;
    };
    let translated = match (packet, quoted) {
        (Some(packet), _) => packet.translate(ctx, &flow),
        (None, Some(quoted)) => quoted.translate(ctx, &flow),
        (None, None) => return TC_ACT_OK,
    };
    if translated.is_err() {
        return shot_unseen(Reason::Unwritable);
    }
    exit.take()
}

/// What the node sends: answers of backends that are its own processes, refusals, and what is sent on, which
/// is as it should be. To a pod, also answers from elsewhere. `whose` is as for [`maps::flow`].
#[inline(always)]
pub(crate) fn egress(ctx: &TcContext, whose: u32) -> i32 {
    if let Some(packet) = Packet::read(ctx) {
        if let Some(flow) = maps::flow(&packet.key, whose)
            && flow.flags & THROUGH == 0
            && goes_on(&packet.key, &flow, packet.flags(ctx))
            && packet.translate(ctx, &flow).is_err()
        {
            return shot_unseen(Reason::Unwritable);
        }
    } else if let Some(quoted) = icmp::Quoted::read(ctx)
        && let Some(flow) = maps::flow(&quoted.answer, whose)
        && flow.flags & THROUGH == 0
        && quoted.translate(ctx, &flow).is_err()
    {
        return shot_unseen(Reason::Unwritable);
    }
    TC_ACT_OK
}

enum Opened {
    Yes(Flow),
    /// The node's stack takes it, and refuses what is for nobody.
    NotOurs,
    /// Nobody is to answer.
    No(Reason),
}

/// Who asks, by the address alone: each node has another alias for one of IPv6. A client of that gets one
/// here, and keeps it as long as his connections are remembered.
#[inline(always)]
fn client_of(ctx: &TcContext, key: &mut FlowKey) -> Option<u64> {
    if !alias::is_of_ipv6(key.destination) {
        return Some(u64::from(key.source));
    }
    let address = ip6::address(ctx, IP + ip6::SOURCE)?;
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
    let is_outside = !maps::is_peer(client) && !maps::is_own(client) && !cluster_ip::is_pod(client);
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

/// A packet of no known connection, or one that opens a known one again.
#[inline(always)]
fn open(
    ctx: &TcContext,
    packet: &mut Packet,
    scope: u8,
    flags: u8,
    known: Option<&Flow>,
) -> Opened {
    let Some(mut frontend) = frontend(&packet.key, scope) else {
        return Opened::NotOurs;
    };
    frontend.flags = own_flags(frontend.flags, frontend.count);
    if packet.is_tcp() && !opens(flags) {
        if maps::is_own(packet.key.destination) {
            return Opened::NotOurs;
        }
        // Of a connection that is forgotten, or that came by way of another node. With direct server return its
        // endpoint knows it, and is found again; else none does.
        if frontend.flags & DIRECT == 0 {
            frontend.count = 0;
        }
    }
    let Some(client) = client_of(ctx, &mut packet.key) else {
        return Opened::No(Reason::NoPort);
    };
    let key = &packet.key;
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
    let is_here = backend.address == node || maps::pod(backend.address).is_some();
    let (source, flags) = if is_here {
        (key.source, 0)
    } else {
        let way = Flow {
            source: node,
            destination: backend.address,
            ..Flow::default()
        };
        let exit = Exit::of(ctx, &way);
        match exit.and_then(|exit| maps::overlay(exit.interface, backend.address)) {
            // Its node sends answers the way that packets come there.
            Some(name) => (name, THROUGH),
            None if frontend.flags & DIRECT != 0 && may_leave(key.source, key.destination) != 0 => {
                (key.source, THROUGH | UNTOUCHED)
            }
            None => (node, THROUGH),
        }
    };
    if flags & UNTOUCHED != 0 {
        let flow = Flow {
            source,
            destination: backend.address,
            source_port: key.source_port,
            destination_port: backend.port,
            flags,
        };
        events::tell_of_translation(key, &backend, flags);
        return if maps::remember_flow(key, &flow) {
            Opened::Yes(flow)
        } else {
            Opened::No(Reason::NoPort)
        };
    }
    let port = if port == ANY_PORT && is_here {
        key.source_port
    } else {
        port
    };
    match flows::remember(key, &backend, source, port, flags) {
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
