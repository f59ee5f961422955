//! ICMP errors: what routers on the way, or a packet's receiver, say of it, with its beginning quoted
//! (RFC 792).
//!
//! Watches and changes nothing but the packet it is given. The quoted packet is one that was
//! translated here, as it looked afterwards; its sender knows it as it was before.

mod valid;

use aya_ebpf::bindings::{__sk_buff, BPF_F_PSEUDO_HDR};
use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::{Flow, FlowKey, THROUGH};

use super::keep_sum;
use crate::alias;
use crate::argument::checked;
use crate::ip::{self, IP_CHECKSUM, IP_SOURCE, IPPROTO_TCP, IPPROTO_UDP, OFFSET, difference};
use crate::ip6;
use crate::ip6::words;
use crate::packet::{ICMP_ERROR, Packet, is_elsewhere};

// Offsets count from the IP header.
/// The ICMP header: type, code, checksum and four bytes that depend on the type.
const ICMP: usize = 20;
const CHECKSUM: usize = ICMP + 2;
const UNREACHABLE: u8 = 3;
const TIME_EXCEEDED: u8 = 11;
const BAD_PARAMETER: u8 = 12;
/// The quoted packet: its IPv4 header and eight bytes more, which begin with the ports.
const QUOTED: usize = ICMP + 8;
const QUOTED_CHECKSUM: usize = QUOTED + 10;
const QUOTED_SOURCE: usize = QUOTED + 12;

/// The same of IPv6; the header has no checksum, and eight bytes more are quoted there too.
const ICMP_6: usize = ip6::HEADER;
const UNREACHABLE_6: u8 = 1;
const BAD_PARAMETER_6: u8 = 4;
const QUOTED_6: usize = ICMP_6 + 8;
/// Bytes of the hop-by-hop header that a quoted BIG TCP packet may have, and of a fragment header.
const EXTENSION: usize = 8;

/// An error and the packet it is about.
#[repr(C)]
pub(crate) struct Quoted {
    /// What an answer to the quoted packet would look like: by that its connection is known.
    pub(crate) answer: FlowKey,
    /// The offset of the quoted ports.
    ports: usize,
}

impl Quoted {
    /// `None`: something else.
    #[inline(always)]
    pub(crate) fn read(ctx: &TcContext, packet: &Packet) -> Option<Self> {
        if !packet.is(ICMP_ERROR)
            || is_elsewhere(ctx)
            || valid::icmp_is_valid(ctx.skb.skb, packet) == 0
        {
            return None;
        }
        if packet.is_ipv6() {
            return Self::read6(ctx, packet);
        }
        let is_quoting = matches!(packet.control, UNREACHABLE | TIME_EXCEEDED | BAD_PARAMETER);
        if packet.transport() != packet.ip() + ICMP || !is_quoting {
            return None;
        }
        let (quoted, ports) = ip::header(ctx, packet.ip() + QUOTED)?;
        let is_known = quoted.protocol == IPPROTO_TCP || quoted.protocol == IPPROTO_UDP;
        if !is_known || quoted.fragment & OFFSET != 0 {
            return None;
        }
        let [source_port, destination_port]: [u16; 2] = ctx.load(ports).ok()?;
        Some(Self {
            answer: FlowKey {
                source: quoted.destination,
                destination: quoted.source,
                source_port: destination_port,
                destination_port: source_port,
                protocol: u32::from(quoted.protocol),
            },
            ports,
        })
    }

    /// The same of IPv6 (RFC 4443).
    #[inline(always)]
    fn read6(ctx: &TcContext, packet: &Packet) -> Option<Self> {
        let is_quoting = (UNREACHABLE_6..=BAD_PARAMETER_6).contains(&packet.control);
        if packet.transport() != packet.ip() + ICMP_6 || !is_quoting {
            return None;
        }
        let mut protocol: u8 = ctx.load(packet.ip() + QUOTED_6 + ip6::NEXT).ok()?;
        let mut ports = packet.ip() + QUOTED_6 + ip6::HEADER;
        if protocol == ip6::HOP_BY_HOP || protocol == ip6::FRAGMENT {
            let [next, 0, high, low]: [u8; 4] = ctx.load(ports).ok()? else {
                return None;
            };
            if protocol == ip6::FRAGMENT && u16::from_ne_bytes([high, low]) & ip6::OFFSET != 0 {
                return None;
            }
            (protocol, ports) = (next, ports + EXTENSION);
        }
        if protocol != IPPROTO_TCP && protocol != IPPROTO_UDP {
            return None;
        }
        let destination = ip6::address(ctx, packet.ip() + QUOTED_6 + ip6::DESTINATION)?;
        let source = ip6::address(ctx, packet.ip() + QUOTED_6 + ip6::SOURCE)?;
        let [source_port, destination_port]: [u16; 2] = ctx.load(ports).ok()?;
        Some(Self {
            answer: FlowKey {
                source: alias::of_client(&destination)?,
                destination: alias::of_client(&source)?,
                source_port: destination_port,
                destination_port: source_port,
                protocol: u32::from(protocol),
            },
            ports,
        })
    }

