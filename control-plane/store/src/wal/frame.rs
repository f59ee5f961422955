//! The bytes of the log: segment headers and frames, and how to read them back.
//!
//! Watches and changes nothing: pure encoding and checking. [`super`] writes what this
//! encodes; [`super::recover`] reads it.
//!
//! ```text
//!   segment := header frame*
//!   header  := "PNTLWAL1" format:u32 length:u32 crc32c:u32 body     (crc over format..body)
//!   frame   := length:u32 crc32c:u32 sequence:u64 body              (crc over length, sequence, body)
//! ```
//! A frame is what one sync makes durable. The next frame is written only after that, so a
//! valid frame proves that everything before it was once whole. For that nothing else may look
//! like a frame, whatever a client chose to store: since format 2 each segment has a random
//! number, its [`Seal`], which every sequence in it is masked with and every checksum starts
//! from, together with the frame's place. Headers of format 2 have all the same length, so a
//! file that is longer once had a whole one. Only a salvage makes longer ones, in files that get
//! their name once they are complete.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::request::{DecodeError, put_bytes, put_number, take_byte, take_bytes, take_number};

/// Starts every segment.
pub(crate) const MAGIC: &[u8; 8] = b"PNTLWAL1";
/// Newest format this program writes and reads.
pub(crate) const FORMAT: u32 = pintle_util::formats::WAL.version as u32;
/// Bytes before a frame's body.
pub(crate) const FRAME_HEAD: usize = 16;
/// Bytes before a header's body.
pub(crate) const HEADER_HEAD: usize = 20;
/// Bytes of a header of format 2, filled up with zeros.
pub(crate) const HEADER_BYTES: usize = 192;
/// Largest body of a frame.
pub(crate) const MAX_BODY: usize = 64 << 20;

/// Identifies a log entry: the term, which has one leader, and its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// Whom this member follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) term: u64,
    pub(crate) node: u64,
    pub(crate) committed: bool,
}

/// What an entry holds; opaque to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Payload {
    /// Nothing; a new leader's first entry.
    Blank,
    /// Encoded requests.
    Requests(Bytes),
    /// Encoded membership of the group.
    Membership(Bytes),
}

/// One entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) position: Position,
    pub(crate) payload: Payload,
}

impl Entry {
    /// About how many bytes it takes in a frame.
    pub(crate) fn bytes(&self) -> usize {
        match &self.payload {
            Payload::Blank => 48,
            Payload::Requests(bytes) | Payload::Membership(bytes) => bytes.len() + 48,
        }
    }
}

/// One durable step of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Record {
    /// Entries were added; `committed` is a hint how far they were known to be committed.
    Entries {
        committed: Option<u64>,
        entries: Vec<Entry>,
    },
    /// The vote changed.
    Vote(Vote),
    /// Entries from an index on were dropped.
    Truncate(u64),
    /// Entries up to a position, inclusive, are no longer needed.
    Purge(Position),
}

/// What a segment says of the log before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Header {
    pub(crate) number: u64,
    pub(crate) first_sequence: u64,
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<Position>,
    pub(crate) last: Option<Position>,
    pub(crate) seal: Seal,
}

/// What ties a frame to its segment and its place there; nothing in segments of format 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Seal(pub(crate) Option<u64>);

impl Seal {
    /// One that no client can know.
    pub(crate) fn random() -> Self {
        Self(Some(rand::random()))
    }

    fn mask(self) -> u64 {
        self.0.unwrap_or(0)
    }

    fn checksum(self, offset: u64, length: u32, rest: &[u8]) -> u32 {
        let start = self.0.map_or(0, |salt| {
            crc32c::crc32c_append(crc32c::crc32c(&salt.to_le_bytes()), &offset.to_le_bytes())
        });
        crc32c::crc32c_append(crc32c::crc32c_append(start, &length.to_le_bytes()), rest)
    }
}

/// Why bytes are not what they should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("truncated data")]
    Short,
    #[error("invalid length {0}")]
    Length(usize),
    #[error("checksum mismatch")]
    Checksum,
    #[error("found sequence {found}, expected {expected}")]
    Sequence { expected: u64, found: u64 },
    #[error("it is not a log segment")]
    Magic,
    #[error("format {0} requires a newer pintle")]
    Format(u32),
    #[error(transparent)]
    Body(#[from] DecodeError),
}

