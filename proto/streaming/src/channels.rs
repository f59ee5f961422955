//! The raw bytes of an upgraded connection, in both directions: directly, or inside binary
//! WebSocket messages.
//!
//! Changes no state; [`super::spdy`] speaks on it.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_util::codec::{BytesCodec, FramedWrite};
use tokio_util::io::ReaderStream;

/// Bytes read at once.
const CHUNK: usize = 32 * 1024;
/// How long a client may take to read the end of a stream: the kubelet's default
/// `streamingConnectionIdleTimeout`.
const LINGER_TIMEOUT: Duration = Duration::from_hours(4);
/// The longest frame of Go's `x/net/websocket`. Python's client sends all that it is given for stdin as one.
const MAX_FRAME: usize = 32 << 20;

/// The limits of a WebSocket that carries input.
pub(crate) fn websocket_limits() -> WebSocketConfig {
    // tungstenite clears its whole buffer before each attempt to read, and a read yields one TLS record.
    WebSocketConfig::default()
        .read_buffer_size(CHUNK)
        .max_frame_size(Some(MAX_FRAME))
}

/// An upgraded connection.
pub trait Connection: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Connection for T {}

/// Half-closes the connection and discards input until the client closes its side.
///
/// A closed socket answers any input, such as a ping, with a reset, which destroys the output
/// that the client has not read yet (RFC 9112, section 9.6).
pub(crate) async fn linger(mut connection: impl Connection) {
    let closed = async {
        connection.shutdown().await?;
        tokio::io::copy(&mut connection, &mut tokio::io::sink()).await
    };
    let result = tokio::time::timeout(LINGER_TIMEOUT, closed).await;
    tracing::trace!(?result, "upgraded connection closed");
}

/// The connection itself.
pub(crate) fn direct(
    connection: impl Connection,
) -> (
    impl Stream<Item = io::Result<Bytes>>,
    impl Sink<Bytes, Error = io::Error>,
) {
    let (reader, writer) = tokio::io::split(connection);
    (
        ReaderStream::with_capacity(reader, CHUNK),
        FramedWrite::new(writer, BytesCodec::new()),
    )
}

/// The payload of the connection's WebSocket messages.
pub(crate) async fn in_websocket(
    connection: impl Connection,
) -> (
    impl Stream<Item = io::Result<Bytes>>,
    impl Sink<Bytes, Error = Error>,
) {
    let socket =
        WebSocketStream::from_raw_socket(connection, Role::Server, Some(websocket_limits())).await;
    let (sink, source) = socket.split();
    let source = source.filter_map(|message| async move {
        match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        }
    });
    (
        Box::pin(source),
        sink.with(|bytes: Bytes| std::future::ready(Ok::<_, Error>(Message::Binary(bytes)))),
    )
}
