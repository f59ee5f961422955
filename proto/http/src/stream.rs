//! The byte stream below a connection.

mod batched;
mod read_ahead;
#[cfg(test)]
mod tests;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

pub use batched::BATCH_BYTES;
use batched::Batched;
pub use read_ahead::ReadAhead;

/// A socket, a TLS session or a tunnel.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// The one stream type that hyper sees.
pub(crate) type Io = TokioIo<Batched>;

pub(crate) fn erase(stream: impl Stream) -> Io {
    TokioIo::new(Batched::new(Box::new(stream)))
}
