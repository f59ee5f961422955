//! Keeps pod and Service traffic between nodes inside WireGuard.
//!
//! Routes send packets for other nodes' pods to the device. Those for a node's own address are routed as ever, because
//! WireGuard and the control plane depend on that route, and the kernel ends a masqueraded connection whose interface
//! changes. So they are redirected here, as they leave a guarded link:
//!
//! | packet | result |
//! |---|---|
//! | to a pod | dropped |
//! | from a pod or pod gateway to a node | redirected |
//! | forwarded with SNAT to a node, and its replies ([`TUNNELLED`]) | redirected |
//! | an ICMP error to a node, which may quote such a packet | redirected |
//! | forwarded for DSR | encapsulated, since WireGuard selects and checks peers by address |
//!
//! The `extern` functions are global, so that the verifier checks each of them once.

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
    BPF_F_ADJ_ROOM_FIXED_GSO, TC_ACT_SHOT, TC_ACT_UNSPEC,
};
use aya_ebpf::helpers::generated::bpf_redirect;
use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::{Key, LpmTrie};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::link::{WIREGUARD, WIREGUARD_PORT};
use pintle_ebpf_abi::{FlowKey, Reason, UNTOUCHED};

use crate::conntrack::{self, OF_OTHERS};
use crate::drops::{shot, shot_unseen};
use crate::ip::{IPPROTO_UDP, fold, opens};
use crate::ip6::words;
use crate::nat::icmp::Quoted;
use crate::packet::{
    FROM_POD, HAS_ADDRESSES, ICMP_ERROR, Packet, TO_POD, is_elsewhere, is_forwarded,
};
use crate::{alias, link, maps};

const IPPROTO_IPIP: u8 = 4;
const IPPROTO_IPV6: u8 = 41;
const IPV4_HEADER: i32 = 20;
const IPV6_HEADER: i32 = 40;
const TTL: u8 = 64;

/// The reply direction of connections that arrived by WireGuard with node addresses at both ends: those that got
/// their SNAT before it was on. Later ones have a pod address and need no state. A trie costs no memory while empty.
#[map]
static TUNNELLED: LpmTrie<FlowKey, u32> = LpmTrie::pinned(16_384, 0);

#[inline(always)]
fn exact(key: FlowKey) -> Key<FlowKey> {
    Key::new(8 * size_of::<FlowKey>() as u32, key)
}

#[inline(always)]
fn refuse(ctx: &TcContext, packet: &Packet) -> i32 {
    shot(Reason::Unencrypted, &packet.key, 0, link::index(ctx))
}

#[inline(always)]
fn is_syn(packet: &Packet) -> bool {
    packet.is_tcp() && opens(packet.control)
}

/// The verdict on a packet that leaves by a guarded link or the device.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn wireguard_egress(skb: *mut __sk_buff, packet: *const Packet) -> i32 {
    // SAFETY: the only caller passes a `&Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return TC_ACT_SHOT;
    };
    let ctx = &TcContext::new(skb);
    let backend = if !packet.is(FROM_POD | TO_POD) && is_forwarded(ctx) {
        dsr_backend(skb, packet)
    } else {
        0
    };
    if packet.link & WIREGUARD != 0 {
        if backend != 0 && encapsulate(ctx, backend).is_none() {
            return shot_unseen(Reason::Unwritable);
        }
        return TC_ACT_UNSPEC;
    }
    if packet.is(TO_POD) {
        return refuse(ctx, packet);
    }
    if backend == 0 && !needs_tunnel(ctx, packet) {
        return TC_ACT_UNSPEC;
    }
    match link::wireguard_device() {
        // SAFETY: the helper has no preconditions; the kernel drops the packet if the interface is gone.
        Some(device) => unsafe { bpf_redirect(device, 0) as i32 },
        None => refuse(ctx, packet),
    }
}

#[inline(always)]
fn needs_tunnel(ctx: &TcContext, packet: &Packet) -> bool {
    if !maps::is_peer(packet.key.destination) {
        return false;
    }
    if packet.is(FROM_POD) {
        return true;
    }
    if maps::node(packet.key.destination) != Some(packet.key.source) {
        return false;
    }
    if packet.is(ICMP_ERROR) || is_forwarded(ctx) {
        return true;
    }
    let key = exact(packet.key);
    if is_syn(packet) {
        // The host reuses the port, perhaps for its session.
        _ = TUNNELLED.remove(&key);
    }
    TUNNELLED.get(&key).is_some()
}

