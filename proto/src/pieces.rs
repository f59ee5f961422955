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
#[derive(Default)]
pub struct Pieces {
    short: Option<ServerMessage>,
    /// The bytes that are still to be sent.
    left: usize,
    /// The first of them.
    encoding: Bytes,
    /// The parts of a delta that are not encoded yet.
    parts: Option<Box<dyn Iterator<Item = Delta> + Send>>,
}

impl std::fmt::Debug for Pieces {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pieces").finish_non_exhaustive()
    }
}

impl Pieces {
    /// The pieces of the delta that is `head` with the changes and patches of all `parts`.
    ///
    /// A part is encoded only when its turn comes, so a slow node holds no copy of the objects that it waits for.
    pub fn of_delta(
        mut head: Delta,
        parts: impl Iterator<Item = Delta> + Clone + Send + 'static,
    ) -> Self {
        let rest: usize = parts.clone().map(|part| part.encoded_len()).sum();
        let length = head.encoded_len() + rest;
        if 1 + prost::length_delimiter_len(length) + length <= LONGEST {
            for part in parts {
                head.changes.extend(part.changes);
                head.slice_patches.extend(part.slice_patches);
            }
            let message = Some(Message::Delta(head));
            return ServerMessage { message }.into();
        }
        // Protobuf merges messages that follow each other.
        let mut encoding = vec![DELTA_KEY];
        prost::encoding::encode_varint(length as u64, &mut encoding);
        encoding.extend(head.encode_to_vec());
        Self {
            short: None,
            left: encoding.len() + rest,
            encoding: encoding.into(),
            parts: Some(Box::new(parts)),
        }
    }

    /// The next `size` bytes of the encoding.
    fn split(&mut self, size: usize) -> Option<Bytes> {
        if self.encoding.len() >= size {
            return Some(self.encoding.split_to(size));
        }
        let mut data = BytesMut::with_capacity(size);
        while data.len() < size {
            if self.encoding.is_empty() {
                self.encoding = self.parts.as_mut()?.next()?.encode_to_vec().into();
            }
            let count = self.encoding.len().min(size - data.len());
            data.extend_from_slice(&self.encoding.split_to(count));
        }
        Some(data.freeze())
    }
}

impl From<ServerMessage> for Pieces {
    fn from(message: ServerMessage) -> Self {
        let length = message.encoded_len();
        if length <= LONGEST {
            Self {
                short: Some(message),
                ..Self::default()
            }
        } else {
            Self {
                left: length,
                encoding: message.encode_to_vec().into(),
                ..Self::default()
            }
        }
    }
}

impl Iterator for Pieces {
    type Item = ServerMessage;

    fn next(&mut self) -> Option<ServerMessage> {
        if self.left == 0 {
            return self.short.take();
        }
        let data = self.split(LONGEST.min(self.left))?;
        self.left -= data.len();
        let last = self.left == 0;
        if last {
            // An idle session would keep the objects alive.
            *self = Self::default();
        }
        Some(ServerMessage {
            message: Some(Message::Piece(Piece { data, last })),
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
    fn a_delta_is_encoded_only_as_far_as_it_is_sent() {
        use std::sync::Arc;
        use std::sync::atomic::{AtomicUsize, Ordering};

        for (count, bytes) in [
            (0, 0),
            (1, 7980),
            (1, 7990),
            (3, 100),
            (2000, 1),
            (90, 5000),
        ] {
            let change = Change {
                object: vec![b'a'; bytes].into(),
                ..Change::default()
            };
            let head = Delta {
                revision: 7,
                ..Delta::default()
            };
            let whole = Delta {
                changes: vec![change.clone(); count],
                ..head.clone()
            };
            let made = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&made);
            let parts = (0..count).map(move |_| {
                counter.fetch_add(1, Ordering::Relaxed);
                Delta {
                    changes: vec![change.clone()],
                    ..Delta::default()
                }
            });
            let mut pieces = Pieces::of_delta(head, parts);
            made.store(0, Ordering::Relaxed);
            let (mut joined, mut arrived) = (Joined::default(), Vec::new());
            for (index, piece) in pieces.by_ref().enumerate() {
                assert!(piece.encoded_len() + 5 <= 8 << 10);
                assert!(made.load(Ordering::Relaxed) * bytes <= (index + 1) * LONGEST + bytes);
                arrived.extend(joined.take(piece).unwrap());
            }
            assert_eq!(arrived, [Message::Delta(whole)], "{count} of {bytes}");
            assert_eq!(Arc::strong_count(&made), 1);
        }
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
