//! IPv6 datagrams that `br_netfilter` has reassembled before they reach the programs on a bridge.
//!
//! Their sender has already fragmented them, so Packet Too Big would change nothing. They get a Fragment header again
//! (RFC 8200, section 4.5).

use aya_ebpf::helpers::generated::bpf_check_mtu;
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::ETHERNET;

use super::fragment::MAX_PAYLOAD;
use crate::ip::{IPPROTO_UDP, ether_type};
use crate::packet::{Packet, gso_size};
use crate::{alias, ip6};

const FRAGMENT_HEADER: u32 = 8;
/// The offsets in a frame of the payload length, and of a fragment's data.
pub(super) const LENGTH: usize = ETHERNET as usize + 4;
pub(super) const START: u32 = ETHERNET + ip6::HEADER as u32 + FRAGMENT_HEADER;
/// The sender's path MTU is unknown, so fragments fit IPv6's minimum.
pub(super) const STEP: u32 = 1_280 - ip6::HEADER as u32 - FRAGMENT_HEADER;

#[inline(always)]
pub(super) fn is_ipv6(ctx: &TcContext) -> bool {
    alias::is_dual_stack() && ether_type(ctx) == ip6::ETH_P_IPV6
}

/// Whether this is a single datagram that its link cannot have carried in one frame.
#[inline(always)]
pub(super) fn is_reassembled(ctx: &TcContext, packet: &Packet) -> bool {
    let mut mtu = 0;
    gso_size(ctx) == 0
        && u32::from(packet.length) <= MAX_PAYLOAD
        && ctx.load(packet.ip() + ip6::NEXT) == Ok(IPPROTO_UDP)
        // SAFETY: the context and `mtu` are valid. Interface 0 is the packet's own.
        && unsafe { bpf_check_mtu(ctx.skb.skb.cast(), 0, &raw mut mtu, 0, 0) } > 0
}

/// `position` is the fragment's offset in bytes, plus 1 if more follow.
#[inline(always)]
pub(super) fn write_headers(ctx: &TcContext, position: u32, size: u32, id: u32) -> Option<()> {
    let header = [((u32::from(IPPROTO_UDP) << 24) | position).to_be(), id];
    ctx.store((START - FRAGMENT_HEADER) as usize, &header, 0)
        .ok()?;
    let [high, low] = ((FRAGMENT_HEADER + size) as u16).to_be_bytes();
    ctx.store(LENGTH, &[high, low, ip6::FRAGMENT], 0).ok()
}
