//! Pintle's BPF programs.
//!
//! Watch the maps of [`maps`], which the agent fills. Change what a process connects or
//! sends to ([`socket`]: a Service's address becomes that of one of its backends, once, so an
//! established flow costs nothing per packet) and where a pod's packets go ([`pod`]: straight
//! into the other pod's interface when it is on this node, and past the stack of both nodes when it is on another:
//! [`remote`], [`forwarded`]), drop what NetworkPolicies do not allow
//! ([`policy`]), and let clients outside reach Services ([`uplink`]), and those in pods whose sockets are not
//! this node's ([`cluster_ip`]). What does not get through is
//! counted, and told to the agent ([`drops`]), and so is every connection while somebody follows them ([`events`]).
//!
//! ```text
//!   parse ──▶ conntrack ──known──────────────────────▶ NAT ──▶ policy ──▶ forward
//!                  └──────new──▶ backend ──▶ SNAT port ──┘
//! ```
//! A hook calls these stages in turn with one [`Packet`] and one [`Translation`]. Policies see the backend's address, so
//! for a reply they come before NAT. A module imports only from its own layer and those before it.
//!
//! Who reacts next: the kernel's network stack. They need
//! Linux 6.1 and keep working while no agent runs.
#![no_std]
#![no_main]
// The stable atomic types are not there for this target: it lacks some of their operations.
#![feature(core_intrinsics)]
#![feature(asm_experimental_arch)]
#![allow(internal_features)]
#![cfg_attr(
    not(target_arch = "bpf"),
    expect(unused, reason = "only built for BPF")
)]

// Layer: headers and maps
#[macro_use]
mod log;
mod alias;
mod arena;
mod argument;
mod cidr;
mod frame;
mod ip;
mod ip6;
mod maps;
mod table;
mod tag;
mod tuple;
mod zero;

// Layer: reports
mod drops;
mod events;
mod sample;

// Layer: parse
mod packet;

// Layer: conntrack
mod conntrack;

// Layer: policy
mod policy;

// Layer: backend
mod backend;
mod choice;

// Layer: NAT
mod clash;
mod nat;
mod ports;
mod snat;

// Layer: forward
mod deliver;
mod exit;
mod firewall;
mod forwarded;
mod link;
mod masquerade;
mod mtu;
mod remote;
mod route;
mod untranslated;
mod wireguard;

// Layer: hooks
mod announce;
mod cluster_ip;
mod dns;
mod pod;
mod socket;
mod uplink;

