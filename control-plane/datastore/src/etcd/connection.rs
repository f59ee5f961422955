//! An HTTP/2 connection to one address of the etcd cluster.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Uri;
use hyper::body::Incoming;
use hyper_util::rt::TokioTimer;
use pintle_http::client;
use pintle_progress::{Metered, Progress};
use rustls_pki_types::ServerName;
use tokio::io::AsyncBufReadExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tonic::body::Body;

use super::tls::EtcdTls;

/// How long each round trip of a new connection may take.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The least time that a server gets to refuse the client certificate.
const ALERT_LIMIT: Duration = Duration::from_millis(200);
/// A silent connection with a request under way gets a ping. etcd ends connections that ping
/// more often than every five seconds.
const PING: Duration = Duration::from_secs(10);
/// How long it has to answer.
const PONG: Duration = Duration::from_secs(5);

/// Bytes of one answer, or of one watch, that may lie unread.
const STREAM_WINDOW: u32 = 1 << 20;

/// One `HOST:PORT` of `--datastore`. A name may have the addresses of several members.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) address: String,
    /// What requests are addressed to.
    pub(super) origin: Uri,
    tls: Option<Tls>,
}

#[derive(Debug)]
struct Tls {
    files: Arc<EtcdTls>,
    name: ServerName<'static>,
}

impl Endpoint {
    /// `None` when the address names no server, which [`EtcdAddress`](crate::EtcdAddress) rules out.
    pub(super) fn new(address: &str, tls: Option<&Arc<EtcdTls>>) -> Option<Self> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let origin: Uri = format!("{scheme}://{address}").parse().ok()?;
        let host = origin.host()?.trim_matches(['[', ']']).to_owned();
        let tls = match tls {
            None => None,
            Some(files) => Some(Tls {
                files: Arc::clone(files),
                name: ServerName::try_from(host).ok()?,
            }),
        };
        Some(Self {
            address: address.to_owned(),
            origin,
            tls,
        })
    }

    /// Connects to one of the endpoint's addresses.
    pub(super) async fn connect(&self, address: SocketAddr) -> io::Result<Connection> {
        let progress = Progress::default();
        let connect = Box::pin(self.handshake(address, &progress));
        let connected = progress.timeout(CONNECT_LIMIT, connect).await;
        connected.unwrap_or_else(|_stalled| {
            // Without a step, not even the kernel of that machine has responded.
            let kind = match progress.steps() {
                0 => io::ErrorKind::HostUnreachable,
                _ => io::ErrorKind::TimedOut,
            };
            Err(io::Error::new(kind, "no response"))
        })
    }

    async fn handshake(&self, address: SocketAddr, progress: &Progress) -> io::Result<Connection> {
        let begun = Instant::now();
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        progress.advance();
        let stream = Metered::new(stream, progress.clone());
        let Some(tls) = &self.tls else {
            return Connection::begin(stream).await;
        };
        // Certificates are renewed while Pintle runs, so the files are read each time.
        let config = tls.files.config();
        let config = config.map_err(|error| io::Error::other(pintle_util::error::chain(&error)))?;
        let connector = TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(tls.name.clone(), stream).await?;
        // TLS 1.3 refuses a client certificate after the handshake. A write would fail first, and hide the alert.
        let limit = begun.elapsed().clamp(ALERT_LIMIT, CONNECT_LIMIT / 2);
        if let Ok(Err(error)) = timeout(limit, stream.fill_buf()).await {
            return Err(error);
        }
        Connection::begin(stream).await
    }
}

/// An HTTP/2 connection, as tonic wants it.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    sender: client::Http2Sender,
}

impl Connection {
    async fn begin(stream: impl pintle_http::Stream) -> io::Result<Self> {
        let mut settings = client::http2_settings();
        settings
            .timer(TokioTimer::new())
            .keep_alive_interval(PING)
            .keep_alive_timeout(PONG)
            .initial_stream_window_size(STREAM_WINDOW)
            // No limit but that of each stream: a watch that nobody reads holds up no other.
            .initial_connection_window_size(pintle_http::limits::MAX_WINDOW);
        let (sender, connection) = client::http2(&settings, stream)
            .await
            .map_err(io::Error::other)?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to etcd failed");
            }
        });
        Ok(Self { sender })
    }

    pub(super) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }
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
