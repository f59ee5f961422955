//! The connections of one client: dialing, reuse and expiry.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::http::{Request, Response};
use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use pintle_progress::{Hint, Reachability, Unreachable};
use rand::seq::IndexedRandom as _;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::pod_ips;
use super::resolve::{Endpoint, Resolver, unreadable};
use super::{Error, Tls, tls};
use crate::stream::proxy::{self, Backend};

const MAX_IDLE: usize = 25;
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Endpoints tried for one request.
const MAX_DIALS: usize = 3;
/// For an endpoint when another one is left to try.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a dial or a request waits before its endpoint's node is probed.
const HINT_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Pool {
    pub(super) resolver: Resolver,
    connector: TlsConnector,
    reachability: Reachability,
    /// The most recently used connection is last.
    idle: Mutex<Vec<Idle>>,
}

struct Connection {
    endpoint: Endpoint,
    sender: SendRequest<Body>,
}

struct Idle {
    connection: Connection,
    /// Ends the expiry timer when the connection leaves the pool.
    _timer: DropGuard,
    id: uuid::Uuid,
}

impl Pool {
    pub(super) fn new(resolver: Resolver, settings: Tls) -> Result<Self, Error> {
        let outbound = resolver.outbound.as_ref();
        Ok(Self {
            reachability: outbound.map_or_default(|it| it.nodes.reachability()),
            resolver,
            connector: tls::connector(settings)?,
            idle: Mutex::default(),
        })
    }