/// Encodes the frame that is to lie at `offset` of a segment.
pub(crate) fn encode_frame(seal: Seal, offset: u64, sequence: u64, record: &Record) -> BytesMut {
    let mut out = BytesMut::new();
    put_frame(&mut out, seal, offset, sequence, record);
    out
}

/// Appends such a frame.
pub(crate) fn put_frame(
    out: &mut BytesMut,
    seal: Seal,
    offset: u64,
    sequence: u64,
    record: &Record,
) {
    let hint = match record {
        Record::Entries { entries, .. } => entries.iter().map(Entry::bytes).sum(),
        _ => 48,
    };
    let start = out.len();
    out.reserve(FRAME_HEAD + hint + 16);
    out.put_u64_le(0);
    out.put_u64_le(sequence ^ seal.mask());
    match record {
        Record::Entries { committed, entries } => {
            out.put_u8(1);
            put_number(out, committed.map_or(0, |index| index + 1));
            put_number(out, entries.len() as u64);
            for entry in entries {
                put_position(out, entry.position);
                match &entry.payload {
                    Payload::Blank => out.put_u8(0),
                    Payload::Requests(bytes) => {
                        out.put_u8(1);
                        put_bytes(out, bytes);
                    }
                    Payload::Membership(bytes) => {
                        out.put_u8(2);
                        put_bytes(out, bytes);
                    }
                }
            }
        }
        Record::Vote(vote) => {
            out.put_u8(2);
            put_vote(out, *vote);
        }
        Record::Truncate(index) => {
            out.put_u8(3);
            put_number(out, *index);
        }
        Record::Purge(position) => {
            out.put_u8(4);
            put_position(out, *position);
        }
    }
    let frame = &mut out[start..];
    let length = u32::try_from(frame.len() - FRAME_HEAD).unwrap_or(u32::MAX);
    let crc = seal.checksum(offset, length, &frame[8..]);
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// Checks the frame that `input` starts with, which lies at `offset` of its segment, and answers
/// its sequence and body.
pub(crate) fn check_frame(
    mut input: Bytes,
    offset: u64,
    seal: Seal,
) -> Result<(u64, Bytes), FrameError> {
    if input.len() < FRAME_HEAD {
        return Err(FrameError::Short);
    }
    let length = input.get_u32_le();
    let crc = input.get_u32_le();
    let body = length as usize;
    if body == 0 || body > MAX_BODY {
        return Err(FrameError::Length(body));
    }
    if input.len() < 8 + body {
        return Err(FrameError::Short);
    }
    input.truncate(8 + body);
    if seal.checksum(offset, length, &input) != crc {
        return Err(FrameError::Checksum);
    }
    let sequence = input.get_u64_le() ^ seal.mask();
    Ok((sequence, input))
}

/// Whether a whole frame lies anywhere after the one with the sequence `expected`, which should
/// be at `offset` and cannot be read.
pub(crate) fn any_frame_after(
    segment: &Bytes,
    offset: usize,
    expected: u64,
    seal: Seal,
) -> Option<usize> {
    let end = segment.len().checked_sub(FRAME_HEAD)?;
    (offset + 1..=end).find(|&at| {
        let mut sequence = [0; 8];
        sequence.copy_from_slice(&segment[at + 8..at + FRAME_HEAD]);
        let ahead = (u64::from_le_bytes(sequence) ^ seal.mask()).wrapping_sub(expected);
        // Frames have bodies, so this many fit between.
        let fit = (at - offset) / (FRAME_HEAD + 1);
        (1..=fit as u64).contains(&ahead)
            && check_frame(segment.slice(at..), at as u64, seal).is_ok()
    })
}

/// Decodes a frame's body.
pub(crate) fn decode_body(mut body: Bytes) -> Result<Record, DecodeError> {
    let record = match take_byte(&mut body)? {
        1 => {
            let committed = take_number(&mut body)?.checked_sub(1);
            let count = take_number(&mut body)?;
            let mut entries = Vec::new();
            for _ in 0..count {
                let position = take_position(&mut body)?;
                let payload = match take_byte(&mut body)? {
                    0 => Payload::Blank,
                    1 => Payload::Requests(take_bytes(&mut body)?),
                    2 => Payload::Membership(take_bytes(&mut body)?),
                    tag => {
                        return Err(DecodeError::Tag {
                            field: "entry",
                            tag,
                        });
                    }
                };
                entries.push(Entry { position, payload });
            }
            Record::Entries { committed, entries }
        }
        2 => Record::Vote(take_vote(&mut body)?),
        3 => Record::Truncate(take_number(&mut body)?),
        4 => Record::Purge(take_position(&mut body)?),
        tag => {
            return Err(DecodeError::Tag {
                field: "record",
                tag,
            });
        }
    };
    if body.is_empty() {
        Ok(record)
    } else {
        Err(DecodeError::Trailing { left: body.len() })
    }
}

/// Encodes a segment's header; without a seal, one of format 1.
pub(crate) fn encode_header(header: &Header) -> BytesMut {
    encode_long_header(header, HEADER_BYTES)
}

/// As [`encode_header`], filled up to `length`, which is not less than [`HEADER_BYTES`]: the frames
/// after it may stay where they are.
pub(crate) fn encode_long_header(header: &Header, length: usize) -> BytesMut {
    let format = if header.seal.0.is_some() { FORMAT } else { 1 };
    let mut out = BytesMut::with_capacity(length);
    out.put_slice(MAGIC);
    out.put_u32_le(format);
    out.put_u64_le(0);
    put_number(&mut out, header.number);
    put_number(&mut out, header.first_sequence);
    match header.vote {
        None => out.put_u8(0),
        Some(vote) => {
            out.put_u8(1);
            put_vote(&mut out, vote);
        }
    }
    for position in [header.purged, header.last] {
        match position {
            None => out.put_u8(0),
            Some(position) => {
                out.put_u8(1);
                put_position(&mut out, position);
            }
        }
    }
    if let Seal(Some(salt)) = header.seal {
        out.put_u64_le(salt);
        out.resize(length, 0);
    }
    let length = u32::try_from(out.len() - HEADER_HEAD).unwrap_or(u32::MAX);
    out[12..16].copy_from_slice(&length.to_le_bytes());
    let crc = header_crc(format, length, &out[HEADER_HEAD..]);
    out[16..20].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes the header at the start of a segment and answers where the frames begin.
pub(crate) fn decode_header(segment: &Bytes) -> Result<(Header, usize), FrameError> {
    let mut input = segment.clone();
    if input.len() < HEADER_HEAD {
        return Err(FrameError::Short);
    }
    if input.split_to(8)[..] != MAGIC[..] {
        return Err(FrameError::Magic);
    }
    let format = input.get_u32_le();
    let length = input.get_u32_le();
    let crc = input.get_u32_le();
    if length as usize > input.len() {
        return Err(FrameError::Short);
    }
    input.truncate(length as usize);
    if header_crc(format, length, &input) != crc {
        return Err(FrameError::Checksum);
    }
    if format > FORMAT {
        return Err(FrameError::Format(format));
    }
    let number = take_number(&mut input)?;
    let first_sequence = take_number(&mut input)?;
    let vote = match take_byte(&mut input)? {
        0 => None,
        _ => Some(take_vote(&mut input)?),
    };
    let mut position = || -> Result<Option<Position>, DecodeError> {
        Ok(match take_byte(&mut input)? {
            0 => None,
            _ => Some(take_position(&mut input)?),
        })
    };
    let purged = position()?;
    let last = position()?;
    let seal = match format {
        0 | 1 => Seal::default(),
        _ if input.len() < 8 => return Err(FrameError::Short),
        _ => Seal(Some(input.get_u64_le())),
    };
    let header = Header {
        number,
        first_sequence,
        vote,
        purged,
        last,
        seal,
    };
    Ok((header, HEADER_HEAD + length as usize))
}

fn header_crc(format: u32, length: u32, body: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&format.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc, &length.to_le_bytes()), body)
}

/// Appends a position.
pub(crate) fn put_position(out: &mut BytesMut, position: Position) {
    put_number(out, position.term);
    // Once the leader's id.
    put_number(out, 0);
    put_number(out, position.index);
}

/// Takes a position.
pub(crate) fn take_position(input: &mut Bytes) -> Result<Position, DecodeError> {
    let term = take_number(input)?;
    take_number(input)?;
    let index = take_number(input)?;
    Ok(Position { term, index })
}

/// Appends a vote.
pub(crate) fn put_vote(out: &mut BytesMut, vote: Vote) {
    put_number(out, vote.term);
    put_number(out, vote.node);
    out.put_u8(u8::from(vote.committed));
}

/// Takes a vote.
pub(crate) fn take_vote(input: &mut Bytes) -> Result<Vote, DecodeError> {
    Ok(Vote {
        term: take_number(input)?,
        node: take_number(input)?,
        committed: take_byte(input)? != 0,
    })
}
