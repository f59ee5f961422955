//! Which nodes have their session with this server, and the API's way to any node.
//!
//! Owns the table of sessions, which [`super::service`] enters them in. The API's streaming
//! subresources reach an agent through it ([`NodeProxy`]): over the node's session here, or by
//! way of the server that has it ([`super::relay`]).

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use parking_lot::Mutex;
use pintle_api::stream::{NodeProxy, NodeStream};
use pintle_kube_types::status::Status as ApiStatus;
use pintle_macros::async_trait;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::server_message::Message as ToAgent;
use pintle_proto::node::{OpenStream, ServerMessage};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::relay::Relay;
use super::streams::{OpenError, PendingStreams};
use super::view::View;
use crate::node_keys::KeyHash;

/// A node that has a session here answers within this, or the other servers are asked too: its
/// connection may have broken without a word, and the node be with one of them by now.
const DOUBT: Duration = Duration::from_secs(1);

/// What is on its way to one agent. In boxes, for a channel keeps room for all that may be.
pub(super) type Outbox = mpsc::Sender<Box<ServerMessage>>;

pub(super) fn message(message: ToAgent) -> Box<ServerMessage> {
    Box::new(ServerMessage {
        message: Some(message),
    })
}

/// See the module's description. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    nodes: Mutex<HashMap<String, NodeEntry>>,
    streams: Arc<PendingStreams>,
    relay: OnceLock<Relay>,
}

#[derive(Debug, Default)]
struct NodeEntry {
    session: Option<Connected>,
    /// What the node had been told when its last session ended.
    told: View,
    sessions_so_far: u64,
}

#[derive(Debug)]
struct Connected {
    number: u64,
    /// What it was authenticated by.
    key: KeyHash,
    outbound: Outbox,
    cancel: CancellationToken,
}

/// A session's place in the table, which it leaves when this is dropped.
#[derive(Debug)]
pub(super) struct Place {
    sessions: Sessions,
    node: String,
    number: u64,
    /// What the node was told, at first by the session before: for the one after this.
    pub(super) told: View,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut nodes = self.sessions.inner.nodes.lock();
        let entry = nodes.get_mut(&self.node);
        let is_own = |entry: &&mut NodeEntry| {
            let session = entry.session.as_ref();
            session.is_some_and(|session| session.number == self.number)
        };
        if let Some(entry) = entry.filter(is_own) {
            entry.session = None;
            entry.told = std::mem::take(&mut self.told);
        }
    }
}

impl Sessions {
    /// From now on nodes are also reached by way of the other servers.
    pub(crate) fn relay_through(&self, relay: Relay) {
        self.inner.relay.get_or_init(|| relay);
    }

    /// Names of the nodes with a session now.
    pub fn connected(&self) -> Vec<String> {
        let nodes = self.inner.nodes.lock();
        let mut names: Vec<String> = nodes
            .iter()
            .filter(|(_, entry)| entry.session.is_some())
            .map(|(name, _)| name.clone())
            .collect();
        names.sort_unstable();
        names
    }

    /// Streams that were asked for.
    pub(super) fn streams(&self) -> &PendingStreams {
        &self.inner.streams
    }

    /// Registers a session, ending the node's earlier one: a node is in one place.
    pub(super) fn enter(
        &self,
        node: &str,
        key: KeyHash,
        outbound: Outbox,
        cancel: CancellationToken,
    ) -> Place {
        let mut nodes = self.inner.nodes.lock();
        let entry = nodes.entry(node.to_owned()).or_default();
        entry.sessions_so_far += 1;
        let number = entry.sessions_so_far;
        let connected = Connected {
            number,
            key,
            outbound,
            cancel,
        };
        if let Some(earlier) = entry.session.replace(connected) {
            earlier.cancel.cancel();
        }
        Place {
            sessions: self.clone(),
            node: node.to_owned(),
            number,
            told: std::mem::take(&mut entry.told),
        }
    }

    /// The number of a node's session, and the key that it was begun with.
    pub(super) fn key(&self, node: &str) -> Option<(u64, KeyHash)> {
        let nodes = self.inner.nodes.lock();
        let session = nodes.get(node)?.session.as_ref()?;
        Some((session.number, session.key))
    }

    /// Ends a session; it leaves by itself.
    pub(super) fn end(&self, node: &str, number: u64) {
        let nodes = self.inner.nodes.lock();
        let session = nodes.get(node).and_then(|entry| entry.session.as_ref());
        if let Some(session) = session.filter(|session| session.number == number) {
            session.cancel.cancel();
        }
    }

    fn outbound(&self, node: &str) -> Option<Outbox> {
        let nodes = self.inner.nodes.lock();
        let session = nodes.get(node)?.session.as_ref()?;
        Some(session.outbound.clone())
    }

    /// Opens a stream over the node's session here; no other server is asked.
    pub(super) async fn open_here(
        &self,
        node: &str,
        target: Target,
    ) -> Result<NodeStream, OpenError> {
        let not_connected = || OpenError::NotConnected(node.to_owned());
        let outbound = self.outbound(node).ok_or_else(not_connected)?;
        let awaited = self.inner.streams.expect(node);
        let request = message(ToAgent::OpenStream(OpenStream {
            stream_id: awaited.id().to_owned(),
            target: Some(target),
        }));
        if outbound.send(request).await.is_err() {
            return Err(not_connected());
        }
        tokio::select! {
            biased;
            ready = awaited.ready() => ready.ok_or_else(|| OpenError::Silent(node.to_owned())),
            // A machine that has rebooted resets the connection.
            () = outbound.closed() => Err(not_connected()),
        }
    }
}

#[async_trait]
impl NodeProxy for Sessions {
    async fn open(&self, node: &str, target: Target) -> Result<NodeStream, ApiStatus> {
        let doubt = self.outbound(node).map(|_session| DOUBT);
        let here = self.open_here(node, target.clone());
        let elsewhere = async {
            let Some(relay) = self.inner.relay.get() else {
                return Err(OpenError::NotConnected(node.to_owned()));
            };
            if let Some(doubt) = doubt {
                tokio::time::sleep(doubt).await;
            }
            relay.open(node, target).await
        };
        // The first stream that the agent opens is the one; the other request is forgotten then,
        // and an agent that would still answer it is refused. Of two failures the later counts.
        let (stream, _) = select_ok([here.boxed(), elsewhere.boxed()]).await?;
        Ok(stream)
    }
}
