//! Gives a connection without a Service another source port if a tracked one has its tuple, as netfilter does. See
//! [`ports`] for the opposite order.

use aya_ebpf::bindings::{__sk_buff, TC_ACT_SHOT};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{MOVED, OF_POD, OUTSIDE, THROUGH, UNTOUCHED};

use crate::alias::NOBODY;
use crate::argument::{checked, checked_mut};
use crate::backend::{self, frontend};
use crate::conntrack::{self, NEW, OF_OTHERS, Translation, host_flows, is_moved, recent};
use crate::ip::{FIN, IPPROTO_UDP, opens};
use crate::packet::{FROM_POD, LATER_FRAGMENT, Packet, TO_CLUSTER_IP, TO_POD, is_forwarded};
use crate::ports::{self, Sharing};
use crate::tag::Tag;
use crate::tuple::reversed;
use crate::{maps, nat, snat};

// Where a packet is, beside `OF_POD` and `OF_OTHERS`.
/// The host transmits it from the port of a frontend.
const FROM_FRONTEND: u32 = 1;
/// It has arrived on a link.
const INBOUND: u32 = 2;

/// For a packet that the host's stack transmits. False: it must be dropped.
#[inline(always)]
pub(crate) fn of_host(ctx: &TcContext, packet: &mut Packet, scratch: &mut Translation) -> bool {
    let is_udp = packet.protocol() == IPPROTO_UDP;
    if packet.is_tcp() && packet.control & FIN != 0 {
        note_close(packet);
    }
    // `nat::reverse` translates the rest of a TCP connection.
    if !(is_udp || packet.is_tcp() && opens(packet.control)) {
        return true;
    }
    let place = note_outbound(ctx.skb.skb, packet, OF_OTHERS);
    let key = &packet.key;
    let may_clash = ports::may_be_used(key.destination, key.source_port, OF_OTHERS, is_udp);
    place != FROM_FRONTEND && !may_clash || resolve(ctx, packet, scratch, place)
}

/// The same for a pod's packet.
#[inline(always)]
pub(crate) fn of_pod(ctx: &TcContext, packet: &mut Packet, scratch: &mut Translation) -> bool {
    let is_udp = packet.protocol() == IPPROTO_UDP;
    if packet.is(TO_CLUSTER_IP) {
        return true;
    }
    if ports::may_be_used(packet.key.source, packet.key.source_port, OF_POD, is_udp) {
        return resolve(ctx, packet, scratch, OF_POD);
    }
    if is_udp {
        note_datagram(packet);
    }
    true
}

/// The same for a packet from a link, whose sender may also reach its destination through a Service.
#[inline(always)]
pub(crate) fn of_client(ctx: &TcContext, packet: &mut Packet, scratch: &mut Translation) -> bool {
    let is_udp = packet.protocol() == IPPROTO_UDP;
    let sharing = ports::sharing(packet.key.destination, packet.key.destination_port);
    if sharing == Sharing::Moved as u8
        || sharing == Sharing::Backend as u8 && (is_udp || opens(packet.control))
    {
        return resolve(ctx, packet, scratch, INBOUND);
    }
    if is_udp {
        note_datagram(packet);
    }
    true
}

/// Lets a local pod's replies reach a socket of a node that has a frontend's port.
#[inline(always)]
pub(crate) fn to_pod(ctx: &TcContext, packet: &Packet) {
    if packet.protocol() == IPPROTO_UDP && !packet.is(FROM_POD) {
        note_outbound(ctx.skb.skb, packet, OF_POD);
    }
}

/// The stages are called in turn, since the stack has no room to nest them.
#[inline(always)]
fn resolve(ctx: &TcContext, packet: &mut Packet, found: &mut Translation, place: u32) -> bool {
    let skb = ctx.skb.skb;
    if may_move(skb, packet, place) == 0 {
        return true;
    }
    if conntrack::lookup(skb, packet, found, place) == NEW {
        if plan_move(skb, packet, found, place) == 0 {
            return true;
        }
        if !snat::bind(ctx, packet, found) {
            return false;
        }
    }
    move_port(skb, packet, found, place) != 0
}

// The `extern` functions are global, so that the verifier checks each of them once.

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_datagram(packet: &Packet) -> u32 {
    if let Some(packet) = checked(packet) {
        recent::note(&reversed(&packet.key));
    }
    0
}

/// The peer may keep the tuple in `TIME_WAIT`, and no socket of this node shows that.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_close(packet: &Packet) -> u32 {
    if let Some(packet) = checked(packet) {
        recent::note_of_host(&reversed(&packet.key));
    }
    0
}

