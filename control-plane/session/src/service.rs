//! The NodeSession service: the handshake, then deltas to the agent and requests from it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use pintle_api::audit::PeerAddress;
use pintle_api::auth::UserInfo;
use pintle_client::Client;
use pintle_datastore::Datastore;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_pki::service_account::ServiceAccountTokens;
use pintle_proto::MAX_MESSAGE_BYTES;
use pintle_proto::node::node_relay_server::NodeRelayServer;
use pintle_proto::node::node_session_server::{NodeSession, NodeSessionServer};
use pintle_proto::node::server_message::Message as ToAgent;
use pintle_proto::node::{
    AgentMessage, ClusterSettings, Hello, ServerMessage, Servers, StreamFrame, Trust, Welcome,
    agent_message,
};
use pintle_proto::pieces::Pieces;
use pintle_supervisor::Supervisor;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::board::Board;
use crate::caller::{admits, knows, peer_node, replaced};
use crate::feed::Feed;
use crate::holder::Holders;
use crate::node_keys::NodeKeys;
use crate::outage::Outage;
use crate::relay::{Cluster, Relay};
use crate::relay_server::RelayServer;
use crate::replaced::end_replaced;
use crate::requests::{LANES, Requests};
use crate::table::{Outbox, Sessions, message};
use crate::version_skew;
use crate::view::{Resources, View};

/// An agent that does not greet in this time is cut off.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages to an agent in flight; a slow agent gets fewer and bigger deltas.
const OUTBOUND: usize = 32;
/// Waiting requests before the session's stream is no longer read. An agent has only a few for each pod, so
/// a stalled lane does not keep its heartbeats from being read.
const MAX_WAITING: usize = 1024;

/// What the sessions of one server work with.
pub struct SessionConfig {
    /// Acts for the control plane itself.
    pub client: Client,
    /// The table of connected nodes.
    pub sessions: Sessions,
    /// Cluster DNS, if egress policies cover it.
    pub strict_dns: Option<ClusterDns>,
    /// Signs the tokens that pods get.
    pub tokens: Arc<ServiceAccountTokens>,
    /// Which keys may act as which node.
    pub keys: NodeKeys,
    /// Where agents reach the API servers.
    pub servers: watch::Receiver<Vec<String>>,
    /// The CAs in use.
    pub trust: watch::Receiver<Trust>,
    /// Why agents must use another server, while that is so.
    pub outage: watch::Receiver<Option<String>>,
    /// The cluster's state.
    pub store: Datastore,
    /// For connections to the other servers.
    pub member_tls: rustls::ClientConfig,
    /// Sent in the Welcome.
    pub settings: ClusterSettings,
    /// Sent in the Welcome.
    pub server_version: String,
    /// Sent in the Welcome.
    pub election_key: [u8; 16],
    /// Runs the sessions and the components that they share. Its shutdown ends them.
    pub supervisor: Supervisor,
}

/// Starts the tasks that all sessions share, and returns the NodeSession and NodeRelay services.
pub fn serve(config: SessionConfig) -> Routes {
    let supervisor = &config.supervisor;
    let (shutdown, tasks) = (supervisor.shutdown(), supervisor.requests());
    let board = Board::new(&config.client, config.strict_dns);
    board.supervise(supervisor);
    let (client, keys, sessions) = (
        config.client.clone(),
        config.keys.clone(),
        config.sessions.clone(),
    );
    let component = supervisor.component("server/session-keys");
    component.restart(move || end_replaced(client.clone(), keys.clone(), sessions.clone()));
    let outage = Outage(config.outage.clone());
    let holders = Holders::new(config.store.clone(), config.client.clone());
    let collector = holders.clone();
    let component = supervisor.component("server/session-holders");
    component.restart(move || collector.clone().collect_garbage());
    let cluster = Cluster {
        id: config.settings.cluster_id.clone(),
        group: config.store.own().cloned(),
    };
    config.sessions.relay_through(Relay::new(
        cluster.clone(),
        config.servers.clone(),
        config.member_tls.clone(),
        shutdown.clone(),
        tasks.clone(),
    ));
    let relay = RelayServer {
        sessions: config.sessions.clone(),
        cluster,
        shutdown: shutdown.clone(),
        tasks: tasks.clone(),
    };
    let relay = NodeRelayServer::new(relay)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let session = SessionServer {
        config,
        board,
        holders,
        outage,
    };
    let session = NodeSessionServer::new(session)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Routes::new(session).add_service(relay)
}

/// Serves the NodeSession service.
struct SessionServer {
    config: SessionConfig,
    /// What nodes are told.
    board: Board,
    holders: Holders,
    /// While nodes cannot be served here.
    outage: Outage,
}

