//! Steers port 53 of the cluster DNS address to the agent's sockets, which are bound to another port of it.
//!
//! The kernel runs this before it looks for a listening or unconnected socket, so a resolver of the host can bind
//! port 53 and still receives no query for the cluster. A closed socket leaves the map, which ends the steering.

use aya_ebpf::bindings::bpf_sock;
use aya_ebpf::bindings::sk_action::SK_PASS;
use aya_ebpf::helpers::generated::{bpf_map_lookup_elem, bpf_sk_assign, bpf_sk_release};
use aya_ebpf::macros::{map, sk_lookup};
use aya_ebpf::maps::SockMap;
use aya_ebpf::programs::SkLookupContext;

use crate::ip::IPPROTO_TCP;

const PORT: u32 = 53;

/// The UDP socket, then the TCP listener. Not pinned: the program holds it.
#[map]
static DNS_SOCKETS: SockMap = SockMap::with_max_entries(2, 0);

/// A socket lookup in the host's network namespace.
#[sk_lookup]
pub fn steer_dns(ctx: SkLookupContext) -> u32 {
    // SAFETY: the context is valid for the whole program.
    let lookup = unsafe { &*ctx.lookup };
    if lookup.local_port != PORT {
        return SK_PASS;
    }
    // Zero for IPv6, which matches no socket.
    let destination = lookup.local_ip4;
    let slot = u32::from(lookup.protocol == u32::from(IPPROTO_TCP));
    let map = (&raw const DNS_SOCKETS).cast_mut().cast();
    // SAFETY: `SockMap` is a transparent wrapper of the map's definition, and its keys are `u32`.
    let socket = unsafe { bpf_map_lookup_elem(map, (&raw const slot).cast()) };
    if socket.is_null() {
        return SK_PASS;
    }
    // SAFETY: a lookup in a socket map returns a referenced `bpf_sock`.
    if unsafe { (*socket.cast::<bpf_sock>()).src_ip4 } == destination {
        // SAFETY: the context is valid, and the reference is still held.
        unsafe { bpf_sk_assign(ctx.lookup.cast(), socket, 0) };
    }
    // SAFETY: this releases the lookup's reference, once.
    unsafe { bpf_sk_release(socket) };
    SK_PASS
}