use aya_ebpf::bindings::{__sk_buff, TC_ACT_OK, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::macros::{cgroup_sock, cgroup_sock_addr, classifier, xdp};
use aya_ebpf::programs::{SockAddrContext, SockContext, TcContext, XdpContext};
use pintle_ebpf_abi::link::{CLOSED, GUARDED, KERNEL, KERNEL_6, WIREGUARD};
use pintle_ebpf_abi::{INSIDE, OF_POD, OUTSIDE};

use conntrack::reorder::{ANY_LINK, reorder_fragment};
use conntrack::{OF_OTHERS, Translation};
use packet::{FRAGMENT, ICMP_ERROR, Packet, TO_CLUSTER_IP, TO_POD};
use policy::deferred::settle;
use tag::{Tag, noted};
use untranslated::{bypasses_ingress, mark_untranslated};

/// `connect(2)` on an IPv4 socket.
#[cgroup_sock_addr(connect4)]
pub fn connect4(ctx: SockAddrContext) -> i32 {
    socket::connect(&socket::Sock::v4(&ctx))
}

/// `connect(2)` on an IPv6 socket, which may be to an IPv4-mapped address.
#[cgroup_sock_addr(connect6)]
pub fn connect6(ctx: SockAddrContext) -> i32 {
    if let Some(sock) = socket::Sock::mapped(&ctx) {
        return socket::connect(&sock);
    }
    match socket::Sock::v6(&ctx) {
        Some(sock) => socket::connect(&sock),
        None => {
            if let Some(sock) = socket::Sock::outside(&ctx) {
                socket::pass(&sock);
            }
            socket::ALLOW
        }
    }
}

/// `sendto(2)` and `sendmsg(2)` on an unconnected UDP socket; mapped addresses come here too.
#[cgroup_sock_addr(sendmsg4)]
pub fn sendmsg4(ctx: SockAddrContext) -> i32 {
    socket::send(&socket::Sock::v4(&ctx))
}

/// The same to IPv6 addresses.
#[cgroup_sock_addr(sendmsg6)]
pub fn sendmsg6(ctx: SockAddrContext) -> i32 {
    match socket::Sock::v6(&ctx) {
        Some(sock) => socket::send(&sock),
        None => socket::ALLOW,
    }
}

/// The sender's address as `recvfrom(2)` shows it.
#[cgroup_sock_addr(recvmsg4)]
pub fn recvmsg4(ctx: SockAddrContext) -> i32 {
    socket::reverse(&socket::Sock::v4(&ctx));
    socket::ALLOW
}

/// The same for senders with IPv6 or IPv4-mapped addresses.
#[cgroup_sock_addr(recvmsg6)]
pub fn recvmsg6(ctx: SockAddrContext) -> i32 {
    socket::reverse6(&ctx);
    socket::ALLOW
}

/// The peer's address as `getpeername(2)` shows it.
#[cgroup_sock_addr(getpeername4)]
pub fn getpeername4(ctx: SockAddrContext) -> i32 {
    socket::reverse(&socket::Sock::v4(&ctx));
    socket::ALLOW
}

/// The same for peers with IPv6 or IPv4-mapped addresses.
#[cgroup_sock_addr(getpeername6)]
pub fn getpeername6(ctx: SockAddrContext) -> i32 {
    socket::reverse6(&ctx);
    socket::ALLOW
}

/// The last `close(2)` of a socket.
#[cgroup_sock(sock_release)]
pub fn sock_release(ctx: SockContext) -> i32 {
    socket::release(&ctx);
    socket::ALLOW
}

/// What a pod sends, as the host side of its interface gets it; by netkit, as it is sent there.
#[classifier]
pub fn pod_egress(ctx: TcContext) -> i32 {
    settle(link::untag(ctx.skb.skb, on_pod_egress(ctx)))
}

#[inline(always)]
fn on_pod_egress(ctx: TcContext) -> i32 {
    let skb = ctx.skb.skb;
    let (packet, found) = (&mut Packet::empty(), &mut Translation::empty());
    packet.parse(&ctx);
    // A pod with `NET_ADMIN` can set one.
    Tag::None.set(&ctx);
    if packet.is(FRAGMENT) && reorder_fragment(skb, packet, link::index(&ctx)) == TC_ACT_SHOT {
        return TC_ACT_SHOT;
    }
    if !clash::of_pod(&ctx, packet, found) {
        return TC_ACT_SHOT;
    }
    if noted(&ctx, u32::from(cluster_ip::is_request(packet))) != 0 {
        let verdict = if packet.is(ICMP_ERROR) {
            pod_errors(skb, packet)
        } else {
            cluster_ip::request(&ctx, packet, found)
        };
        let verdict = noted(&ctx, verdict as u32) as i32;
        if verdict != TC_ACT_OK {
            return verdict;
        }
        // Policies and routes apply to the translated headers.
        packet.parse(&ctx);
    }
    let mut verdict = noted(&ctx, pod_packets(skb, packet) as u32) as i32;
    if verdict == deliver::NEEDS_NAT {
        return deliver::reply(&ctx, packet, found);
    }
    if verdict == pod::MAY_BE_REPLY {
        let outcome = if packet.is(ICMP_ERROR) {
            pod_error_replies(skb, packet)
        } else if masquerade::may_open(packet) && mark_untranslated(skb, packet) == TC_ACT_SHOT {
            TC_ACT_SHOT
        } else {
            go_on(uplink::answer(&ctx, packet, found))
        };
        verdict = noted(&ctx, outcome as u32) as i32;
    }
    if verdict == TC_ACT_UNSPEC && packet.is(TO_POD) {
        pod_departures(skb, packet)
    } else if verdict == TC_ACT_UNSPEC {
        match forwarded::reply(&ctx, packet) {
            TC_ACT_UNSPEC => mark_untranslated(skb, packet),
            sent => sent,
        }
    } else if verdict >= exit::TOO_BIG {
        mtu::handle(skb, packet, verdict)
    } else {
        verdict
    }
}

// Functions of their own, and so are the next ones: in one they need all the stack that a program has.

#[inline(never)]
fn pod_errors(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    cluster_ip::pass_on(&TcContext::new(skb), packet)
}

#[inline(never)]
fn pod_packets(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(pod::egress(&TcContext::new(skb), packet))
}

#[inline(never)]
fn pod_error_replies(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(uplink::answer_error(&TcContext::new(skb), packet))
}

#[inline(never)]
fn pod_departures(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(remote::leave(&TcContext::new(skb), packet))
}

/// What the host sends to a pod, seen there too.
#[classifier]
pub fn pod_answers(ctx: TcContext) -> i32 {
    if deliver::is_settled(&ctx) {
        return TC_ACT_UNSPEC;
    }
    let (packet, found) = (&mut Packet::empty(), &mut Translation::empty());
    packet.parse(&ctx);
    if pod::drops_dhcp(packet) || !firewall::leave(&ctx, packet, found) {
        return TC_ACT_SHOT;
    }
    clash::to_pod(&ctx, packet);
    if ports::may_be_reply(packet) {
        nat::reverse(&ctx, packet, found, OF_POD)
    } else {
        TC_ACT_UNSPEC
    }
}

/// The same of an isolated pod.
#[classifier]
pub fn pod_ingress(ctx: TcContext) -> i32 {
    settle(on_pod_ingress(ctx))
}

#[inline(always)]
fn on_pod_ingress(ctx: TcContext) -> i32 {
    if deliver::is_settled(&ctx) {
        return TC_ACT_UNSPEC;
    }
    let skb = ctx.skb.skb;
    let (packet, found) = (&mut Packet::empty(), &mut Translation::empty());
    packet.parse(&ctx);
    if pod::drops_dhcp(packet) || !firewall::leave(&ctx, packet, found) {
        return TC_ACT_SHOT;
    }
    if bypasses_ingress(packet) {
        return TC_ACT_SHOT;
    }
    clash::to_pod(&ctx, packet);
    let verdict = noted(&ctx, pod_policies(skb, packet) as u32) as i32;
    if verdict == TC_ACT_UNSPEC && ports::may_be_reply(packet) {
        nat::reverse(&ctx, packet, found, OF_POD)
    } else {
        verdict
    }
}

#[inline(never)]
fn pod_policies(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(pod::ingress(&TcContext::new(skb), packet))
}

/// What comes in over one of the host's links.
#[classifier]
pub fn uplink_ingress(ctx: TcContext) -> i32 {
    if firewall::resume(&ctx) {
        return TC_ACT_UNSPEC;
    }
    settle(link::untag(ctx.skb.skb, on_uplink_ingress(ctx)))
}

#[inline(always)]
fn on_uplink_ingress(ctx: TcContext) -> i32 {
    let skb = ctx.skb.skb;
    let (packet, found) = (&mut Packet::empty(), &mut Translation::empty());
    packet.parse_on(&ctx, link::flags(&ctx));
    if announce::may_concern(packet) {
        let verdict = announce::announce_ingress(skb);
        if verdict != TC_ACT_UNSPEC {
            return verdict;
        }
    }
    if packet.link & (CLOSED | GUARDED | WIREGUARD) != 0 && uplink::link_drops(skb, packet) != 0 {
        return TC_ACT_SHOT;
    }
    if packet.is(FRAGMENT) && reorder_fragment(skb, packet, ANY_LINK) == TC_ACT_SHOT {
        return TC_ACT_SHOT;
    }
    if packet.control == ip::SYN | ip::ACK {
        sample::note_response(packet.key.source);
    }
    if !clash::of_client(&ctx, packet, found) {
        return TC_ACT_SHOT;
    }
    if forwarded::is_request(&ctx, packet) {
        return arrive(&ctx, packet, found);
    }
    if packet.link & KERNEL != 0 && packet.is(TO_POD | TO_CLUSTER_IP) {
        return TC_ACT_UNSPEC;
    }
    let scope = if packet.is(TO_CLUSTER_IP) {
        if packet.is_ipv6() && packet.link & KERNEL_6 != 0 {
            return TC_ACT_UNSPEC;
        }
        INSIDE
    } else {
        if remote::comes_from_pod(packet) {
            let verdict = noted(&ctx, arrive(&ctx, packet, found) as u32) as i32;
            if verdict != TC_ACT_UNSPEC {
                return verdict;
            }
        }
        if maps::is_quiet() {
            return TC_ACT_UNSPEC;
        }
        OUTSIDE
    };
    let verdict = if packet.is(ICMP_ERROR) {
        uplink_errors(skb, packet)
    } else {
        go_on(uplink::ingress(
            &ctx,
            packet,
            found,
            noted(&ctx, scope.into()) as u8,
        ))
    };
    let verdict = noted(&ctx, verdict as u32) as i32;
    if verdict >= exit::TOO_BIG {
        return mtu::handle(skb, packet, verdict);
    }
    if verdict != uplink::NEEDS_POLICY {
        return verdict;
    }
    // Policies apply to the translated headers.
    packet.parse_on(&ctx, packet.link);
    if bypasses_ingress(packet) {
        return TC_ACT_SHOT;
    }
    pod_admissions(skb, packet)
}

#[inline(always)]
fn arrive(ctx: &TcContext, packet: &Packet, found: &mut Translation) -> i32 {
    match noted(ctx, pod_arrivals(ctx.skb.skb, packet) as u32) as i32 {
        deliver::NEEDS_NAT => deliver::reply(ctx, packet, found),
        verdict => verdict,
    }
}

#[inline(never)]
fn pod_admissions(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(deliver::admit(&TcContext::new(skb), packet))
}

#[inline(never)]
fn pod_arrivals(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(remote::arrive(&TcContext::new(skb), packet))
}

#[inline(never)]
fn uplink_errors(skb: *mut __sk_buff, packet: &Packet) -> i32 {
    go_on(uplink::pass_on(&TcContext::new(skb), packet))
}

/// What goes out over it.
#[classifier]
pub fn uplink_egress(ctx: TcContext) -> i32 {
    if Tag::Translated.is_on(&ctx) || maps::is_quiet() {
        return TC_ACT_UNSPEC;
    }
    let (packet, found) = (&mut Packet::empty(), &mut Translation::empty());
    packet.parse_on(&ctx, link::flags(&ctx));
    transmit(&ctx, packet, found)
}

/// The same while WireGuard is on.
#[classifier]
pub fn guarded_egress(ctx: TcContext) -> i32 {
    let skb = ctx.skb.skb;
    let (packet, found) = (&mut Packet::empty(), &mut Translation::empty());
    packet.parse_on(&ctx, link::flags(&ctx));
    if !Tag::Translated.is_on(&ctx) && !maps::is_quiet() {
        if noted(&ctx, transmit(&ctx, packet, found) as u32) as i32 == TC_ACT_SHOT {
            return TC_ACT_SHOT;
        }
        packet.parse_on(&ctx, packet.link);
    }
    wireguard::wireguard_egress(skb, packet)
}

/// Translates what the host's stack transmits.
#[inline(always)]
fn transmit(ctx: &TcContext, packet: &mut Packet, found: &mut Translation) -> i32 {
    if !firewall::leave(ctx, packet, found) {
        return TC_ACT_SHOT;
    }
    if Tag::Translated.is_on(ctx) {
        return TC_ACT_UNSPEC;
    }
    if !clash::of_host(ctx, packet, found) {
        return TC_ACT_SHOT;
    }
    nat::reverse(ctx, packet, found, OF_OTHERS)
}

/// A packet that passes here is for the programs of others behind these as well: `TC_ACT_OK` would be
/// the last word on it, for TCX and for clsact.
#[inline(always)]
fn go_on(verdict: i32) -> i32 {
    if verdict == TC_ACT_OK {
        TC_ACT_UNSPEC
    } else {
        verdict
    }
}

/// What comes in there, where the interface's driver runs programs.
#[xdp(frags)]
pub fn uplink_xdp(ctx: XdpContext) -> u32 {
    uplink::xdp::receive(ctx, uplink::xdp::Back::Transmitted)
}

/// The same for a veth.
#[xdp(frags)]
pub fn uplink_xdp_veth(ctx: XdpContext) -> u32 {
    uplink::xdp::receive(ctx, uplink::xdp::Back::Redirected)
}

#[panic_handler]
fn panic(_info: &core::panic::PanicInfo<'_>) -> ! {
    // Never reached: the verifier rejects programs that could get here and spin.
    loop {}
}

/// Lets the programs call helpers the kernel reserves for GPL-compatible ones.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
