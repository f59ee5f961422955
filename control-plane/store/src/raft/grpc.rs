//! Messages between members over gRPC and mutual TLS.
//!
//! Watches connections that come in and members that are to be called; changes nothing: what
//! arrives is for [`PeerService`]. Both sides want a certificate of the cluster's CA that is
//! valid for [`MEMBER_NAME`], so that a node's or a user's certificate opens no door here.
//!
//! A connection is kept per member and [`Lane`]. HTTP/2 pings keep it from being idle, and [`socket`] ends it when
//! the member goes silent, so that a healed network is used at once and not only when TCP tries again.
//!
//! A server of another cluster has a certificate of another CA. Where one answers in the place of a member, that
//! is told as its refusal, so that it does not look like a network that fails.

mod compression;
mod pacing;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hyper::body::Incoming;
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use pintle_http::client;
use pintle_http::server::{self, Handler};
use pintle_progress::Progress;
use pintle_proto::MAX_MESSAGE_BYTES;
use pintle_proto::raft::raft_client::RaftClient;
use pintle_proto::raft::raft_server::{Raft, RaftServer};
use pintle_proto::raft::{RaftRequest, RaftResponse, Reason, Refusal};
use rustls::CertificateError;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::group::HANG;
use super::inbox::PeerService;
use super::transport::{Lane, Peer, Transport, TransportError, displaced};
use compression::Compression;
use pacing::{Paced, Path};
use socket::{Liveness, MAX_SILENCE, Socket};

/// The DNS name that the certificate of every member carries, whatever its address.
pub const MEMBER_NAME: &str = "raft.pintle.internal";

/// How long TCP may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// An attempt to connect is joined by another this often, while TCP's own retries back off.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// An idle connection gets a ping this often.
const PING: Duration = Duration::from_secs(1);
/// A ping may wait behind data, so hyper must not give up on it.
const PING_TIMEOUT: Duration = Duration::from_hours(1);
/// Connections finish their calls within this after a stop.
const DRAIN_LIMIT: Duration = Duration::from_millis(500);
/// A handshake is aborted once this many later connections were accepted, so that a flood can
/// neither take all file descriptors nor keep members out.
const HANDSHAKES: usize = 64;

fn member_name() -> ServerName<'static> {
    // A constant that is a DNS name; an address would be refused by every certificate.
    ServerName::try_from(MEMBER_NAME)
        .unwrap_or_else(|_invalid| std::net::IpAddr::from([0, 0, 0, 0]).into())
}

/// Calls other members over gRPC.
#[derive(Clone)]
pub struct GrpcTransport {
    tls: TlsConnector,
    links: Arc<Mutex<HashMap<Peer, Link>>>,
    bulk: Progress,
}

/// The connections to one member.
struct Link {
    liveness: Arc<Liveness>,
    compression: Arc<Compression>,
    path: Arc<Path>,
    control: Option<Dial>,
    bulk: Option<Dial>,
    paced: Option<Dial>,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            liveness: Liveness::outbound(),
            compression: Arc::default(),
            path: Arc::default(),
            control: None,
            bulk: None,
            paced: None,
        }
    }
}

type Dial = Shared<BoxFuture<'static, Result<Connection, NoConnection>>>;

impl std::fmt::Debug for GrpcTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrpcTransport").finish_non_exhaustive()
    }
}

impl GrpcTransport {
    /// With this member's certificate and the cluster's CA as the only root.
    pub fn new(mut tls: rustls::ClientConfig) -> Self {
        tls.alpn_protocols = vec![b"h2".to_vec()];
        Self {
            tls: TlsConnector::from(Arc::new(tls)),
            links: Arc::default(),
            bulk: Progress::default(),
        }
    }

    /// Waits for a connection while connecting advances. Connecting goes on after this has failed or is dropped.
    async fn connection(&self, peer: &Peer, lane: Lane) -> Result<Connection, NoConnection> {
        let (dial, liveness) = {
            let mut links = self.links.lock();
            let link = links.entry(peer.clone()).or_default();
            // The other lanes depend on the pings of the control lane.
            let mut dial = self.dial(peer, link, Lane::Control);
            if lane != Lane::Control {
                dial = self.dial(peer, link, lane);
            }
            (dial, Arc::clone(&link.liveness))
        };
        let activity = liveness.activity(lane);
        let made = activity.timeout(liveness.timeout() / 2, dial).await;
        made.map_err(|_stalled| TransportError::unsent(peer, "timed out connecting"))?
    }

