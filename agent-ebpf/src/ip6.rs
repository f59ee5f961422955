//! IPv6 packets as programs on interfaces see them (RFC 8200).
//!
//! Watches and changes nothing.

use aya_ebpf::programs::TcContext;
use pintle_ebpf_abi::Address6;

pub(crate) const ETH_P_IPV6: u32 = 0x86dd_u16.to_be() as u32;
pub(crate) const IPPROTO_ICMPV6: u8 = 58;
/// Bytes of the header.
pub(crate) const HEADER: usize = 40;
/// Offsets in it.
pub(crate) const NEXT: usize = 6;
pub(crate) const HOPS: usize = 7;
pub(crate) const SOURCE: usize = 8;
pub(crate) const DESTINATION: usize = 24;

/// Headers that may stand between it and what the packet carries.
pub(crate) const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
pub(crate) const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const OPTIONS: u8 = 60;
/// Most of them that are passed over; senders use one or two.
const HEADERS: u32 = 5;
/// Bits of a fragment's place in the datagram, in units of eight bytes, and the one that says that it is
/// not the last.
pub(crate) const OFFSET: u16 = 0xfff8_u16.to_be();
const MORE: u16 = 1_u16.to_be();

/// The fixed header.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Header {
    version: u8,
    flow: [u8; 3],
    pub(crate) length: u16,
    pub(crate) next: u8,
    pub(crate) hop_limit: u8,
    pub(crate) source: Address6,
    pub(crate) destination: Address6,
}

/// The header at `at`. `None`: it is truncated, or of another version.
#[inline(always)]
pub(crate) fn header(ctx: &TcContext, at: usize) -> Option<Header> {
    let header: Header = ctx.load(at).ok()?;
    (header.version >> 4 == 6).then_some(header)
}

/// What a packet carries.
#[derive(Clone, Copy)]
pub(crate) struct Payload {
    pub(crate) protocol: u8,
    /// Where it begins.
    pub(crate) start: usize,
    /// A fragment other than the first: its ports were in that one.
    pub(crate) is_rest: bool,
    /// The first of several fragments.
    pub(crate) has_more: bool,
    /// What the fragments of one datagram have in common.
    pub(crate) id: u32,
}

/// Skips the extension headers of the packet at `at`, starting with `next`. `None`: they are truncated or too many.
#[inline(always)]
pub(crate) fn payload(ctx: &TcContext, at: usize, next: u8) -> Option<Payload> {
    let mut payload = Payload {
        protocol: next,
        start: at + HEADER,
        is_rest: false,
        has_more: false,
        id: 0,
    };
    for _ in 0..HEADERS {
        let unit = match payload.protocol {
            HOP_BY_HOP | ROUTING | OPTIONS => 8,
            AUTHENTICATION => 4,
            FRAGMENT => 0,
            _ => return Some(payload),
        };
        let [next, length]: [u8; 2] = ctx.load(payload.start).ok()?;
        if unit == 0 {
            let place: u16 = ctx.load(payload.start + 2).ok()?;
            payload.id = ctx.load(payload.start + 4).ok()?;
            payload.is_rest = place & OFFSET != 0;
            payload.has_more = place & MORE != 0;
        }
        payload.protocol = next;
        payload.start += 8 + usize::from(length) * unit;
        if payload.is_rest {
            return Some(payload);
        }
    }
    None
}

/// One of the addresses of the packet with its header at `at`.
#[inline(always)]
pub(crate) fn address(ctx: &TcContext, at: usize) -> Option<Address6> {
    let [a, b, c, d]: [u32; 4] = ctx.load(at).ok()?;
    Some(Address6 { a, b, c, d })
}

/// Whether an address means something on one link alone, or nobody: fe80::/10, ff02::/16 and `::`.
#[inline(always)]
pub(crate) fn is_of_link(address: &Address6) -> bool {
    let [first, second, ..] = address.a.to_ne_bytes();
    (first == 0xfe && second & 0xc0 == 0x80)
        || (first == 0xff && second & 0x0f == 2)
        || (address.a | address.b | address.c | address.d) == 0
}

/// Whether an address is `::1`.
#[inline(always)]
pub(crate) fn is_loopback(address: &Address6) -> bool {
    address.a | address.b | address.c | (address.d ^ 1_u32.to_be()) == 0
}

#[inline(always)]
pub(crate) fn words(address: Address6) -> [u32; 4] {
    let Address6 { a, b, c, d } = address;
    [a, b, c, d]
}
