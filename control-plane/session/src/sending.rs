//! A session's response stream, in which responses and other short messages overtake deltas.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use pintle_proto::node::ServerMessage;
use pintle_proto::pieces::Pieces;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_util::sync::DropGuard;
use tonic::Status;

use super::batch::Batch;

type Queue = mpsc::Receiver<Box<ServerMessage>>;

/// When the connection drops it, the session ends.
pub(super) struct Sending {
    control: Queue,
    deltas: mpsc::Receiver<Box<Batch>>,
    /// The rest of a long message of `control`.
    control_pieces: Pieces,
    delta_pieces: Pieces,
    /// The last piece of a delta is still to come, so no other message may be split.
    is_within_delta: bool,
    /// One was given since the last pause.
    has_given: bool,
    /// Ends when the agent has to go to another server.
    outage: BoxFuture<'static, Status>,
    _guard: DropGuard,
}

impl Sending {
    pub(super) fn new(
        control: Queue,
        deltas: mpsc::Receiver<Box<Batch>>,
        outage: BoxFuture<'static, Status>,
        guard: DropGuard,
    ) -> Self {
        Self {
            control,
            deltas,
            control_pieces: Pieces::default(),
            delta_pieces: Pieces::default(),
            is_within_delta: false,
            has_given: false,
            outage,
            _guard: guard,
        }
    }

    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<<Self as Stream>::Item>> {
        loop {
            if let Some(piece) = self.control_pieces.next() {
                return Poll::Ready(Some(Ok(piece)));
            }
            let is_closed = match self.control.poll_recv(context) {
                Poll::Ready(Some(message)) if self.is_within_delta => {
                    return Poll::Ready(Some(Ok(*message)));
                }
                Poll::Ready(Some(message)) => {
                    self.control_pieces = (*message).into();
                    continue;
                }
                polled => polled.is_ready(),
            };
            if let Poll::Ready(refusal) = self.outage.as_mut().poll(context) {
                return Poll::Ready(Some(Err(refusal)));
            }
            if let Some(piece) = self.delta_pieces.next() {
                self.is_within_delta = true;
                return Poll::Ready(Some(Ok(piece)));
            }
            self.is_within_delta = false;
            match self.deltas.poll_recv(context) {
                Poll::Ready(Some(delta)) => self.delta_pieces = (*delta).into(),
                Poll::Ready(None) if is_closed => return Poll::Ready(None),
                _ => return Poll::Pending,
            }
        }
    }
}

impl Stream for Sending {
    type Item = Result<ServerMessage, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // tonic gathers what is ready in the stream's buffer, which then stays as large. It sends
        // what it has when there is nothing more for the moment.
        if std::mem::take(&mut self.has_given) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let polled = self.poll_message(context);
        self.has_given = matches!(polled, Poll::Ready(Some(Ok(_))));
        polled
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::server_message::Message;
    use pintle_proto::node::{Change, Delta, Resource, Response, response};
    use pintle_proto::pieces::Joined;
    use tokio_stream::StreamExt as _;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::batch::Item;
    use crate::table::message;
    use crate::watched::Watched;

    #[tokio::test]
    async fn responses_of_any_length_overtake_a_delta_in_transit() {
        let ((control, first), (deltas, second)) = (mpsc::channel(2), mpsc::channel(1));
        let guard = CancellationToken::new().drop_guard();
        let mut sending = Sending::new(first, second, Box::pin(std::future::pending()), guard);
        let response = |length| {
            let result = Some(response::Result::Object(vec![0; length].into()));
            Message::Response(Response { id: 1, result })
        };
        let object = bytes::Bytes::from(vec![0; 100_000]);
        let batch = Batch {
            items: vec![Item::new((Watched::Pod, "".into()), object.clone())],
            ..Batch::default()
        };
        let delta = Message::Delta(Delta {
            changes: vec![Change {
                resource: Resource::Pod.into(),
                object,
                ..Change::default()
            }],
            ..Delta::default()
        });
        deltas.send(Box::new(batch)).await.unwrap();
        let mut joined = Joined::default();
        let piece = sending.next().await.unwrap().unwrap();
        assert_eq!(joined.take(piece), Ok(None));
        for length in [10, 20_000] {
            control.send(message(response(length))).await.unwrap();
        }
        drop((control, deltas));
        let mut arrived = Vec::new();
        while let Some(next) = sending.next().await {
            arrived.extend(joined.take(next.unwrap()).unwrap());
        }
        assert_eq!(arrived, [response(10), response(20_000), delta]);
    }
}
