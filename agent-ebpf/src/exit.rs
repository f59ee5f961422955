//! Transmits a packet on the interface that the node's routes choose, bypassing the host's stack.
//!
//! `bpf_fib_lookup` looks up the route and the neighbour, and `bpf_redirect_neigh` the neighbour again. To save both,
//! each CPU caches the next hop until the kernel's clock ticks, for at most 10 ms. The first packet of each tick still
//! goes through the neighbour subsystem, which therefore keeps resolving and probing the next hop. The lookup also
//! checks the MTU, so it is repeated for a packet that is longer than those before it.

use aya_ebpf::bindings::{
    __sk_buff, BPF_F_RECOMPUTE_CSUM, BPF_FIB_LKUP_RET_FRAG_NEEDED, BPF_FIB_LKUP_RET_NO_NEIGH,
    BPF_FIB_LKUP_RET_SUCCESS, bpf_fib_lookup as Route, bpf_redir_neigh as Neighbour,
};
use aya_ebpf::helpers::generated::{
    bpf_jiffies64, bpf_redirect, bpf_redirect_neigh, bpf_skb_vlan_pop,
};
use aya_ebpf::programs::{TcContext, XdpContext};
use pintle_ebpf_abi::FlowKey;
use pintle_ebpf_abi::link::{ETHERNET, WIREGUARD};

use crate::alias::NOBODY;
use crate::arena::{self, Slots};
use crate::argument::checked;
use crate::frame::{self, MacAddresses};
use crate::ip::{IP_CHECKSUM, IP_TTL, difference};
use crate::packet::{COMMON, Packet};
use crate::tag::Tag;
use crate::{ip6, link, route};

/// Bits of a slot in [`EXITS`].
const BITS: u32 = 8;
/// In place of a link's flags: it has no programs, and may be of a kind, such as InfiniBand, whose header only the
/// kernel can build.
const UNKNOWN_LINK: u32 = 1 << 31;
/// Packets up to this length are taken to fit any route: Linux's `min_pmtu`.
pub(crate) const SHORT: u16 = 552;

/// In place of a verdict, with the MTU in the lower bits: the packet is unchanged, and [`mtu`](crate::mtu) decides.
pub(crate) const TOO_BIG: i32 = 1 << 16;
/// The same for a packet whose TTL has run out.
pub(crate) const EXPIRED: i32 = 1 << 17;

/// Results of [`Exit::find`], besides a [`TOO_BIG`] verdict.
pub(crate) const FOUND: i32 = 0;
const NO_ROUTE: i32 = 1;

/// By a hash of the addresses.
const EXITS: Slots<Exit> = Slots::new(arena::EXITS, 1 << BITS);

/// The route lookup in progress, for which the callers leave too little stack.
const LOOKUP: Slots<Route> = Slots::new(arena::LOOKUP, 1);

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
    /// The flags of that link.
    pub(crate) link: u32,
    neighbour: Neighbour,
    /// The destination and source of the Ethernet header, if `is_resolved`.
    pub(crate) addresses: MacAddresses,
    /// The longest packet that is known to fit.
    length: u16,
    is_resolved: bool,
    /// Whether packets may bypass the neighbour subsystem.
    is_direct: bool,
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_exit(skb: *mut __sk_buff, source: u32, destination: u32, length: u32) -> i32 {
    let ctx = &TcContext::new(skb);
    let Some(exit) = Exit::slot(source, destination) else {
        return NO_ROUTE;
    };
    exit.refresh(
        link::index(ctx),
        (source, destination),
        length as u16,
        #[inline(always)]
        |route| route::find(ctx, route, source, destination),
    )
}

/// 1 if a flow with its ports has the next hop that is in the slot of its addresses. `ip rule` can route by port. A global
/// function too.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn is_exit_of_ports(skb: *mut __sk_buff, key: &FlowKey) -> u32 {
    let ctx = &TcContext::new(skb);
    let Some(key) = checked(key) else { return 0 };
    let Some(exit) = Exit::slot(key.source, key.destination) else {
        return 0;
    };
    let Some(route) = LOOKUP.get_ptr_mut(0) else {
        return 0;
    };
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    let route = unsafe { &mut *route };
    *route = route::request(link::index(ctx), 1);
    route.l4_protocol = key.protocol as u8;
    route.sport = key.source_port;
    route.dport = key.destination_port;
    let found = route::find(ctx, route, key.source, key.destination).unwrap_or(-1);
    // SAFETY: as in `refresh`.
    let ([a, b, c, d], [e, f, g, h]) = unsafe {
        (
            route.__bindgen_anon_4.ipv6_dst,
            exit.neighbour.__bindgen_anon_1.ipv6_nh,
        )
    };
    let is_routed = found == i64::from(BPF_FIB_LKUP_RET_SUCCESS)
        || found == i64::from(BPF_FIB_LKUP_RET_NO_NEIGH);
    u32::from(is_routed && route.ifindex == exit.interface && a ^ e | b ^ f | c ^ g | d ^ h == 0)
}

