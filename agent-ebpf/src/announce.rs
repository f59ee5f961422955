//! Answers ARP and NDP for the LoadBalancer and API addresses that this node holds, and takes the holder's part in
//! their election. Neither needs the agent: a node keeps an address until another node revokes its lease.

use aya_ebpf::bindings::{__sk_buff, BPF_F_NO_PREALLOC, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::{bpf_ktime_get_ns, bpf_redirect, bpf_skb_change_tail};
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, RingBuf};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::announce::{
    Address, BALLOT_BYTES, ETHER_TYPE, Lease, MAX_ANNOUNCED, Message, NOTICE, QUERY, REPLY,
    REPLY_WINDOW, REVOKE, Voter,
};

use crate::ip::{ETH_P_IP, ether_type};
use crate::ip6::{ETH_P_IPV6, IPPROTO_ICMPV6};
use crate::link;
use crate::packet::{ICMP, Packet, is_elsewhere};

#[map]
static ANNOUNCED: HashMap<Address, Lease> = HashMap::pinned(MAX_ANNOUNCED, BPF_F_NO_PREALLOC);

#[map]
static VOTER: Array<Voter> = Array::pinned(1, 0);

#[map]
static BALLOTS: RingBuf = RingBuf::pinned(BALLOT_BYTES, 0);

const ETH_P_ARP: u32 = 0x0806_u16.to_be() as u32;
const ETH_P_ELECTION: u32 = ETHER_TYPE.to_be() as u32;
const BPF_RB_AVAIL_DATA: u64 = 0;
const MAC_MASK: u64 = (1 << 48) - 1;

// Offsets in a frame.
const SOURCE_MAC: usize = 6;
const PAYLOAD: usize = 14;
const ARP_SENDER_MAC: usize = PAYLOAD + 8;
const ARP_SENDER: usize = PAYLOAD + 14;
const ARP_TARGET: usize = PAYLOAD + 24;
const DESTINATION_4: usize = PAYLOAD + 16;
const NEXT_HEADER: usize = PAYLOAD + 6;
const SOURCE_6: usize = PAYLOAD + 8;
const DESTINATION_6: usize = PAYLOAD + 24;
const ICMP_TYPE: usize = PAYLOAD + 40;
const NDP_TARGET: usize = ICMP_TYPE + 8;

/// Ethernet, IPv4, their address lengths, and the operation.
const ARP_REQUEST: u64 = u64::from_le_bytes([0, 1, 8, 0, 6, 4, 0, 1]);
const ARP_REPLY: u64 = u64::from_le_bytes([0, 1, 8, 0, 6, 4, 0, 2]);

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u64 = 136;
const ADVERTISEMENT_BYTES: u8 = 32;
const SOLICITED: u64 = 0x40;
const OVERRIDE: u64 = 0x20;
/// Type and length of the target link-layer address option.
const TARGET_MAC: u64 = 0x0102;
/// Proves that a packet has crossed no router.
const HOP_LIMIT: u8 = 255;
/// ff02::1 and its MAC address.
const ALL_NODES: Address = [0x02ff, 1 << 56];
const ALL_NODES_MAC: u64 = u64::from_le_bytes([0x33, 0x33, 0, 0, 0, 1, 0, 0]);

/// A cheap test that spares IP traffic the call of [`announce_ingress`].
#[inline(always)]
pub(crate) fn may_concern(packet: &Packet) -> bool {
    (!packet.is_ip() || packet.is(ICMP)) && packet.has_ethernet()
}

/// Returns `TC_ACT_UNSPEC` for a frame that is not about an announced address. A global function, like the next ones.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announce_ingress(skb: *mut __sk_buff) -> i32 {
    let ctx = &TcContext::new(skb);
    if is_elsewhere(ctx) {
        return TC_ACT_UNSPEC;
    }
    let verdict = match ether_type(ctx) {
        ETH_P_ARP => arp(ctx),
        ETH_P_IPV6 => ndp(ctx),
        ETH_P_ELECTION => election(ctx),
        _ => None,
    };
    verdict.unwrap_or(TC_ACT_UNSPEC)
}

/// Redirects a TCP segment of an untracked connection to the previous holder of its destination, so that a handover
/// resets no connection. Returns `TC_ACT_UNSPEC` if there is none.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn announce_drain(skb: *mut __sk_buff) -> i32 {
    drain(&TcContext::new(skb)).unwrap_or(TC_ACT_UNSPEC)
}

/// Sets the tag. Returns 1 if the message already had it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn announce_sign(message: *mut Message) -> u32 {
    // SAFETY: callers pass a `&mut Message`. The verifier assumes that it may be null.
    let Some(message) = (unsafe { message.as_mut() }) else {
        return 0;
    };
    let Some(voter) = VOTER.get(0).filter(|it| it.heartbeat != 0) else {
        return 0;
    };
    let tag = voter.tag(message);
    u32::from(core::mem::replace(&mut message.tag, tag) == tag)
}

#[inline(always)]
fn drain(ctx: &TcContext) -> Option<i32> {
    let address = if ether_type(ctx) == ETH_P_IP {
        mapped(ctx.load(DESTINATION_4).ok()?)
    } else {
        ctx.load(DESTINATION_6).ok()?
    };
    let lease = lease(ctx, &address)?;
    // A predecessor without its data path routes the segment back here.
    if now() >= lease.drain_until || mac(ctx, SOURCE_MAC)? == lease.predecessor {
        return None;
    }
    send(ctx, lease.predecessor, lease)
}

