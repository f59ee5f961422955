//! The MTU for another node's packets that arrive at this node's address and go on through VXLAN or WireGuard.
//!
//! The sender takes an ICMP error for the path MTU to this node, and subtracts the tunnel's headers from it for its route
//! to this node's pods. If its own errors then reported that route's MTU, each exchange would lower both nodes' MTUs again.
//! So only the MTU of the tunnel's link counts here. The kernel fragments the outer packet where the route allows less.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_check_mtu;
use aya_ebpf::programs::TcContext;

use crate::argument::checked;
use crate::conntrack::Translation;
use crate::exit::{Exit, FOUND, TOO_BIG};
use crate::{alias, maps};

/// Replaces the [`TOO_BIG`] verdict of [`Exit::find`] for such a packet of `length` bytes, and returns it for any other.
/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn exit_for_peer(
    skb: *mut __sk_buff,
    found: &Translation,
    length: u32,
    verdict: i32,
) -> i32 {
    let Some(Translation { key, flow }) = checked(found) else {
        return verdict;
    };
    // Both tunnels run over IPv4.
    if alias::is_of_ipv6(key.source) || !maps::is_peer(key.source) || !maps::is_own(key.destination)
    {
        return verdict;
    }
    let exit = Exit::of(&TcContext::new(skb), flow.source, flow.destination);
    let Some(exit) = exit.filter(|exit| maps::overlay_interface() == Some(exit.interface)) else {
        return verdict;
    };
    // The helper's own verdict accepts every GSO packet, so only the MTU that it reports is used.
    let mut mtu = 0;
    // SAFETY: the context is valid for the whole program, and the helper writes one integer.
    if unsafe { bpf_check_mtu(skb.cast(), exit.interface, &raw mut mtu, 0, 0) } < 0 {
        return verdict;
    }
    if length <= mtu {
        FOUND
    } else {
        TOO_BIG | i32::from(mtu as u16)
    }
}
