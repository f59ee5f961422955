//! Lists netfilter's UDP flows through ctnetlink. The constants are those of `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_NETFILTER;

use super::raw::{self, attribute, encode_attribute};

/// The message type includes `NFNL_SUBSYS_CTNETLINK`.
const IPCTNL_MSG_CT_GET: u16 = (1 << 8) | 1;
const NFGENMSG_LENGTH: usize = 4;
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
const NLA_F_NESTED: u16 = 0x8000;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_TIMEOUT: u16 = 7;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_REPLY_FLAGS: u16 = 2;
const CTA_FILTER_F_CTA_PROTO_NUM: u32 = 1 << 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const IPS_SEEN_REPLY: u32 = 1 << 1;
pub(crate) const UDP: u8 = 17;

/// A flow, with the addresses that it has after NAT.
pub(crate) struct UdpFlow {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
    pub(crate) seconds_left: u32,
    pub(crate) is_answered: bool,
}

/// The flows of the calling thread's network namespace.
pub(crate) fn udp_flows(is_dual_stack: bool) -> io::Result<Vec<UdpFlow>> {
    let nested = |kind, value: Vec<u8>| encode_attribute(kind | NLA_F_NESTED, &value);
    let protocol = nested(CTA_TUPLE_PROTO, encode_attribute(CTA_PROTO_NUM, &[UDP])?)?;
    let tuple = nested(CTA_TUPLE_REPLY, protocol)?;
    let flags = CTA_FILTER_F_CTA_PROTO_NUM.to_ne_bytes();
    let filter = nested(
        CTA_FILTER,
        encode_attribute(CTA_FILTER_REPLY_FLAGS, &flags)?,
    )?;
    let mut flows = Vec::new();
    // The kernel filters only within a family.
    for family in [NFPROTO_IPV4]
        .into_iter()
        .chain(is_dual_stack.then_some(NFPROTO_IPV6))
    {
        let request = [&[family, 0, 0, 0][..], &tuple, &filter].concat();
        let entries = raw::dump(NETLINK_NETFILTER, IPCTNL_MSG_CT_GET, &request)?;
        flows.extend(
            entries
                .iter()
                .filter_map(|it| parse(it.get(NFGENMSG_LENGTH..)?)),
        );
    }
    Ok(flows)
}

fn array<const N: usize>(attributes: &[u8], kind: u16) -> Option<[u8; N]> {
    attribute(attributes, 0, kind)?.try_into().ok()
}

fn parse(entry: &[u8]) -> Option<UdpFlow> {
    let reply = attribute(entry, 0, CTA_TUPLE_REPLY)?;
    let addresses = attribute(reply, 0, CTA_TUPLE_IP)?;
    let ports = attribute(reply, 0, CTA_TUPLE_PROTO)?;
    let end = |v4, v6, port| {
        let ip = array::<4>(addresses, v4).map(IpAddr::from);
        let ip = ip.or_else(|| array::<16>(addresses, v6).map(IpAddr::from))?;
        Some(SocketAddr::new(ip, u16::from_be_bytes(array(ports, port)?)))
    };
    Some(UdpFlow {
        client: end(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
        server: end(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?,
        seconds_left: u32::from_be_bytes(array(entry, CTA_TIMEOUT)?),
        is_answered: u32::from_be_bytes(array(entry, CTA_STATUS)?) & IPS_SEEN_REPLY != 0,
    })
}

/// The timeouts in seconds of a new UDP flow and of a stream. Linux's defaults apply until conntrack is loaded.
pub(crate) fn udp_timeouts() -> [u32; 2] {
    [("timeout", 30), ("timeout_stream", 120)].map(|(name, default)| {
        let path = format!("/proc/sys/net/netfilter/nf_conntrack_udp_{name}");
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.trim().parse().unwrap_or(default)
    })
}
