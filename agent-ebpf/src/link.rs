//! What differs between the host's links: the link layer, the SNAT source, and access to the cluster's CIDRs.
//!
//! The agent writes both maps. The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::{__sk_buff, BPF_F_NO_PREALLOC, TC_ACT_REDIRECT};
use aya_ebpf::helpers::generated::{bpf_skb_change_head, bpf_skb_vlan_pop};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::{
    CAPACITY, ETHERNET, EXCLUDED, GUARDED, HAS_NODES, KERNEL, Link, NO_NODE_6, PLAIN, SLOTS,
    SOLE_ADDRESS, SOLE_ADDRESS_6, WIREGUARD,
};
use pintle_ebpf_abi::{OVERLAY_PORT, Reason};

use crate::ip::{ETHER_TYPE, IPPROTO_UDP, ether_type};
use crate::packet::{
    FRAGMENT, FROM_POD, HAS_ADDRESSES, Packet, TO_CLUSTER_IP, TO_POD, UDP_HEADER, gso_size,
    is_elsewhere,
};
use crate::{alias, cidr, drops, maps};

const ETH_P_8021Q: u32 = 0x8100_u16.to_be() as u32;
const ETH_P_8021AD: u32 = 0x88a8_u16.to_be() as u32;
/// The first word of a VXLAN header. The kernel drops packets with any other flags.
const VXLAN_FLAGS: u32 = 0x0800_0000_u32.to_be();

#[map]
static LINKS: HashMap<u32, Link> = HashMap::pinned(CAPACITY, BPF_F_NO_PREALLOC);

#[map]
static PLAIN_LINKS: Array<u32> = Array::pinned(SLOTS, 0);

#[inline(always)]
fn get(interface: u32) -> Option<&'static Link> {
    // SAFETY: the map is BPF_F_NO_PREALLOC, so the element is not reused before an RCU grace period.
    unsafe { LINKS.get(interface) }
}

/// The flags of a link, or `default` if it has no entry.
#[inline(always)]
pub(crate) fn flags_of(interface: u32, default: u32) -> u32 {
    if PLAIN_LINKS.get(interface % SLOTS) == Some(&interface) {
        return PLAIN;
    }
    get(interface).map_or(default, |link| link.flags)
}

/// The index of the link that the program runs on.
#[inline(always)]
pub(crate) fn index(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the whole program.
    unsafe { (*ctx.skb.skb).ifindex }
}

/// Its flags.
#[inline(always)]
pub(crate) fn flags(ctx: &TcContext) -> u32 {
    link_flags(index(ctx))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn link_flags(interface: u32) -> u32 {
    flags_of(interface, PLAIN)
}

/// Adds the Ethernet header that a redirect needs, unless the packet has one. The offsets in `packet` are then stale.
#[inline(always)]
pub(crate) fn ensure_ethernet(ctx: &TcContext, packet: &Packet) -> bool {
    packet.has_ethernet() || push_ethernet(ctx.skb.skb) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn push_ethernet(skb: *mut __sk_buff) -> u32 {
    let ctx = TcContext::new(skb);
    // SAFETY: the context is valid for the whole program, which holds no pointer into the packet.
    let is_pushed = unsafe { bpf_skb_change_head(skb, ETHERNET, 0) } == 0;
    u32::from(is_pushed && ctx.store(ETHER_TYPE, &(ether_type(&ctx) as u16), 0).is_ok())
}

/// 1 if a packet from a link with the flags `ingress` may leave untranslated by `interface`, for direct server return.
/// A VPN picks its peer by the destination address, and the backend's node may have no route to this node's VPN
/// clients. On an excluded link, that node would ignore the packet.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn allows_dsr(ingress: u32, interface: u32, backend: u32) -> u32 {
    let egress = flags_of(interface, PLAIN);
    if egress & (GUARDED | WIREGUARD) != 0 && !carries_node_address(backend) {
        return 0;
    }
    if egress & WIREGUARD != 0 {
        return u32::from(ingress & (ETHERNET | KERNEL) == ETHERNET);
    }
    let is_overlay = maps::overlay(interface, backend).is_some();
    u32::from(ingress & egress & ETHERNET != 0 && egress & EXCLUDED == 0 && !is_overlay)
}

/// The link's only address in the family of `destination`.
#[inline(always)]
pub(crate) fn sole_address(interface: u32, destination: u32) -> Option<u32> {
    let link = get(interface)?;
    let (flag, address) = if alias::is_of_ipv6(destination) {
        (SOLE_ADDRESS_6, link.address_6)
    } else {
        (SOLE_ADDRESS, link.address)
    };
    match address {
        _ if link.flags & flag == 0 => None,
        0 => maps::node(destination),
        _ => Some(address),
    }
}

/// The SNAT source with which the replies of `backend` return over `interface`. Nodes know only the address `node`.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn snat_source(interface: u32, backend: u32, node: u32) -> u32 {
    let flags = flags_of(interface, PLAIN);
    if flags & WIREGUARD != 0 && carries_node_address(backend) {
        return node;
    }
    // A backend on the host network replies over WireGuard only to a pod address.
    let interface = if flags & GUARDED != 0 && maps::is_peer(backend) {
        wireguard_device().unwrap_or(interface)
    } else {
        interface
    };
    if let Some(overlay) = maps::overlay(interface, backend) {
        return overlay;
    }
    let own = match get(interface) {
        Some(link) if alias::is_of_ipv6(backend) => link.address_6,
        Some(link) => link.address,
        None => 0,
    };
    if own == 0 || cidr::is_pod(backend) || maps::is_peer(backend) {
        node
    } else {
        own
    }
}

