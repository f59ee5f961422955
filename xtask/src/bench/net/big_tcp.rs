//! BIG TCP: GSO and GRO packets of more than 64 KiB. Debian 12's `ip` cannot set IPv4's limits, so this uses netlink.

use std::os::fd::AsRawFd as _;

use anyhow::Result;
use nix::libc::{NLM_F_ACK, NLM_F_REQUEST, RTM_GETLINK, RTM_SETLINK};
use nix::net::if_::{if_nameindex, if_nametoindex};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};

use super::lab::Host;

/// The kernel's maximum.
const SIZE: u32 = 524_280;
const IFLA_GSO_MAX_SIZE: u16 = 41;
const IFLA_GRO_MAX_SIZE: u16 = 58;
const IFLA_GSO_IPV4_MAX_SIZE: u16 = 63;
const IFLA_GRO_IPV4_MAX_SIZE: u16 = 64;

/// Raises the limits of every link of the host, where the kernel allows it.
pub(super) fn enable(host: &Host) -> Result<()> {
    let limits = [
        IFLA_GSO_MAX_SIZE,
        IFLA_GRO_MAX_SIZE,
        IFLA_GSO_IPV4_MAX_SIZE,
        IFLA_GRO_IPV4_MAX_SIZE,
    ];
    let limits = limits.map(limit).concat();
    host.netns().run(|| {
        for link in &if_nameindex()? {
            call(RTM_SETLINK, link.index(), &limits)?;
        }
        Ok(())
    })
}

/// Whether the link sends such packets over IPv4, which needs Linux 6.3.
pub(super) fn is_enabled(host: &Host, link: &str) -> Result<bool> {
    let response = host
        .netns()
        .run(|| call(RTM_GETLINK, if_nametoindex(link)?, &[]))?;
    let wanted = limit(IFLA_GSO_IPV4_MAX_SIZE);
    Ok(response.windows(wanted.len()).any(|bytes| bytes == wanted))
}

/// An attribute with the value [`SIZE`].
fn limit(kind: u16) -> Vec<u8> {
    [
        &8_u16.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &SIZE.to_ne_bytes(),
    ]
    .concat()
}

/// Sends a request about a link and returns the first response, which may be an error.
fn call(kind: u16, index: u32, attributes: &[u8]) -> Result<Vec<u8>> {
    let request = [
        // nlmsghdr: length, type, flags, then the sequence number and port
        &u32::try_from(32 + attributes.len())?.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &u16::try_from(NLM_F_REQUEST | NLM_F_ACK)?.to_ne_bytes(),
        &[0; 8],
        // ifinfomsg: family and type, index, then flags and their mask
        &[0; 4],
        &index.to_ne_bytes(),
        &[0; 8],
        attributes,
    ];
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkRoute,
    )?;
    send(netlink.as_raw_fd(), &request.concat(), MsgFlags::empty())?;
    let mut response = vec![0; 1 << 15];
    let length = recv(netlink.as_raw_fd(), &mut response, MsgFlags::empty())?;
    response.truncate(length);
    Ok(response)
}