type Outbound = Pin<Box<dyn Stream<Item = Result<ServerMessage, Status>> + Send>>;

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl NodeSession for SessionServer {
    type SessionStream = Outbound;
    type StreamStream = ReceiverStream<Result<StreamFrame, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Outbound>, Status> {
        let config = &self.config;
        let (node, key) = peer_node(&request)?;
        if let Some(refusal) = self.outage.refusal() {
            return Err(refusal);
        }
        if !admits(&config.keys, &node, &key).await? {
            return Err(replaced(&node));
        }
        let address = request.extensions().get().map(|it: &PeerAddress| it.0);
        let mut inbound = request.into_inner();
        let hello = read_hello(&mut inbound, &node).await?;
        version_skew::check(&hello.agent_version)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let claim = Box::pin(self.holders.claim(&hello, address, &config.sessions)).await?;

        let cancel = config.supervisor.shutdown().child_token();
        let (outbound, receiver) = mpsc::channel(OUTBOUND);
        let mut place = config
            .sessions
            .enter(&node, key, outbound.clone(), cancel.clone());
        // Who loses the name from now on is found in the table; who lost it a moment ago is not.
        if !knows(&config.keys, &node, &key).await? {
            return Err(replaced(&node));
        }
        let resources = Resources::of(&hello.resources);
        let resumed = Some(std::mem::take(&mut place.told)).filter(|view| {
            hello.cluster_id == config.settings.cluster_id
                && hello.resume_revision != 0
                && hello.resume_revision == view.revision()
                && hello.agent_version == view.agent_version
                && resources == view.resources
        });
        tracing::info!(
            node,
            resumed = resumed.is_some(),
            agent_version = hello.agent_version,
            "node session started"
        );
        let (mut servers, mut trust) = (config.servers.clone(), config.trust.clone());
        let addresses = servers.borrow_and_update().clone();
        let welcome = message(ToAgent::Welcome(Welcome {
            settings: Some(config.settings.clone()),
            server_version: config.server_version.clone(),
            resumed: resumed.is_some(),
            servers: Some(Servers { addresses }),
            resources: resources.names(),
            election_key: config.election_key.to_vec().into(),
            trust: Some(trust.borrow_and_update().clone()),
        }));
        if outbound.send(welcome).await.is_err() {
            return Err(Status::cancelled("the agent disconnected"));
        }

        let as_node = config.client.impersonate(UserInfo::node(&node));
        let requests = Requests::new(
            &node,
            as_node,
            config.client.clone(),
            Arc::clone(&config.tokens),
            config.keys.clone(),
            claim,
            self.board.informers().graph.clone(),
        );
        let tasks = config.supervisor.requests().clone();
        tasks.spawn(serve_requests(
            inbound,
            requests,
            outbound.clone(),
            self.outage.clone(),
            cancel.clone(),
        ));
        let (board, stop) = (self.board.clone(), cancel.clone());
        tasks.spawn(async move {
            let start = Feed::start(&board, &hello, resumed, resources);
            if let Some(feed) = stop.run_until_cancelled(start).await {
                place.told = send_deltas(feed, servers, trust, &outbound, &stop).await;
                place.told.agent_version = hello.agent_version;
            }
            drop(place);
            tracing::info!(node, "node session ended");
        });
        Ok(Response::new(Box::pin(Sending {
            messages: ReceiverStream::new(receiver),
            pieces: Pieces::default(),
            has_given: false,
            outage: Box::pin(self.outage.clone().begins()),
            _guard: cancel.drop_guard(),
        })))
    }

    async fn stream(
        &self,
        request: Request<Streaming<StreamFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let config = &self.config;
        let (node, key) = peer_node(&request)?;
        if !admits(&config.keys, &node, &key).await? {
            return Err(replaced(&node));
        }
        let (outbound, carry) = config
            .sessions
            .streams()
            .accept(&node, request.into_inner())
            .await?;
        let shutdown = config.supervisor.shutdown();
        config.supervisor.requests().spawn(async move {
            shutdown.run_until_cancelled(carry).await;
        });
        Ok(Response::new(outbound))
    }
}

async fn read_hello(inbound: &mut Streaming<AgentMessage>, node: &str) -> Result<Hello, Status> {
    let first = tokio::time::timeout(HELLO_TIMEOUT, inbound.message())
        .await
        .map_err(|_elapsed| Status::deadline_exceeded("timed out waiting for Hello"))??;
    let Some(agent_message::Message::Hello(hello)) = first.and_then(|m| m.message) else {
        return Err(Status::invalid_argument(
            "invalid first message: expected Hello",
        ));
    };
    if hello.node_name == node {
        Ok(hello)
    } else {
        Err(Status::permission_denied(format!(
            "the certificate is for node {node}, not {}",
            hello.node_name
        )))
    }
}

