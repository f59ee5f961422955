//! The loop that keeps the session: connect, resume, carry messages both ways.
//!
//! Watches the stream of the control plane and the requests of the rooms; changes the local
//! copy ([`ClusterState`]) and its checkpoint. After a break it tries every server it knows,
//! as [`Retry`] paces it, and asks for what it missed. A server that
//! cannot serve nodes breaks the session itself, and says why; the [`Watchdog`] covers one that cannot.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use pintle_kube_types::node_session::CONTESTED_QUERY;
use pintle_progress::{Latency, Progress, Stalled};
use pintle_proto::node::join_client::JoinClient;
use pintle_proto::node::node_session_client::NodeSessionClient;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::{
    Change, Delta, Hello, JoinRequest, OpenStream, Request, Resource, Response, Welcome,
    agent_message, request, response, server_message,
};
use pintle_proto::pieces::Joined;
use pintle_util::atomic::{self, Durability};
use pintle_util::error::chain;
use pintle_view::checkpoint::{Checkpoint, CheckpointError};
use pintle_view::desired::RESOURCES;
use pintle_view::{Clock, ClusterState, RequestError};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Channel;

use super::channel::{self, ChannelError, Liveness};
use super::disk::Disk;
use super::election_key::ElectionKey;
use super::identity::{self, Identity, IdentityError, IdentityStore, Validity};
use super::known::Known;
use super::lag::Transfers;
use super::membership::{Membership, MembershipError};
use super::renewal;
use super::requests::{Pending, SessionHandle, StreamRequests};
use super::retry::{BACKOFF, Failure, Retry};
use super::servers::Servers;
use super::slice_patches::{self, SlicePatchError};
use super::trust::NodeTrust;
use super::watchdog::Watchdog;
use super::wire::{Incoming, Outgoing};

/// A session ends when no byte has arrived for this many of the watchdog's timeouts, despite a ping.
const SILENCE_FACTOR: u32 = 3;
/// Replaces the checkpoint's extension in the name of a server's list of servers.
pub(super) const SERVERS_EXTENSION: &str = "servers";

