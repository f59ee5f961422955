//! Large reads below TLS. rustls asks for as little as 4 KiB at a time, and never for more than a record.

use std::io::{self, Cursor, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const BUFFER: usize = 128 << 10;
/// A read of this much that fills its buffer is probably followed by more.
const LARGE_READ: usize = 4 << 10;

/// A socket that reads ahead during a burst of input, and otherwise holds no buffer.
#[derive(Debug)]
pub struct ReadAhead<S, F> {
    socket: S,
    is_trusted: F,
    unread: Cursor<Vec<u8>>,
    expects_more: bool,
}

impl<S, F: Fn() -> bool> ReadAhead<S, F> {
    /// Reads ahead only while the peer `is_trusted` with the buffer's memory.
    pub fn new(socket: S, is_trusted: F) -> Self {
        Self {
            socket,
            is_trusted,
            unread: Cursor::default(),
            expects_more: false,
        }
    }
}

impl<S: AsyncRead + Unpin, F: Fn() -> bool + Unpin> AsyncRead for ReadAhead<S, F> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread.get_ref().is_empty() {
            let socket = Pin::new(&mut this.socket);
            if !std::mem::take(&mut this.expects_more) {
                let is_large = buffer.remaining() >= LARGE_READ;
                ready!(socket.poll_read(context, buffer))?;
                this.expects_more = is_large && buffer.remaining() == 0 && (this.is_trusted)();
                return Poll::Ready(Ok(()));
            }
            let mut ahead = Vec::with_capacity(BUFFER);
            let length = ready!(tokio_util::io::poll_read_buf(socket, context, &mut ahead))?;
            this.expects_more = length >= LARGE_READ;
            this.unread = Cursor::new(ahead);
        }
        ready!(Pin::new(&mut this.unread).poll_read(context, buffer))?;
        if this.unread.position() == this.unread.get_ref().len() as u64 {
            this.unread = Cursor::default();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin, F: Unpin> AsyncWrite for ReadAhead<S, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
