//! The bodies through which a [`Connection`] sees its requests.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use http::{Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};

use super::{Connection, InFlight};

/// The gRPC methods whose requests are streams.
const CLIENT_STREAMS: [&str; 6] = [
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Watch/Watch",
    "/pintle.node.v1.BackupCopies/Push",
    "/pintle.node.v1.NodeRelay/Open",
    "/pintle.node.v1.NodeSession/Session",
    "/pintle.node.v1.NodeSession/Stream",
];

impl Connection {
    /// Applies the body timeout to a gRPC request, unless it is a stream.
    pub(crate) fn limit_grpc<B>(&self, request: Request<B>) -> Request<Timed<B>> {
        let is_stream = CLIENT_STREAMS.contains(&request.uri().path());
        let deadline = (!is_stream).then(|| Instant::now() + self.0.pool.limits.body_timeout);
        request.map(|body| Timed {
            body,
            deadline,
            timer: None,
        })
    }
}

/// A request body that fails at its deadline.
pub(crate) struct Timed<B> {
    body: B,
    deadline: Option<Instant>,
    /// Most bodies arrive with their headers and need none.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<B: Body<Error: Into<BoxError>> + Unpin> Body for Timed<B> {
    type Data = B::Data;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        let (Poll::Pending, Some(deadline)) = (&polled, self.deadline) else {
            return polled.map_err(Into::into);
        };
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        ready!(timer.as_mut().poll(context));
        let status = tonic::Status::deadline_exceeded("timed out reading the request");
        Poll::Ready(Some(Err(status.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl InFlight {
    /// Keeps the request in flight until the body of `response` ends.
    pub(crate) fn until_sent<B>(self, response: Response<B>) -> Response<Tracked<B>> {
        response.map(|body| Tracked {
            body,
            _request: self,
        })
    }
}

/// A response body that keeps its connection from being idle.
pub(crate) struct Tracked<B> {
    body: B,
    _request: InFlight,
}

impl<B: Body + Unpin> Body for Tracked<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_stream_is_exempt() {
        let mut found = Vec::new();
        for proto in [
            include_str!("../../../proto/proto/etcd/rpc.proto"),
            include_str!("../../../proto/proto/node.proto"),
        ] {
            let (mut package, mut service) = ("", "");
            for line in proto.lines() {
                let words: Vec<_> = line.trim().split([' ', '(', ';']).collect();
                match words[..] {
                    ["package", name, ..] => package = name,
                    ["service", name, ..] => service = name,
                    ["rpc", name, "stream", ..] => {
                        found.push(format!("/{package}.{service}/{name}"));
                    }
                    _ => {}
                }
            }
        }
        found.sort();
        assert_eq!(found, CLIENT_STREAMS);
    }
}
