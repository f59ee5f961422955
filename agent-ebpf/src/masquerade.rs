//! Masquerades pods' new TCP connections to external hosts, with `masquerade: ebpf`.
//!
//! Such a connection gets a [`MOVED`] record with the node's address, and [`uplink`](crate::uplink) then translates it
//! like an external client's. Netfilter's rules stay, and get every connection that this module declines. UDP is among
//! them, because a datagram does not show whether netfilter already tracks its flow.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::table::{OWNER_SHIFT, Table};
use pintle_ebpf_abi::{LOWEST_PORT, MOVED, OF_POD};

use crate::argument::{checked, checked_mut};
use crate::conntrack::Translation;
use crate::exit::{Exit, is_exit_of_ports};
use crate::ip::opens;
use crate::packet::{FRAGMENT, LINK_LOCAL, Packet, TO_CLUSTER_IP, TO_POD, VALID_LENGTH};
use crate::table::{self, Share};
use crate::{alias, backend, ip6, link, maps, ports, snat};

/// See [`pintle_ebpf_abi::link::MASQUERADE`].
#[unsafe(no_mangle)]
static MASQUERADE: u32 = 0;

/// Whether a pod's packet may open a connection that this module masquerades.
#[inline(always)]
pub(crate) fn may_open(packet: &Packet) -> bool {
    // SAFETY: it is a static. Volatile, because the agent sets it before the program is loaded.
    let is_enabled = unsafe { (&raw const MASQUERADE).read_volatile() != 0 };
    is_enabled && opens(packet.control)
}

/// Whether a pod's packet without a record has got one.
#[inline(always)]
pub(crate) fn open(ctx: &TcContext, packet: &Packet, new: &mut Translation) -> bool {
    may_open(packet)
        && plan_masquerade(ctx.skb.skb, packet, new) != 0
        && snat::bind(ctx, packet, new)
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn plan_masquerade(skb: *mut __sk_buff, packet: &Packet, new: &mut Translation) -> u32 {
    let (Some(packet), Some(new)) = (checked(packet), checked_mut(new)) else {
        return 0;
    };
    u32::from(is_eligible(packet) && plan(&TcContext::new(skb), packet, new).is_some())
}

#[inline(always)]
fn is_eligible(packet: &Packet) -> bool {
    let key = &packet.key;
    packet.is_tcp()
        && packet.is(VALID_LENGTH)
        && !packet.is(TO_POD | TO_CLUSTER_IP | FRAGMENT | LINK_LOCAL)
        && packet.ttl > 1
        // Netfilter keeps a privileged port privileged, as NFS servers require.
        && u16::from_be(key.source_port) >= LOWEST_PORT
        // The replies of a connection that was translated before would need two records.
        && !ports::may_be_used(key.source, key.source_port, OF_POD, false)
        // With WireGuard, packets for nodes keep the pod's address.
        && !maps::is_peer(key.destination)
}

#[inline(always)]
fn plan(ctx: &TcContext, packet: &Packet, new: &mut Translation) -> Option<()> {
    new.key = packet.key;
    if packet.is_ipv6() {
        new.key.destination =
            alias::give_client(&ip6::address(ctx, packet.ip() + ip6::DESTINATION)?)?;
    }
    let (pod, server) = (new.key.source, backend::same_destination(&new.key));
    let interface = Exit::of(ctx, pod, server.address)?.interface;
    if is_exit_of_ports(ctx.skb.skb, &new.key) == 0 {
        return None;
    }
    let source = link::sole_address(interface, server.address)?;
    let owner = maps::owner_of_pod(pod);
    // The later packets are routed by their new source, for which the host may have other rules.
    if Exit::of(ctx, source, server.address)?.interface != interface
        || !table::has_room(Table::Connections, owner, Share::Half)
    {
        return None;
    }
    backend::plan(new, &server, source, owner << OWNER_SHIFT | MOVED, false);
    Some(())
}
