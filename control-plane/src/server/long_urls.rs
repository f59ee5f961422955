//! Carries URLs of more than 65 534 bytes past hyper, whose `Uri` cannot hold them.
//!
//! [`Stream`] moves such a URL into a header before hyper reads the request, and [`restore`] takes it out again. All
//! other bytes pass unchanged. Input that is unusual or invalid is left for hyper to judge.

mod http1;
mod http2;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderName, Request};
use pintle_api::request::long_query;
use pintle_kube_types::Status;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// No client can guess it, and so hide a URL from a proxy that filters requests.
static HEADER: LazyLock<HeaderName> = LazyLock::new(|| {
    let name = format!("url-{:032x}", rand::random::<u128>());
    HeaderName::try_from(name).expect("letters, digits and a hyphen make a header name")
});

/// Gives a request the URL that [`Stream`] has moved, if any.
pub(super) fn restore<B>(mut request: Request<B>) -> Result<Request<B>, Status> {
    let Some(target) = request.headers_mut().remove(&*HEADER) else {
        return Ok(request);
    };
    let target = target.to_str().ok();
    let target = target.ok_or_else(|| Status::bad_request("invalid URL: expected ASCII"))?;
    let (mut parts, body) = request.into_parts();
    long_query::set_target(&mut parts, target)?;
    Ok(Request::from_parts(parts, body))
}

/// What to do with the first bytes of the unread input.
#[derive(Debug)]
enum Step {
    /// So many pass unchanged.
    Pass(usize),
    /// So many are replaced.
    Replace(usize, Vec<u8>),
    /// Decide once there are more.
    Wait,
}

#[derive(Debug)]
enum Protocol {
    Http1(http1::Requests),
    Http2,
    /// The boundaries of requests are unknown, as after an upgrade.
    Opaque,
}

/// Follows the framing of a client's input.
#[derive(Debug)]
struct Framing {
    protocol: Protocol,
    /// Bytes of a body or frame that pass before `protocol` goes on.
    skip: usize,
}

impl Framing {
    /// `input` is not empty. After [`Step::Wait`], the next input begins with the same bytes.
    fn step(&mut self, input: &[u8]) -> Step {
        if self.skip == 0 {
            let step = match &mut self.protocol {
                Protocol::Http1(requests) => match requests.step(input) {
                    http1::Next::Step(step) => step,
                    http1::Next::Switch(protocol, skip) => {
                        self.protocol = protocol;
                        Step::Pass(skip)
                    }
                },
                Protocol::Http2 => http2::step(input),
                Protocol::Opaque => Step::Pass(input.len()),
            };
            let Step::Pass(length) = step else {
                return step;
            };
            self.skip = length;
        }
        let passed = self.skip.min(input.len());
        self.skip -= passed;
        Step::Pass(passed)
    }
}

/// A client's decrypted connection, as hyper reads it.
#[derive(Debug)]
pub(super) struct Stream<S> {
    inner: S,
    framing: Framing,
    /// Goes to hyper next.
    ready: Bytes,
    /// Follows `ready`, and is undecided. Both are usually empty.
    held: BytesMut,
}

impl<S> Stream<S> {
    pub(super) fn new(inner: S) -> Self {
        let protocol = Protocol::Http1(http1::Requests::default());
        Self {
            inner,
            framing: Framing { protocol, skip: 0 },
            ready: Bytes::new(),
            held: BytesMut::new(),
        }
    }

    /// Returns how many of the bytes that were just read pass where they are, and keeps the others.
    fn sift(&mut self, read: &[u8]) -> usize {
        let mut rest = read;
        while !rest.is_empty() && self.held.is_empty() {
            match self.framing.step(rest) {
                Step::Pass(length) => rest = &rest[length..],
                Step::Replace(length, bytes) => {
                    self.ready = bytes.into();
                    self.held.extend_from_slice(&rest[length..]);
                    return read.len() - rest.len();
                }
                Step::Wait => break,
            }
        }
        self.held.extend_from_slice(rest);
        read.len() - rest.len()
    }

    /// Decides on the first bytes that are held, if there are enough.
    fn release(&mut self) {
        match self.framing.step(&self.held) {
            Step::Pass(length) => self.ready = self.held.split_to(length).freeze(),
            Step::Replace(length, bytes) => {
                self.held.advance(length);
                self.ready = bytes.into();
            }
            Step::Wait => {}
        }
        if self.held.is_empty() {
            // Frees the buffer.
            self.held = BytesMut::new();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Stream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        while buf.filled().len() == before && buf.remaining() > 0 {
            if self.ready.is_empty() && !self.held.is_empty() {
                self.release();
            }
            if !self.ready.is_empty() {
                let length = self.ready.len().min(buf.remaining());
                buf.put_slice(&self.ready.split_to(length));
                break;
            }
            ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
            if buf.filled().len() == before {
                // What is held is an incomplete request, which hyper would drop too.
                break;
            }
            let passed = self.sift(&buf.filled()[before..]);
            buf.set_filled(before + passed);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
