//! A socket filter that keeps other machines from an IPv4 listener.
//!
//! Linux accepts a packet for any of the host's addresses on any link, so a neighbour with a route reaches the pods' gateway
//! and, with `route_localnet`, even 127.0.0.1. The filter drops its SYN. It is part of the socket, so it holds before the
//! data path is loaded and whatever happens to the host's firewall. A neighbour that forges an allowed source completes
//! no handshake, because the host never routes these CIDRs out. IPv6 needs no filter: `::1` is never accepted from a link.

use std::net::Ipv4Addr;

use pintle_kube_types::cidr::Ipv4Net;
use socket2::SockFilter;

pub(super) const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);

/// The opcodes of classic BPF (`linux/filter.h`): `BPF_LD | BPF_W | BPF_ABS`, and three with a constant operand.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// `SKF_NET_OFF` plus the offset of the source address.
const SOURCE: u32 = (-0x10_0000_i32 + 12).cast_unsigned();
/// `SKF_AD_OFF + SKF_AD_HATYPE`: the type of the link on which the packet arrived.
const LINK_TYPE: u32 = (-0x1000_i32 + 28).cast_unsigned();
const ARPHRD_LOOPBACK: u32 = 772;

/// Passes the packets from `clients`, and those that the host sends from any of its own addresses.
pub(super) fn filter(clients: Ipv4Net) -> [SockFilter; 7] {
    [
        SockFilter::new(LOAD, 0, 0, SOURCE),
        SockFilter::new(AND, 0, 0, clients.netmask().to_bits()),
        SockFilter::new(JUMP_IF_EQUAL, 3, 0, clients.network().to_bits()),
        SockFilter::new(LOAD, 0, 0, LINK_TYPE),
        SockFilter::new(JUMP_IF_EQUAL, 1, 0, ARPHRD_LOOPBACK),
        // The result is the number of bytes to keep.
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ]
}
