//! UDP flows that the host's stack opened from the port of a frontend, for a socket or for a masqueraded pod.
//!
//! As in netfilter, a tuple belongs to its first sender until the flow times out. So the replies go to the stack, while
//! other clients of that port reach the frontend. TCP needs no entry, since only a SYN opens a connection.

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, LruHashMap};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::FlowKey;
use pintle_ebpf_abi::conntrack::HOST_TIMEOUTS;
use pintle_ebpf_abi::host_flows::{HostFlow, HostFlowKey, WORDS};

use crate::argument::checked;
use crate::ip6;
use crate::maps::conntrack_setting;
use crate::packet::{Packet, TO_CLUSTER_IP};
use crate::table::seconds;

/// An answered flow that is older than so many seconds gets the timeout of a stream.
const STREAM_AGE: u32 = 2;

#[map]
static HOST_FLOWS: LruHashMap<HostFlowKey, HostFlow> = LruHashMap::pinned(4_096, 0);

#[map]
static WATCHED_PORTS: Array<u64> = Array::pinned(WORDS, 0);

/// Whether a UDP frontend, or one at other nodes' addresses, has this port or is about to get it.
#[inline(always)]
pub(crate) fn is_watched(port: u16) -> bool {
    let port = u32::from(u16::from_be(port));
    WATCHED_PORTS
        .get(port / 64)
        .is_some_and(|word| word >> (port % 64) & 1 != 0)
}

/// Tracks a datagram that the host transmits from its own address and a watched port.
#[inline(always)]
pub(crate) fn track(ctx: &TcContext, packet: &Packet) {
    note_host_flow(ctx.skb.skb, packet, ports(&packet.key), 0);
}

/// Whether a packet for a frontend is a reply of such a flow. Only `key` has the ports of a later fragment.
#[inline(always)]
pub(crate) fn is_reply(ctx: &TcContext, packet: &Packet, key: &FlowKey) -> bool {
    !packet.is_tcp() && note_host_flow(ctx.skb.skb, packet, ports(key), 1) != 0
}

#[inline(always)]
fn ports(key: &FlowKey) -> u32 {
    u32::from(key.source_port) | u32::from(key.destination_port) << 16
}

/// Returns 1 if the flow exists, and extends it. A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn note_host_flow(
    skb: *mut __sk_buff,
    packet: &Packet,
    ports: u32,
    is_reply: u32,
) -> u32 {
    const MAPPED: u32 = 0xffff_u32.to_be();
    let Some(packet) = checked(packet).filter(|it| !it.is(TO_CLUSTER_IP)) else {
        return 0;
    };
    let mut key = [
        0,
        0,
        MAPPED,
        packet.key.source,
        0,
        0,
        MAPPED,
        packet.key.destination,
        ports,
    ];
    if packet.is_ipv6() {
        let at = (packet.ip() + ip6::SOURCE) as u32;
        // SAFETY: the key starts with the 32 bytes of two addresses.
        unsafe { bpf_skb_load_bytes(skb.cast(), at, key.as_mut_ptr().cast(), 32) };
    }
    if is_reply != 0 {
        key[8] = ports.rotate_left(16);
        for word in 0..4 {
            key.swap(word, word + 4);
        }
    }
    extend(&key, is_reply)
}

/// The same for a flow between two sockets of the host, which is known by the port of a frontend and the other port.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn note_local_flow(port: u32, other_port: u32, is_reply: u32) -> u32 {
    let mut key: HostFlowKey = [0; 9];
    key[8] = port | other_port << 16;
    extend(&key, is_reply)
}

#[inline(always)]
fn extend(key: &HostFlowKey, is_reply: u32) -> u32 {
    let now = seconds();
    // SAFETY: an LRU element may be reused meanwhile, which at worst extends another flow.
    let flow = HOST_FLOWS.get_ptr_mut(key).map(|it| unsafe { &mut *it });
    if let Some(flow) = flow.filter(|it| it.expires >= now) {
        let is_stream = flow.is_answered != 0 && now.wrapping_sub(flow.opened) >= STREAM_AGE;
        flow.expires = now + conntrack_setting(HOST_TIMEOUTS + u32::from(is_stream));
        flow.is_answered |= is_reply;
        return 1;
    }
    if is_reply == 0 {
        let flow = HostFlow {
            expires: now + conntrack_setting(HOST_TIMEOUTS),
            opened: now,
            is_answered: 0,
        };
        _ = HOST_FLOWS.insert(key, flow, 0);
    }
    0
}
