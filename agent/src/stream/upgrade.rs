//! Passes the servers' upgrade requests to the program that embeds the agent.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, StreamFrame, UpgradeTarget};
use pintle_streaming::{Outcome, Sender};
use tokio::sync::{mpsc, oneshot};
use tonic::Streaming;

/// One request.
#[derive(Debug)]
pub struct Call {
    /// Opaque to the agent.
    pub request: Bytes,
    /// The file that follows it. Ends early if the stream breaks.
    pub body: mpsc::Receiver<Bytes>,
    /// Takes the response or an error message.
    pub reply: oneshot::Sender<Result<Vec<u8>, String>>,
}

/// The receiver of the calls. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Handler(Arc<OnceLock<mpsc::Sender<Call>>>);

impl Handler {
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<Call> {
        let (sender, calls) = mpsc::channel(1);
        self.0.get_or_init(|| sender);
        calls
    }

    pub(super) async fn serve(
        &self,
        target: UpgradeTarget,
        incoming: &mut Streaming<StreamFrame>,
        sender: &Sender,
    ) -> Outcome {
        let (chunks, body) = mpsc::channel(4);
        let (reply, response) = oneshot::channel();
        if let Some(calls) = self.0.get() {
            let call = Call {
                request: target.request,
                body,
                reply,
            };
            let _stopping = calls.send(call).await;
        } else {
            drop((body, reply));
        }
        while let Ok(Some(frame)) = incoming.message().await
            && let Some(Frame::Data(data)) = frame.frame
            && chunks.send(data.data).await.is_ok()
        {}
        drop(chunks);
        match response.await {
            Ok(Ok(response)) => {
                let _disconnected = sender.data(Channel::Stdout, response).await;
                Outcome::Success
            }
            Ok(Err(message)) => Outcome::Internal(message),
            Err(_) => Outcome::NotFound("the node is stopping".to_owned()),
        }
    }
}
