//! Streams to a node: the server asks over the session, the agent answers with a call of its
//! own, and the two are paired here.
//!
//! Owns the streams that were asked for and not yet answered. The API's streaming subresources
//! wait for them; frames pass through without being looked at.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_api::stream::{FRAMES, NodeStream};
use pintle_kube_types::status::Status as ApiStatus;
use pintle_progress::Progress;
use pintle_proto::node::StreamFrame;
use pintle_proto::node::stream_frame::Frame;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// How long a silent agent may take to answer an OpenStream.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for one that keeps sending requests.
const MAX_OPEN_TIME: Duration = Duration::from_secs(30);

/// Why there is no stream to a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    /// It has no session with the server that was asked.
    #[error("node {0:?} is not connected to the cluster")]
    NotConnected(String),
    /// It has one, and is silent.
    #[error("node {0:?} did not open the stream in time")]
    Silent(String),
    /// It may have one with a server that does not answer.
    #[error(
        "node {node:?} is not connected to this server, and relaying via another server failed: {cause}"
    )]
    Unasked {
        /// The node.
        node: String,
        /// Which server, and why.
        cause: String,
    },
}

impl From<OpenError> for ApiStatus {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Silent(_) => Self::timeout(error, 1),
            _ => Self::service_unavailable(error.to_string()),
        }
    }
}

/// See the module's description.
#[derive(Debug, Default)]
pub(super) struct PendingStreams {
    pending: Mutex<HashMap<String, Pending>>,
}

#[derive(Debug)]
struct Pending {
    node: String,
    ready: oneshot::Sender<NodeStream>,
}

/// A stream that was asked for; dropping it forgets the request.
#[derive(Debug)]
pub(super) struct Awaited {
    id: String,
    ready: oneshot::Receiver<NodeStream>,
    streams: Arc<PendingStreams>,
}

impl Awaited {
    /// The id the agent has to present.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// The stream, or `None` when the agent did not answer in time.
    pub(super) async fn ready(mut self, requests: &Progress) -> Option<NodeStream> {
        let ready = requests.timeout(OPEN_TIMEOUT, &mut self.ready);
        let ready = pintle_progress::timeout(MAX_OPEN_TIME, ready).await;
        ready.ok()?.ok()?.ok()
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.streams.pending.lock().remove(&self.id);
    }
}

impl PendingStreams {
    /// Expects a stream from `node`.
    pub(super) fn expect(self: &Arc<Self>, node: &str) -> Awaited {
        let id = hex::encode(rand::random::<[u8; 16]>());
        let (sender, ready) = oneshot::channel();
        self.pending.lock().insert(
            id.clone(),
            Pending {
                node: node.to_owned(),
                ready: sender,
            },
        );
        Awaited {
            id,
            ready,
            streams: Arc::clone(self),
        }
    }

    /// Pairs a call of `node` with the stream its first frame names. Gives the frames for the
    /// agent; the future moves the agent's frames and has to be run.
    pub(super) async fn accept(
        &self,
        node: &str,
        mut inbound: Streaming<StreamFrame>,
    ) -> Result<
        (
            ReceiverStream<Result<StreamFrame, Status>>,
            impl Future<Output = ()> + Send + 'static,
        ),
        Status,
    > {
        let first = inbound.message().await?;
        let Some(Frame::StreamId(id)) = first.and_then(|f| f.frame) else {
            return Err(Status::invalid_argument(
                "invalid first frame: expected a stream ID",
            ));
        };
        let pending = {
            let mut all = self.pending.lock();
            match all.remove(&id) {
                Some(pending) if pending.node == node => pending,
                // Another node's stream stays where it is.
                Some(pending) => {
                    all.insert(id, pending);
                    return Err(Status::permission_denied("the stream is for another node"));
                }
                None => return Err(Status::not_found("the stream is unknown or was cancelled")),
            }
        };
        let (to_api, frames_in) = mpsc::channel(FRAMES);
        let (frames_out, mut from_api) = mpsc::channel::<StreamFrame>(FRAMES);
        let (to_agent, outbound) = mpsc::channel(FRAMES);
        let stream = NodeStream {
            frames_in,
            frames_out,
        };
        if pending.ready.send(stream).is_err() {
            return Err(Status::cancelled("the client disconnected"));
        }
        let carry = async move {
            let up = pass_on(inbound, to_api);
            let down = async {
                while let Some(frame) = from_api.recv().await {
                    if to_agent.send(Ok(frame)).await.is_err() {
                        break;
                    }
                }
            };
            // The agent's side decides: it ends after its status frame, or when the API
            // dropped its receiver. Until then the API's side may be half closed.
            let mut up = std::pin::pin!(up);
            let mut down = std::pin::pin!(down);
            tokio::select! {
                () = &mut up => {}
                () = &mut down => up.await,
            }
        };
        Ok((ReceiverStream::new(outbound), carry))
    }
}

/// Passes frames on until either side ends.
pub(super) async fn pass_on(mut from: Streaming<StreamFrame>, to: mpsc::Sender<StreamFrame>) {
    loop {
        let frame = tokio::select! {
            frame = from.message() => frame,
            () = to.closed() => return,
        };
        let Ok(Some(frame)) = frame else { return };
        if to.send(frame).await.is_err() {
            return;
        }
    }
}
