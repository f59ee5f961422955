//! The byte stream below a connection.

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// A socket, a TLS session or a tunnel.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// The one stream type that hyper sees.
pub(crate) type Io = TokioIo<Box<dyn Stream>>;

pub(crate) fn erase(stream: impl Stream) -> Io {
    TokioIo::new(Box::new(stream))
}
