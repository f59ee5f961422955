//! Transmits a packet on the interface that the node's routes choose, bypassing the host's stack.
//!
//! `bpf_fib_lookup` looks up the route and the neighbour, and `bpf_redirect_neigh` the neighbour again. To save both,
//! each CPU caches the next hop until the kernel's clock ticks, for at most 10 ms. The first packet of each tick still
//! goes through the neighbour subsystem, which therefore keeps resolving and probing the next hop.

use aya_ebpf::bindings::{
    BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS,
    bpf_fib_lookup as Route, bpf_redir_neigh as Neighbour,
};
use aya_ebpf::helpers::generated::{bpf_jiffies64, bpf_redirect, bpf_redirect_neigh};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, PerCpuArray};
use aya_ebpf::programs::TcContext;

use crate::alias::NOBODY;
use crate::ip::{IP, IP_CHECKSUM, IP_TTL};
use crate::packet::Packet;
use crate::{ip6, route};

/// Bits of a slot in [`EXITS`].
const BITS: u32 = 8;
const INTERFACES: u32 = 64;

/// By a hash of the addresses.
#[map]
static EXITS: PerCpuArray<Exit> = PerCpuArray::with_max_entries(1 << BITS, 0);

/// Interfaces known to be Ethernet, each at its index modulo [`INTERFACES`]. A route may also lead to another kind,
/// such as InfiniBand, whose header only the kernel can build.
#[map]
static ETHERNET: Array<u32> = Array::with_max_entries(INTERFACES, 0);

/// The interface and the next hop for packets between two addresses.
#[repr(C)]
pub(crate) struct Exit {
    /// When the route was looked up.
    tick: u64,
    source: u32,
    destination: u32,
    /// The interface that the packets come from.
    ingress: u32,
    pub(crate) interface: u32,
    neighbour: Neighbour,
    /// The destination and source of the Ethernet header, if `is_resolved`.
    addresses: [[u8; 6]; 2],
    is_resolved: bool,
    /// Whether packets may bypass the neighbour subsystem.
    is_direct: bool,
}

/// For a program that the agent attaches only to Ethernet interfaces.
#[inline(always)]
pub(crate) fn note_ethernet(ctx: &TcContext) {
    // SAFETY: the context is valid for the whole program.
    let interface = unsafe { (*ctx.skb.skb).ifindex };
    if !is_ethernet(interface)
        && let Some(slot) = ETHERNET.get_ptr_mut(interface % INTERFACES)
    {
        // SAFETY: elements of an array always exist, and any CPU's value is right.
        unsafe { slot.write(interface) };
    }
}

#[inline(always)]
fn is_ethernet(interface: u32) -> bool {
    ETHERNET.get(interface % INTERFACES) == Some(&interface)
}

impl Exit {
    /// For a translated packet. `None`: the node has no route, or does not forward.
    #[inline(always)]
    pub(crate) fn of(ctx: &TcContext, source: u32, destination: u32) -> Option<&'static mut Self> {
        Self::cached(
            ctx,
            source,
            destination,
            #[inline(always)]
            |route| route::find(ctx, route, source, destination),
        )
    }

    /// For a packet as it is. `None` also if the next hop is not resolved.
    #[inline(always)]
    pub(crate) fn resolved(ctx: &TcContext, packet: &Packet) -> Option<&'static mut Self> {
        let exit = Self::cached(
            ctx,
            packet.key.source,
            packet.key.destination,
            #[inline(always)]
            |route| route::of(ctx, route, packet),
        );
        exit.filter(|exit| exit.is_resolved)
    }

    /// The result is valid until the next call.
    #[inline(always)]
    fn cached(
        ctx: &TcContext,
        source: u32,
        destination: u32,
        look_up: impl FnOnce(&mut Route) -> Option<i64>,
    ) -> Option<&'static mut Self> {
        let slot = (source.rotate_left(16) ^ destination).wrapping_mul(0x9e37_79b1);
        // SAFETY: this CPU's values are not used elsewhere while the program runs.
        let exit = unsafe { &mut *EXITS.get_ptr_mut(slot >> (u32::BITS - BITS))? };
        // SAFETY: the context is valid for the whole program.
        let ingress = unsafe { (*ctx.skb.skb).ifindex };
        // SAFETY: the helper has no preconditions.
        let tick = unsafe { bpf_jiffies64() };
        if exit.is_resolved
            && exit.tick == tick
            && (exit.source, exit.destination, exit.ingress) == (source, destination, ingress)
            // All IPv6 addresses without an alias look alike.
            && destination != NOBODY
        {
            return Some(exit);
        }
        let route = &mut route::request(ingress);
        let found = look_up(route)?;
        let is_resolved = found == i64::from(BPF_FIB_LKUP_RET_SUCCESS);
        // A neighbour that is not known yet is asked for by who sends the packet; one that is too long
        // is sent as well, and cut up on the way where it may be.
        if !is_resolved
            && found != i64::from(BPF_FIB_LKUP_RET_NO_NEIGH)
            && found != i64::from(BPF_FIB_LKUP_RET_FRAG_NEEDED)
        {
            return None;
        }
        (exit.source, exit.destination, exit.ingress) = (source, destination, ingress);
        exit.tick = tick;
        exit.interface = route.ifindex;
        exit.neighbour.nh_family = u32::from(route.family);
        // SAFETY: both unions start with the IPv4 address or hold the IPv6 one, and all of their bytes are set.
        exit.neighbour.__bindgen_anon_1.ipv6_nh = unsafe { route.__bindgen_anon_4.ipv6_dst };
        exit.addresses = [route.dmac, route.smac];
        exit.is_resolved = is_resolved;
        exit.is_direct = false;
        Some(exit)
    }

    #[inline(always)]
    pub(crate) fn take(&mut self, ctx: &TcContext) -> i32 {
        if self.is_direct && ctx.store(0, &self.addresses, 0).is_ok() {
            // SAFETY: the helper has no preconditions; the kernel drops the packet if the interface is gone.
            return unsafe { bpf_redirect(self.interface, 0) as i32 };
        }
        self.is_direct = self.is_resolved && is_ethernet(self.interface);
        let length = size_of::<Neighbour>() as i32;
        // SAFETY: the structure is as long as is said; the helper drops what it cannot send.
        unsafe { bpf_redirect_neigh(self.interface, &raw mut self.neighbour, length, 0) as i32 }
    }
}

/// Decrements the TTL, as a router does. Fails if it has expired.
#[inline(always)]
pub(crate) fn hop(ctx: &TcContext, packet: &Packet) -> Result<(), i64> {
    let ttl = packet.ttl;
    if ttl <= 1 {
        return Err(0);
    }
    if packet.is_ipv6() {
        return ctx.store(IP + ip6::HOPS, &(ttl - 1), 0);
    }
    // The checksum is of 16-bit words: this one is time to live and protocol.
    let word = |ttl: u8| u64::from(u16::from_ne_bytes([ttl, packet.protocol()]));
    ctx.l3_csum_replace(IP_CHECKSUM, word(ttl), word(ttl - 1), 2)?;
    ctx.store(IP_TTL, &(ttl - 1), 0)
}