    pub(super) async fn send(
        self: &Arc<Self>,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Error> {
        loop {
            let endpoints = self.resolver.endpoints().map(|it| self.reachable(it));
            let reused = self.take_idle(endpoints.as_deref().unwrap_or_default());
            let is_reused = reused.is_some();
            let mut connection = match reused {
                Some(connection) => connection,
                None => self.dial_any(&endpoints?).await?,
            };
            let sent = tokio::select! {
                biased;
                sent = connection.sender.try_send_request(request) => sent,
                never = self.hint_while_waiting(&connection.endpoint) => match never {},
            };
            match sent {
                Ok(response) => {
                    TokioExecutor::new().execute(keep(Arc::downgrade(self), connection));
                    return Ok(response.map(Body::new));
                }
                Err(mut error) => match error.take_message() {
                    // The server had closed the connection, and nothing was written.
                    Some(unsent) if is_reused => request = unsent,
                    _ => return Err(Error::transport(&error.into_error())),
                },
            }
        }
    }

    /// Leaves out the endpoints on unreachable nodes, unless they are the last.
    fn reachable(&self, endpoints: Arc<[Endpoint]>) -> Arc<[Endpoint]> {
        let unreachable = self.reachability.unreachable();
        if unreachable.0.is_empty() {
            return endpoints;
        }
        let mut endpoints = endpoints.to_vec();
        unreachable.avoid(&mut endpoints, |it| it.host.parse().ok());
        endpoints.into()
    }

    /// Has this server's node probe the endpoint's, for as long as it is awaited.
    async fn hint_while_waiting(&self, endpoint: &Endpoint) -> Infallible {
        loop {
            tokio::time::sleep(HINT_INTERVAL).await;
            if let Ok(address) = endpoint.host.parse() {
                self.reachability.hint(address, Hint::Unanswered);
            }
        }
    }

    /// Returns once the endpoint's node is unreachable, and that of an alternative is not.
    async fn lost(&self, endpoint: &Endpoint, alternatives: &[&Endpoint]) {
        let is_lost = |verdict: &Arc<Unreachable>| {
            let is_out = |it: &Endpoint| it.host.parse().is_ok_and(|at| verdict.contains(at));
            is_out(endpoint) && !alternatives.iter().all(|it| is_out(it))
        };
        let mut verdicts = self.reachability.subscribe();
        // The pool keeps the sender alive.
        drop(verdicts.wait_for(is_lost).await);
    }

    /// Closes the connections to endpoints that are gone, and takes one of the others.
    fn take_idle(&self, endpoints: &[Endpoint]) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|Idle { connection, .. }| {
            !connection.sender.is_closed() && endpoints.contains(&connection.endpoint)
        });
        idle.pop().map(|idle| idle.connection)
    }

    async fn dial_any(&self, endpoints: &[Endpoint]) -> Result<Connection, Error> {
        let mut chosen: Vec<&Endpoint> = endpoints.sample(&mut rand::rng(), MAX_DIALS).collect();
        let mut failure = Error::Timeout;
        while let Some(endpoint) = chosen.pop() {
            let timeout = if chosen.is_empty() {
                CONNECT_TIMEOUT
            } else {
                FAILOVER_TIMEOUT
            };
            let dialed = tokio::select! {
                biased;
                dialed = tokio::time::timeout(timeout, self.dial(endpoint)) => dialed,
                () = self.lost(endpoint, &chosen) => continue,
                never = self.hint_while_waiting(endpoint) => match never {},
            };
            match dialed {
                Ok(Ok(sender)) => {
                    let endpoint = endpoint.clone();
                    return Ok(Connection { endpoint, sender });
                }
                Ok(Err(error)) => failure = error,
                Err(_) => failure = Error::Timeout,
            }
        }
        Err(failure)
    }

    async fn dial(&self, endpoint: &Endpoint) -> Result<SendRequest<Body>, Error> {
        let Endpoint { host, port, pod } = endpoint;
        let failed = |error: &(dyn std::error::Error + 'static)| {
            Error::Transport(format!(
                "dial tcp {host}:{port}: {}",
                Error::transport(error)
            ))
        };
        let mut no_tunnel = String::new();
        if let (Some(outbound), Some(pod), Ok(ip)) =
            (&self.resolver.outbound, pod, host.parse::<IpAddr>())
            && let Some(pod) = (outbound.lister)
                .get("", "pods", Some(&pod.namespace), &pod.name)
                .map_err(|status| unreadable(&status))?
            && pod_ips(&pod).any(|own| own == ip)
        {
            let backend = Backend {
                pod,
                address: SocketAddr::new(ip, *port),
                tls: false,
            };
            match proxy::connect(&*outbound.nodes, &backend).await {
                // One frame for the TLS records of a small request.
                Ok(tunnel) => return self.handshake(BufWriter::new(tunnel)).await,
                // Pods keep running while their agent restarts, and this host may have a route to them.
                Err(error) => no_tunnel = format!(" ({})", Error::transport(&*error)),
            }
        }
        let stream = TcpStream::connect((host.as_str(), *port)).await;
        let stream =
            stream.map_err(|error| Error::Transport(format!("{}{no_tunnel}", failed(&error))))?;
        stream.set_nodelay(true).map_err(|error| failed(&error))?;
        self.handshake(stream).await
    }

    async fn handshake(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<SendRequest<Body>, Error> {
        let name = self.resolver.server_name.clone();
        let stream = Box::pin(self.connector.connect(name, stream)).await;
        let stream = stream.map_err(|error| tls::failure(&error))?;
        let settings = pintle_http::client::http1_settings();
        let handshake = pintle_http::client::http1(&settings, stream).await;
        let (sender, connection) = handshake.map_err(|error| Error::transport(&error))?;
        TokioExecutor::new().execute(connection);
        Ok(sender)
    }
}

/// Returns a connection to the pool once its response has been read, and closes it if it stays unused.
async fn keep(pool: Weak<Pool>, mut connection: Connection) {
    if connection.sender.ready().await.is_err() {
        return;
    }
    let (taken, id) = (CancellationToken::new(), uuid::Uuid::new_v4());
    if let Some(pool) = pool.upgrade() {
        let mut idle = pool.idle.lock();
        if idle.len() >= MAX_IDLE {
            idle.remove(0);
        }
        idle.push(Idle {
            connection,
            _timer: taken.clone().drop_guard(),
            id,
        });
    } else {
        return;
    }
    let expiry = taken.run_until_cancelled(tokio::time::sleep(IDLE_TIMEOUT));
    if expiry.await.is_some()
        && let Some(pool) = pool.upgrade()
    {
        pool.idle.lock().retain(|idle| idle.id != id);
    }
}
