//! gzip for large responses. Watches, logs and proxied responses are left as they are.

use std::io::{self, Write as _};

use ::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, VARY};
use ::http::{HeaderValue, Response};
use axum::body::{Body, BodyDataStream, HttpBody as _};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{StreamExt as _, stream};

/// Kubernetes' threshold.
const MIN_BYTES: u64 = 128 << 10;

/// A response extension: the approximate size of a finite, streamed body.
#[derive(Debug, Clone, Copy)]
pub(super) struct Size(pub(super) usize);

/// Compresses a response if it is known to be large.
pub(super) fn gzip(mut response: Response<Body>) -> Response<Body> {
    let size = match response.extensions().get::<Size>() {
        Some(Size(size)) => *size as u64,
        None => response.body().size_hint().lower(),
    };
    let headers = response.headers_mut();
    // Only a proxied response has a Content-Length at this point.
    if size < MIN_BYTES
        || headers.contains_key(CONTENT_ENCODING)
        || headers.contains_key(CONTENT_LENGTH)
    {
        return response;
    }
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    response.map(|body| {
        Body::from_stream(stream::try_unfold(
            Some((body.into_data_stream(), encoder)),
            next_chunk,
        ))
    })
}

/// `None` after the gzip trailer.
type State = Option<(BodyDataStream, GzEncoder<Vec<u8>>)>;

async fn next_chunk(state: State) -> io::Result<Option<(Vec<u8>, State)>> {
    let Some((mut body, mut encoder)) = state else {
        return Ok(None);
    };
    while let Some(chunk) = body.next().await {
        encoder.write_all(&chunk.map_err(io::Error::other)?)?;
        let compressed = std::mem::take(encoder.get_mut());
        if !compressed.is_empty() {
            return Ok(Some((compressed, Some((body, encoder)))));
        }
    }
    Ok(Some((encoder.finish()?, None)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_large_bodies_are_compressed() {
        assert!(gzip(Response::new("small".into())).headers().is_empty());
        let large = "x".repeat(128 << 10);
        let response = gzip(Response::new(large.clone().into()));
        assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
        let body = axum::body::to_bytes(response.into_body(), 8 << 10)
            .await
            .unwrap();
        assert_eq!(
            io::read_to_string(flate2::read::GzDecoder::new(&body[..])).unwrap(),
            large
        );
    }
}
