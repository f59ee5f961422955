//! What the node's routes are asked.
//!
//! Watches and changes nothing.

use aya_ebpf::EbpfContext;
use aya_ebpf::bindings::bpf_fib_lookup as Route;
use aya_ebpf::helpers::generated::bpf_fib_lookup;
use aya_ebpf::programs::TcContext;

use crate::ip6::words;
use crate::packet::Packet;
use crate::zero::zeroed;
use crate::{alias, ip6};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// A request for a packet of `length` bytes. The lookups fill it in place, since a copy would take as much stack again.
#[inline(always)]
pub(crate) fn request(ingress: u32, length: u16) -> Route {
    // SAFETY: zeros are valid for all of its fields.
    let mut route = unsafe { zeroed::<Route, 16>() };
    route.ifindex = ingress;
    route.__bindgen_anon_1.tot_len = length;
    route
}

/// Looks up the route from `source` to `destination` and returns the kernel's result code. `None`: an alias is unknown.
#[inline(always)]
pub(crate) fn find<C: EbpfContext>(
    ctx: &C,
    route: &mut Route,
    source: u32,
    destination: u32,
) -> Option<i64> {
    if alias::is_of_ipv6(destination) {
        route.family = AF_INET6;
        route.__bindgen_anon_3.ipv6_src = words(alias::address(source)?);
        route.__bindgen_anon_4.ipv6_dst = words(alias::address(destination)?);
    } else {
        route.family = AF_INET;
        route.__bindgen_anon_3.ipv4_src = source;
        route.__bindgen_anon_4.ipv4_dst = destination;
    }
    Some(ask(ctx, route))
}

/// The same for the addresses of a packet, which need no aliases.
#[inline(always)]
pub(crate) fn of(ctx: &TcContext, route: &mut Route, packet: &Packet) -> Option<i64> {
    if packet.is_ipv6() {
        route.family = AF_INET6;
        route.__bindgen_anon_3.ipv6_src = ctx.load(packet.ip() + ip6::SOURCE).ok()?;
        route.__bindgen_anon_4.ipv6_dst = ctx.load(packet.ip() + ip6::DESTINATION).ok()?;
    } else {
        route.family = AF_INET;
        route.__bindgen_anon_3.ipv4_src = packet.key.source;
        route.__bindgen_anon_4.ipv4_dst = packet.key.destination;
    }
    Some(ask(ctx, route))
}

#[inline(always)]
fn ask<C: EbpfContext>(ctx: &C, route: &mut Route) -> i64 {
    // SAFETY: the structure is as long as is said.
    unsafe { bpf_fib_lookup(ctx.as_ptr(), route, size_of::<Route>() as i32, 0) }
}

/// A MAC address as 16-bit words.
#[inline(always)]
pub(crate) fn halves([a, b, c, d, e, f]: [u8; 6]) -> [u16; 3] {
    [[a, b], [c, d], [e, f]].map(u16::from_ne_bytes)
}
