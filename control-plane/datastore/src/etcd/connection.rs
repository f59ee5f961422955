//! Connections to the members of the etcd cluster.
//!
//! Watches nothing; makes a connection when one is wanted and keeps it. A failure to connect is
//! told apart from one that comes later, because after the first nothing was sent: that is what
//! lets a write be tried at another member without ever being done twice.
//!
//! What a reader leaves unread fills the connection it came over, so those who read at their own
//! pace have another one than those who must not wait for them ([`Use`]).

use std::io;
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
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tonic::body::Body;

use super::tls::EtcdTls;

/// How long each round trip of a new connection may take.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// A silent connection with a request under way gets a ping. etcd ends connections that ping
/// more often than every five seconds.
const PING: Duration = Duration::from_secs(10);
/// How long it has to answer.
const PONG: Duration = Duration::from_secs(5);

/// Bytes of one answer, or of one watch, that may lie unread.
const STREAM_WINDOW: u32 = 1 << 20;

/// What a connection is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Use {
    /// Calls with one answer, which is read at once.
    Calls,
    /// The mirror's watch, which is read at once.
    Mirror,
    /// Watches of etcd's history, each read as fast as some client of the API reads.
    History,
}

/// One member, and the connections to it.
#[derive(Debug)]
pub(super) struct Member {
    /// HOST:PORT.
    pub(super) address: String,
    /// What requests are addressed to.
    pub(super) origin: Uri,
    tls: Option<Tls>,
    /// One for each [`Use`].
    slots: [tokio::sync::Mutex<Slot>; 3],
}

#[derive(Debug, Default)]
struct Slot {
    open: Option<Connection>,
    /// When the last attempt to connect came to nothing, and why.
    failure: Option<(Instant, io::ErrorKind, String)>,
}

#[derive(Debug)]
struct Tls {
    files: Arc<EtcdTls>,
    name: ServerName<'static>,
}

impl Member {
    /// Connects to nobody yet. `None` when the address names no server, which
    /// [`EtcdAddress`](crate::EtcdAddress) sees to.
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
            slots: Default::default(),
        })
    }

    /// The connection there is for this, or a new one.
    pub(super) async fn connection(&self, purpose: Use) -> io::Result<Connection> {
        let asked = Instant::now();
        let mut slot = self.slots[purpose as usize].lock().await;
        if let Some(connection) = &mut slot.open
            && connection.sender.ready().await.is_ok()
        {
            return Ok(connection.clone());
        }
        slot.open = None;
        // Who waited for another's attempt does not make everybody behind wait for one more.
        if let Some((at, kind, cause)) = &slot.failure
            && *at >= asked
        {
            return Err(io::Error::new(*kind, cause.clone()));
        }
        let progress = Progress::default();
        let connect = Box::pin(self.connect(&progress));
        let made = progress.timeout(CONNECT_LIMIT, connect).await;
        let made = made
            .unwrap_or_else(|_elapsed| Err(io::Error::new(io::ErrorKind::TimedOut, "no response")));
        match &made {
            Ok(connection) => slot.open = Some(connection.clone()),
            Err(error) => {
                slot.failure = Some((Instant::now(), error.kind(), error.to_string()));
            }
        }
        made
    }

    async fn connect(&self, progress: &Progress) -> io::Result<Connection> {
        let stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        progress.advance();
        let stream = Metered::new(stream, progress.clone());
        match &self.tls {
            None => Connection::begin(stream).await,
            Some(tls) => {
                // Read anew each time: certificates are renewed while Pintle runs.
                let config = tls.files.config().map_err(io::Error::other)?;
                let connector = TlsConnector::from(Arc::new(config));
                let stream = connector.connect(tls.name.clone(), stream).await?;
                Connection::begin(stream).await
            }
        }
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
            .initial_connection_window_size(i32::MAX.unsigned_abs());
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
