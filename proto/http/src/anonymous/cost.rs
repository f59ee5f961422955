//! An upper bound of the memory that hyper and h2 allocate for a client's input. Pure.
//!
//! Bytes alone say little: one byte of HPACK, or three of HTTP/1.1, make an entry of a header map. So this follows
//! the frames (RFC 9113, section 4.1) and the fields' boundaries (RFC 7541, section 6), and decodes nothing.

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Buffers double as they grow, and Huffman codes expand by up to 8/5.
const PER_BYTE: usize = 4;
/// An entry of a header map that has just doubled.
const PER_FIELD: usize = 256;
/// A queued frame, or the reset that answers it.
const PER_FRAME: usize = 512;
/// A stream, its task and the state of its handler.
const PER_REQUEST: usize = 16 << 10;

const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// Follows one connection's input.
#[derive(Debug)]
pub(super) enum Estimator {
    /// This many bytes have arrived, and they begin HTTP/2's preface.
    Preface(usize),
    Http1,
    Http2(Frame, Field),
}

impl Default for Estimator {
    fn default() -> Self {
        Self::Preface(0)
    }
}

impl Estimator {
    /// The cost of the next bytes.
    pub(super) fn cost(&mut self, bytes: &[u8]) -> usize {
        let structure: usize = bytes.iter().map(|byte| self.step(*byte)).sum();
        bytes.len() * PER_BYTE + structure
    }

    fn step(&mut self, byte: u8) -> usize {
        match self {
            Self::Preface(matched) if PREFACE.get(*matched) == Some(&byte) => {
                *matched += 1;
                if *matched == PREFACE.len() {
                    *self = Self::Http2(Frame::default(), Field::Start);
                }
                0
            }
            Self::Preface(_) => {
                *self = Self::Http1;
                PER_REQUEST
            }
            Self::Http1 => usize::from(byte == b'\n') * PER_FIELD,
            Self::Http2(frame, field) => frame.step(byte, field),
        }
    }
}

/// The frame that is arriving.
#[derive(Debug, Default)]
pub(super) struct Frame {
    head: [u8; 9],
    received: usize,
    padding: usize,
}

impl Frame {
    fn step(&mut self, byte: u8, field: &mut Field) -> usize {
        let offset = self.received.checked_sub(self.head.len());
        if let Some(slot) = self.head.get_mut(self.received) {
            *slot = byte;
        }
        self.received += 1;
        if self.received < self.head.len() {
            return 0;
        }
        let [high, middle, low, kind, flags, ..] = self.head;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let is_padded = kind == HEADERS && flags & PADDED != 0;
        let has_priority = kind == HEADERS && flags & PRIORITY != 0;
        let fields = usize::from(is_padded) + 5 * usize::from(has_priority)
            ..length.saturating_sub(self.padding);
        let cost = match (offset, kind) {
            (None, HEADERS) => {
                *field = Field::Start;
                PER_REQUEST
            }
            (None, _) => PER_FRAME,
            (Some(0), _) if is_padded => {
                self.padding = byte.into();
                0
            }
            (Some(offset), HEADERS | CONTINUATION) if fields.contains(&offset) => field.step(byte),
            // No client may send one, but h2 decodes its fields before it says so.
            (Some(_), PUSH_PROMISE) => {
                *field = Field::Unknown;
                PER_FIELD
            }
            _ => 0,
        };
        if self.received == self.head.len() + length {
            *self = Self::default();
        }
        cost
    }
}

/// The position in a header field. `strings` counts those that follow the current part.
#[derive(Clone, Copy, Debug)]
pub(super) enum Field {
    Start,
    /// The rest of an index or table size.
    Integer {
        strings: u8,
    },
    /// The first byte of a string.
    Length {
        strings: u8,
    },
    /// The rest of its length.
    LongLength {
        strings: u8,
        length: u64,
        shift: u8,
    },
    Text {
        strings: u8,
        left: u64,
    },
    /// The block is invalid, so each byte counts as a field.
    Unknown,
}

