//! Sends the first packet of an external connection through the host's netfilter rules, as with kube-proxy.
//!
//! ```text
//!   uplink ──▶ prerouting ──▶ DNAT ──▶ forward ──▶ postrouting ──▶ the pod's interface, or a link
//!   [`enter`] chooses the backend                                  [`leave`] tracks the connection
//! ```
//! The agent's nftables table does the DNAT, by the packet's [`priority`]. No flow exists unless the packet gets
//! through, and then the rest of the connection bypasses netfilter. Only [`FILTERED`] links take this path.
//!
//! No program runs between netfilter and a socket of the host. So netfilter translates the whole connection to such a
//! backend ([`to_host`]), and its record only keeps the choice.

use aya_ebpf::bindings::{__sk_buff, BPF_F_INGRESS, TC_ACT_OK, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::{bpf_get_prandom_u32, bpf_redirect, bpf_set_hash};
use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::firewall::{ACCEPT_MARK, host_priority, priority};
use pintle_ebpf_abi::link::{BRIDGE, FILTERED, WIREGUARD};
use pintle_ebpf_abi::{Flow, FlowKey, OUTSIDE, THROUGH, UNMARKED, UNTOUCHED};

use crate::argument::{checked, checked_mut};
use crate::conntrack::{self, OF_OTHERS, Translation};
use crate::packet::{LATER_FRAGMENT, Packet};
use crate::tag::Tag;
use crate::tuple::{CLOSED_PORT, copy};
use crate::{backend, cidr, link, maps, nat, snat};

/// A connection whose first packet is in the host's stack.
#[derive(Clone, Copy)]
#[repr(C)]
struct Pending {
    key: FlowKey,
    /// As for [`snat::bind`].
    plan: Flow,
}

/// By a random number in `skb->hash`, since the host's NAT rules may change any address or port. Each entry is needed
/// only until its packet has been routed.
#[map]
static PENDING: LruHashMap<u32, Pending> = LruHashMap::pinned(2_048, 0);

#[inline(always)]
fn pending(ctx: &TcContext) -> Option<Pending> {
    // SAFETY: the context is valid for the whole program.
    let number = unsafe { (*ctx.skb.skb).hash };
    // SAFETY: an LRU element may be reused during the read. Its backend then differs, or the client gets no reply.
    unsafe { PENDING.get(number) }.copied()
}

#[inline(always)]
fn set_priority(ctx: &TcContext, priority: u32) {
    // SAFETY: the context is valid for the whole program, which may write this field.
    unsafe { (*ctx.skb.skb).priority = priority };
}

#[inline(always)]
fn set_mark(ctx: &TcContext, is_marked: bool) {
    // SAFETY: the context is valid for the whole program.
    let others = unsafe { (*ctx.skb.skb).mark } & !ACCEPT_MARK;
    // SAFETY: as above, and the program may write this field.
    unsafe { (*ctx.skb.skb).mark = others | if is_marked { ACCEPT_MARK } else { 0 } };
}

/// The verdict on the first packet of a connection, or `TC_ACT_UNSPEC` if the caller is to track it at once.
#[inline(always)]
pub(crate) fn enter(ctx: &TcContext, packet: &Packet, new: &mut Translation) -> i32 {
    firewall_enter(ctx.skb.skb, new, packet.link)
}

/// Names the backend of a packet that goes to the host's stack, unless the programs have translated it.
#[inline(always)]
pub(crate) fn to_host(ctx: &TcContext, flow: &Flow) {
    if flow.flags & UNTOUCHED != 0 {
        set_priority(ctx, host_priority(flow.destination, flow.destination_port));
    }
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn firewall_enter(skb: *mut __sk_buff, new: &mut Translation, link: u32) -> i32 {
    let ctx = &TcContext::new(skb);
    let Some(new) = checked_mut(new) else {
        return TC_ACT_OK;
    };
    let Translation { key, flow: plan } = *new;
    // WireGuard carries what another node has admitted, and the stack would take the node's own packets for spoofed.
    if link & (FILTERED | WIREGUARD) != FILTERED || maps::is_own(key.source) {
        return TC_ACT_UNSPEC;
    }
    if plan.flags & THROUGH == 0 && maps::pod(plan.destination).is_none_or(|it| it.ifindex == 0) {
        // On a bridge, `br_netfilter` may have run the prerouting hook already.
        if link & BRIDGE == 0
            && plan.destination_port != CLOSED_PORT
            && !cidr::is_pod(plan.destination)
        {
            new.flow.flags |= UNTOUCHED;
        }
        return TC_ACT_UNSPEC;
    }
    // A ClusterIP has no frontend in this scope.
    if backend::frontend(&key, OUTSIDE).is_none_or(|it| it.flags & UNMARKED == 0) {
        set_mark(ctx, true);
    }
    // SAFETY: the helper has no preconditions.
    let number = unsafe { bpf_get_prandom_u32() };
    // Without the entry, the packet is dropped as it leaves.
    _ = PENDING.insert(number, Pending { key, plan }, 0);
    // SAFETY: the context is valid for the whole program.
    unsafe { bpf_set_hash(skb, number) };
    if link & BRIDGE != 0 {
        // Only a packet that is received again passes prerouting a second time.
        Tag::Requeued.set(ctx);
        // SAFETY: the helper has no preconditions.
        return unsafe { bpf_redirect(link::index(ctx), BPF_F_INGRESS.into()) as i32 };
    }
    Tag::Filtered.set(ctx);
    set_priority(ctx, priority(plan.destination, plan.destination_port));
    TC_ACT_OK
}

/// Whether [`enter`] has requeued the packet, which is then ready for the stack.
#[inline(always)]
pub(crate) fn resume(ctx: &TcContext) -> bool {
    if !Tag::Requeued.is_on(ctx) {
        return false;
    }
    let Some(Pending { plan, .. }) = pending(ctx) else {
        return false;
    };
    Tag::Filtered.set(ctx);
    set_priority(ctx, priority(plan.destination, plan.destination_port));
    true
}

/// If the packet has passed the firewall, tracks its connection, translates it and parses it again. False: it must be
/// dropped.
#[inline(always)]
pub(crate) fn leave(ctx: &TcContext, packet: &mut Packet, new: &mut Translation) -> bool {
    if !Tag::Filtered.is_on(ctx) {
        return true;
    }
    let skb = ctx.skb.skb;
    let is_admitted = resume_plan(skb, packet, new) != 0
        && snat::bind(ctx, packet, new)
        && firewall_leave(skb, packet, new) != 0;
    packet.parse_on(ctx, packet.link);
    is_admitted
}

/// Restores what [`enter`] has saved. Returns 0 unless the packet is for the planned backend.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn resume_plan(skb: *mut __sk_buff, packet: &Packet, new: &mut Translation) -> u32 {
    let ctx = &TcContext::new(skb);
    let (Some(packet), Some(new), Some(Pending { key, plan })) =
        (checked(packet), checked_mut(new), &pending(ctx))
    else {
        return 0;
    };
    (new.key, new.flow) = (copy(key), copy(plan));
    if packet.is(LATER_FRAGMENT) {
        let Some(flow) = conntrack::peek(key, OF_OTHERS) else {
            return 0;
        };
        new.flow = copy(flow);
    }
    // Without the agent's table it was not translated, and so not filtered as a packet for its backend.
    u32::from(conntrack::key(ctx, packet).is_some_and(|it| is_for(&it, plan)))
}

#[inline(always)]
fn is_for(key: &FlowKey, flow: &Flow) -> bool {
    (key.destination, key.destination_port) == (flow.destination, flow.destination_port)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn firewall_leave(skb: *mut __sk_buff, packet: &Packet, new: &mut Translation) -> u32 {
    let (Some(packet), Some(new)) = (checked(packet), checked_mut(new)) else {
        return 0;
    };
    let ctx = &TcContext::new(skb);
    // A racing first packet may have chosen another backend than the one to which this one was routed.
    let Some(current) = conntrack::key(ctx, packet).filter(|it| is_for(it, &new.flow)) else {
        return 0;
    };
    if new.flow.flags & UNTOUCHED != 0 {
        (new.flow.destination, new.flow.destination_port) =
            (new.key.destination, new.key.destination_port);
    }
    new.key = current;
    Tag::Translated.set(ctx);
    set_priority(ctx, 0);
    // A tunnel's outer packet would inherit it.
    set_mark(ctx, false);
    u32::from(nat::rewrite(skb, packet, new) == TC_ACT_UNSPEC)
}
