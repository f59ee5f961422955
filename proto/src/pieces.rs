//! Long messages of a node session, in pieces.
//!
//! A gRPC stream encodes into one buffer, which grows to its longest message and keeps that size
//! for as long as the stream lives. The first message of a session tells a node of all others, and
//! a server has thousands of sessions; so what does not fit the buffer as it is at first is sent as
//! [`Piece`]s of its encoding. Pure; the server splits ([`Pieces`]), the agent joins ([`Joined`]).

use bytes::{Bytes, BytesMut};
use prost::{DecodeError, Message as _};

use crate::node::server_message::Message;
use crate::node::{Change, Delta, Piece, ServerMessage};

/// Longest encoding that is sent as one message. With the frames around it it fits the 8 KiB that
/// a stream's buffer begins with.
const LONGEST: usize = 8000;
/// The first byte of a `ServerMessage` with a delta: field 2, length-delimited.
const DELTA_KEY: u8 = 0x12;

/// The length of each digest in `Hello.known_objects`.
pub const DIGEST_BYTES: usize = 16;
/// A shorter object is not worth a digest.
pub const MIN_KNOWN_BYTES: usize = 256;
/// The most digests in `Hello.known_objects`. The session's receive buffer keeps their size.
pub const MAX_KNOWN_OBJECTS: usize = 4096;
/// The metadata in which a busy server says when to return, as in gRPC's retry design (gRFC A6).
pub const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// What a message is sent as, in this order: itself, or its pieces.
#[derive(Debug, Default)]
pub struct Pieces {
    short: Option<ServerMessage>,
    encoding: Bytes,
}

impl From<ServerMessage> for Pieces {
    fn from(message: ServerMessage) -> Self {
        if message.encoded_len() <= LONGEST {
            Self {
                short: Some(message),
                encoding: Bytes::new(),
            }
        } else {
            Self {
                short: None,
                encoding: message.encode_to_vec().into(),
            }
        }
    }
}

impl Iterator for Pieces {
    type Item = ServerMessage;

    fn next(&mut self) -> Option<ServerMessage> {
        if self.encoding.is_empty() {
            return self.short.take();
        }
        let data = self.encoding.split_to(LONGEST.min(self.encoding.len()));
        let piece = Piece {
            data,
            last: self.encoding.is_empty(),
        };
        Some(ServerMessage {
            message: Some(Message::Piece(piece)),
        })
    }
}

/// The pieces that came so far of a message that is not whole yet.
#[derive(Debug, Default)]
pub struct Joined {
    encoding: BytesMut,
}

impl Joined {
    /// Takes what came next; gives it, or what is whole with it. `None` also for what this version
    /// does not know.
    pub fn take(&mut self, next: ServerMessage) -> Result<Option<Message>, DecodeError> {
        match next.message {
            Some(Message::Piece(piece)) => {
                self.encoding.extend_from_slice(&piece.data);
                if !piece.last {
                    return Ok(None);
                }
                let encoding = std::mem::take(&mut self.encoding).freeze();
                Ok(ServerMessage::decode(encoding)?.message)
            }
            message => Ok(message),
        }
    }

    /// If a delta has arrived in part, its length and the bytes so far.
    fn delta(&self) -> Option<(usize, &[u8])> {
        let mut rest = self.encoding.strip_prefix(&[DELTA_KEY])?;
        let length = prost::decode_length_delimiter(&mut rest).ok()?;
        Some((length, rest))
    }

    /// If a delta has arrived in part, the number of its bytes that have and that have not.
    pub fn partial(&self) -> Option<(usize, usize)> {
        let (length, received) = self.delta()?;
        Some((received.len(), length.saturating_sub(received.len())))
    }

    /// The whole changes of a delta that has arrived in part.
    pub fn salvage(&self) -> Vec<Change> {
        let mut delta = Delta::default();
        if let Some((_, received)) = self.delta() {
            // It fails at the cut, and keeps the fields before that.
            drop(delta.merge(received));
        }
        delta.changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delta(bytes: usize) -> Message {
        Message::Delta(Delta {
            revision: 7,
            snapshot: true,
            changes: vec![Change {
                object: vec![b'a'; bytes].into(),
                ..Change::default()
            }],
            ..Delta::default()
        })
    }

    #[test]
    fn a_partial_delta_has_a_size_and_whole_changes_and_can_be_overtaken() {
        let change = |byte| Change {
            object: vec![byte; 10_000].into(),
            ..Change::default()
        };
        let changes = vec![change(1), change(2), change(3)];
        let whole = Delta {
            changes: changes.clone(),
            ..Delta::default()
        };
        let message = Some(Message::Delta(whole.clone()));
        let (mut pieces, mut joined) = (Pieces::from(ServerMessage { message }), Joined::default());
        for piece in pieces.by_ref().take(3) {
            assert_eq!(joined.take(piece).unwrap(), None);
        }
        let (received, missing) = joined.partial().unwrap();
        assert_eq!(
            (received, received + missing),
            (23_996, whole.encoded_len())
        );
        assert_eq!(joined.salvage(), changes[..2]);
        let message = Some(delta(1));
        assert_eq!(joined.take(ServerMessage { message }), Ok(Some(delta(1))));
        let last = joined.take(pieces.next().unwrap());
        assert_eq!(last, Ok(Some(Message::Delta(whole))));
        assert_eq!(joined.partial(), None);
    }

    #[test]
    fn a_message_of_any_length_arrives_whole_in_messages_that_fit_the_buffer() {
        let mut joined = Joined::default();
        for bytes in [0, 100, 7990, 8000, 8192, 16_000, 100_000] {
            let message = delta(bytes);
            let mut arrived = Vec::new();
            for piece in Pieces::from(ServerMessage {
                message: Some(message.clone()),
            }) {
                // Five bytes of gRPC's are before each.
                assert!(piece.encoded_len() + 5 <= 8 << 10);
                arrived.extend(joined.take(piece).unwrap());
            }
            assert_eq!(arrived, [message], "{bytes}");
        }
    }
}