/// Why the session broke or did not come about.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The node's identity cannot be used.
    #[error("failed to load the node's identity")]
    Identity(#[from] IdentityError),
    /// No certificate, and no token to get one.
    #[error(
        "this node has no client certificate; to rejoin, run `pintle token create` on a server, then `pintle agent --join HOST:PORT --token TOKEN` here"
    )]
    NoIdentity,
    /// The certificate is not valid now, and there is no token to get another.
    #[error(
        "this node's certificate is valid only from {} to {}; if this machine's clock is correct, rejoin: run `pintle token create` on a server, then `pintle agent --join HOST:PORT --token TOKEN` here", .0.from, .0.until
    )]
    Ended(Validity),
    /// No connection.
    #[error("failed to reach the control plane")]
    Channel(#[from] ChannelError),
    /// Joining was refused.
    #[error("the control plane refused the join: {}", .0.message())]
    Join(#[source] Box<tonic::Status>),
    /// The stream broke.
    #[error("the session failed: {}", .0.message())]
    Stream(#[source] Box<tonic::Status>),
    /// The pieces of a message do not make one.
    #[error("failed to decode message from the control plane")]
    NoMessage(#[from] prost::DecodeError),
    /// The answer to a join is no certificate of this node.
    #[error("the join response contains a certificate for another node")]
    ForeignCertificate,
    /// The server ended the stream.
    #[error("the control plane closed the session")]
    Closed,
    /// The server did not keep to the protocol.
    #[error("the control plane did not complete the session handshake")]
    NoWelcome,
    /// The server stores no heartbeats, and there is another one.
    #[error("the server did not renew the node's Lease")]
    Stalled(#[source] Stalled),
    /// No byte arrives.
    #[error("the server stopped responding")]
    Silent(#[source] Stalled),
    /// A delta names an object by a digest that the agent did not send.
    #[error("invalid delta: expected only the digests of objects that this node has")]
    UnknownObject,
    /// The node encodes its version differently, as an older release may.
    #[error("the control plane sent a patch that does not apply; requesting whole objects")]
    Patch(#[source] SlicePatchError),
    /// The connection may use an address that is gone.
    #[error("the node IP has changed")]
    AddressChanged,
}

impl LinkError {
    fn failure(&self) -> Failure {
        match self {
            Self::Stream(status) => Failure::from(&**status),
            Self::Channel(error) if error.is_stalled() => Failure::Timeout,
            Self::NoWelcome => Failure::Timeout,
            _ => Failure::Other,
        }
    }
}

/// Why the link cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum LinkBuildError {
    /// The disk's generation is unknown.
    #[error(transparent)]
    Disk(#[from] super::disk::DiskRecordError),
    /// The copy of the cluster state cannot be used.
    #[error("failed to load the cluster state checkpoint")]
    Checkpoint(#[from] CheckpointError),
    /// The membership cannot be read.
    #[error("failed to read this node's cluster membership")]
    Membership(#[from] MembershipError),
}

/// What the link needs.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// HOST:PORT of the API servers, the one to try first first.
    pub servers: Vec<String>,
    /// Directory of the [`Membership`] in which to keep what the cluster says of its servers;
    /// `None`: `servers` are all there are.
    pub membership_dir: Option<PathBuf>,
    /// The cluster CA.
    pub ca_pem: String,
    /// For the first join.
    pub bootstrap_token: Option<String>,
    /// Name of the Node.
    pub node_name: String,
    /// For Hello.
    pub version: String,
    /// Where key and certificate lie.
    pub identity_dir: PathBuf,
    /// Where the copy of the state lies.
    pub checkpoint: PathBuf,
    /// Where the key to its Secrets is stored: on a tmpfs.
    pub checkpoint_key: PathBuf,
}

/// The session's owner.
#[derive(Debug)]
pub struct Link {
    config: LinkConfig,
    clock: Clock,
    identity: IdentityStore,
    servers: Servers,
    membership: Option<Membership>,
    state: ClusterState,
    checkpoint: Checkpoint,
    cluster_id: ClusterId,
    requests: mpsc::UnboundedReceiver<Pending>,
    streams: mpsc::UnboundedSender<OpenStream>,
    published: Published,
    next_id: u64,
    /// Random for each process.
    agent_id: String,
    /// Another machine with this identity is the node.
    is_standby: bool,
    disk: Arc<Disk>,
    /// From the last Welcome.
    known_disk: Option<pintle_proto::node::Disk>,
    refusal: watch::Sender<Option<String>>,
    election_key: Arc<ElectionKey>,
    trust: Arc<NodeTrust>,
    known: watch::Sender<Vec<String>>,
    /// The servers that the cluster listed last; empty before the first session.
    listed: Vec<String>,
    retry: Retry,
    /// Of the Lease renewals, for the watchdog of each session.
    renewals: Arc<Latency>,
    objects: Known,
    transfers: Transfers,
    address_changed: Arc<Notify>,
    /// From the last delta. It spares the agent a copy of all other nodes after a failover.
    peers_digest: Bytes,
    /// False once a patch has failed, because the next one would fail too.
    takes_patches: bool,
    filter: Option<Box<dyn DeltaFilter>>,
}

/// The current session, as the handles see it.
#[derive(Clone, Debug, Default)]
struct Published {
    channel: watch::Sender<Option<Channel>>,
    is_connected: watch::Sender<bool>,
}

impl Published {
    fn set(&self, channel: Option<Channel>) {
        let is_connected = channel.is_some();
        self.channel.send_replace(channel);
        self.is_connected.send_replace(is_connected);
    }
}

/// A session holds a clone, so that a panic ends it for the handles too.
impl Drop for Published {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// Edits each delta before it is applied. Thousands of hollow nodes in one process cannot each keep a whole view.
pub trait DeltaFilter: std::fmt::Debug + Send + Sync {
    /// Takes the changes that the filter keeps in place of the view.
    fn filter(&mut self, delta: &mut Delta);
    /// The objects that it keeps.
    fn objects(&self) -> Vec<Change>;
    /// The JSON of an EndpointSlice among them.
    fn slice(&self, key: &str) -> Option<Bytes>;
}

impl Link {
    /// Reads the checkpoint; connects only in [`run`](Self::run).
    pub fn build(
        config: LinkConfig,
        state: ClusterState,
        clock: Clock,
    ) -> Result<(Self, SessionHandle, StreamRequests), LinkBuildError> {
        let membership = match &config.membership_dir {
            Some(directory) => Membership::load(directory)?,
            None => None,
        };
        let servers = match &membership {
            Some(membership) => Servers::of(membership),
            None => Servers::new(config.servers.clone(), config.servers.clone()),
        };
        let cluster_id = ClusterId::read(config.checkpoint.with_extension("cluster"));
        let checkpoint = Checkpoint::open(
            config.checkpoint.clone(),
            config.checkpoint_key.clone(),
            &state,
        )?;
        let identity = IdentityStore::new(
            config.identity_dir.clone(),
            config.node_name.clone(),
            config.ca_pem.clone(),
        );
        let (requests, incoming) = mpsc::unbounded_channel();
        let agent_dir = config.checkpoint.with_file_name("");
        let disk = Disk::load(&agent_dir, !cluster_id.value.is_empty(), requests.clone())?;
        let (streams, opened) = mpsc::unbounded_channel();
        let published = Published::default();
        let refusal = watch::Sender::new(None);
        let election_key = Arc::new(ElectionKey::load(&config.identity_dir));
        let known = watch::Sender::new(config.servers.clone());
        let transfers = Transfers::default();
        let handle = SessionHandle {
            lag: transfers.lag.subscribe(),
            requests,
            channel: published.channel.subscribe(),
            is_connected: published.is_connected.subscribe(),
            refusal: refusal.subscribe(),
            election_key: election_key.clone(),
            trust: Arc::new(NodeTrust::new(config.ca_pem.clone())),
            address_changed: Arc::default(),
            servers: known.subscribe(),
        };
        let link = Self {
            config,
            clock,
            identity,
            servers,
            membership,
            state,
            checkpoint,
            cluster_id,
            requests: incoming,
            streams,
            published,
            next_id: 0,
            agent_id: format!("{:032x}", rand::random::<u128>()),
            is_standby: false,
            disk,
            known_disk: None,
            refusal,
            election_key,
            trust: handle.trust.clone(),
            known,
            listed: Vec::new(),
            retry: Retry::default(),
            renewals: Arc::new(Latency::new(Duration::from_mins(1))),
            objects: Known::default(),
            transfers,
            address_changed: handle.address_changed.clone(),
            peers_digest: Bytes::new(),
            takes_patches: true,
            filter: None,
        };
        Ok((link, handle, opened))
    }

    /// Passes every delta through `filter`.
    pub fn set_filter(&mut self, filter: Box<dyn DeltaFilter>) {
        self.filter = Some(filter);
    }

    /// Keeps a session until `shutdown`.
    pub async fn run(&mut self, shutdown: CancellationToken) {
        if let Err(error) = self.checkpoint.compact(&self.state) {
            tracing::warn!("{}", chain(&error));
        }
        self.fail_waiting();
        loop {
            let mut began = None;
            let ended = shutdown
                .run_until_cancelled(Box::pin(self.session(&mut began)))
                .await;
            self.fail_waiting();
            let Some(Err(error)) = ended else { return };
            // One that breaks as soon as it begins is a failure like any other.
            if began.is_some_and(|began: Instant| began.elapsed() >= BACKOFF.max) {
                self.retry.backoff = BACKOFF.first;
                self.servers.works();
            }
            let backoff = self.retry.backoff;
            report(&error, backoff);
            if backoff >= BACKOFF.max && self.listed.is_empty() && self.membership.is_none() {
                // The server in this process does not become ready, but the others may be.
                let stored = std::fs::read_to_string(self.servers_file()).unwrap_or_default();
                self.servers
                    .set(stored.lines().map(str::to_owned).collect());
            }
            let pause = self.retry.failed(error.failure(), &mut self.servers);
            let pause = shutdown.run_until_cancelled(tokio::time::sleep(pause));
            if pause.await.is_none() {
                return;
            }
        }
    }

    /// Connects to the current server, and exchanges Hello and Welcome.
    async fn open(
        &mut self,
        received: &Progress,
    ) -> Result<(Channel, Outgoing, Incoming, Validity), LinkError> {
        let (mut identity, validity) = self.identify().await?;
        identity.certificate_pem += &self.identity.issuer();
        let server = self.servers.current().to_owned();
        let liveness = Liveness::watched(received.clone(), self.retry.tls_timeout());
        let channel =
            channel::connect_with(&server, &self.config.ca_pem, Some(&identity), liveness).await?;
        self.load_known();
        let hello = Hello {
            node_name: self.config.node_name.clone(),
            agent_version: self.config.version.clone(),
            resume_revision: self.checkpoint.resume_revision(&self.state),
            cluster_id: self.cluster_id.value.clone(),
            resources: RESOURCES
                .into_iter()
                .chain([
                    pintle_kube_types::bgp::GROUP_RESOURCE,
                    pintle_kube_types::cluster_policy::GROUP_RESOURCE,
                    pintle_kube_types::certificates::BUNDLES,
                    pintle_kube_types::certificates::REQUESTS,
                ])
                .map(str::to_owned)
                .collect(),
            agent_id: self.agent_id.clone(),
            standby: self.is_standby,
            peers_digest: self.peers_digest.clone(),
            known_objects: self.objects.offer(),
            slice_patches: self.takes_patches,
            disk: Some(self.disk.offer()),
        };
        let (outgoing, messages) = Outgoing::new();
        post(&outgoing, agent_message::Message::Hello(hello))?;
        let mut client = NodeSessionClient::new(channel.clone())
            .max_decoding_message_size(pintle_proto::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(pintle_proto::MAX_MESSAGE_BYTES);
        let mut incoming = match client.session(messages).await {
            Ok(response) => Incoming {
                stream: response.into_inner(),
                joined: Joined::default(),
            },
            Err(status) => {
                // Only one who can get another identity may throw this one away. The agent of a
                // server can, whose name is its own whatever the cluster, perhaps restored from
                // a snapshot, knows of its key.
                let is_refused = matches!(
                    status.code(),
                    Code::Unauthenticated | Code::PermissionDenied
                );
                if is_refused && self.config.bootstrap_token.is_some() {
                    self.identity.forget()?;
                } else if is_refused || status.code() == Code::AlreadyExists {
                    self.refusal.send_replace(Some(status.message().to_owned()));
                }
                if status.code() == Code::AlreadyExists && !self.is_standby {
                    self.stand_by();
                }
                return Err(LinkError::Stream(Box::new(status)));
            }
        };
        loop {
            let message = incoming.stream.message().await;
            let message = message.map_err(|status| LinkError::Stream(Box::new(status)))?;
            match incoming.joined.take(message.ok_or(LinkError::Closed)?)? {
                Some(server_message::Message::Welcome(welcome)) => {
                    self.welcome(&welcome);
                    return Ok((channel, outgoing, incoming, validity));
                }
                Some(_) => return Err(LinkError::NoWelcome),
                None => {}
            }
        }
    }

    /// Gives up the pods and addresses of a node that another machine runs. Volumes keep their data.
    fn stand_by(&mut self) {
        self.is_standby = true;
        self.objects = Known::default();
        self.state.set_standby(true);
        self.apply(&Delta {
            snapshot: true,
            ..Delta::default()
        });
    }

    fn load_known(&mut self) {
        self.objects.load(|| {
            let mut objects = self.state.snapshot().changes;
            objects.extend(self.filter.iter().flat_map(|filter| filter.objects()));
            objects
        });
    }

    fn apply(&mut self, delta: &Delta) {
        // A clone would keep the message's buffer alive.
        self.peers_digest = Bytes::copy_from_slice(&delta.peers_digest);
        let is_pod = |change: &Change| change.resource() == Resource::Pod;
        // A pod's last version stays until it is deleted, and a node may have thousands. A snapshot is one compact burst.
        let has_changed = if !delta.snapshot && delta.changes.iter().any(is_pod) {
            crate::sys::apart(|| self.state.apply(delta))
        } else {
            self.state.apply(delta)
        };
        if !has_changed {
            return;
        }
        if let Err(error) = self.checkpoint.append(delta, &self.state) {
            tracing::warn!(%error, source = ?std::error::Error::source(&error), "failed to write the cluster state checkpoint");
        }
    }

    /// One session, from connecting to its end; never `Ok`. Notes when the server took it.
    async fn session(
        &mut self,
        began: &mut Option<Instant>,
    ) -> Result<std::convert::Infallible, LinkError> {
        let (received, start) = (Progress::default(), Instant::now());
        let limit = self.retry.handshake_timeout();
        let handshake = pintle_progress::timeout(limit, Box::pin(self.open(&received))).await;
        let (channel, outgoing, mut incoming, validity) =
            handshake.or(Err(LinkError::NoWelcome))??;
        self.retry.established(start.elapsed());
        self.is_standby = false;
        self.refusal.send_replace(None);
        *began = Some(Instant::now());
        let Err(error) = self
            .exchange(channel, &outgoing, &mut incoming, validity, &received)
            .await;
        self.transfers.interrupted();
        self.load_known();
        self.objects.add(incoming.joined.salvage());
        Err(error)
    }

    /// Carries messages both ways until the session breaks.
    async fn exchange(
        &mut self,
        channel: Channel,
        outgoing: &Outgoing,
        incoming: &mut Incoming,
        validity: Validity,
        received: &Progress,
    ) -> Result<std::convert::Infallible, LinkError> {
        let published = self.published.clone();
        published.set(Some(channel.clone()));
        let mut renewed = Box::pin(self.renewal(validity, &channel));
        let mut trust = self.trust.subscribe();
        let mut waiting = HashMap::new();
        let mut marking = Box::pin(Arc::clone(&self.disk).keep_marking(self.known_disk.take()));
        let mut address_changed = Box::pin(self.address_changed.clone().notified_owned());
        let mut watchdog = Watchdog::new(Arc::clone(&self.renewals), received.clone());
        let mut silence = Box::pin(received.stalled(watchdog.timeout() * SILENCE_FACTOR));
        loop {
            tokio::select! {
                stalled = watchdog.expired(), if self.listed.len() > 1 => {
                    return Err(LinkError::Stalled(stalled));
                }
                stalled = &mut silence => return Err(LinkError::Silent(stalled)),
                () = self.transfers.report() => {}
                never = &mut marking => match never {},
                () = &mut address_changed => return Err(LinkError::AddressChanged),
                message = incoming.stream.message() => {
                    let message = message.map_err(|status| LinkError::Stream(Box::new(status)))?;
                    if let Some(whole) = incoming.joined.take(message.ok_or(LinkError::Closed)?)? {
                        self.received(whole, &mut waiting, &mut watchdog)?;
                    }
                    let partial = incoming.joined.partial();
                    watchdog.set_receiving(partial.is_some());
                    if let Some(bytes) = partial {
                        self.transfers.receiving(bytes);
                    }
                }
                Ok(()) = trust.changed() => renewed = Box::pin(self.renewal(validity, &channel)),
                validity = &mut renewed => {
                    let validity = validity.map_err(LinkError::Ended)?;
                    renewed = Box::pin(self.renewal(validity, &channel));
                }
                Some((request, answer)) = self.requests.recv() => {
                    self.next_id += 1;
                    if matches!(request, request::Request::RenewLease(_)) {
                        watchdog.sent(self.next_id);
                    }
                    let request = Request { id: self.next_id, request: Some(request) };
                    waiting.insert(self.next_id, answer);
                    post(outgoing, agent_message::Message::Request(request))?;
                }
            }
        }
    }

    /// Owns all it uses, so that the session goes on beside it.
    fn renewal(
        &self,
        validity: Validity,
        channel: &Channel,
    ) -> impl Future<Output = Result<Validity, Validity>> + Send + use<> {
        let (store, name) = (self.identity.clone(), self.config.node_name.clone());
        let (trust, channel, clock) = (self.trust.clone(), channel.clone(), self.clock.clone());
        let (generation, can_rejoin) = (
            trust.subscribe().borrow().generation,
            self.config.bootstrap_token.is_some(),
        );
        async move {
            let validity = trust
                .reissue(&store, &name, &channel, &clock)
                .await
                .unwrap_or(validity);
            let confirm = Box::pin(trust.confirm(generation, channel.clone()));
            let mut renew = Box::pin(renewal::renew(
                store, name, validity, channel, clock, can_rejoin,
            ));
            tokio::select! {
                renewed = &mut renew => renewed,
                () = confirm => renew.await,
            }
        }
    }

    /// The stored identity, or one got with the bootstrap token.
    async fn identify(&self) -> Result<(Identity, Validity), LinkError> {
        let stored = self.identity.load()?;
        let ended = match stored {
            Some((identity, validity)) if validity.holds(self.clock.now()) => {
                return Ok((identity, validity));
            }
            Some((_, validity)) => Some(validity),
            None => None,
        };
        let Some(token) = self.config.bootstrap_token.clone() else {
            return Err(ended.map_or(LinkError::NoIdentity, LinkError::Ended));
        };
        let node_name = &self.config.node_name;
        let key_pem = identity::new_key()?;
        let csr_pem = identity::signing_request(&key_pem, node_name)?;
        let server = self.servers.current();
        let channel = channel::connect(server, &self.config.ca_pem, None).await?;
        let request = JoinRequest {
            token,
            node_name: node_name.clone(),
            csr_pem,
            agent_version: self.config.version.clone(),
        };
        let response = JoinClient::new(channel)
            .join(request)
            .await
            .map_err(|status| LinkError::Join(Box::new(status)))?
            .into_inner();
        let identity = Identity {
            key_pem,
            certificate_pem: response.certificate_pem,
        };
        let validity = identity::validity(&identity.certificate_pem, node_name)
            .ok_or(LinkError::ForeignCertificate)?;
        self.identity.save(&identity)?;
        tracing::info!(node = node_name, "joined the cluster");
        Ok((identity, validity))
    }

    /// Where the node of a server, which has no membership, stores the list of servers.
    fn servers_file(&self) -> PathBuf {
        self.config.checkpoint.with_extension(SERVERS_EXTENSION)
    }

    /// Keeps the list of servers, also over a restart.
    fn set_servers(&mut self, servers: &pintle_proto::node::Servers) {
        let addresses = &servers.addresses;
        if addresses.is_empty() {
            return;
        }
        if let (Some(membership), Some(directory)) =
            (&mut self.membership, &self.config.membership_dir)
            && membership.servers != *addresses
        {
            membership.servers.clone_from(addresses);
            if let Err(error) = membership.save(directory) {
                tracing::warn!("{}", chain(&error));
            }
        }
        if self.membership.is_none() && self.listed != *addresses {
            let (path, lines) = (self.servers_file(), addresses.join("\n"));
            let is_stored = std::fs::read_to_string(&path).is_ok_and(|it| it == lines);
            if !is_stored
                && let Err(error) =
                    atomic::write(&path, lines.as_bytes(), 0o600, Durability::Unsynced)
            {
                tracing::warn!(%error, "failed to store the list of servers");
            }
        }
        self.listed.clone_from(addresses);
        if self.servers.set(addresses.clone()) {
            tracing::info!(servers = ?self.servers.all(), "server list updated");
            self.known.send_replace(self.servers.all().to_vec());
        }
    }

    fn welcome(&mut self, welcome: &Welcome) {
        self.state.set_standby(false);
        self.known_disk.clone_from(&welcome.disk);
        self.trust.set(welcome.trust.clone().unwrap_or_default());
        self.election_key.set(&welcome.election_key);
        if let Some(settings) = &welcome.settings {
            self.cluster_id.set(&settings.cluster_id);
        }
        if let Some(servers) = &welcome.servers {
            self.set_servers(servers);
        }
        tracing::info!(
            address = self.servers.current(),
            server = welcome.server_version,
            resumed = welcome.resumed,
            "established session with the control plane"
        );
    }

    fn received(
        &mut self,
        message: server_message::Message,
        waiting: &mut HashMap<u64, oneshot::Sender<Result<Bytes, RequestError>>>,
        watchdog: &mut Watchdog,
    ) -> Result<(), LinkError> {
        match message {
            server_message::Message::Delta(delta) => {
                let mut delta = self.objects.expand(delta).ok_or(LinkError::UnknownObject)?;
                let held = |key: &str| match &self.filter {
                    Some(filter) => filter.slice(key),
                    None => self.state.encoded_slice(key),
                };
                if let Err(error) = slice_patches::expand(&mut delta, held) {
                    self.takes_patches = false;
                    return Err(LinkError::Patch(error));
                }
                if let Some(filter) = &mut self.filter {
                    filter.filter(&mut delta);
                }
                self.apply(&delta);
                self.transfers.applied();
            }
            server_message::Message::Response(Response { id, result }) => {
                let Some(answer) = waiting.remove(&id) else {
                    return Ok(());
                };
                let result = match result {
                    Some(response::Result::Object(object)) => Ok(object),
                    Some(response::Result::Failure(status)) => Err(RequestError::refused(&status)),
                    None => Ok(Bytes::new()),
                };
                let is_server_error = result.as_ref().is_err_and(RequestError::is_retryable);
                watchdog.responded(id, is_server_error);
                if answer.send(result).is_err() {
                    tracing::trace!(id, "dropping the response to a cancelled request");
                }
            }
            server_message::Message::OpenStream(open) => {
                if matches!(&open.target, Some(Target::Metrics(it)) if it.query == CONTESTED_QUERY)
                {
                    self.disk.contest();
                }
                if self.streams.send(open).is_err() {
                    tracing::warn!("no stream handler is running");
                }
            }
            server_message::Message::Welcome(welcome) => self.welcome(&welcome),
            server_message::Message::Servers(servers) => self.set_servers(&servers),
            server_message::Message::Trust(trust) => self.trust.set(trust),
            server_message::Message::Queued(_) => watchdog.queued(),
            server_message::Message::Piece(_) => {
                tracing::debug!("ignoring a nested message fragment");
            }
        }
        Ok(())
    }

    /// Requests that arrived while the session broke.
    fn fail_waiting(&mut self) {
        while let Ok((_, answer)) = self.requests.try_recv() {
            if answer.send(Err(RequestError::Disconnected)).is_err() {
                tracing::trace!("dropping the response to a cancelled request");
            }
        }
    }
}

fn post(outgoing: &Outgoing, message: agent_message::Message) -> Result<(), LinkError> {
    let is_posted = outgoing.post(message);
    is_posted.then_some(()).ok_or(LinkError::Closed)
}

fn report(error: &LinkError, backoff: Duration) {
    let is_routine =
        backoff <= BACKOFF.first && !matches!(error, LinkError::Stalled(_) | LinkError::Silent(_));
    let error = chain(error);
    if is_routine {
        tracing::debug!("{error}");
    } else {
        tracing::warn!("{error}; retrying");
    }
}

/// The cluster whose revisions the checkpoint counts in.
#[derive(Debug)]
struct ClusterId {
    path: PathBuf,
    value: String,
}

impl ClusterId {
    fn read(path: PathBuf) -> Self {
        let value = std::fs::read_to_string(&path).unwrap_or_default();
        Self { path, value }
    }

    fn set(&mut self, value: &str) {
        if self.value != value {
            value.clone_into(&mut self.value);
            if let Err(error) = std::fs::write(&self.path, value) {
                tracing::warn!(%error, path = %self.path.display(), "failed to write file");
            }
        }
    }
}
