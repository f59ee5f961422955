//! The NodeSession service: the handshake, then deltas to the agent and requests from it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use pintle_api::audit::PeerAddress;
use pintle_api::auth::UserInfo;
use pintle_client::Client;
use pintle_datastore::Datastore;
use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::cluster_dns::ClusterDns;
use pintle_kube_types::cluster_policy::Addresses;
use pintle_pki::service_account::ServiceAccountTokens;
use pintle_progress::Progress;
use pintle_proto::MAX_MESSAGE_BYTES;
use pintle_proto::node::image_directory_server::ImageDirectoryServer;
use pintle_proto::node::node_relay_server::NodeRelayServer;
use pintle_proto::node::node_session_server::{NodeSession, NodeSessionServer};
use pintle_proto::node::request::Request as Body;
use pintle_proto::node::response::Result as Answer;
use pintle_proto::node::server_message::Message as ToAgent;
use pintle_proto::node::{
    AgentMessage, ClusterSettings, Disk, Hello, Queued, ServerMessage, Servers, StreamFrame, Trust,
    Welcome, agent_message,
};
use pintle_supervisor::Supervisor;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::{Admission, FIRST_HEARTBEAT_TIMEOUT, Slot};
use crate::batch::Batch;
use crate::board::Board;
use crate::caller::{admits, knows, peer_node, replaced};
use crate::feed::Feed;
use crate::holder::Holders;
use crate::images::{Directory, Registries};
use crate::known;
use crate::node_keys::NodeKeys;
use crate::outage::Outage;
use crate::relay::{Cluster, Relay};
use crate::relay_server::RelayServer;
use crate::replaced::end_replaced;
use crate::requests::{LANES, Requests};
use crate::sending::Sending;
use crate::table::{Outbox, Sessions, message};
use crate::version_skew;
use crate::view::View;
use crate::watched::Resources;

/// An agent that does not greet in this time is cut off.
const HELLO_TIMEOUT: Duration = Duration::from_secs(30);
/// Messages to an agent that wait, other than deltas.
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
    /// The node of this process, which never waits for admission.
    pub own_node: String,
    /// Cluster DNS as a peer of egress policies.
    pub cluster_dns: ClusterDns,
    /// Those of this server's config file, which are in effect until the ClusterConfig holds them.
    pub file_protections: Protections,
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
    /// Without them, this server has no image directory.
    pub registries: Option<Arc<dyn Registries>>,
    /// The same on all servers, and unknown to nodes.
    pub image_proof_key: [u8; 16],
    /// Runs the sessions and the components that they share. Its shutdown ends them.
    pub supervisor: Supervisor,
}

