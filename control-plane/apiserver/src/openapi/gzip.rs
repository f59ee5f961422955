//! A gzip stream of pieces that were compressed independently, so that one can be replaced without the others.
//!
//! A piece is a run of deflate blocks that ends on a byte boundary, and the checksums of pieces can be combined.

use std::io::{self, Read as _};
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use flate2::read::DeflateDecoder;
use flate2::{Compress, Compression, Crc, FlushCompress};
use futures_util::stream;

/// RFC 1952, without a name or a time.
const HEADER: &[u8] = &[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
/// An empty deflate block that is marked as the last.
const LAST_BLOCK: &[u8] = &[3, 0];

/// Compressed bytes. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Piece {
    deflated: Bytes,
    crc: Arc<Crc>,
}

impl Piece {
    pub(super) fn new(plain: &[u8]) -> Self {
        let mut compress = Compress::new(Compression::default(), false);
        let mut deflated = Vec::new();
        // The flush is complete once it leaves space unused.
        while !plain.is_empty() && deflated.len() == deflated.capacity() {
            deflated.reserve(64 + plain.len() / 8);
            let read = usize::try_from(compress.total_in()).unwrap_or(plain.len());
            let rest = &plain[read..];
            if let Err(error) = compress.compress_vec(rest, &mut deflated, FlushCompress::Sync) {
                tracing::error!(%error, "failed to compress an OpenAPI document");
                break;
            }
        }
        let mut crc = Crc::new();
        crc.update(plain);
        Self {
            deflated: deflated.into_boxed_slice().into(),
            crc: Arc::new(crc),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.deflated.is_empty()
    }

    fn inflate(&self) -> io::Result<Vec<u8>> {
        let mut plain = Vec::with_capacity(self.crc.amount() as usize);
        DeflateDecoder::new(self.deflated[..].chain(LAST_BLOCK)).read_to_end(&mut plain)?;
        Ok(plain)
    }
}

/// The pieces as one gzip member.
pub(super) fn compressed(pieces: Vec<Piece>) -> Body {
    let mut crc = Crc::new();
    let mut chunks = vec![Bytes::from_static(HEADER)];
    for piece in pieces {
        crc.combine(&piece.crc);
        chunks.push(piece.deflated);
    }
    let (sum, size) = (crc.sum().to_le_bytes(), crc.amount().to_le_bytes());
    chunks.push([LAST_BLOCK, &sum, &size].concat().into());
    Body::from_stream(stream::iter(chunks.into_iter().map(io::Result::Ok)))
}

/// The pieces' original bytes, inflated one at a time as the client reads.
pub(super) fn plain(pieces: Vec<Piece>) -> Body {
    Body::from_stream(stream::iter(pieces.into_iter().map(|it| it.inflate())))
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[tokio::test]
    async fn pieces_of_any_size_and_entropy_join() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut inputs = Vec::new();
        for size in (0..200).chain([5_000, 70_000, 300_000]) {
            for symbols in [0, 3, 255] {
                let bytes = (0..size).map(|_| rng.random_range(0..=symbols));
                inputs.push(bytes.collect::<Vec<u8>>());
            }
        }
        let pieces: Vec<Piece> = inputs.iter().map(|it| Piece::new(it)).collect();
        let collect = |body| axum::body::to_bytes(body, usize::MAX);
        let gzip = collect(compressed(pieces.clone())).await.unwrap();
        let mut inflated = Vec::new();
        GzDecoder::new(&gzip[..])
            .read_to_end(&mut inflated)
            .unwrap();
        assert!(inflated == inputs.concat());
        assert!(collect(plain(pieces)).await.unwrap() == inflated);
    }
}