/// Sends what changes until the session ends; gives what the node knows then.
async fn send_deltas(
    mut feed: Feed,
    mut servers: watch::Receiver<Vec<String>>,
    mut trust: watch::Receiver<Trust>,
    outbound: &Outbox,
    stop: &CancellationToken,
) -> View {
    loop {
        let permit = tokio::select! {
            () = stop.cancelled() => return feed.into_view(),
            Ok(()) = servers.changed() => {
                let addresses = servers.borrow_and_update().clone();
                let list = message(ToAgent::Servers(Servers { addresses }));
                if outbound.send(list).await.is_err() {
                    return feed.into_view();
                }
                continue;
            }
            Ok(()) = trust.changed() => {
                let rotated = message(ToAgent::Trust(trust.borrow_and_update().clone()));
                if outbound.send(rotated).await.is_err() {
                    return feed.into_view();
                }
                continue;
            }
            permit = async {
                feed.changed().await;
                outbound.reserve().await
            } => permit,
        };
        let Ok(permit) = permit else {
            return feed.into_view();
        };
        if let Some(delta) = feed.compose() {
            permit.send(message(ToAgent::Delta(delta)));
        }
    }
}

/// Reads requests until the session ends, performing them in their lanes.
async fn serve_requests(
    mut inbound: Streaming<AgentMessage>,
    requests: Requests,
    outbound: Outbox,
    outage: Outage,
    stop: CancellationToken,
) {
    let mut lanes = Lanes::default();
    loop {
        let next = tokio::select! {
            Some(lane) = lanes.running.join_next() => {
                if lanes.ended(lane, &requests, &outbound) {
                    continue;
                }
                break;
            }
            next = inbound.message(), if lanes.have_room() => next,
            () = stop.cancelled() => break,
        };
        match next {
            Ok(Some(_)) if requests.is_displaced() => break,
            Ok(Some(AgentMessage {
                message: Some(agent_message::Message::Request(request)),
            })) => lanes.put(request, &requests, &outbound),
            Ok(Some(_)) => tracing::debug!("ignored an unexpected message from an agent"),
            Ok(None) => break,
            Err(error) => {
                tracing::debug!(%error, "node session failed");
                break;
            }
        }
    }
    stop.cancel();
    if outage.refusal().is_some() {
        // The agent asks another server for it, and then for newer things: done here as soon as there
        // is a leader again, it would undo those.
        return;
    }
    // What was read is performed.
    while let Some(lane) = lanes.running.join_next().await {
        lanes.ended(lane, &requests, &outbound);
    }
}

/// Requests under way, one of each lane at a time, and those that wait. Holds nothing while none
/// are: most of a thousand sessions are idle at any time.
#[derive(Default)]
struct Lanes {
    running: JoinSet<usize>,
    /// Lanes with a request under way.
    busy: [bool; LANES],
    waiting: [VecDeque<pintle_proto::node::Request>; LANES],
}

impl Lanes {
    fn have_room(&self) -> bool {
        self.waiting.iter().map(VecDeque::len).sum::<usize>() < MAX_WAITING
    }

    fn put(
        &mut self,
        request: pintle_proto::node::Request,
        requests: &Requests,
        outbound: &Outbox,
    ) {
        let lane = Requests::lane(&request);
        if self.busy[lane] {
            self.waiting[lane].push_back(request);
        } else {
            self.begin(lane, request, requests, outbound);
        }
    }

    fn begin(
        &mut self,
        lane: usize,
        request: pintle_proto::node::Request,
        requests: &Requests,
        outbound: &Outbox,
    ) {
        self.busy[lane] = true;
        let (requests, outbound) = (requests.clone(), outbound.clone());
        self.running.spawn(async move {
            let response = requests.perform(request).await;
            if outbound
                .send(message(ToAgent::Response(response)))
                .await
                .is_err()
            {
                tracing::debug!("the agent disconnected before the response was sent");
            }
            lane
        });
    }

    /// Goes on in a lane; false when that cannot be, and the session has to end.
    fn ended(
        &mut self,
        lane: Result<usize, JoinError>,
        requests: &Requests,
        outbound: &Outbox,
    ) -> bool {
        let lane = match lane {
            Ok(lane) => lane,
            Err(error) => {
                // Nobody will answer it; the agent asks again in another session.
                tracing::error!(%error, "a node's request panicked");
                return false;
            }
        };
        self.busy[lane] = false;
        if let Some(request) = self.waiting[lane].pop_front() {
            self.begin(lane, request, requests, outbound);
        }
        if self.waiting[lane].is_empty() {
            self.waiting[lane] = VecDeque::new();
        }
        true
    }
}

/// The response stream; when the connection drops it, the session ends.
struct Sending {
    messages: ReceiverStream<Box<ServerMessage>>,
    pieces: Pieces,
    /// One was given since the last pause.
    has_given: bool,
    /// Ends when the agent has to go to another server.
    outage: BoxFuture<'static, Status>,
    _guard: DropGuard,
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
        loop {
            if let Some(piece) = self.pieces.next() {
                self.has_given = true;
                return Poll::Ready(Some(Ok(piece)));
            }
            match Pin::new(&mut self.messages).poll_next(context) {
                Poll::Ready(Some(message)) => self.pieces = (*message).into(),
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Pending => {
                    let outage = self.outage.as_mut().poll(context);
                    return outage.map(|refusal| Some(Err(refusal)));
                }
            }
        }
    }
}
