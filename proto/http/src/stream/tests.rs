//! Counts the reads and writes that reach a socket.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::{StreamExt as _, stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex};
use tokio_util::io::InspectReader;

use super::*;
use crate::client;
use crate::server::{self, Handler};

const MIB: usize = 1 << 20;

fn pattern(length: usize) -> Vec<u8> {
    (0..251).cycle().take(length).collect()
}

struct Counted {
    socket: DuplexStream,
    writes: Arc<AtomicUsize>,
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(context, slices));
        self.writes.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

/// The server's writes for 4 MiB of a response that stays open, with a pause before each 64 KiB.
async fn writes(socket_bytes: usize, pause: Duration) -> usize {
    let content = Bytes::from(pattern(4 * MIB));
    let chunks = content.chunks(64 << 10);
    let chunks: Vec<_> = chunks.map(|chunk| content.slice_ref(chunk)).collect();
    let handler = Handler::new(move |_request| {
        let chunks = stream::iter(chunks.clone()).then(move |chunk| async move {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            Ok::<_, Infallible>(chunk)
        });
        let body = Body::from_stream(chunks.chain(stream::pending()));
        std::future::ready(Ok(http::Response::new(body)))
    });
    let (socket, far) = duplex(socket_bytes);
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = Counted {
        socket,
        writes: Arc::clone(&writes),
    };
    tokio::spawn(server::serve(&server::settings(), counted, handler));
    let (mut sender, driver) = client::http2(&client::http2_settings(), far).await.unwrap();
    tokio::spawn(driver);
    let request = http::Request::get("http://server/").body(tonic::body::Body::empty());
    let response = sender.send_request(request.unwrap()).await.unwrap();
    let mut body = Body::new(response.into_body()).into_data_stream();
    let mut received = Vec::new();
    while received.len() < content.len() {
        let next = tokio::time::timeout(Duration::from_secs(1), body.next()).await;
        received.extend_from_slice(&next.expect("the last batch").unwrap().unwrap());
    }
    assert!(received == content, "the content differs");
    writes.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn data_frames_share_writes_only_on_a_fast_link() {
    const FRAMES: usize = 256;
    let fast = writes(8 * MIB, Duration::ZERO).await;
    assert!(fast < FRAMES / 4, "{fast}");
    let slow = writes(8 * MIB, Duration::from_millis(10)).await;
    assert!(slow >= FRAMES, "{slow}");
    let partial = writes(10_000, Duration::ZERO).await;
    assert!(partial >= 4 * MIB / 10_000, "{partial}");
}

#[tokio::test]
async fn a_burst_is_read_ahead_only_for_a_trusted_peer() {
    let content = pattern(MIB + 1);
    for (is_trusted, expected) in [(true, 10), (false, 258)] {
        let (socket, mut peer) = duplex(2 * MIB);
        peer.write_all(&content).await.unwrap();
        drop(peer);
        let mut reads = 0;
        let socket = InspectReader::new(socket, |_bytes: &[u8]| reads += 1);
        let mut reader = ReadAhead::new(socket, || is_trusted);
        let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
        while let length @ 1.. = reader.read(&mut buffer).await.unwrap() {
            received.extend_from_slice(&buffer[..length]);
        }
        assert!(received == content, "the content differs");
        assert_eq!(reads, expected);
    }
}
