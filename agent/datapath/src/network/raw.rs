//! Reads netlink messages as bytes, for callers that need a few fields of messages that other programs shape.
//!
//! A typed parser rejects a whole dump over one attribute that it does not expect.

use std::io;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::{Socket, SocketAddr};

const HEADER: usize = 16;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// Without the flags for nesting and byte order.
const ATTRIBUTE_TYPE: u16 = 0x3fff;

pub(super) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Type and payload of each message in a datagram.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32_at(bytes, 0)? as usize;
        let message = (u16_at(bytes, 4)?, bytes.get(HEADER..length)?);
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// The value of an attribute in a payload that starts with `fixed` bytes of its own header.
pub(super) fn attribute(payload: &[u8], fixed: usize, kind: u16) -> Option<&[u8]> {
    let mut rest = payload.get(fixed..)?;
    loop {
        let length = usize::from(u16_at(rest, 0)?);
        let value = rest.get(4..length)?;
        if u16_at(rest, 2)? & ATTRIBUTE_TYPE == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

/// A NUL-terminated attribute.
pub(super) fn string(payload: &[u8], fixed: usize, kind: u16) -> Option<&str> {
    let value = attribute(payload, fixed, kind)?;
    std::str::from_utf8(value.strip_suffix(&[0])?).ok()
}

/// The payloads of a dump in the calling thread's network namespace.
pub(super) fn dump(protocol: isize, kind: u16, payload: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let length = u32::try_from(HEADER + payload.len()).map_err(io::Error::other)?;
    let flags = NLM_F_REQUEST | NLM_F_DUMP;
    let request = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        payload,
    ];
    let mut socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request.concat(), 0)?;
    let mut payloads = Vec::new();
    loop {
        let (bytes, _) = socket.recv_from_full()?;
        for (kind, payload) in messages(&bytes) {
            if kind != NLMSG_DONE && kind != NLMSG_ERROR {
                payloads.push(payload.to_vec());
                continue;
            }
            return match u32_at(payload, 0).unwrap_or_default().cast_signed() {
                0.. => Ok(payloads),
                error => Err(io::Error::from_raw_os_error(error.saturating_neg())),
            };
        }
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
