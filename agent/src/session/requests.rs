//! The session's implementation of [`ControlPlane`].

use std::sync::Arc;

use bytes::Bytes;
use pintle_macros::async_trait;
use pintle_proto::node::node_session_client::NodeSessionClient;
use pintle_proto::node::{OpenStream, request};
use pintle_view::{ControlPlane, RequestError};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tonic::transport::Channel;

use super::election_key::{ElectionKey, Key};
use super::lag::Lag;
use super::trust::NodeTrust;

/// A request on its way, and who waits for the answer.
pub(super) type Pending = (
    request::Request,
    oneshot::Sender<Result<Bytes, RequestError>>,
);

/// The session, for those who send on it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SessionHandle {
    pub(super) requests: mpsc::UnboundedSender<Pending>,
    pub(super) channel: watch::Receiver<Option<Channel>>,
    pub(crate) is_connected: watch::Receiver<bool>,
    pub(crate) lag: watch::Receiver<Option<Lag>>,
    pub(super) refusal: watch::Receiver<Option<String>>,
    pub(super) election_key: Arc<ElectionKey>,
    pub(crate) trust: Arc<NodeTrust>,
    pub(super) address_changed: Arc<Notify>,
    pub(super) servers: watch::Receiver<Vec<String>>,
}

impl SessionHandle {
    /// Whether there is a session now; changes are seen through the receiver.
    pub fn watch(&self) -> watch::Receiver<Option<Channel>> {
        self.channel.clone()
    }

    /// Why a server has refused this machine since its last session, if one has.
    pub fn refusal(&self) -> Option<String> {
        self.refusal.borrow().clone()
    }

    /// Ends the session, so that the next one uses the node's new address.
    pub(crate) fn address_changed(&self) {
        self.address_changed.notify_waiters();
    }

    /// Follows the key of the address elections.
    pub(crate) fn election_key(&self) -> watch::Receiver<Key> {
        self.election_key.watch()
    }

    /// The addresses that it tries.
    pub fn servers(&self) -> Vec<String> {
        self.servers.borrow().clone()
    }

    /// A client for further streams, while there is a session.
    pub fn client(&self) -> Option<NodeSessionClient<Channel>> {
        let channel = self.channel.borrow().clone()?;
        Some(
            NodeSessionClient::new(channel)
                .max_decoding_message_size(pintle_proto::MAX_MESSAGE_BYTES)
                .max_encoding_message_size(pintle_proto::MAX_MESSAGE_BYTES),
        )
    }
}

/// The streams (logs, exec, attach, port-forward) that the control plane asks for.
pub type StreamRequests = mpsc::UnboundedReceiver<OpenStream>;

#[async_trait]
impl ControlPlane for SessionHandle {
    async fn call(&self, request: request::Request) -> Result<Bytes, RequestError> {
        if self.channel.borrow().is_none() {
            return Err(RequestError::Disconnected);
        }
        let (answer, answered) = oneshot::channel();
        self.requests
            .send((request, answer))
            .map_err(|_error: mpsc::error::SendError<Pending>| RequestError::Disconnected)?;
        let _busy = pintle_supervisor::busy();
        answered.await.unwrap_or(Err(RequestError::Disconnected))
    }

    async fn connected(&self) {
        let mut channel = self.channel.clone();
        if channel.wait_for(Option::is_some).await.is_err() {
            // The link is gone for good: shutdown. Nobody should act any more.
            std::future::pending::<()>().await;
        }
    }
}
