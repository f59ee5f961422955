//! The two directions of a session's gRPC stream.

use futures_util::Stream;
use futures_util::stream::{PollNext, select_with_strategy};
use pintle_proto::node::{AgentMessage, Request, ServerMessage, agent_message, request};
use pintle_proto::pieces::Joined;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

/// From the server.
pub(super) struct Incoming {
    pub(super) stream: Streaming<ServerMessage>,
    pub(super) joined: Joined,
}

/// To the server. Heartbeats overtake the other requests.
pub(super) struct Outgoing {
    urgent: mpsc::UnboundedSender<AgentMessage>,
    other: mpsc::UnboundedSender<AgentMessage>,
}

impl Outgoing {
    /// Also returns the request stream.
    pub(super) fn new() -> (Self, impl Stream<Item = AgentMessage> + Send + 'static) {
        let ((urgent, first), (other, second)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let [first, second] = [first, second].map(UnboundedReceiverStream::new);
        let messages = select_with_strategy(first, second, prefer_first);
        (Self { urgent, other }, messages)
    }

    /// False if the stream has ended.
    pub(super) fn post(&self, message: agent_message::Message) -> bool {
        let queue = match &message {
            agent_message::Message::Hello(_)
            | agent_message::Message::Request(Request {
                request: Some(request::Request::RenewLease(_)),
                ..
            }) => &self.urgent,
            agent_message::Message::Request(_) => &self.other,
        };
        let message = Some(message);
        queue.send(AgentMessage { message }).is_ok()
    }
}

fn prefer_first((): &mut ()) -> PollNext {
    PollNext::Left
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use pintle_proto::node::{RenewLease, UpdatePodStatus};

    use super::*;

    #[tokio::test]
    async fn a_heartbeat_overtakes_waiting_statuses() {
        let status = request::Request::UpdatePodStatus(UpdatePodStatus::default());
        let heartbeat = request::Request::RenewLease(RenewLease::default());
        let [status, heartbeat] = [status, heartbeat].map(|body| {
            let request = Some(body);
            agent_message::Message::Request(Request { id: 1, request })
        });
        let (outgoing, messages) = Outgoing::new();
        assert!(outgoing.post(status.clone()) && outgoing.post(heartbeat.clone()));
        drop(outgoing);
        let sent: Vec<_> = messages.map(|it| it.message.unwrap()).collect().await;
        assert_eq!(sent, [heartbeat, status]);
    }
}
