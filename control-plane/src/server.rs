//! The API's listeners: TLS, then HTTP/1.1 or HTTP/2, then REST or gRPC by content type.
//!
//! Watches connections; changes no state itself. Each request carries, as an extension, the
//! `PeerCertificate` its connection was verified with: the REST authenticator and the node
//! session read it.

mod local;
mod long_urls;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::TryFutureExt as _;
use futures_util::future::Either;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Request};
use hyper::body::Incoming;
use pintle_api::audit::PeerAddress;
use pintle_api::auth::impersonate;
use pintle_api::http::{Reconnect, failure};
use pintle_http::server::Handler;
use pintle_kube_types::cidr::Ipv4Net;
use pintle_progress::{Metered, Progress};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;

use crate::connections::{Connection, Connections, HEADER_TIMEOUT};
use crate::trust::{Credential, ListenerTls};

/// A client that sends nothing for this long during its handshake is cut off.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long connections may finish their requests after a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 pings find peers that vanished, nodes above all.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// An HTTP/2 client has vanished if no byte arrives for this long, despite a ping.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// hyper's limit ignores the bytes that arrive while a ping waits behind data, so it is only a backstop.
const PING_TIMEOUT: Duration = Duration::from_mins(5);
/// Bytes of one response that HTTP/2 buffers. A node's responses wait behind that much of a delta.
const SEND_BUFFER: usize = 64 << 10;
/// Bytes that TLS takes for one write. With rustls's 64 KiB, the headers around that much output need a second write.
const TLS_BUFFER: usize = 65 << 10;
const REVOKED_NODE: &str = "a CA rotation has revoked this certificate; to rejoin with the node's pods and volumes, delete DATA_DIR/agent/cluster.json and start the agent with --join, a new --token and the same --node-name";
const BACKLOG: i32 = 1024;
/// Requests at one time on one connection.
const STREAMS: u32 = 1024;
/// Bytes of one request that may come before they are read.
const WINDOW: u32 = 256 << 10;

/// Binds a TCP listener. With `freebind` (Linux `IP_FREEBIND`, ip(7)) the address need not be on
/// an interface yet. A listener on loopback is [closed to other machines](local).
pub(crate) fn bind(address: SocketAddr, freebind: bool) -> io::Result<TcpListener> {
    let is_loopback = address.is_ipv4() && address.ip().is_loopback();
    listen(address, freebind, is_loopback.then_some(local::LOOPBACK))
}

/// Binds a listener for this machine and its `pods` to their gateway, which appears only with the first pod.
pub(crate) fn bind_gateway(gateway: SocketAddr, pods: Ipv4Net) -> io::Result<TcpListener> {
    listen(gateway, true, Some(pods))
}

fn listen(address: SocketAddr, freebind: bool, only: Option<Ipv4Net>) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking().cloexec(),
        Some(Protocol::TCP),
    )?;
    // A restart must not wait for the old connections' TIME_WAIT.
    socket.set_reuse_address(true)?;
    if freebind {
        match address.ip() {
            IpAddr::V4(_) => socket.set_freebind_v4(true)?,
            IpAddr::V6(_) => socket.set_freebind_v6(true)?,
        }
    }
    if let Some(clients) = only {
        socket.attach_filter(&local::filter(clients))?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// What the listeners serve.
#[derive(Clone)]
pub(crate) struct Services {
    /// The REST API.
    pub(crate) rest: Router,
    /// Join, NodeSession.
    pub(crate) grpc: Router,
    /// Limits the clients of both.
    pub(crate) connections: Connections,
}

/// Serves every listener until `shutdown`, then lets requests finish for a moment.
pub(crate) async fn serve(
    listeners: Vec<TcpListener>,
    acceptor: ListenerTls,
    services: Services,
    shutdown: CancellationToken,
) {
    let connections = TaskTracker::new();
    let accepting = listeners.into_iter().map(|listener| {
        let (acceptor, services) = (acceptor.clone(), services.clone());
        accept(
            listener,
            acceptor,
            services,
            connections.clone(),
            shutdown.clone(),
        )
    });
    futures_util::future::join_all(accepting).await;
    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait())
        .await
        .is_err()
    {
        tracing::debug!("timed out draining connections");
    }
}

