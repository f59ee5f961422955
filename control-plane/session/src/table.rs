//! Which nodes have their session with this server, and the API's way to any node.
//!
//! Owns the table of sessions, which [`super::service`] enters them in. The API's streaming
//! subresources reach an agent through it ([`NodeProxy`]): over the node's session here, or by
//! way of the server that has it ([`super::relay`]).

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use pintle_api::stream::{NodeProxy, NodeStream};
use pintle_client::{Informer, InformerEvent};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::status::Status as ApiStatus;
use pintle_macros::async_trait;
use pintle_progress::{Latency, Progress, Reachability};
use pintle_proto::admin::Check;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::server_message::Message as ToAgent;
use pintle_proto::node::{OpenStream, ServerMessage};
use pintle_util::sort::Order as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::relay::Relay;
use super::streams::{OpenError, PendingStreams};
use super::view::View;
use crate::admission::Admission;
use crate::checks;
use crate::node_keys::KeyHash;

/// A node that has a session here answers within this, or the other servers are asked too: its
/// connection may have broken without a word, and the node be with one of them by now.
const DOUBT: Duration = Duration::from_secs(1);
/// The same for a node whose streams have recently been slow to open.
const MAX_DOUBT: Duration = Duration::from_secs(5);

/// What a session shows of its agent's speed.
#[derive(Debug)]
pub(super) struct Activity {
    /// Advances with each request.
    pub(super) requests: Progress,
    opening: Latency,
}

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
    reachability: Reachability,
}

#[derive(Debug, Default)]
struct Inner {
    nodes: Mutex<HashMap<String, NodeEntry>>,
    sessions_so_far: AtomicU64,
    streams: Arc<PendingStreams>,
    relay: OnceLock<Relay>,
    admission: Arc<Admission>,
    all_nodes: OnceLock<Informer<Node>>,
}

#[derive(Debug, Default)]
struct NodeEntry {
    session: Option<Connected>,
    /// What the node had been told when its last session ended.
    told: View,
    /// Its Node was deleted during the session.
    is_deleted: bool,
}

#[derive(Debug)]
struct Connected {
    number: u64,
    /// What it was authenticated by.
    key: KeyHash,
    outbound: Outbox,
    activity: Arc<Activity>,
    cancel: CancellationToken,
}

/// A session's place in the table, which it leaves when this is dropped.
#[derive(Debug)]
pub(super) struct Place {
    sessions: Sessions,
    node: String,
    number: u64,
    pub(super) activity: Arc<Activity>,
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
            if entry.is_deleted {
                nodes.remove(&self.node);
            }
        }
    }
}

impl Sessions {
    /// For a server whose node publishes `reachability`.
    pub fn new(reachability: Reachability) -> Self {
        Self {
            inner: Arc::default(),
            reachability,
        }
    }

    /// From now on nodes are also reached by way of the other servers.
    pub(crate) fn relay_through(&self, relay: Relay) {
        self.inner.relay.get_or_init(|| relay);
    }

    /// Connects to the API port of another server, with the certificate that only servers have.
    pub async fn connect_server(
        &self,
        address: &str,
    ) -> std::io::Result<tonic::transport::Channel> {
        let relay = self
            .inner
            .relay
            .get()
            .ok_or(std::io::ErrorKind::NotConnected)?;
        relay.connect(address).await.map_err(std::io::Error::other)
    }

    /// From now on [`checks`](Self::checks) covers these nodes.
    pub(super) fn report_on(&self, nodes: Informer<Node>) {
        self.inner.all_nodes.get_or_init(|| nodes);
    }

    pub(super) fn admission(&self) -> &Arc<Admission> {
        &self.inner.admission
    }

    /// Whether this server has told nodes to return later, and their time has not passed. Such a node cannot send
    /// heartbeats.
    pub fn is_backlogged(&self) -> bool {
        self.inner.admission.is_backlogged()
    }

