//! IPv4 packets as programs on interfaces see them.
//!
//! Watches and changes nothing.

use aya_ebpf::programs::TcContext;
pub(crate) use pintle_ebpf_abi::conntrack::{ACK, FIN, RST, SYN};

pub(crate) const ETH_P_IP: u32 = 0x0800_u16.to_be() as u32;
pub(crate) const IPPROTO_ICMP: u8 = 1;
pub(crate) const IPPROTO_TCP: u8 = 6;
pub(crate) const IPPROTO_UDP: u8 = 17;
pub(crate) const IPPROTO_SCTP: u8 = 132;
/// Version 4 and a header of 20 bytes, without options.
pub(crate) const PLAIN: u8 = 0x45;
/// Its offset in the Ethernet header.
pub(crate) const ETHER_TYPE: usize = 12;
/// Offset of the time to live in the IPv4 header; the protocol follows it.
pub(crate) const IP_TTL: usize = 8;
pub(crate) const IP_CHECKSUM: usize = 10;
/// Offset of the source's address; the destination's follows it.
pub(crate) const IP_SOURCE: usize = 12;
/// Bits of [`Header::fragment`] that say where in the datagram it belongs; none in the first one.
pub(crate) const OFFSET: u16 = 0x1fff_u16.to_be();
/// The bit there that says that it is not the last one.
pub(crate) const MORE: u16 = 0x2000_u16.to_be();
pub(crate) const DONT_FRAGMENT: u16 = 0x4000_u16.to_be();

/// The IPv4 header.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Header {
    pub(crate) version: u8,
    pub(crate) service: u8,
    pub(crate) length: u16,
    pub(crate) id: u16,
    pub(crate) fragment: u16,
    pub(crate) ttl: u8,
    pub(crate) protocol: u8,
    pub(crate) checksum: u16,
    pub(crate) source: u32,
    pub(crate) destination: u32,
}

/// An IPv4 header and where what it carries begins.
#[inline(always)]
pub(crate) fn header(ctx: &TcContext, at: usize) -> Option<(Header, usize)> {
    let header: Header = ctx.load(at).ok()?;
    let length = usize::from(header.version & 0xf) * 4;
    (header.version >> 4 == 4 && length >= size_of::<Header>()).then_some((header, at + length))
}

/// The protocol of the packet in the Ethernet frame.
#[inline(always)]
pub(crate) fn ether_type(ctx: &TcContext) -> u32 {
    // SAFETY: the context is valid for the whole program.
    unsafe { (*ctx.skb.skb).protocol }
}

/// Whether a segment with these flags opens a connection.
#[inline(always)]
pub(crate) fn opens(flags: u8) -> bool {
    flags & (SYN | ACK) == SYN
}

/// By what a sum of 16-bit words changes when these are replaced, as the kernel's helpers take it and
/// [`amend`] does. Sums of this kind (RFC 1071) are the same for longer words, and in any byte order.
#[inline(always)]
pub(crate) fn difference<const COUNT: usize>(replaced: [(u32, u32); COUNT]) -> u32 {
    let mut sum = 0;
    for (from, to) in replaced {
        sum += u64::from(!from) + u64::from(to);
    }
    sum = (sum & 0xffff_ffff) + (sum >> 32);
    sum = (sum & 0xffff_ffff) + (sum >> 32);
    sum as u32
}

/// The checksum after that (RFC 1624).
#[inline(always)]
pub(crate) fn amend(checksum: u16, difference: u32) -> u16 {
    !fold(u64::from(!checksum) + u64::from(difference))
}

/// A sum as the one word it is in a checksum's place.
#[inline(always)]
pub(crate) fn fold(sum: u64) -> u16 {
    let sum = (sum & 0xffff_ffff) + (sum >> 32);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    let sum = (sum & 0xffff) + (sum >> 16);
    sum as u16
}
