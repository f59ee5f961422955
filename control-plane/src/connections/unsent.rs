//! Limits the bytes that a socket holds unsent (`TCP_NOTSENT_LOWAT`) by the speed of its link.
//!
//! Pings and short responses wait behind those bytes, and the default is megabytes. A low limit on a fast link wakes
//! the sender for every few segments, which costs a large list a fifth more CPU time.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

const SLOW_LIMIT: u32 = 64 << 10;
const FAST_LIMIT: u32 = 1 << 20;
/// A link is fast while it takes this much within [`WINDOW`], which is about 100 Mbit/s.
const FAST_BYTES: usize = 256 << 10;
const WINDOW: Duration = Duration::from_millis(20);

/// What a socket has accepted recently.
#[derive(Debug)]
struct Pace {
    since: Instant,
    bytes: usize,
    limit: u32,
}

impl Pace {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            bytes: 0,
            limit: SLOW_LIMIT,
        }
    }

    /// The limit for a write at `now`, if it differs. After a pause it is the low one.
    fn change(&mut self, now: Instant) -> Option<u32> {
        let limit = if now.duration_since(self.since) >= WINDOW {
            SLOW_LIMIT
        } else if self.bytes >= FAST_BYTES {
            FAST_LIMIT
        } else {
            return None;
        };
        (self.since, self.bytes) = (now, 0);
        (std::mem::replace(&mut self.limit, limit) != limit).then_some(limit)
    }
}

/// A socket whose limit follows its writes.
#[derive(Debug)]
pub(super) struct Socket {
    stream: TcpStream,
    pace: Pace,
}

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        set_limit(&stream, SLOW_LIMIT);
        let pace = Pace::new(Instant::now());
        Self { stream, pace }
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
        if let Some(limit) = self.pace.change(Instant::now()) {
            set_limit(&self.stream, limit);
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs))?;
        self.pace.bytes += written;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_is_fast_now_has_the_high_limit() {
        let mut now = Instant::now();
        let mut pace = Pace::new(now);
        let mut changes = |writes: usize, pause_ms: u64| {
            let write = |_| {
                now += Duration::from_millis(pause_ms);
                let change = pace.change(now);
                pace.bytes += 64 << 10;
                change
            };
            (0..writes).filter_map(write).collect::<Vec<_>>()
        };
        assert!(changes(100, 10).is_empty(), "50 Mbit/s");
        assert_eq!(changes(100, 1), [FAST_LIMIT]);
        assert_eq!(changes(1, 1000), [SLOW_LIMIT], "before the first write");
        assert_eq!(changes(100, 1), [FAST_LIMIT]);
        assert_eq!(changes(100, 10), [SLOW_LIMIT]);
    }
}
