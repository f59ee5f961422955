//! Limits the bytes that a socket holds unsent (`TCP_NOTSENT_LOWAT`) by the speed of its link.
//!
//! Pings and short responses wait behind those bytes, and the default is megabytes. A low limit on a fast link wakes
//! the sender for every few segments, which costs a large list a fifth more CPU time.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use pintle_http::pace::Pace;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

const SLOW_LIMIT: u32 = 64 << 10;
const FAST_LIMIT: u32 = 1 << 20;

/// A socket whose limit follows its writes.
#[derive(Debug)]
pub(super) struct Socket {
    stream: TcpStream,
    pace: Pace,
    limit: u32,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        set_limit(&stream, SLOW_LIMIT);
        Self {
            stream,
            pace: Pace::new(Instant::now()),
            limit: SLOW_LIMIT,
        }
    }
}

fn set_limit(stream: &TcpStream, limit: u32) {
    if let Err(error) = SockRef::from(stream).set_tcp_notsent_lowat(limit) {
        tracing::debug!(%error, "failed to limit a socket's unsent bytes");
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let is_fast = self.pace.is_fast(Instant::now());
        let limit = if is_fast { FAST_LIMIT } else { SLOW_LIMIT };
        if std::mem::replace(&mut self.limit, limit) != limit {
            set_limit(&self.stream, limit);
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs))?;
        self.pace.accepted(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