impl Field {
    fn step(&mut self, byte: u8) -> usize {
        let begins = matches!(self, Self::Start | Self::Unknown);
        let (low, continues) = (u64::from(byte & 0x7f), byte & 0x80 != 0);
        *self = match *self {
            Self::Start => {
                let (mask, is_literal) = match byte {
                    0x80.. => (0x7f, false),
                    0x40..0x80 => (0x3f, true),
                    0x20..0x40 => (0x1f, false),
                    0..0x20 => (0x0f, true),
                };
                let index = byte & mask;
                // A literal has a value, and a name unless it has an index.
                let strings = u8::from(is_literal) + u8::from(is_literal && index == 0);
                if index == mask {
                    Self::Integer { strings }
                } else {
                    Self::before(strings)
                }
            }
            Self::Integer { strings } if continues => Self::Integer { strings },
            Self::Integer { strings } => Self::before(strings),
            Self::Length { strings } if low == 0x7f => Self::LongLength {
                strings,
                length: low,
                shift: 0,
            },
            Self::Length { strings } => Self::text(strings, low),
            Self::LongLength { shift: 35.., .. } | Self::Unknown => Self::Unknown,
            Self::LongLength {
                strings,
                length,
                shift,
            } => {
                let length = length + (low << shift);
                if continues {
                    Self::LongLength {
                        strings,
                        length,
                        shift: shift + 7,
                    }
                } else {
                    Self::text(strings, length)
                }
            }
            Self::Text { strings, left } => Self::text(strings, left - 1),
        };
        usize::from(begins) * PER_FIELD
    }

    fn before(strings: u8) -> Self {
        let following = strings.checked_sub(1);
        following.map_or(Self::Start, |strings| Self::Length { strings })
    }

    fn text(strings: u8, left: u64) -> Self {
        match left {
            0 => Self::before(strings),
            _ => Self::Text { strings, left },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// What `input` costs beyond its bytes, which must not depend on how it is split.
    fn structure(input: &[u8]) -> usize {
        let whole = Estimator::default().cost(input);
        let mut estimator = Estimator::default();
        let parts: usize = input.chunks(7).map(|part| estimator.cost(part)).sum();
        assert_eq!(whole, parts);
        whole - input.len() * PER_BYTE
    }

    #[test]
    fn each_line_of_http1_is_a_field() {
        let request = b"PUT / HTTP/1.1\r\na:\nb:\r\n\r\n";
        assert_eq!(structure(request), PER_REQUEST + 4 * PER_FIELD);
    }

    #[test]
    fn the_fields_of_http2_are_counted_wherever_frames_split_them() {
        let block = [
            &b"\x82"[..],
            b"\xff\x81\x01",
            b"\x41\x01a",
            b"\x00\x01a\x00",
            b"\x3f\xe1\x1f",
            // An indexed name, and a value of 127 + 173 bytes.
            b"\x1f\x08\xff\xad\x01",
            &[0x82; 300],
            &[0xbe; 50],
        ]
        .concat();
        for split in 0..block.len() {
            let (first, rest) = block.split_at(split);
            let padded = [&[3, 0, 0, 0, 0, 0], first, &[0, 0x7f, 0xff]].concat();
            let input = [
                PREFACE,
                &frame(0, 0, &[0x82; 20]),
                &frame(4, 0, &[]),
                &frame(HEADERS, PADDED | PRIORITY, &padded),
                &frame(CONTINUATION, 4, rest),
            ];
            let expected = 3 * PER_FRAME + PER_REQUEST + 56 * PER_FIELD;
            assert_eq!(structure(&input.concat()), expected, "{split}");
        }
    }

    #[test]
    fn an_endless_length_does_not_overflow() {
        let block = [&[0x41][..], &[0xff; 100]].concat();
        let input = [PREFACE, &frame(HEADERS, 0, &block)].concat();
        assert!(structure(&input) > 90 * PER_FIELD);
    }
}