/// Records the owner of a SYN's or datagram's tuple as it leaves the host's stack. Returns [`FROM_FRONTEND`] if it is from
/// a frontend's port and a tracked connection has that tuple.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_outbound(skb: *mut __sk_buff, packet: &Packet, whose: u32) -> u32 {
    let Some(packet) = checked(packet) else {
        return OF_OTHERS;
    };
    let (ctx, reply) = (&TcContext::new(skb), &reversed(&packet.key));
    let is_shared = if packet.is_tcp() {
        frontend(reply, OUTSIDE).is_some()
    } else {
        if is_forwarded(ctx) && !packet.is(TO_POD) && reply.source != NOBODY {
            ports::note_masqueraded(reply);
        }
        host_flows::is_watched(reply.destination_port)
    };
    // A pod's replies to another node's socket would find that node's frontends too.
    let is_node = || {
        maps::is_own(reply.destination) || whose == OF_POD && maps::is_other_node(reply.destination)
    };
    if !is_shared || !is_node() {
        return OF_OTHERS;
    }
    if let Some(key) = &conntrack::key(ctx, packet)
        && (conntrack::peek(key, whose).is_some()
            || conntrack::peek(&reversed(key), whose).is_some())
    {
        return FROM_FRONTEND;
    }
    if !packet.is_tcp() {
        host_flows::track(ctx, packet);
    }
    OF_OTHERS
}

/// 1 if the packet's connection has been moved, or has to be.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn may_move(skb: *mut __sk_buff, packet: &Packet, place: u32) -> u32 {
    let ctx = &TcContext::new(skb);
    let Some(packet) = checked(packet).filter(|it| !it.is(LATER_FRAGMENT)) else {
        return 0;
    };
    let Some(key) = &conntrack::key(ctx, packet) else {
        return 0;
    };
    let moves = match conntrack::peek(key, place) {
        Some(flow) => is_moved(key, flow),
        None if packet.is_tcp() && !opens(packet.control) => false,
        None => {
            let reply = &reversed(key);
            let is_taken = match conntrack::peek(reply, place) {
                Some(holder) if is_moved(reply, holder) => false,
                // Netfilter has translated this reply of a backend on the host's network.
                Some(holder) if holder.flags & (UNTOUCHED | THROUGH) == UNTOUCHED => false,
                Some(holder) if place == INBOUND => {
                    holder.flags & THROUGH == 0 && frontend(key, OUTSIDE).is_none()
                }
                Some(holder) => {
                    place == FROM_FRONTEND || holder.flags & (THROUGH | MOVED | OF_POD) != 0
                }
                // The backend may still hold the tuple in `TIME_WAIT`.
                None => packet.is_tcp() && recent::has(reply),
            };
            // A pod's translated datagram may leave through the host's stack, and its record already holds the tuple.
            let is_translated = || packet.is(FROM_POD) && conntrack::peek(reply, OF_POD).is_some();
            if !(is_taken || packet.is_tcp() || place == OF_OTHERS && is_translated()) {
                recent::note(reply);
            }
            is_taken
        }
    };
    u32::from(moves && (place != OF_POD || maps::sender(ctx, key.source).is_some()))
}

/// 0 if the packet needs no record after all, because it has superseded a moved connection and the tuple is free again.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn plan_move(
    skb: *mut __sk_buff,
    packet: &Packet,
    new: &mut Translation,
    place: u32,
) -> u32 {
    let (Some(packet), Some(new)) = (checked(packet), checked_mut(new)) else {
        return 0;
    };
    if may_move(skb, packet, place) == 0 {
        return 0;
    }
    let (source, backend) = (new.key.source, backend::same_destination(&new.key));
    let mut pod = source;
    if place == INBOUND {
        ports::share(backend.address, backend.port, Sharing::Moved);
        pod = backend.address;
    }
    let flags = maps::owner_of_pod(pod) << OWNER_SHIFT | place & OF_POD | MOVED;
    backend::plan(new, &backend, source, flags, false);
    1
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn move_port(
    skb: *mut __sk_buff,
    packet: &mut Packet,
    found: &Translation,
    place: u32,
) -> u32 {
    let (Some(packet), Some(found)) = (checked_mut(packet), checked(found)) else {
        return 0;
    };
    let ctx = &TcContext::new(skb);
    if nat::rewrite(skb, packet, found) == TC_ACT_SHOT {
        return 0;
    }
    packet.key.source_port = found.flow.source_port;
    // The other packets may yet be masqueraded or forwarded.
    if place & (OF_POD | INBOUND) == 0 {
        Tag::Translated.set(ctx);
    }
    1
}
