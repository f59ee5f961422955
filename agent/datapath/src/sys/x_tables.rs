//! The size of a table of iptables-legacy, which sends no notifications.

use std::io;
use std::os::fd::AsRawFd as _;

use socket2::{Domain, Socket, Type};

/// `IPT_SO_GET_INFO` and `IP6T_SO_GET_INFO`.
const GET_INFO: libc::c_int = 64;
/// The length of `struct ipt_getinfo` and `struct ip6t_getinfo`.
const LENGTH: u8 = 84;

/// The name, the offsets of the built-in chains, the number of rules and their size.
pub(crate) type TableInfo = [u8; LENGTH as usize];

/// That of the table `filter`, which the kernel creates if it is missing.
pub(crate) fn filter_info(is_ipv6: bool) -> io::Result<TableInfo> {
    const NAME: &[u8] = b"filter";
    let (domain, level) = if is_ipv6 {
        (Domain::IPV6, libc::IPPROTO_IPV6)
    } else {
        (Domain::IPV4, libc::IPPROTO_IP)
    };
    let socket = Socket::new(domain, Type::DGRAM, None)?;
    let (mut info, mut length) = ([0; LENGTH as usize], libc::socklen_t::from(LENGTH));
    info[..NAME.len()].copy_from_slice(NAME);
    let (fd, value) = (socket.as_raw_fd(), info.as_mut_ptr().cast());
    // SAFETY: the kernel reads and writes at most `length` bytes, which `info` has.
    if unsafe { libc::getsockopt(fd, level, GET_INFO, value, &raw mut length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(info)
}
