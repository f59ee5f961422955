//! Streams to nodes that have their session with another server of the cluster.
//!
//! Watches the list of servers; changes nothing. Where a node has its
//! session is written down nowhere: a server that is asked for a stream and has no session with
//! the node asks the others, all at once, and the one that has it answers ([`super::relay_server`]). So
//! there is nothing to keep while nodes move and servers die. A server that was asked looks at
//! its own sessions only: no request goes on from server to server.
//!
//! The caller has authenticated and authorised the request. Only a server may do so for others:
//! the connection has to be made with the certificate that the CA gives to servers alone
//! ([`pintle_store::MEMBER_NAME`]), and the caller has to be of the cluster now ([`Cluster`]). Each
//! stream has a connection of its own, so that a slow reader holds up nobody else.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pintle_api::stream::{FRAMES, NodeStream};
use pintle_progress::Latency;
use pintle_proto::MAX_MESSAGE_BYTES;
use pintle_proto::node::node_relay_client::NodeRelayClient;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{OpenStream, RelayRequest, StreamFrame};
use pintle_store::Store;
use pintle_util::error::chain;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::streams::{OpenError, pass_on};

/// How long connecting to a server may take, unless it has recently been slow; the others are asked meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// HTTP/2 pings find a server that vanished under a stream.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// A ping waits behind at most the stream's window, which a thin link takes a while to carry.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of a stream under way from the other server.
const WINDOW: u32 = 1 << 20;

/// Whose servers ask each other.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    /// Knows who is a member. There is none where the servers share an etcd: whoever has access to
    /// that has the CA's key and is a server, and nobody can be removed.
    pub(crate) group: Option<Store>,
}

impl Cluster {
    /// This server's id, for those who check it.
    fn member_id(&self) -> u64 {
        self.group.as_ref().map_or(0, Store::member_id)
    }

    /// Whether the caller is one of the servers. One that was removed goes on having its
    /// certificate.
    pub(super) fn has(&self, caller: &RelayRequest) -> bool {
        let is_member = |store: &Store| {
            let mut members = store.members().into_iter();
            members.any(|member| member.id == caller.member_id)
        };
        caller.cluster_id == self.id && self.group.as_ref().is_none_or(is_member)
    }
}

/// Asks the other servers.
#[derive(Clone)]
pub(crate) struct Relay {
    cluster: Cluster,
    servers: watch::Receiver<Vec<String>>,
    tls: TlsConnector,
    connecting: Arc<Latency>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relay").finish_non_exhaustive()
    }
}

impl Relay {
    /// With HOST:PORT of every API server, this one first, and a member's certificate.
    pub(crate) fn new(
        cluster: Cluster,
        servers: watch::Receiver<Vec<String>>,
        tls: rustls::ClientConfig,
        shutdown: CancellationToken,
        tasks: TaskTracker,
    ) -> Self {
        Self {
            cluster,
            servers,
            tls: connector(tls),
            connecting: Arc::new(Latency::new(Duration::from_mins(5))),
            shutdown,
            tasks,
        }
    }

    /// Opens a stream by way of the server with which the node has its session.
    pub(super) async fn open(&self, node: &str, target: Target) -> Result<NodeStream, OpenError> {
        let others: Vec<String> = self.servers.borrow().iter().skip(1).cloned().collect();
        let request = RelayRequest {
            cluster_id: self.cluster.id.clone(),
            member_id: self.cluster.member_id(),
            node: node.to_owned(),
            stream: Some(OpenStream {
                stream_id: String::new(),
                target: Some(target),
            }),
        };
        let mut asked: FuturesUnordered<_> = others
            .iter()
            .map(|server| self.ask(server, request.clone()))
            .collect();
        let mut failure = OpenError::NotConnected(node.to_owned());
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(stream) => return Ok(stream),
                Err(OpenError::NotConnected(_)) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn ask(&self, server: &str, request: RelayRequest) -> Result<NodeStream, OpenError> {
        let node = request.node.clone();
        let unasked = |cause: String| OpenError::Unasked {
            node: node.clone(),
            cause: format!("{server}: {cause}"),
        };
        let limit = (self.connecting).timeout(CONNECT_TIMEOUT, MAX_CONNECT_TIMEOUT);
        let began = Instant::now();
        let channel = pintle_progress::timeout(limit, self.connect(server))
            .await
            .map_err(|_elapsed| unasked("timed out connecting".to_owned()))?
            .map_err(|error| unasked(chain(&error)))?;
        self.connecting.record(began.elapsed());
        let mut client = NodeRelayClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let (frames_out, from_api) = mpsc::channel(FRAMES);
        let first = StreamFrame {
            frame: Some(Frame::Relay(request)),
        };
        let outgoing = tokio_stream::once(first).chain(ReceiverStream::new(from_api));
        let answer = client.open(outgoing).await;
        let incoming = answer.map_err(|status| match status.code() {
            Code::NotFound => OpenError::NotConnected(node.clone()),
            Code::DeadlineExceeded => OpenError::Silent(node.clone()),
            _ => unasked(status.message().to_owned()),
        })?;
        let (to_api, frames_in) = mpsc::channel(FRAMES);
        let (carry, shutdown) = (pass_on(incoming.into_inner(), to_api), &self.shutdown);
        self.tasks
            .spawn(shutdown.clone().run_until_cancelled_owned(carry));
        Ok(NodeStream {
            frames_in,
            frames_out,
        })
    }

    pub(super) async fn connect(&self, server: &str) -> Result<Channel, tonic::transport::Error> {
        connect(self.tls.clone(), server.to_owned()).await
    }
}

/// Connects to the API port of a server, with a member's certificate.
pub async fn connect_as_member(
    tls: rustls::ClientConfig,
    server: &str,
) -> Result<Channel, tonic::transport::Error> {
    connect(connector(tls), server.to_owned()).await
}

fn connector(mut tls: rustls::ClientConfig) -> TlsConnector {
    tls.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(tls))
}

async fn connect(tls: TlsConnector, server: String) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_static("https://server")
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(pintle_http::limits::MAX_WINDOW)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(PING_TIMEOUT);
    pintle_http::client::channel(endpoint, move || {
        let (tls, server) = (tls.clone(), server.clone());
        async move {
            let address: SocketAddr = server.parse().map_err(io::Error::other)?;
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let name = ServerName::from(address.ip());
            tls.connect(name, stream).await
        }
    })
    .await
}
