//! A port-forward stream as a byte stream, optionally with TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamFrame};
use pintle_streaming::Connection;
use pintle_streaming::remote::stdin;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_util::sync::PollSender;

use super::Backend;
use crate::stream::{NodeStream, failure_of, truncated};

const MAX_FRAME: usize = 32 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to a backend.
pub(super) async fn connect(
    stream: NodeStream,
    backend: &Backend,
) -> io::Result<Box<dyn Connection + Send>> {
    let tunnel = Tunnel {
        frames_in: stream.frames_in,
        frames_out: PollSender::new(stream.frames_out),
        unread: Bytes::new(),
        at_end: false,
    };
    if !backend.tls {
        return Ok(Box::new(tunnel));
    }
    // The authenticated node session already ends inside the pod's network namespace.
    let config = pintle_tls::unverified_client().map_err(io::Error::other)?;
    let handshake =
        TlsConnector::from(Arc::new(config)).connect(backend.address.ip().into(), tunnel);
    Ok(Box::new(
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??,
    ))
}

struct Tunnel {
    frames_in: mpsc::Receiver<StreamFrame>,
    frames_out: PollSender<StreamFrame>,
    unread: Bytes,
    at_end: bool,
}

impl Tunnel {
    /// Until the reader is at the end, it reports a closed stream, because it has the reason.
    fn poll_send(&mut self, cx: &mut Context<'_>, frame: Frame) -> Poll<io::Result<()>> {
        let sent = ready!(self.frames_out.poll_reserve(cx)).is_ok()
            && self
                .frames_out
                .send_item(StreamFrame { frame: Some(frame) })
                .is_ok();
        Poll::Ready(if sent || !self.at_end {
            Ok(())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        })
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() && !self.at_end {
            let frame = ready!(self.frames_in.poll_recv(cx));
            match frame.ok_or_else(|| io::Error::other(truncated()))?.frame {
                Some(Frame::Data(data)) => self.unread = data.data,
                Some(Frame::Close(_)) => self.at_end = true,
                Some(Frame::Status(status)) => match failure_of(&status) {
                    Some(failure) => return Poll::Ready(Err(io::Error::other(failure))),
                    None => self.at_end = true,
                },
                _ => {}
            }
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let length = bytes.len().min(MAX_FRAME);
        self.poll_send(cx, stdin(Bytes::copy_from_slice(&bytes[..length])))
            .map_ok(|()| length)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx, Frame::Close(Channel::Stdin.into()))
    }
}
