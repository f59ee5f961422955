//! Replaces the `:authority` of a client's HTTP/2 requests. Pure.
//!
//! gRPC clients that dial a unix socket by its bare path, as most device plugins do, send that path as
//! `:authority`. grpc-go's server accepts it; `h2` resets the stream.
//!
//! The replacement is one byte long, so the server's HPACK table keeps every entry that the client's
//! has, at the same index. A frame that is padded, continued or malformed passes unchanged.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio_util::codec::Decoder;

const PREFACE_LENGTH: usize = 24;
const FRAME_HEADER_LENGTH: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`, which our servers do not raise.
const MAX_PAYLOAD: usize = 16_384;
const HEADERS: u8 = 0x1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
/// Of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// An HPACK string literal.
const REPLACEMENT: &[u8] = b"\x01x";

/// Splits what a client sends into its preface and frames.
#[derive(Debug, Default)]
pub(super) struct Frames {
    has_preface: bool,
}

impl Decoder for Frames {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if !self.has_preface {
            self.has_preface = input.len() >= PREFACE_LENGTH;
            return Ok(self
                .has_preface
                .then(|| input.split_to(PREFACE_LENGTH).freeze()));
        }
        let Some(&[high, middle, low, kind, flags]) = input.first_chunk::<5>() else {
            return Ok(None);
        };
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        if length > MAX_PAYLOAD {
            return Err(io::Error::other("HTTP/2 frame too large"));
        }
        if input.len() < FRAME_HEADER_LENGTH + length {
            return Ok(None);
        }
        let mut frame = input.split_to(FRAME_HEADER_LENGTH + length);
        if kind == HEADERS
            && flags & !END_STREAM == END_HEADERS
            && let Some(block) = rewrite(&frame[FRAME_HEADER_LENGTH..])
        {
            let length = block.len().to_be_bytes();
            frame[..3].copy_from_slice(&length[length.len() - 3..]);
            frame.truncate(FRAME_HEADER_LENGTH);
            frame.extend_from_slice(&block);
        }
        Ok(Some(frame.freeze()))
    }
}

/// Walks the fields of a header block (RFC 7541, section 6) without decoding their strings.
fn rewrite(mut block: &[u8]) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(block.len());
    while let Some(&first) = block.first() {
        let field = block;
        let (prefix, is_literal) = match first {
            0x80.. => (0x7f, false),
            0x40..0x80 => (0x3f, true),
            0x20..0x40 => (0x1f, false),
            0x00..0x20 => (0x0f, true),
        };
        let index = integer(&mut block, prefix)?;
        if is_literal {
            let is_authority = match index {
                0 => string(&mut block)? == b":authority",
                index => index == AUTHORITY_INDEX,
            };
            let name = &field[..field.len() - block.len()];
            if !string(&mut block)?.is_empty() && is_authority {
                output.extend_from_slice(name);
                output.extend_from_slice(REPLACEMENT);
                continue;
            }
        }
        output.extend_from_slice(&field[..field.len() - block.len()]);
    }
    Some(output)
}

/// `prefix` masks the bits of the first byte that belong to the integer.
fn integer(input: &mut &[u8], prefix: u8) -> Option<usize> {
    let mut value = usize::from(input.split_off_first()? & prefix);
    if value < usize::from(prefix) {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn string<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = integer(input, 0x7f)?;
    input.split_off(..length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_value_of_the_authority_is_replaced() {
        let long = [&b"\x41\x7f\x49"[..], &[b'/'; 200]].concat();
        let cases: [(&[u8], &[u8]); 6] = [
            (
                b"\x3f\xe1\x1f\x83\x41\x02/a\x44\x02/b",
                b"\x3f\xe1\x1f\x83\x41\x01x\x44\x02/b",
            ),
            (b"\x01\x83abc\xbe", b"\x01\x01x\xbe"),
            (b"\x40\x0a:authority\x04%2Fa", b"\x40\x0a:authority\x01x"),
            (
                b"\x40\x02te\x03\x41\x01y\x41\x00",
                b"\x40\x02te\x03\x41\x01y\x41\x00",
            ),
            (b"\x0f\x10\x01y", b"\x0f\x10\x01y"),
            (&long, b"\x41\x01x"),
        ];
        for (block, expected) in cases {
            assert_eq!(rewrite(block).unwrap(), expected);
        }
        assert_eq!(rewrite(b"\x41\x05/a"), None);
    }

    proptest! {
        #[test]
        fn no_block_grows_and_a_second_pass_changes_nothing(block in prop::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..12)) {
            if let Some(once) = rewrite(&block) {
                prop_assert!(once.len() <= block.len());
                prop_assert_eq!(rewrite(&once), Some(once));
            }
        }
    }
}