impl Exit {
    /// Looks up the exit for a packet of `length` bytes that NAT gives these addresses. If the result is [`FOUND`], the
    /// exit is in its [`slot`](Self::slot) until the next lookup.
    #[inline(always)]
    pub(crate) fn find(ctx: &TcContext, source: u32, destination: u32, length: u16) -> i32 {
        find_exit(ctx.skb.skb, source, destination, length.into())
    }

    #[inline(always)]
    pub(crate) fn slot(source: u32, destination: u32) -> Option<&'static mut Self> {
        let slot = (source.rotate_left(16) ^ destination).wrapping_mul(0x9e37_79b1);
        // SAFETY: this CPU's values are not used elsewhere while the program runs.
        Some(unsafe { &mut *EXITS.get_ptr_mut(slot >> (u32::BITS - BITS))? })
    }

    /// Both steps, for a short packet. `None`: the node has no route, or does not forward.
    #[inline(always)]
    pub(crate) fn of(ctx: &TcContext, source: u32, destination: u32) -> Option<&'static mut Self> {
        if Self::find(ctx, source, destination, SHORT) != FOUND {
            return None;
        }
        Self::slot(source, destination)
    }

    /// For a packet as it is. `None` also if it is too big, or the next hop is not resolved.
    #[inline(always)]
    pub(crate) fn resolved(ctx: &TcContext, packet: &Packet) -> Option<&'static mut Self> {
        Self::of_packet(ctx, packet, packet.length).filter(|exit| exit.is_resolved)
    }

    /// Whether the packet's destination is on an Ethernet link of the node, with no router in between.
    #[inline(always)]
    pub(crate) fn is_on_link(ctx: &TcContext, packet: &Packet) -> bool {
        let exit = Self::of_packet(ctx, packet, SHORT);
        let Some(exit) = exit.filter(|exit| exit.link & ETHERNET != 0) else {
            return false;
        };
        // SAFETY: as in `refresh`.
        let [a, b, c, d] = unsafe { exit.neighbour.__bindgen_anon_1.ipv6_nh };
        if !packet.is_ipv6() {
            return a == packet.key.destination;
        }
        let destination = ip6::address(ctx, packet.ip() + ip6::DESTINATION);
        destination.is_some_and(|it| it.a ^ a | it.b ^ b | it.c ^ c | it.d ^ d == 0)
    }

    /// For the addresses of a packet, as if it had `length` bytes.
    #[inline(always)]
    fn of_packet(ctx: &TcContext, packet: &Packet, length: u16) -> Option<&'static mut Self> {
        let (source, destination) = (packet.key.source, packet.key.destination);
        let exit = Self::slot(source, destination)?;
        let found = exit.refresh(
            link::index(ctx),
            (source, destination),
            length,
            #[inline(always)]
            |route| route::of(ctx, route, packet),
        );
        (found == FOUND).then_some(exit)
    }

    /// The same under XDP, for a packet of `length` bytes that NAT gives these addresses.
    #[inline(always)]
    pub(crate) fn in_driver(
        ctx: &XdpContext,
        (source, destination): (u32, u32),
        length: u16,
    ) -> Option<&'static Self> {
        let exit = Self::slot(source, destination)?;
        let found = exit.refresh(
            ctx.ingress_ifindex() as u32,
            (source, destination),
            length,
            #[inline(always)]
            |route| route::find(ctx, route, source, destination),
        );
        (found == FOUND && exit.is_resolved).then_some(exit)
    }

    #[inline(always)]
    fn refresh(
        &mut self,
        ingress: u32,
        (source, destination): (u32, u32),
        length: u16,
        look_up: impl FnOnce(&mut Route) -> Option<i64>,
    ) -> i32 {
        // SAFETY: the helper has no preconditions.
        let tick = unsafe { bpf_jiffies64() };
        if self.is_resolved
            && self.tick == tick
            && length <= self.length
            && (self.source, self.destination, self.ingress) == (source, destination, ingress)
            // All IPv6 addresses without an alias look alike.
            && destination != NOBODY
        {
            return FOUND;
        }
        let Some(route) = LOOKUP.get_ptr_mut(0) else {
            return NO_ROUTE;
        };
        // SAFETY: this CPU's value is not used elsewhere while the program runs.
        let route = unsafe { &mut *route };
        // With a length of 0 the kernel would check the frame against the link.
        *route = route::request(ingress, if length > SHORT { length } else { 1 });
        let Some(found) = look_up(route) else {
            return NO_ROUTE;
        };
        if found == i64::from(BPF_FIB_LKUP_RET_FRAG_NEEDED) {
            // SAFETY: both fields of the union are 16-bit integers.
            return TOO_BIG | i32::from(unsafe { route.__bindgen_anon_1.mtu_result });
        }
        let is_resolved = found == i64::from(BPF_FIB_LKUP_RET_SUCCESS);
        // `bpf_redirect_neigh` resolves an unknown neighbour.
        if !is_resolved && found != i64::from(BPF_FIB_LKUP_RET_NO_NEIGH) {
            return NO_ROUTE;
        }
        (self.source, self.destination, self.ingress) = (source, destination, ingress);
        self.tick = tick;
        self.interface = route.ifindex;
        self.link = link::flags_of(route.ifindex, UNKNOWN_LINK);
        self.length = length.max(SHORT);
        self.neighbour.nh_family = u32::from(route.family);
        // SAFETY: both unions start with the IPv4 address or hold the IPv6 one, and all of their bytes are set.
        let [a, b, c, d] = unsafe { route.__bindgen_anon_4.ipv6_dst };
        // Word by word: a copy of an array between maps becomes a call of `memmove`.
        self.neighbour.__bindgen_anon_1.ipv6_nh = [a, b, c, d];
        self.addresses = [route::halves(route.dmac), route::halves(route.smac)];
        self.is_resolved = is_resolved;
        self.is_direct = false;
        FOUND
    }

    /// Whether the programs can build the link's header themselves.
    #[inline(always)]
    pub(crate) fn is_known(&self) -> bool {
        self.link != UNKNOWN_LINK
    }

    /// Transmits a copy of the frame on a known link. It is lost while the next hop is unresolved.
    #[inline(always)]
    pub(crate) fn send_clone(&self, ctx: &TcContext) {
        if self.is_resolved || self.link & ETHERNET == 0 {
            // A copy leaves before `link::untag` runs.
            // SAFETY: the context is valid for the whole program, which holds no pointer into the packet.
            unsafe { bpf_skb_vlan_pop(ctx.skb.skb) };
            _ = ctx.store(0, &self.addresses, 0);
            Tag::Translated.set(ctx);
            _ = ctx.clone_redirect(self.interface, 0);
        }
    }

    /// Transmits the frame, which must have an Ethernet header whatever the link is.
    #[inline(always)]
    pub(crate) fn take(&mut self, ctx: &TcContext) -> i32 {
        Tag::Translated.set(ctx);
        // `bpf_redirect_neigh` needs the addresses too. It adds the header that it finds to the packet's sum
        // (`CHECKSUM_COMPLETE`), and a veth subtracts the header that is sent.
        let is_addressed = self.is_resolved
            && self.link & (ETHERNET | WIREGUARD) != 0
            && frame::set_mac_addresses(ctx, self.addresses);
        if self.is_direct && is_addressed {
            // SAFETY: the helper has no preconditions; the kernel drops the packet if the interface is gone.
            return unsafe { bpf_redirect(self.interface, 0) as i32 };
        }
        self.is_direct = is_addressed;
        let length = size_of::<Neighbour>() as i32;
        // SAFETY: the structure is as long as is said; the helper drops what it cannot send.
        unsafe { bpf_redirect_neigh(self.interface, &raw mut self.neighbour, length, 0) as i32 }
    }
}