#[inline(always)]
fn arp(ctx: &TcContext) -> Option<i32> {
    let target: u32 = ctx.load(ARP_TARGET).ok()?;
    let lease = lease(ctx, &mapped(target))?;
    let sender: u32 = ctx.load(ARP_SENDER).ok()?;
    // A gratuitous ARP asks for the sender's own address.
    if ctx.load::<u64>(PAYLOAD).ok()? != ARP_REQUEST || sender == target {
        return None;
    }
    let client = mac(ctx, ARP_SENDER_MAC)?;
    let target = u64::from(target);
    let reply = [
        ARP_REPLY,
        lease.mac | target << 48,
        target >> 16 | client << 16,
    ];
    ctx.store(PAYLOAD, &reply, 0).ok()?;
    ctx.store(ARP_TARGET, &sender, 0).ok()?;
    send(ctx, client, lease)
}

/// RFC 4861, section 7.2.4.
#[inline(always)]
fn ndp(ctx: &TcContext) -> Option<i32> {
    if ctx.load::<u16>(NEXT_HEADER).ok()? != u16::from_le_bytes([IPPROTO_ICMPV6, HOP_LIMIT])
        || ctx.load::<u16>(ICMP_TYPE).ok()? != u16::from(SOLICITATION)
    {
        return None;
    }
    let target: Address = ctx.load(NDP_TARGET).ok()?;
    let lease = lease(ctx, &target).filter(|_| target[0] != 0)?;
    let source: Address = ctx.load(SOURCE_6).ok()?;
    // Duplicate address detection has no source address.
    let ([to_0, to_1], client, flags) = if source[0] | source[1] == 0 {
        (ALL_NODES, ALL_NODES_MAC, OVERRIDE)
    } else {
        (source, mac(ctx, SOURCE_MAC)?, SOLICITED | OVERRIDE)
    };
    let header = u64::from_le_bytes([
        0x60,
        0,
        0,
        0,
        0,
        ADVERTISEMENT_BYTES,
        IPPROTO_ICMPV6,
        HOP_LIMIT,
    ]);
    let (icmp, option) = (ADVERTISEMENT | flags << 32, TARGET_MAC | lease.mac << 16);
    let [target_0, target_1] = target;
    let halves = |word: u64| (word >> 32) + (word & 0xffff_ffff);
    let mut sum = u64::from(ADVERTISEMENT_BYTES + IPPROTO_ICMPV6) << 8;
    sum += 2 * (halves(target_0) + halves(target_1))
        + halves(to_0)
        + halves(to_1)
        + halves(icmp)
        + halves(option);
    for _ in 0..3 {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    let icmp = icmp | (!sum & 0xffff) << 16;
    let reply = [
        header, target_0, target_1, to_0, to_1, icmp, target_0, target_1, option,
    ];
    // SAFETY: the context is valid, and no pointer into the packet is live.
    if unsafe { bpf_skb_change_tail(ctx.skb.skb, (PAYLOAD + size_of_val(&reply)) as u32, 0) } != 0 {
        return None;
    }
    ctx.store(PAYLOAD, &reply, 0).ok()?;
    send(ctx, client, lease)
}

/// A frame with a wrong tag passes: it may be another cluster's.
#[inline(always)]
fn election(ctx: &TcContext) -> Option<i32> {
    let mut message: Message = ctx.load(PAYLOAD).ok()?;
    if announce_sign(&raw mut message) == 0 {
        return None;
    }
    let voter = VOTER.get(0)?;
    let address = message.address();
    let is_for_agent = match message.kind {
        REPLY => voter.round.wrapping_sub(message.round) <= REPLY_WINDOW,
        // Replayed notices must not displace replies.
        NOTICE => BALLOTS.query(BPF_RB_AVAIL_DATA) < u64::from(BALLOT_BYTES / 4),
        _ => false,
    };
    if is_for_agent {
        message.tag = link::index(ctx).into();
        _ = BALLOTS.output::<Message>(&message, 0);
    } else if let Some(lease) = lease(ctx, &address) {
        if message.kind == QUERY {
            let querier = message.sender;
            lease.reply(&mut message, now().saturating_sub(voter.heartbeat));
            announce_sign(&raw mut message);
            ctx.store(PAYLOAD, &message, 0).ok()?;
            return send(ctx, querier, lease);
        }
        if message.kind == REVOKE && message.tenure == lease.tenure {
            _ = ANNOUNCED.remove(address);
        }
    }
    Some(TC_ACT_SHOT)
}

/// The lease of an address on the interface of this frame.
#[inline(always)]
fn lease(ctx: &TcContext, address: &Address) -> Option<&'static Lease> {
    // SAFETY: the map is not preallocated, so a deleted value stays readable until the program ends.
    let lease = unsafe { ANNOUNCED.get(address) }?;
    (lease.ifindex == u64::from(link::index(ctx))).then_some(lease)
}

/// Sends the frame out of the interface that received it.
#[inline(always)]
fn send(ctx: &TcContext, to: u64, lease: &Lease) -> Option<i32> {
    let header = [
        to as u32,
        (to >> 32 | lease.mac << 16) as u32,
        (lease.mac >> 16) as u32,
    ];
    ctx.store(0, &header, 0).ok()?;
    // SAFETY: the helper takes only numbers.
    Some(unsafe { bpf_redirect(link::index(ctx), 0) } as i32)
}

#[inline(always)]
fn mac(ctx: &TcContext, offset: usize) -> Option<u64> {
    Some(ctx.load::<u64>(offset).ok()? & MAC_MASK)
}

#[inline(always)]
fn mapped(address: u32) -> Address {
    [0, 0xffff_0000 | u64::from(address) << 32]
}

#[inline(always)]
fn now() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_ns() }
}
