//! Moves a long `:path` to the end of its header block, under another name (RFC 9113 and RFC 7541). Pure.
//!
//! The value keeps its encoding, and the block has the same effect on the dynamic table as the one that was sent.

use pintle_api::request::long_query::MAX_URI;
use pintle_http::limits::REQUEST_HEADER_BYTES;

use super::{HEADER, Step};

const HEAD: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`, which the server keeps. A long path therefore needs CONTINUATION frames.
const MAX_PAYLOAD: usize = 16_384;
/// More than h2 accepts for one block.
const MAX_FRAMES: usize = 2 * REQUEST_HEADER_BYTES as usize / MAX_PAYLOAD;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The shortest Huffman code has five bits.
const MIN_ENCODED: usize = MAX_URI * 5 / 8;
/// The entries of the static table that are named `:path`.
const PATH_INDEXES: [usize; 2] = [4, 5];
/// The default of `SETTINGS_HEADER_TABLE_SIZE`, which the server keeps.
const TABLE_SIZE: usize = 4096;

struct Head {
    length: usize,
    kind: u8,
    flags: u8,
    stream: [u8; 4],
}

fn head(input: &[u8]) -> Option<Head> {
    let &[high, middle, low, kind, flags, stream @ ..] = input.first_chunk::<HEAD>()?;
    let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
    Some(Head {
        length,
        kind,
        flags,
        stream,
    })
}

/// `input` begins with a frame.
pub(super) fn step(input: &[u8]) -> Step {
    let Some(first) = head(input) else {
        return Step::Wait;
    };
    let unchanged = Step::Pass(HEAD + first.length);
    if first.kind != HEADERS || first.flags & (END_HEADERS | PADDED) != 0 {
        return unchanged;
    }
    let (mut fragments, mut rest) = (Vec::new(), input);
    loop {
        let Some(frame) = head(rest) else {
            return Step::Wait;
        };
        let is_next =
            fragments.is_empty() || frame.kind == CONTINUATION && frame.stream == first.stream;
        if !is_next || frame.length > MAX_PAYLOAD || fragments.len() == MAX_FRAMES {
            return unchanged;
        }
        let Some(bytes) = rest.split_off(..HEAD + frame.length) else {
            return Step::Wait;
        };
        fragments.push(&bytes[HEAD..]);
        if frame.flags & END_HEADERS != 0 {
            break;
        }
    }
    let priority = if first.flags & PRIORITY == 0 { 0 } else { 5 };
    let length = input.len() - rest.len();
    match move_path(&fragments.concat(), priority) {
        Some(block) => Step::Replace(length, frames(&first, &block)),
        None => Step::Pass(length),
    }
}

/// The fields of `block` begin at `start`.
fn move_path(block: &[u8], start: usize) -> Option<Vec<u8>> {
    let mut rest = block.get(start..)?;
    loop {
        let (before, first) = (&block[..block.len() - rest.len()], *rest.first()?);
        let is_added_to_table = first >> 6 == 0b01;
        let (bits, is_literal) = match first.leading_zeros() {
            0 => (7, false),
            1 => (6, true),
            2 => (5, false),
            _ => (4, true),
        };
        let index = integer(&mut rest, bits)?;
        if !is_literal {
            continue;
        }
        if index == 0 {
            string(&mut rest)?;
        }
        let value = string(&mut rest)?;
        if !PATH_INDEXES.contains(&index) || value.len() < MIN_ENCODED {
            continue;
        }
        let mut moved = before.to_vec();
        if is_added_to_table {
            // An entry that does not fit empties the table, and so must its substitute.
            moved.push(0x44);
            put_string(&mut moved, &[b'/'; TABLE_SIZE]);
        } else {
            moved.push(0x04);
            put_string(&mut moved, b"/");
        }
        moved.extend_from_slice(rest);
        moved.push(0);
        put_string(&mut moved, HEADER.as_str().as_bytes());
        moved.extend_from_slice(value);
        return Some(moved);
    }
}

/// Reads an integer whose first byte has a prefix of `bits`.
fn integer(input: &mut &[u8], bits: u32) -> Option<usize> {
    let full = (1 << bits) - 1;
    let prefix = usize::from(*input.split_off_first()?) & full;
    if prefix < full {
        return Some(prefix);
    }
    let last = input.iter().take(4).position(|byte| *byte < 0x80)?;
    let groups = input.split_off(..=last)?.iter().rev();
    Some(prefix + groups.fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f)))
}

/// Reads a string, and returns it with its length, as it is encoded.
fn string<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *input;
    let length = integer(input, 7)?;
    *input = input.get(length..)?;
    Some(&whole[..whole.len() - input.len()])
}

fn put_string(output: &mut Vec<u8>, text: &[u8]) {
    let low = |value: usize| value.to_le_bytes()[0] & 0x7f;
    output.push(low(text.len().min(0x7f)));
    if let Some(mut rest) = text.len().checked_sub(0x7f) {
        while rest > 0x7f {
            output.push(low(rest) | 0x80);
            rest >>= 7;
        }
        output.push(low(rest));
    }
    output.extend_from_slice(text);
}

fn frames(first: &Head, block: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    let mut next = (HEADERS, first.flags);
    let mut fragments = block.chunks(MAX_PAYLOAD).peekable();
    while let Some(fragment) = fragments.next() {
        let (kind, mut flags) = std::mem::replace(&mut next, (CONTINUATION, 0));
        if fragments.peek().is_none() {
            flags |= END_HEADERS;
        }
        let [.., high, middle, low] = fragment.len().to_be_bytes();
        output.extend_from_slice(&[high, middle, low, kind, flags]);
        output.extend_from_slice(&first.stream);
        output.extend_from_slice(fragment);
    }
    output
}

/// The frames of a `GET` of `path` with the header `a: b`. A Rust client cannot send a long one.
#[cfg(test)]
pub(super) fn get(stream: u8, path: &str, is_added_to_table: bool) -> Vec<u8> {
    let mut block = b"\0\0\0\0\0\x82\x87\x01\x01x".to_vec();
    block.push(if is_added_to_table { 0x45 } else { 0x05 });
    put_string(&mut block, path.as_bytes());
    block.extend_from_slice(b"\x40\x01a\x01b");
    let first = Head {
        length: 0,
        kind: HEADERS,
        flags: PRIORITY | 1,
        stream: [0, 0, 0, stream],
    };
    frames(&first, &block)
}