/// 1 if a closed link must drop the packet, which is then counted.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn closed_link_drops(skb: *mut __sk_buff, packet: *const Packet) -> u32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return 1;
    };
    let ctx = &TcContext::new(skb);
    if is_elsewhere(ctx) || !may_be_internal(ctx, packet) {
        return 0;
    }
    if packet.link & HAS_NODES != 0
        && (packet.is(FROM_POD) && packet.is(TO_POD) || maps::is_peer(packet.key.source))
    {
        return 0;
    }
    drops::note(Reason::ClosedInterface, &packet.key, 0, index(ctx));
    1
}

/// Returns the verdict, and removes the priority tag of a frame that is redirected: on a link without Ethernet headers,
/// the kernel would insert it into the IP header. Frames for the host keep theirs, since it may have an interface for VLAN 0.
#[inline(always)]
pub(crate) fn untag(skb: *mut __sk_buff, verdict: i32) -> i32 {
    // SAFETY: the context is valid for the whole program.
    if unsafe { (*skb).vlan_present } == 0 {
        return verdict;
    }
    untag_redirected(skb, verdict)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn untag_redirected(skb: *mut __sk_buff, verdict: i32) -> i32 {
    let has_priority_tag = !is_elsewhere(&TcContext::new(skb));
    // SAFETY: the context is valid for the whole program, which holds no pointer into the packet.
    if verdict == TC_ACT_REDIRECT && has_priority_tag && unsafe { bpf_skb_vlan_pop(skb) } != 0 {
        return drops::shot_unseen(Reason::Unwritable);
    }
    verdict
}

/// Whether the kernel may find an IP packet in a frame where the parser found no addresses. It strips further tags
/// with ID 0 without running the program again.
#[inline(always)]
pub(crate) fn may_hide_ip(ctx: &TcContext, packet: &Packet) -> bool {
    packet.is_ip() || matches!(ether_type(ctx), ETH_P_8021Q | ETH_P_8021AD)
}

/// Whether the packet is for a pod, a ClusterIP or VXLAN, or the parser cannot rule that out.
#[inline(always)]
fn may_be_internal(ctx: &TcContext, packet: &Packet) -> bool {
    if !packet.is(HAS_ADDRESSES) {
        return may_hide_ip(ctx, packet);
    }
    if packet.is(TO_POD | TO_CLUSTER_IP) {
        return true;
    }
    if packet.protocol() != IPPROTO_UDP || packet.key.destination_port != OVERLAY_PORT.to_be() {
        return false;
    }
    // Masquerading may have given the port to a pod's flow, whose replies must pass.
    packet.is(FRAGMENT)
        || gso_size(ctx) != 0
        || ctx.load(packet.transport() + UDP_HEADER) == Ok(VXLAN_FLAGS)
}

/// The WireGuard device's index, if it exists.
#[inline(always)]
pub(crate) fn wireguard_device() -> Option<u32> {
    maps::overlay_interface().filter(|index| flags_of(*index, 0) & WIREGUARD != 0)
}

/// Whether peers accept this node's address of the family of `other`.
#[inline(always)]
pub(crate) fn carries_node_address(other: u32) -> bool {
    !alias::is_of_ipv6(other)
        || wireguard_device().is_some_and(|it| flags_of(it, 0) & NO_NODE_6 == 0)
}