/// The backend to which this node forwards the packet untranslated, or 0.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn dsr_backend(skb: *mut __sk_buff, packet: *const Packet) -> u32 {
    // SAFETY: as above.
    let Some(packet) = (unsafe { packet.as_ref() }) else {
        return 0;
    };
    let ctx = &TcContext::new(skb);
    let flow = if let Some(key) = conntrack::key(ctx, packet) {
        conntrack::peek(&key, OF_OTHERS)
    } else if let Some(quoted) = Quoted::read(ctx, packet) {
        conntrack::peek(&quoted.answer, OF_OTHERS)
    } else {
        None
    };
    match flow {
        Some(flow) if flow.flags & UNTOUCHED != 0 => flow.destination,
        _ => 0,
    }
}

#[inline(always)]
fn resize(ctx: &TcContext, bytes: i32, flags: u32) -> Option<()> {
    let flags = u64::from(flags | BPF_F_ADJ_ROOM_FIXED_GSO);
    ctx.adjust_room(bytes, BPF_ADJ_ROOM_MAC, flags).ok()
}

/// Adds an IP header from this node to the backend (RFC 2003, RFC 2473).
#[inline(always)]
fn encapsulate(ctx: &TcContext, backend: u32) -> Option<()> {
    let node = maps::node(backend)?;
    if alias::is_of_ipv6(backend) {
        let [high, low] = (ctx.len() as u16).to_be_bytes();
        resize(ctx, IPV6_HEADER, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6)?;
        let start = [0x60, 0, 0, 0, high, low, IPPROTO_IPV6, TTL];
        ctx.store(0, &start, 0).ok()?;
        ctx.store(8, &words(alias::address(node)?), 0).ok()?;
        return ctx.store(24, &words(alias::address(backend)?), 0).ok();
    }
    resize(ctx, IPV4_HEADER, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4)?;
    let [high, low] = (ctx.len() as u16).to_be_bytes();
    let first = u32::from_ne_bytes([0x45, 0, high, low]);
    let third = |[a, b]: [u8; 2]| u32::from_ne_bytes([TTL, IPPROTO_IPIP, a, b]);
    let sum = u64::from(first) + u64::from(third([0; 2])) + u64::from(node) + u64::from(backend);
    let header = [first, 0, third((!fold(sum)).to_ne_bytes()), node, backend];
    ctx.store(0, &header, 0).ok()
}

/// `TC_ACT_SHOT` if a packet from a guarded link or the device must be dropped. Decapsulates one for DSR.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn wireguard_ingress(skb: *mut __sk_buff, packet: *mut Packet) -> i32 {
    // SAFETY: the only caller passes a `&mut Packet`. The verifier assumes that it may be null.
    let Some(packet) = (unsafe { packet.as_mut() }) else {
        return TC_ACT_SHOT;
    };
    let ctx = &TcContext::new(skb);
    let is_decrypted = packet.link & WIREGUARD != 0;
    if !is_decrypted {
        if is_elsewhere(ctx) {
            return TC_ACT_UNSPEC;
        }
        if packet.is(FROM_POD) || !packet.is(HAS_ADDRESSES) && link::may_hide_ip(ctx, packet) {
            return refuse(ctx, packet);
        }
    }
    if packet.is(FROM_POD) || !maps::is_peer(packet.key.source) {
        return TC_ACT_UNSPEC;
    }
    let (protocol, header) = if packet.is_ipv6() {
        (IPPROTO_IPV6, IPV6_HEADER)
    } else {
        (IPPROTO_IPIP, IPV4_HEADER)
    };
    if is_decrypted && packet.protocol() == protocol {
        if resize(ctx, -header, 0).is_none() {
            return shot_unseen(Reason::Unwritable);
        }
        packet.parse_on(ctx, packet.link);
        // WireGuard has not checked the inner source, so it must be an external client's.
        if !packet.is(HAS_ADDRESSES)
            || packet.is(FROM_POD | TO_POD)
            || maps::is_peer(packet.key.source)
        {
            return shot(Reason::ForeignSource, &packet.key, 0, link::index(ctx));
        }
    } else if !packet.is(TO_POD) {
        track(packet, is_decrypted);
    } else if !is_decrypted {
        return refuse(ctx, packet);
    }
    TC_ACT_UNSPEC
}

/// Makes the replies of a connection between two nodes follow its requests.
#[inline(always)]
fn track(packet: &Packet, is_decrypted: bool) {
    let port = packet.key.destination_port;
    // WireGuard's own packets, and their fragments, must never be redirected into it.
    if port == 0 || packet.protocol() == IPPROTO_UDP && port == WIREGUARD_PORT.to_be() {
        return;
    }
    let reply = exact(FlowKey {
        source: packet.key.destination,
        destination: packet.key.source,
        source_port: port,
        destination_port: packet.key.source_port,
        protocol: packet.key.protocol,
    });
    if is_decrypted && TUNNELLED.get(&reply).is_none() {
        _ = TUNNELLED.insert(&reply, 0, 0);
    } else if !is_decrypted && is_syn(packet) {
        _ = TUNNELLED.remove(&reply);
    }
}
