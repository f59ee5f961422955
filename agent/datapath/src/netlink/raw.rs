//! Netlink messages as bytes, for what `rtnetlink` does not cover: nf_tables, sock_diag, generic netlink, netconf and
//! other programs' tc filters.

use std::io;
use std::os::fd::OwnedFd;

use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use rtnetlink::sys::{Socket, SocketAddr};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(super) const HEADER: usize = 16;
pub(super) const ERROR: u16 = 2;
pub(super) const DONE: u16 = 3;
/// Without the flags for nesting and byte order.
const ATTRIBUTE_TYPE: u16 = 0x3fff;

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

#[derive(Clone, Copy)]
pub(crate) struct Message<'a> {
    pub(crate) kind: u16,
    /// Header and payload.
    pub(super) bytes: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl Message<'_> {
    /// The error in an acknowledgement or at the end of a dump.
    pub(super) fn status(self) -> io::Result<()> {
        match (self.kind, u32_at(self.payload, 0).map(u32::cast_signed)) {
            (ERROR | DONE, Some(code @ ..0)) => {
                Err(io::Error::from_raw_os_error(code.saturating_neg()))
            }
            _ => Ok(()),
        }
    }
}

/// The messages in a datagram.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = u32_at(bytes, 0)? as usize;
        let message = Message {
            kind: u16_at(bytes, 4)?,
            bytes: bytes.get(..length)?,
            payload: bytes.get(HEADER..length)?,
        };
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// Type and value of each attribute in a payload that starts with `fixed` bytes of its own header.
pub(crate) fn attributes(payload: &[u8], fixed: usize) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = payload.get(fixed..).unwrap_or_default();
    std::iter::from_fn(move || {
        let length = usize::from(u16_at(rest, 0)?);
        let attribute = (u16_at(rest, 2)? & ATTRIBUTE_TYPE, rest.get(4..length)?);
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(attribute)
    })
}

/// The value of one of the [`attributes`].
pub(crate) fn attribute(payload: &[u8], fixed: usize, kind: u16) -> Option<&[u8]> {
    attributes(payload, fixed).find_map(|(found, value)| (found == kind).then_some(value))
}

/// A NUL-terminated attribute.
pub(crate) fn string(payload: &[u8], fixed: usize, kind: u16) -> Option<&str> {
    let value = attribute(payload, fixed, kind)?;
    std::str::from_utf8(value.strip_suffix(&[0])?).ok()
}

pub(crate) fn encode_attribute(kind: u16, value: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(4 + value.len()).map_err(io::Error::other)?;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    Ok(bytes)
}

pub(super) fn encode(kind: u16, flags: u16, payload: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(HEADER + payload.len()).map_err(io::Error::other)?;
    let (kind, flags) = (kind.to_ne_bytes(), flags.to_ne_bytes());
    Ok([&length.to_ne_bytes()[..], &kind, &flags, &[0; 8], payload].concat())
}

/// A socket to the kernel, which stays in the calling thread's network namespace.
pub(crate) fn connect(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// The payloads of the responses to a request. `flags` is `NLM_F_DUMP` or `NLM_F_ACK`.
pub(crate) fn request(
    socket: &Socket,
    kind: u16,
    flags: u16,
    payload: &[u8],
) -> io::Result<Vec<Vec<u8>>> {
    socket.send(&encode(kind, NLM_F_REQUEST | flags, payload)?, 0)?;
    let mut payloads = Vec::new();
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        for message in messages(&bytes) {
            if matches!(message.kind, DONE | ERROR) {
                return message.status().map(|()| payloads);
            }
            payloads.push(message.payload.to_vec());
        }
    }
}

/// The payloads of a dump in the calling thread's network namespace.
pub(crate) fn dump(protocol: i32, kind: u16, payload: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    request(&connect(protocol)?, kind, NLM_F_DUMP, payload)
}

/// The next datagram of a non-blocking socket; `None`: some were lost.
pub(crate) async fn receive(
    socket: &Socket,
    readiness: &AsyncFd<OwnedFd>,
) -> io::Result<Option<Vec<u8>>> {
    let read = |_: &OwnedFd| socket.recv_from_full();
    match readiness.async_io(Interest::READABLE, read).await {
        Ok((bytes, _)) => Ok(Some(bytes)),
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Small bytes make lengths that nearly fit, and zero lengths, which must not loop.
        #[test]
        fn any_bytes_are_read_to_an_end(bytes in prop::collection::vec(prop_oneof![Just(0_u8), 0_u8..40], 0..96)) {
            prop_assert!(messages(&bytes).count() <= bytes.len() / HEADER);
            prop_assert!(attribute(&bytes, 4, 1).is_none_or(|value| value.len() + 8 <= bytes.len()));
        }
    }
}