    /// The lane's connection if it is open or being made, or else a new one.
    fn dial(&self, peer: &Peer, link: &mut Link, lane: Lane) -> Dial {
        let slot = match lane {
            Lane::Control => &mut link.control,
            Lane::Bulk => &mut link.bulk,
            Lane::Paced => &mut link.paced,
        };
        let is_usable = |dial: &&Dial| match Dial::clone(dial).now_or_never() {
            Some(made) => made.is_ok_and(|connection| !connection.sender.is_closed()),
            None => true,
        };
        if let Some(dial) = slot.as_ref().filter(is_usable) {
            return dial.clone();
        }
        let (tls, bulk, liveness) = (self.tls.clone(), self.bulk.clone(), &link.liveness);
        let (liveness, peer) = (Arc::clone(liveness), peer.clone());
        let path = (lane == Lane::Paced).then(|| Arc::clone(&link.path));
        let stopped = TransportError::unsent(&peer, "the store has stopped");
        let (made, dial) = oneshot::channel();
        tokio::spawn(async move {
            let open = Box::pin(async {
                let stream = Paced::new(connect(&peer.address).await?, path)?;
                let stream = Socket::new(stream, liveness, lane, bulk);
                let mut settings = client::http2_settings();
                settings
                    .timer(TokioTimer::new())
                    .keep_alive_interval(PING)
                    .keep_alive_timeout(PING_TIMEOUT)
                    .keep_alive_while_idle(true)
                    .initial_stream_window_size(4 << 20)
                    .initial_connection_window_size(8 << 20);
                let stream = tls.connect(member_name(), stream).await?;
                client::http2(&settings, stream)
                    .await
                    .map_err(io::Error::other)
            });
            match open.await {
                Ok((sender, connection)) => {
                    drop(made.send(Ok(Connection { sender })));
                    if let Err(error) = connection.await {
                        tracing::debug!(%error, "outbound peer connection failed");
                    }
                }
                Err(error) => drop(made.send(Err(NoConnection::new(&peer, &error)))),
            }
        });
        let dial = dial.map(|made| made.unwrap_or_else(|_dropped| Err(stopped.into())));
        slot.insert(dial.boxed().shared()).clone()
    }

    async fn call(self, peer: Peer, request: RaftRequest) -> Result<RaftResponse, TransportError> {
        let (compression, path) = {
            let mut links = self.links.lock();
            let link = links.entry(peer.clone()).or_default();
            (Arc::clone(&link.compression), Arc::clone(&link.path))
        };
        let lane = Lane::of(&request);
        let bytes = request.body.len();
        let request = compression.encode(request);
        let sent_bytes = request.get_ref().body.len();
        let lane = match lane {
            Lane::Bulk if path.paces(sent_bytes) => Lane::Paced,
            lane => lane,
        };
        let connection = match self.connection(&peer, lane).await {
            Ok(connection) => connection,
            Err(NoConnection::Unreachable(error)) => return Err(error),
            Err(NoConnection::Foreign(refusal)) => {
                return Ok(RaftResponse {
                    refusal: Some(refusal),
                    ..RaftResponse::default()
                });
            }
        };

        let origin = http::Uri::from_static("https://raft.pintle.internal");
        let mut client = RaftClient::with_origin(connection, origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let began = Instant::now();
        match client.call(request).await {
            Ok(response) => {
                compression.record(bytes, began.elapsed());
                path.record(lane, sent_bytes, began.elapsed());
                Ok(response.into_inner())
            }
            Err(status) => Err(TransportError::unanswered(
                &peer,
                format!("{}: {}", status.code(), status.message()),
            )),
        }
    }
}

impl Transport for GrpcTransport {
    fn call(
        &self,
        peer: Peer,
        request: RaftRequest,
    ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
        self.clone().call(peer, request).boxed()
    }

    fn bulk(&self) -> Progress {
        self.bulk.clone()
    }
}

/// Why there is no connection.
#[derive(Debug, Clone)]
enum NoConnection {
    Unreachable(TransportError),
    /// A server of another cluster answers.
    Foreign(Refusal),
}

impl NoConnection {
    fn new(peer: &Peer, error: &io::Error) -> Self {
        let tls = error.get_ref().and_then(|error| error.downcast_ref());
        match tls {
            // The CAs of all clusters have the same name, so it is most often the signature that does not fit.
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => Self::Foreign(Refusal {
                reason: Reason::ForeignCluster.into(),
                text: format!(
                    "the server at {} belongs to another cluster: {}",
                    peer.address,
                    displaced(peer.id)
                ),
                leader: 0,
            }),
            _ => TransportError::unsent(peer, error.to_string()).into(),
        }
    }
}

impl From<TransportError> for NoConnection {
    fn from(error: TransportError) -> Self {
        Self::Unreachable(error)
    }
}

/// An HTTP/2 connection, as tonic wants it.
#[derive(Debug, Clone)]
struct Connection {
    sender: client::Http2Sender,
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let first = async {
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.push(TcpStream::connect(address));
            if let Ok(Some(connected)) = timeout(CONNECT_INTERVAL, attempts.next()).await {
                return connected;
            }
        }
    };
    let connected = pintle_progress::timeout(CONNECT_TIMEOUT, first).await;
    let stream = connected.map_err(|_stalled| io::Error::from(io::ErrorKind::TimedOut))??;
    socket::configure(&stream)?;
    Ok(stream)
}