/// Decrements the TTL, as a router does. Fails if it has expired.
#[inline(always)]
pub(crate) fn hop(ctx: &TcContext, packet: &Packet) -> Result<(), i64> {
    if packet.ttl <= 1 {
        return Err(0);
    }
    set_ttl(ctx, packet, packet.ttl - 1)
}

/// Replaces the TTL or hop limit. `packet` still has the old one afterwards.
#[inline(always)]
pub(crate) fn set_ttl(ctx: &TcContext, packet: &Packet, ttl: u8) -> Result<(), i64> {
    if packet.is_ipv6() {
        // No header checksum offsets the change in a sum that the device has computed.
        return ctx.store(packet.ip() + ip6::HOPS, &ttl, BPF_F_RECOMPUTE_CSUM.into());
    }
    // The checksum is of 16-bit words: this one is time to live and protocol.
    let word = |ttl: u8| u32::from(u16::from_ne_bytes([ttl, packet.protocol()]));
    let change = difference([(word(packet.ttl), word(ttl))]);
    if packet.is(COMMON) {
        let headers = frame::headers(ctx).ok_or(0)?;
        headers.ip.ttl = ttl;
        headers.amend(change);
        return Ok(());
    }
    ctx.l3_csum_replace(packet.ip() + IP_CHECKSUM, 0, change.into(), 0)?;
    ctx.store(packet.ip() + IP_TTL, &ttl, 0)
}