async fn accept(
    listener: TcpListener,
    acceptor: ListenerTls,
    services: Services,
    connections: TaskTracker,
    shutdown: CancellationToken,
) {
    loop {
        let accepted = shutdown.run_until_cancelled(services.connections.accept(&listener));
        let Some((stream, peer, client)) = accepted.await else {
            return;
        };
        let (acceptor, services) = (acceptor.clone(), services.clone());
        let serving = connection(
            stream,
            peer,
            client.clone(),
            acceptor,
            services,
            shutdown.clone(),
        );
        connections.spawn(client.supervise(Box::pin(serving)));
    }
}

async fn connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: SocketAddr,
    client: Connection,
    acceptor: ListenerTls,
    services: Services,
    shutdown: CancellationToken,
) {
    let received = Progress::default();
    let stream = Metered::new(stream, received.clone());
    let handshake = received.timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream));
    let (mut stream, credential) = match handshake.await {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => {
            tracing::debug!(%error, "TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER));
    let is_revoked = matches!(credential, Credential::Revoked);
    let certificate = credential.valid();

    // Over the limit, its requests are refused: gRPC here, REST by the authenticator.
    if certificate.is_some()
        && let Err(error) = client.authenticate()
    {
        tracing::debug!(%error, "connection failed");
    }
    let stream = long_urls::Stream::new(client.meter(stream));
    let expired = client.clone();
    let closing = shutdown.child_token();
    let close = Arc::new(closing.clone());
    let is_http2 = CancellationToken::new();
    let uses_http2 = is_http2.clone();
    let respond = move |mut request: Request<Incoming>| {
        if request.version() == http::Version::HTTP_2 {
            uses_http2.cancel();
        }
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        request.extensions_mut().insert(PeerAddress(peer.ip()));
        let (router, request) = if is_grpc(&request) {
            let router = if impersonate::is_requested(request.headers()) {
                // The gRPC services identify a caller by its own key or token.
                let message = "impersonation is not supported on gRPC routes";
                refuse(tonic::Status::permission_denied(message))
            } else if is_revoked {
                refuse(tonic::Status::unauthenticated(REVOKED_NODE))
            } else if let Some(Err(error)) = certificate.as_ref().map(|_| client.authenticate()) {
                refuse(error.into())
            } else {
                services.grpc.clone()
            };
            (router, client.limit_grpc(request).map(Body::new))
        } else {
            request.extensions_mut().insert(client.clone());
            (services.rest.clone(), request.map(Body::new))
        };
        let in_flight = client.request();
        let is_http1 = request.version() < http::Version::HTTP_2;
        let response = router.oneshot(request);
        let (close, client) = (Arc::clone(&close), client.clone());
        response.map_ok(move |mut response| {
            let is_spent = client.is_spent() && !response.status().is_informational();
            if is_spent && is_http1 {
                let headers = response.headers_mut();
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            } else if is_spent || response.extensions().get::<Reconnect>().is_some() {
                close.cancel();
            }
            in_flight.until_sent(response).map(Body::new)
        })
    };
    let handler = Handler::new(move |request| match long_urls::restore(request) {
        Ok(request) => Either::Left(respond(request)),
        Err(status) => Either::Right(std::future::ready(Ok(failure(&status)))),
    });
    let mut builder = pintle_http::server::settings();
    builder.http1().header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_send_buf_size(SEND_BUFFER)
        .max_concurrent_streams(STREAMS)
        .initial_stream_window_size(WINDOW)
        // Room for all of them: a node's heartbeats come beside logs that go to a paused terminal,
        // and must not wait until somebody reads on.
        .initial_connection_window_size(STREAMS * WINDOW);
    let connection = pintle_http::server::serve_with_upgrades(&builder, stream, handler);
    let serve = connection.until(closing.run_until_cancelled(expired.expired()));
    // HTTP/1.1 has no pings, so its clients may be silent.
    let silence = async {
        is_http2.cancelled().await;
        received.stalled(SILENCE_TIMEOUT).await
    };
    let served = tokio::select! {
        biased;
        served = serve => served,
        stalled = silence => Err(stalled.into()),
    };
    if let Err(error) = served {
        tracing::debug!(error, "connection failed");
    }
}

/// Answers every gRPC call with `status`.
fn refuse(status: tonic::Status) -> Router {
    Router::new().fallback(|| std::future::ready(status.into_http::<Body>()))
}

pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    request
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod abuse_tests;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::routing::post;
    use bytes::Bytes;
    use hyper::client::conn::http2;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use pintle_pki::{Pki, ServingNames, clock};
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
    use tokio::net::TcpStream;
    use tokio_rustls::TlsConnector;

    use super::*;

    /// Reached only when something hangs.
    const LIMIT: Duration = Duration::from_secs(30);

    pub(super) fn trusting(
        pki: &Pki,
    ) -> rustls::ConfigBuilder<rustls::ClientConfig, rustls::client::WantsClientCert> {
        let mut roots = rustls::RootCertStore::empty();
        let ca = CertificateDer::from_pem_slice(pki.ca_pem().as_bytes()).unwrap();
        roots.add(ca).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
    }

    /// A connection to a server of these routes, which runs until the token is cancelled.
    async fn connect(rest: Router, stop: &CancellationToken) -> http2::SendRequest<Body> {
        let directory = tempfile::tempdir().unwrap();
        let names = ServingNames::new("cluster.local", "own", &[], &[]);
        let pki = Pki::open(directory.path(), names, clock::now()).unwrap();
        let listener = bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let address = listener.local_addr().unwrap();
        let services = Services {
            rest,
            grpc: Router::new(),
            connections: Connections::default(),
        };
        let tls = ListenerTls::new(&pki).unwrap();
        tokio::spawn(serve(vec![listener], tls, services, stop.clone()));

        let admin = pki.admin();
        let chain = vec![CertificateDer::from_pem_slice(admin.certificate_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(admin.key_pem.as_bytes()).unwrap();
        let mut tls = trusting(&pki).with_client_auth_cert(chain, key).unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream);
        let stream = TokioIo::new(stream.await.unwrap());
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
        tokio::spawn(connection);
        sender
    }

    fn request(path: &str, body: Body) -> Request<Body> {
        let uri = format!("https://localhost/{path}");
        Request::post(uri).body(body).unwrap()
    }

    #[tokio::test]
    async fn a_server_that_is_not_ready_makes_its_client_reconnect() {
        let rest = Router::new().route("/down", post(async || axum::Extension(Reconnect)));
        let mut sender = connect(rest, &CancellationToken::new()).await;
        for (path, code) in [("other", 404), ("down", 200)] {
            let response = sender.send_request(request(path, Body::empty())).await;
            assert_eq!(response.unwrap().status(), code);
        }
        let closed = async {
            while sender
                .send_request(request("other", Body::empty()))
                .await
                .is_ok()
            {}
        };
        tokio::time::timeout(LIMIT, closed).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_nobody_reads_holds_up_nothing_else_on_its_connection() {
        let paused = |body: Body| async move {
            let _unread = body;
            std::future::pending::<()>().await;
        };
        let rest = Router::new()
            .route("/paused", post(paused))
            .route("/echo", post(|body: Bytes| async move { body }));
        let stop = CancellationToken::new();
        let mut sender = connect(rest, &stop).await;
        let sent = Arc::new(AtomicU64::new(0));
        for _ in 0..40 {
            let sent = Arc::clone(&sent);
            let endless = tokio_stream::iter(std::iter::repeat_with(move || {
                sent.fetch_add(1, Ordering::Relaxed);
                Ok::<_, io::Error>(Bytes::from_static(&[0; 16 << 10]))
            }));
            tokio::spawn(sender.send_request(request("paused", Body::from_stream(endless))));
        }
        // Until no more of them is taken.
        let mut before = 0;
        loop {
            let answer = sender.send_request(request("echo", Body::from("heartbeat")));
            let answer = tokio::time::timeout(LIMIT, answer).await;
            assert!(answer.expect("an answer").unwrap().status().is_success());
            let now = sent.load(Ordering::Relaxed);
            if now > 0 && now == before {
                break;
            }
            before = now;
        }
        stop.cancel();
    }

    #[tokio::test]
    async fn freebind_takes_an_address_no_interface_has() {
        let absent: SocketAddr = "192.0.2.1:0".parse().unwrap();
        assert_eq!(
            bind(absent, false).unwrap_err().kind(),
            io::ErrorKind::AddrNotAvailable
        );
        bind(absent, true).unwrap();
    }

    #[tokio::test]
    async fn a_taken_port_is_an_error() {
        let first = bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let error = bind(first.local_addr().unwrap(), false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn grpc_routes_refuse_impersonation() {
        let stop = CancellationToken::new();
        let mut sender = connect(Router::new(), &stop).await;
        let mut call = request("pintle.node.v1.NodeRelay/Open", Body::empty());
        let headers = call.headers_mut();
        headers.insert(CONTENT_TYPE, "application/grpc".parse().unwrap());
        headers.insert("impersonate-user", "nobody".parse().unwrap());
        let response = sender.send_request(call).await.unwrap();
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), tonic::Code::PermissionDenied);
        stop.cancel();
    }
}