impl tower_service::Service<http::Request<Body>> for Connection {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.sender.send_request(request).boxed()
    }
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl Raft for PeerService {
    async fn call(&self, request: Request<RaftRequest>) -> Result<Response<RaftResponse>, Status> {
        compression::serve(request, |message| self.handle(message)).await
    }
}

/// Serves members that connect to `listener` until `shutdown`. `tls` must ask for a client's
/// certificate of the cluster's CA; that it is a member's is checked here.
///
/// The connections run on the store's thread. While the caller's runtime hangs, this member does not lead.
pub async fn serve_peers(
    listener: TcpListener,
    tls: rustls::ServerConfig,
    service: PeerService,
    shutdown: CancellationToken,
) {
    let (mail, listener) = (service.engine.mail.clone(), listener.into_std());
    let mut accepting =
        AbortOnDropHandle::new(mail.runtime.spawn(super::runtime::essential(async move {
            match listener.and_then(TcpListener::from_std) {
                Ok(listener) => accept(listener, tls, service, shutdown).await,
                Err(error) => tracing::error!(%error, "failed to listen for Raft peers"),
            }
        })));
    while !accepting.is_finished() {
        *mail.group.hang_deadline.lock() = Some(Instant::now() + HANG);
        drop(timeout(PING, &mut accepting).await);
    }
    *mail.group.hang_deadline.lock() = None;
}

async fn accept(
    listener: TcpListener,
    mut tls: rustls::ServerConfig,
    service: PeerService,
    shutdown: CancellationToken,
) {
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let connections = TaskTracker::new();
    let mut handshakes = VecDeque::new();
    let bulk = service.engine.mail.transport.bulk();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shutdown.cancelled() => break,
        };
        match accepted {
            Ok((stream, address)) => {
                let evicted = CancellationToken::new();
                handshakes.push_front(evicted.clone().drop_guard());
                handshakes.truncate(HANDSHAKES);
                let handshake = handshake(stream, acceptor.clone(), bulk.clone(), evicted);
                let serving = serve_connection(handshake, service.clone(), shutdown.clone());
                connections.spawn(async move {
                    if let Err(error) = serving.await {
                        tracing::debug!(%error, %address, "inbound peer connection failed");
                    }
                });
            }
            Err(error) => {
                // Out of file descriptors or memory: give connections time to end.
                tracing::warn!(%error, "failed to accept a member's connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    connections.close();
    if timeout(DRAIN_LIMIT, connections.wait()).await.is_err() {
        tracing::debug!("timed out draining peer connections");
    }
}

/// Verifies a member and waits for its first bytes, from which on HTTP/2 pings watch it.
async fn handshake(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    bulk: Progress,
    evicted: CancellationToken,
) -> io::Result<TlsStream<Socket>> {
    socket::configure(&stream)?;
    // It may carry either lane.
    let stream = Socket::new(stream, Liveness::inbound(), Lane::Bulk, bulk);
    let verified = Box::pin(async {
        let mut stream = acceptor.accept(stream).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        verify_member(certificates.and_then(|chain| chain.first()))?;
        stream.fill_buf().await?;
        Ok(stream)
    });
    match pintle_progress::timeout(MAX_SILENCE, evicted.run_until_cancelled(verified)).await {
        Ok(Some(stream)) => stream,
        Ok(None) | Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

async fn serve_connection(
    handshake: impl Future<Output = io::Result<TlsStream<Socket>>>,
    service: PeerService,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let stream = handshake.await?;
    let service = RaftServer::new(service)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let mut settings = server::settings().http2_only();
    settings
        .http2()
        .keep_alive_interval(PING * 5)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(8 << 20);
    let connection = server::serve(&settings, stream, Handler::of_service(service));
    let served = connection.until(shutdown.cancelled()).await;
    served.map_err(io::Error::other)
}

/// Refuses a client whose certificate is not a member's: the handshake verifies the chain, and not
/// whose certificate it is.
pub fn verify_member(certificate: Option<&CertificateDer<'_>>) -> io::Result<()> {
    let refuse = |cause: String| {
        io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("the client is not a cluster member: {cause}"),
        )
    };
    let certificate = certificate.ok_or_else(|| refuse("it has no certificate".to_owned()))?;
    ParsedCertificate::try_from(certificate)
        .and_then(|certificate| verify_server_name(&certificate, &member_name()))
        .map_err(|error| refuse(error.to_string()))
}
