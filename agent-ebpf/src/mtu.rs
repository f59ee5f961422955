//! Packets of translated connections that exceed the MTU of their route, or whose TTL runs out.
//!
//! The programs act as a router: they [`fragment`] the packet if its sender allows that, and return an ICMP [`error`]
//! otherwise. The host's stack cannot do either, since it would take the packet for its own before NAT, and for a
//! spoofed one after it.

mod error;
mod fragment;
mod reassembled;
pub(crate) mod tunnel;

use aya_ebpf::bindings::{__sk_buff, TC_ACT_OK};

use crate::exit::EXPIRED;
use crate::packet::Packet;

/// Replaces a [`TOO_BIG`](crate::exit::TOO_BIG) or [`EXPIRED`] verdict with a real one.
#[inline(always)]
pub(crate) fn handle(skb: *mut __sk_buff, packet: &Packet, verdict: i32) -> i32 {
    if verdict == EXPIRED {
        return error::send_error(skb, packet, error::NO_MTU);
    }
    let mtu = u32::from(verdict as u16);
    match fragment::send_fragments(skb, packet, mtu) {
        TC_ACT_OK => error::send_error(skb, packet, mtu),
        verdict => verdict,
    }
}
