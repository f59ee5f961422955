//! The `TCP_MD5SIG` socket option, which neither socket2 nor nix wraps.
#![expect(unsafe_code, reason = "setsockopt")]

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};

use socket2::{SockAddr, SockAddrStorage};

use crate::peer::Password;

/// `struct tcp_md5sig` of linux/tcp.h.
#[repr(C)]
struct Md5Signature {
    address: SockAddrStorage,
    flags: u8,
    prefix_length: u8,
    key_length: u16,
    interface: i32,
    key: [u8; Password::MAX_LENGTH],
}

const SIZE: libc::socklen_t = 216;
const _: () = assert!(size_of::<Md5Signature>() == SIZE as usize);

/// Signs the segments to `peer`, and requires signatures on those from it.
pub(crate) fn set_md5_key(
    socket: &impl AsFd,
    peer: SocketAddr,
    password: &Password,
) -> io::Result<()> {
    let key = password.as_bytes();
    let mut option = Md5Signature {
        address: SockAddr::from(peer).as_storage(),
        flags: 0,
        prefix_length: 0,
        key_length: key.len().try_into().map_err(io::Error::other)?,
        interface: 0,
        key: [0; Password::MAX_LENGTH],
    };
    option.key[..key.len()].copy_from_slice(key);
    let (socket, value) = (socket.as_fd().as_raw_fd(), (&raw const option).cast());
    // SAFETY: the socket is borrowed, so it is open. `value` points to `SIZE` bytes that outlive the call.
    match unsafe { libc::setsockopt(socket, libc::IPPROTO_TCP, libc::TCP_MD5SIG, value, SIZE) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