    /// The error's checksum is of its addresses and of all that it quotes.
    #[inline(always)]
    fn translate6(&self, ctx: &TcContext, packet: &Packet, flow: &Flow) -> Result<(), i64> {
        let name = words(alias::address(flow.source).ok_or(0)?);
        let client = words(alias::address(flow.destination).ok_or(0)?);
        let checksum = packet.ip() + ICMP_6 + 2;
        let [source, receiver] = [
            packet.ip() + ip6::SOURCE,
            packet.ip() + QUOTED_6 + ip6::DESTINATION,
        ];
        // Who was to get the packet says so himself.
        let is_receivers = ctx.load::<[u32; 4]>(source)? == ctx.load::<[u32; 4]>(receiver)?;
        let mut ends = replace(ctx, packet.ip() + ip6::DESTINATION, &client)?;
        if is_receivers || flow.flags & THROUGH != 0 {
            ends = difference([(!0, ends), (!0, replace(ctx, source, &name)?)]);
        }
        ctx.l4_csum_replace(checksum, 0, u64::from(ends), u64::from(BPF_F_PSEUDO_HDR))?;
        keep_sum(ctx, ends);
        let answer = &self.answer;
        let inner = difference([
            // All ones are nothing to begin with.
            (
                u32::MAX,
                replace(ctx, packet.ip() + QUOTED_6 + ip6::SOURCE, &client)?,
            ),
            (u32::MAX, replace(ctx, receiver, &name)?),
            (
                u32::from(answer.destination_port),
                u32::from(flow.destination_port),
            ),
            (u32::from(answer.source_port), u32::from(flow.source_port)),
        ]);
        ctx.l4_csum_replace(checksum, 0, u64::from(inner), 0)?;
        let ports = [flow.destination_port, flow.source_port];
        ctx.store(self.ports, &ports, 0)
    }

    /// Makes the error one about the packet as its sender knows it, and addresses it to that one. An error that
    /// leaves the node gets its flow's source, because a VPN or a closed link would drop the router's.
    #[inline(always)]
    pub(crate) fn translate(
        &self,
        ctx: &TcContext,
        packet: &Packet,
        flow: &Flow,
    ) -> Result<(), i64> {
        match translate_error(ctx.skb.skb, self, packet, flow) {
            0 => Err(0),
            _ => Ok(()),
        }
    }

    #[inline(always)]
    fn rewrite(&self, ctx: &TcContext, packet: &Packet, flow: &Flow) -> Result<(), i64> {
        if packet.is_ipv6() {
            return self.translate6(ctx, packet, flow);
        }
        let answer = &self.answer;
        // Who was to get the packet says so himself: by the name that the sender has for him.
        let source = if packet.key.source == answer.source || flow.flags & THROUGH != 0 {
            flow.source
        } else {
            packet.key.source
        };
        let ends = difference([
            (packet.key.source, source),
            (packet.key.destination, flow.destination),
        ]);
        ctx.l3_csum_replace(packet.ip() + IP_CHECKSUM, 0, u64::from(ends), 0)?;
        ctx.store(packet.ip() + IP_SOURCE, &[source, flow.destination], 0)?;
        // A header and its checksum add up to the same before and after, so the error's own
        // checksum, which is of all that is quoted, changes by the ports alone.
        let quoted = difference([
            (answer.destination, flow.destination),
            (answer.source, flow.source),
        ]);
        ctx.l3_csum_replace(packet.ip() + QUOTED_CHECKSUM, 0, u64::from(quoted), 0)?;
        let ports = difference([
            (
                u32::from(answer.destination_port),
                u32::from(flow.destination_port),
            ),
            (u32::from(answer.source_port), u32::from(flow.source_port)),
        ]);
        ctx.l4_csum_replace(packet.ip() + CHECKSUM, 0, u64::from(ports), 0)?;
        ctx.store(
            packet.ip() + QUOTED_SOURCE,
            &[flow.destination, flow.source],
            0,
        )?;
        ctx.store(self.ports, &[flow.destination_port, flow.source_port], 0)
    }
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn translate_error(
    skb: *mut __sk_buff,
    quoted: &Quoted,
    packet: &Packet,
    flow: &Flow,
) -> u32 {
    let (Some(quoted), Some(packet), Some(flow)) =
        (checked(quoted), checked(packet), checked(flow))
    else {
        return 0;
    };
    quoted
        .rewrite(&TcContext::new(skb), packet, flow)
        .is_ok()
        .into()
}

/// Puts another address in the place of the one at `at`, and answers by what that changes sums.
#[inline(always)]
fn replace(ctx: &TcContext, at: usize, after: &[u32; 4]) -> Result<u32, i64> {
    let [a, b, c, d]: [u32; 4] = ctx.load(at)?;
    let [e, f, g, h] = *after;
    ctx.store(at, after, 0)?;
    Ok(difference([(a, e), (b, f), (c, g), (d, h)]))
}