    /// Lines for `pintle status`, while nodes wait for admission here or any node is behind on its state.
    pub fn checks(&self) -> impl Iterator<Item = Check> + use<> {
        let nodes = self.inner.all_nodes.get();
        let behind = nodes.and_then(|nodes| checks::behind(&nodes.list()));
        checks::admission(self.admission())
            .into_iter()
            .chain(behind)
    }

    /// Names of the nodes with a session now.
    pub fn connected(&self) -> Vec<String> {
        let nodes = self.inner.nodes.lock();
        let mut names: Vec<String> = nodes
            .iter()
            .filter(|(_, entry)| entry.session.is_some())
            .map(|(name, _)| name.clone())
            .collect();
        names.order();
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
        entry.is_deleted = false;
        let number = self.inner.sessions_so_far.fetch_add(1, Ordering::Relaxed) + 1;
        let activity = Arc::new(Activity {
            requests: Progress::default(),
            opening: Latency::new(Duration::from_mins(5)),
        });
        let connected = Connected {
            number,
            key,
            outbound,
            activity: Arc::clone(&activity),
            cancel,
        };
        if let Some(earlier) = entry.session.replace(connected) {
            earlier.cancel.cancel();
        }
        Place {
            sessions: self.clone(),
            node: node.to_owned(),
            number,
            activity,
            told: std::mem::take(&mut entry.told),
        }
    }

    /// Frees what is kept for the next session of each Node that is deleted.
    pub(super) async fn follow_deletions(self, nodes: Informer<Node>) {
        let mut events = nodes.subscribe();
        while let Some(event) = events.next().await {
            if let InformerEvent::Deleted(node) = event {
                self.remove(node.name());
            }
        }
    }

    fn remove(&self, node: &str) {
        let mut nodes = self.inner.nodes.lock();
        match nodes.get_mut(node) {
            Some(entry) if entry.session.is_some() => entry.is_deleted = true,
            _ => drop(nodes.remove(node)),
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

    fn outbound(&self, node: &str) -> Option<(Outbox, Arc<Activity>)> {
        let nodes = self.inner.nodes.lock();
        let session = nodes.get(node)?.session.as_ref()?;
        Some((session.outbound.clone(), Arc::clone(&session.activity)))
    }

    /// Opens a stream over the node's session here; no other server is asked.
    pub(super) async fn open_here(
        &self,
        node: &str,
        target: Target,
    ) -> Result<NodeStream, OpenError> {
        let not_connected = || OpenError::NotConnected(node.to_owned());
        let (outbound, activity) = self.outbound(node).ok_or_else(not_connected)?;
        let began = Instant::now();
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
            ready = awaited.ready(&activity.requests) => {
                let stream = ready.ok_or_else(|| OpenError::Silent(node.to_owned()))?;
                activity.opening.record(began.elapsed());
                Ok(stream)
            }
            // A machine that has rebooted resets the connection.
            () = outbound.closed() => Err(not_connected()),
        }
    }
}

#[async_trait]
impl NodeProxy for Sessions {
    fn reachability(&self) -> Reachability {
        self.reachability.clone()
    }

    async fn open(&self, node: &str, target: Target) -> Result<NodeStream, ApiStatus> {
        let session = self.outbound(node);
        let doubt = session.map(|(_, activity)| activity.opening.timeout(DOUBT, MAX_DOUBT));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_node_leaves_no_entry() {
        let sessions = Sessions::default();
        let enter = |node| {
            let (outbound, cancel) = (mpsc::channel(1).0, CancellationToken::new());
            sessions.enter(node, KeyHash::default(), outbound, cancel)
        };
        let [kept, away, connected] = ["kept", "away", "connected"].map(enter);
        drop((kept, away));
        sessions.remove("away");
        sessions.remove("connected");
        assert_eq!(sessions.connected(), ["connected"]);
        drop(connected);
        assert!(sessions.inner.nodes.lock().keys().eq(["kept"]));
    }
}
