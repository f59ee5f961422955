//! Compresses the messages to a member while its connection is slow.
//!
//! A wrong guess, as with a slow disk, costs about 1 % of the time that the messages take. Secrets are encrypted before
//! they reach the store, so their compressed length discloses nothing.

use std::io::{self, Read};
use std::time::Duration;

use parking_lot::Mutex;
use pintle_proto::MAX_MESSAGE_BYTES;
use pintle_proto::raft::{RaftRequest, RaftResponse};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::raft::transport::LARGE_BYTES;

/// In a request, the encoding of its `body`. In a response, an encoding that the member accepts: 0.6.0 waits for that.
const HEADER: &str = "pintle-encoding";
const ZSTD: &str = "zstd";
/// The time of a smaller message says little about the link's rate.
pub(super) const SAMPLE_BYTES: usize = 16 << 10;
/// A connection is slow if a message takes longer than this, and than at [`SLOW_RATE`].
pub(super) const SLOW_TIME: Duration = Duration::from_millis(100);
/// In bytes per second: 20 Mbit/s.
const SLOW_RATE: u32 = 2_500_000;
/// How long it then counts as slow.
const PERIOD: Duration = Duration::from_mins(5);

/// The sending side, for one member.
#[derive(Debug, Default)]
pub(super) struct Compression {
    until: Mutex<Option<Instant>>,
}

impl Compression {
    pub(super) fn encode(&self, message: RaftRequest) -> Request<RaftRequest> {
        let mut request = Request::new(message);
        let body = &mut request.get_mut().body;
        if body.len() >= LARGE_BYTES
            && self.until.lock().is_some_and(|it| Instant::now() < it)
            && let Ok(compressed) = zstd::bulk::compress(body, 1)
            && compressed.len() < body.len()
        {
            *body = compressed.into();
            let encoding = MetadataValue::from_static(ZSTD);
            request.metadata_mut().insert(HEADER, encoding);
        }
        request
    }

    /// A message of so many bytes, before compression, was answered after `took`.
    pub(super) fn record(&self, bytes: usize, took: Duration) {
        let at_slow_rate = Duration::from_secs(bytes as u64) / SLOW_RATE;
        if bytes >= SAMPLE_BYTES && took > SLOW_TIME.max(at_slow_rate) {
            *self.until.lock() = Some(Instant::now() + PERIOD);
        }
    }
}

/// The receiving side: decodes a request for `handle`, and tells the sender of a large one what it may send.
pub(super) async fn serve<F: Future<Output = RaftResponse>>(
    request: Request<RaftRequest>,
    handle: impl FnOnce(RaftRequest) -> F,
) -> Result<Response<RaftResponse>, Status> {
    let (metadata, _, mut message) = request.into_parts();
    match metadata.get(HEADER) {
        None => {}
        Some(encoding) if encoding == ZSTD => {
            let invalid = |error| Status::invalid_argument(format!("invalid zstd body: {error}"));
            message.body = decompress(&message.body).map_err(invalid)?.into();
        }
        Some(_) => return Err(Status::unimplemented("invalid encoding: expected zstd")),
    }
    let is_sample = message.body.len() >= SAMPLE_BYTES;
    let mut response = Response::new(handle(message).await);
    if is_sample {
        let encoding = MetadataValue::from_static(ZSTD);
        response.metadata_mut().insert(HEADER, encoding);
    }
    Ok(response)
}

fn decompress(compressed: &[u8]) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    let decoder = zstd::stream::read::Decoder::with_buffer(compressed)?;
    let limit = MAX_MESSAGE_BYTES as u64;
    if decoder.take(limit + 1).read_to_end(&mut body)? > MAX_MESSAGE_BYTES {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn message(bytes: usize) -> RaftRequest {
        RaftRequest {
            body: vec![b'a'; bytes].into(),
            ..RaftRequest::default()
        }
    }

    /// Sends a message that takes `took`, checks that it arrives whole, and returns whether it was compressed.
    async fn send(sender: &Compression, bytes: usize, took: Duration) -> bool {
        let request = sender.encode(message(bytes));
        let is_compressed = request.get_ref().body.len() < bytes;
        let handle = async |received| {
            assert_eq!(received, message(bytes));
            RaftResponse::default()
        };
        let response = serve(request, handle).await.unwrap();
        assert_eq!(
            response.metadata().contains_key(HEADER),
            bytes >= SAMPLE_BYTES
        );
        sender.record(bytes, took);
        is_compressed
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_connection_compresses() {
        let sender = Compression::default();
        for (bytes, took) in [(100_000, SLOW_TIME), (4 << 20, SECOND), (2_000, SECOND)] {
            assert!(!send(&sender, bytes, took).await);
        }
        assert!(!send(&sender, 100_000, SECOND).await);
        assert!(send(&sender, 2_000, Duration::ZERO).await);
        assert!(!send(&sender, 200, Duration::ZERO).await);
        tokio::time::advance(PERIOD).await;
        assert!(!send(&sender, 100_000, Duration::ZERO).await);
    }

    #[test]
    fn a_damaged_or_oversized_body_is_refused() {
        let compressed = zstd::bulk::compress(&vec![0; MAX_MESSAGE_BYTES + 1], 1).unwrap();
        let kind = decompress(&compressed).unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::FileTooLarge);
        decompress(&compressed[..compressed.len() / 2]).unwrap_err();
    }
}