/// Starts the tasks that all sessions share, and returns the NodeSession, NodeRelay and ImageDirectory services.
pub fn serve(config: SessionConfig) -> Routes {
    let supervisor = &config.supervisor;
    let (shutdown, tasks) = (supervisor.shutdown(), supervisor.requests());
    let addresses = Addresses {
        dns: config.settings.cluster_dns.parse().ok(),
        pod_cidrs: config
            .settings
            .pod_cidr
            .split(',')
            .map(|it| it.trim().to_owned())
            .collect(),
    };
    let board = Board::new(
        &config.client,
        config.cluster_dns,
        config.file_protections,
        addresses,
    );
    board.supervise(supervisor);
    config.sessions.report_on(board.informers().nodes.clone());
    let (client, keys, sessions) = (
        config.client.clone(),
        config.keys.clone(),
        config.sessions.clone(),
    );
    let component = supervisor.component("server/session-keys");
    component.restart(move || end_replaced(client.clone(), keys.clone(), sessions.clone()));
    let (sessions, nodes) = (config.sessions.clone(), board.informers().nodes.clone());
    let component = supervisor.component("server/session-table");
    component.restart(move || sessions.clone().follow_deletions(nodes.clone()));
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
    let directory = config.registries.clone().map(|registries| {
        ImageDirectoryServer::new(Directory::new(
            registries,
            config.store.clone(),
            config.client.clone(),
            board.clone(),
            config.keys.clone(),
            config.own_node.clone(),
            config.image_proof_key,
        ))
    });
    let session = SessionServer {
        config,
        board,
        holders,
        outage,
    };
    let session = NodeSessionServer::new(session)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let routes = Routes::new(session).add_service(relay);
    match directory {
        Some(directory) => routes.add_service(directory),
        None => routes,
    }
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
        let admission = config.sessions.admission();
        let is_own = node == config.own_node;
        if let Some(refusal) = self.outage.refusal() {
            return Err(if is_own {
                refusal
            } else {
                admission.pace(refusal)
            });
        }
        let address = request.extensions().get().map(|it: &PeerAddress| it.0);
        let mut inbound = request.into_inner();
        let mut hello = read_hello(&mut inbound, &node).await?;
        version_skew::check(&hello.agent_version)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let slot = if is_own {
            None
        } else {
            Some(Arc::new(admission.enter().await?))
        };
        if !admits(&config.keys, &node, &key).await? {
            return Err(replaced(&node, &key));
        }
        let claim = Box::pin(self.holders.claim(&hello, address, &config.sessions)).await?;

        let cancel = config.supervisor.shutdown().child_token();
        let (outbound, receiver) = mpsc::channel(OUTBOUND);
        let mut place = config
            .sessions
            .enter(&node, key, outbound.clone(), cancel.clone());
        // Who loses the name from now on is found in the table; who lost it a moment ago is not.
        if !knows(&config.keys, &node, &key).await? {
            return Err(replaced(&node, &key));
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
            disk: claim.disk.as_ref().map(|it| Disk {
                id: it.id.clone(),
                generation: it.generation,
            }),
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
            self.board.clone(),
        )
        .with_source(address.filter(|_| !is_own))
        .with_key((!is_own).then_some(key));
        let tasks = config.supervisor.requests().clone();
        tasks.spawn(serve_requests(
            inbound,
            requests,
            Lanes::new(Arc::clone(admission), slot.clone()),
            place.activity.requests.clone(),
            outbound.clone(),
            self.outage.clone(),
            cancel.clone(),
        ));
        // Only one waits, so a slow agent gets fewer and bigger deltas.
        let (deltas, delta_receiver) = mpsc::channel(1);
        let (board, stop) = (self.board.clone(), cancel.clone());
        tasks.spawn(async move {
            let first = Some((std::mem::take(&mut hello.known_objects), slot));
            let start = Feed::start(&board, &hello, resumed, resources);
            if let Some(feed) = stop.run_until_cancelled(start).await {
                let queues = (&outbound, &deltas);
                place.told = send_deltas(feed, first, servers, trust, queues, &stop).await;
                place.told.agent_version = hello.agent_version;
            }
            drop(place);
            tracing::info!(node, "node session ended");
        });
        let outage = Box::pin(self.outage.clone().begins());
        let sending = Sending::new(receiver, delta_receiver, outage, cancel.drop_guard());
        Ok(Response::new(Box::pin(sending)))
    }

    async fn stream(
        &self,
        request: Request<Streaming<StreamFrame>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let config = &self.config;
        let (node, key) = peer_node(&request)?;
        if !admits(&config.keys, &node, &key).await? {
            return Err(replaced(&node, &key));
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
    let first = pintle_progress::timeout(HELLO_TIMEOUT, inbound.message())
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

/// Sends what changes until the session ends; gives what the node knows then. `first` is kept until the first delta:
/// `Hello.known_objects` and the session's slot.
async fn send_deltas(
    mut feed: Feed,
    mut first: Option<(Bytes, Option<Arc<Slot>>)>,
    mut servers: watch::Receiver<Vec<String>>,
    mut trust: watch::Receiver<Trust>,
    (outbound, deltas): (&Outbox, &mpsc::Sender<Box<Batch>>),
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
                deltas.reserve().await
            } => permit,
        };
        let Ok(permit) = permit else {
            return feed.into_view();
        };
        if let Some(mut delta) = stop.run_until_cancelled(feed.next_delta()).await.flatten() {
            if let Some((known_objects, _slot)) = first.take() {
                known::abbreviate(&mut delta, &known_objects);
            }
            permit.send(Box::new(delta));
        }
    }
}

/// Reads requests until the session ends, performing them in their lanes.
async fn serve_requests(
    mut inbound: Streaming<AgentMessage>,
    requests: Requests,
    mut lanes: Lanes,
    activity: Progress,
    outbound: Outbox,
    outage: Outage,
    stop: CancellationToken,
) {
    let mut no_heartbeat = Box::pin(pintle_progress::sleep(FIRST_HEARTBEAT_TIMEOUT));
    loop {
        let next = tokio::select! {
            Some(lane) = lanes.running.join_next() => {
                if lanes.ended(lane, &requests, &outbound) {
                    continue;
                }
                break;
            }
            next = inbound.message(), if lanes.have_room() => next,
            () = &mut no_heartbeat, if lanes.slot.is_some() => {
                lanes.slot = None;
                continue;
            }
            () = stop.cancelled() => break,
        };
        activity.advance();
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
    lanes.slot = None;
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
struct Lanes {
    admission: Arc<Admission>,
    /// Passes to the first heartbeat.
    slot: Option<Arc<Slot>>,
    /// A registration that begins while the session has its slot keeps it too.
    starting: Weak<Slot>,
    running: JoinSet<usize>,
    /// Lanes with a request under way.
    busy: [bool; LANES],
    waiting: [VecDeque<pintle_proto::node::Request>; LANES],
}

impl Lanes {
    fn new(admission: Arc<Admission>, slot: Option<Arc<Slot>>) -> Self {
        Self {
            admission,
            starting: slot.as_ref().map_or_default(Arc::downgrade),
            slot,
            running: JoinSet::new(),
            busy: [false; LANES],
            waiting: Default::default(),
        }
    }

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
        let (slot, heartbeat) = match request.request {
            Some(Body::RenewLease(_)) => (self.slot.take(), Some(Arc::clone(&self.admission))),
            Some(Body::RegisterNode(_)) => (std::mem::take(&mut self.starting).upgrade(), None),
            _ => (None, None),
        };
        self.running.spawn(async move {
            let perform = requests.perform(request);
            let response = if let Some(admission) = heartbeat {
                let is_written = |response: &pintle_proto::node::Response| {
                    matches!(response.result, Some(Answer::Object(_)))
                };
                let queued = || drop(outbound.try_send(message(ToAgent::Queued(Queued {}))));
                admission.heartbeat(perform, is_written, queued).await
            } else {
                perform.await
            };
            drop(slot);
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
