//! Answers of the Watch service on their way out.
//!
//! Watches and changes nothing. What happened to a key goes to all its watches on a stream in the
//! same bytes, which are encoded once; only the watch's number differs. In protobuf a message's
//! fields may follow in any order, so the number need only be put in front of the others. Answers leave in chunks of many: ten thousand watches of a key are ten thousand answers
//! to each put of it.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame};
use pintle_proto::etcd::etcdserverpb as pb;
use prost::Message as _;
use prost::encoding::int64;
use tokio::sync::mpsc;
use tonic::Status;

/// A chunk is not longer, unless one answer is: what HTTP/2 puts into one frame, and so what goes
/// to the client at once.
const CHUNK: usize = 16 << 10;
/// Chunks that may wait for the client.
const CHUNKS: usize = 4;
/// Before each message gRPC has whether it is compressed, and its length.
const MESSAGE_HEAD: usize = 5;
/// Number of the field `watch_id` of a `WatchResponse`.
const WATCH_ID: u32 = 2;

/// The client does not listen any more.
pub(super) struct Gone;

/// Where a stream's answers go. A slow client makes it wait.
pub(super) struct Answers {
    chunk: BytesMut,
    chunks: mpsc::Sender<Bytes>,
    end: Arc<OnceLock<Status>>,
}

impl Answers {
    pub(super) fn new() -> (Self, Sent) {
        let (chunks, receiver) = mpsc::channel(CHUNKS);
        let end = Arc::default();
        let sent = Sent {
            chunks: receiver,
            end: Arc::clone(&end),
            ended: false,
        };
        let answers = Self {
            chunk: BytesMut::new(),
            chunks,
            end,
        };
        (answers, sent)
    }

    /// Adds an answer.
    pub(super) async fn add(&mut self, answer: &pb::WatchResponse) -> Result<(), Gone> {
        self.begin(answer.encoded_len()).await?;
        answer.encode_raw(&mut self.chunk);
        Ok(())
    }

    /// Adds an answer to one watch that others get as well: [`encode_shared`] has what is the same
    /// for all.
    pub(super) async fn add_shared(&mut self, watch: i64, shared: &[u8]) -> Result<(), Gone> {
        // Of a field with the default value there is nothing.
        let number = if watch == 0 {
            0
        } else {
            int64::encoded_len(WATCH_ID, &watch)
        };
        self.begin(number + shared.len()).await?;
        if watch != 0 {
            int64::encode(WATCH_ID, &watch, &mut self.chunk);
        }
        self.chunk.put_slice(shared);
        Ok(())
    }

    /// Makes room for a message and begins it.
    async fn begin(&mut self, length: usize) -> Result<(), Gone> {
        let whole = MESSAGE_HEAD + length;
        if self.chunk.len() + whole > CHUNK {
            self.flush().await?;
        }
        if self.chunk.is_empty() {
            self.chunk = BytesMut::with_capacity(whole.max(CHUNK));
        }
        self.chunk.put_u8(0);
        self.chunk
            .put_u32(u32::try_from(length).unwrap_or(u32::MAX));
        Ok(())
    }

    /// Sends what was added.
    pub(super) async fn flush(&mut self) -> Result<(), Gone> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.chunk).freeze();
        self.chunks.send(chunk).await.map_err(|_left| Gone)
    }

    /// Has the stream end with an error once this is dropped.
    pub(super) fn fail(&self, status: Status) {
        // The first one counts.
        drop(self.end.set(status));
    }

    /// Waits until the client has left.
    pub(super) fn gone(&self) -> impl Future<Output = ()> + use<> {
        let chunks = self.chunks.clone();
        async move { chunks.closed().await }
    }
}

/// An answer without the watch it is for, for [`Answers::add_shared`].
pub(super) fn encode_shared(answer: &pb::WatchResponse) -> Vec<u8> {
    debug_assert_eq!(answer.watch_id, 0);
    answer.encode_to_vec()
}

/// The body of the response.
pub(super) struct Sent {
    chunks: mpsc::Receiver<Bytes>,
    end: Arc<OnceLock<Status>>,
    ended: bool,
}

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if let Some(chunk) = ready!(self.chunks.poll_recv(context)) {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        self.ended = true;
        let mut trailers = HeaderMap::new();
        let well = Status::ok("");
        if let Err(invalid) = self.end.get().unwrap_or(&well).add_header(&mut trailers) {
            tracing::debug!(%invalid, "failed to encode the trailers of a watch stream");
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::etcd::mvccpb;

    use super::*;

    #[tokio::test]
    async fn a_watchs_number_and_what_others_get_too_are_one_message() {
        for watch_id in [0, 7, -1] {
            let whole = pb::WatchResponse {
                header: Some(pb::ResponseHeader::default()),
                watch_id,
                events: vec![
                    mvccpb::Event::default(),
                    mvccpb::Event {
                        r#type: 1,
                        ..mvccpb::Event::default()
                    },
                ],
                ..pb::WatchResponse::default()
            };
            let shared = encode_shared(&pb::WatchResponse {
                watch_id: 0,
                ..whole.clone()
            });
            let (mut answers, mut sent) = Answers::new();
            assert!(answers.add_shared(watch_id, &shared).await.is_ok());
            assert!(answers.flush().await.is_ok());
            let chunk = sent.chunks.recv().await.unwrap();
            assert_eq!(chunk[..4], [0; 4]);
            assert_eq!(usize::from(chunk[4]), chunk.len() - MESSAGE_HEAD);
            assert_eq!(pb::WatchResponse::decode(&chunk[5..]).unwrap(), whole);
        }
    }
}
