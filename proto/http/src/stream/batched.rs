//! Joins consecutive HTTP/2 DATA frames into one write while the link is fast.
//!
//! h2 writes and flushes each frame, and most peers allow only 16 KiB. That costs a system call, a wakeup of the peer
//! and two TLS records per frame. It also flushes whenever it is polled with nothing to send. So
//! only the first flush after such a frame is deferred. On a slow link nothing is, because a ping would wait behind the batch.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::Stream;
use crate::pace::Pace;

/// The most bytes in one write.
pub const BATCH_BYTES: usize = 256 << 10;
/// The default of `SETTINGS_MAX_FRAME_SIZE`.
const MAX_PAYLOAD: usize = 16 << 10;
/// The longest write that joins a batch: a frame, and the short ones that h2 has gathered before it.
const MAX_WRITE: usize = 2 * MAX_PAYLOAD;
const DATA: u8 = 0;

/// See the module.
pub(crate) struct Batched {
    stream: Box<dyn Stream>,
    pace: Pace,
    /// Has no capacity between bursts.
    batch: Vec<u8>,
    /// Bytes of it that `stream` has taken.
    written: usize,
    /// The last call added a DATA frame to the batch.
    defers_flush: bool,
}

/// Whether this is how h2 writes a long DATA frame: the first slice has any short frames and then its beginning, and
/// the second has the rest.
fn is_data_frame(slices: &[IoSlice<'_>]) -> bool {
    const HEADER: usize = 9;
    let [first, second] = slices else {
        return false;
    };
    let mut rest: &[u8] = first;
    while let Some(&[0, high, low, kind, ..]) = rest.first_chunk::<HEADER>() {
        let length = HEADER + usize::from(u16::from_be_bytes([high, low]));
        match rest.get(length..) {
            Some(next) => rest = next,
            None => return kind == DATA && length == rest.len() + second.len(),
        }
    }
    false
}

impl Batched {
    pub(super) fn new(stream: Box<dyn Stream>) -> Self {
        Self {
            stream,
            pace: Pace::new(Instant::now().into_std()),
            batch: Vec::new(),
            written: 0,
            defers_flush: false,
        }
    }

    fn is_open(&self) -> bool {
        self.written == 0 && self.batch.len() + MAX_WRITE <= BATCH_BYTES
    }

    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.batch.len() {
            let rest = &self.batch[self.written..];
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                length => self.written += length,
            }
        }
        self.batch = Vec::new();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Batched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Batched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.defers_flush = false;
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        self.defers_flush = false;
        if length > MAX_WRITE || !self.is_open() {
            ready!(self.poll_drain(context))?;
        }
        let is_frame = length <= MAX_WRITE && is_data_frame(slices);
        let is_first = self.batch.is_empty();
        // A frame that is not full is the last of its message, and starts no batch.
        let is_full = is_frame && length > MAX_PAYLOAD;
        if is_first && !(is_full && self.pace.is_fast(Instant::now().into_std())) {
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
            self.pace.accepted(written);
            return Poll::Ready(Ok(written));
        }
        if is_first {
            self.batch.reserve_exact(BATCH_BYTES);
        }
        for slice in slices {
            self.batch.extend_from_slice(slice);
        }
        self.pace.accepted(length);
        self.defers_flush = is_frame;
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.defers_flush) && self.is_open() {
            // The next poll flushes the batch, if this one does not.
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
