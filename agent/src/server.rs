//! The node's HTTPS port: the read-only part of the kubelet's API, for Prometheus and metrics-server.
//!
//! Off unless the node or the cluster has a setting for it (`port`). Every request is authenticated and authorized by the API server (`access`), and answered
//! from [`Pages`]. The serving certificate comes from a CertificateSigningRequest (`certificate`).

mod access;
mod certificate;
mod port;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONNECTION, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use pintle_http::anonymous::{Account, Budget};
use pintle_http::server::Handler;
use pintle_proto::admin::Check;
use pintle_util::error::chain;
use pintle_view::{ClusterState, ControlPlane};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::session::trust::NodeTrust;
use crate::stats::{PageError, Pages};
use access::{Access, Refusal, User};
use certificate::ServingCertificate;
pub(crate) use port::Port;

/// Further connections wait in the listen queue.
const MAX_CONNECTIONS: usize = 512;
/// Bytes that the requests of connections may occupy together until one of their requests is authorized.
const ANONYMOUS_MEMORY: usize = 64 << 20;
/// For the TLS handshake and the first request's headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than the usual scrape intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const TEXT: &str = "text/plain; charset=utf-8";

/// Why the port cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The port is taken or forbidden.
    #[error("failed to listen on kubeletPort {0}")]
    Listen(u16, #[source] io::Error),
    /// The cluster CA is unusable.
    #[error("failed to verify clients with the cluster CA")]
    Verifier(#[from] VerifierBuilderError),
    /// The TLS library refuses the configuration.
    #[error("failed to set up TLS")]
    Tls(#[from] rustls::Error),
}

/// The bound port.
pub(crate) struct Server {
    port: u16,
    listener: TcpListener,
    trust: Arc<NodeTrust>,
    certificate: Arc<ServingCertificate>,
    access: Access,
    anonymous: Budget,
    pages: Pages,
}

impl Server {
    /// Listens on all addresses, since the node's may change.
    pub(crate) fn bind(
        port: u16,
        node_name: &str,
        trust: Arc<NodeTrust>,
        control_plane: Arc<dyn ControlPlane>,
        pages: Pages,
    ) -> Result<Self, ServerError> {
        let certificate = Arc::new(ServingCertificate::new(
            node_name,
            trust.clone(),
            control_plane.clone(),
        ));
        Ok(Self {
            port,
            listener: listen(port).map_err(|error| ServerError::Listen(port, error))?,
            trust,
            certificate,
            access: Access::new(node_name, control_plane),
            anonymous: Budget::new(ANONYMOUS_MEMORY),
            pages,
        })
    }

    /// Built for each connection, because the CA may be rotated.
    fn tls(&self) -> Result<TlsAcceptor, ServerError> {
        let ca_pem = self.trust.client_cas();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add_parsable_certificates(CertificateDer::pem_slice_iter(ca_pem.as_bytes()).flatten());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
                .allow_unauthenticated()
                .build()?;
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.certificate.clone());
        // A resumed session would skip the check of the client certificate's expiry.
        tls.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(tls).into())
    }

    /// For `pintle status`.
    fn check(&self) -> Check {
        self.certificate.check(self.port)
    }

    /// Serves, and renews the certificate, until dropped.
    async fn run(self: Arc<Self>, state: ClusterState) {
        let renew = Box::pin(self.certificate.run(state));
        tokio::join!(renew, self.clone().accept());
    }

    async fn accept(self: Arc<Self>) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((socket, peer)) => {
                        let connection = Box::pin(self.clone().connection(socket));
                        connections.spawn(async move {
                            if let Err(error) = connection.await {
                                tracing::debug!(%peer, %error, "connection to the kubelet port failed");
                            }
                        });
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to accept on the kubelet port");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
            }
        }
    }

    async fn connection(self: Arc<Self>, socket: TcpStream) -> io::Result<()> {
        let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;
        socket.set_nodelay(true)?;
        let tls = self.tls().map_err(io::Error::other)?;
        let stream = tokio::time::timeout_at(deadline, tls.accept(socket)).await??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let client = chain.first().map(|it| it.to_vec());
        let evicted = CancellationToken::new();
        let account = self.anonymous.open(evicted.clone());
        let stream = account.meter(stream);
        let requested = Arc::new(tokio::sync::Notify::new());
        let notify = requested.clone();
        let handler = Handler::new(move |request: Request<Incoming>| {
            notify.notify_one();
            // For each request, because the certificate may expire or be revoked while the connection is open.
            let client = client
                .as_deref()
                .filter(|it| self.trust.accepts(it))
                .and_then(User::of_certificate);
            let (this, (request, _)) = (self.clone(), request.into_parts());
            let account = account.clone();
            async move { Ok(this.respond(&request, client.as_ref(), &account).await) }
        });
        let mut settings = pintle_http::server::settings().http1_only();
        settings.http1().header_read_timeout(IDLE_TIMEOUT);
        let connection = pintle_http::server::serve(&settings, stream, handler);
        tokio::select! {
            served = connection => served.map_err(io::Error::other),
            () = evicted.cancelled() => Err(io::ErrorKind::OutOfMemory.into()),
            Err(elapsed) = tokio::time::timeout_at(deadline, requested.notified()) => Err(elapsed.into()),
        }
    }

    async fn respond(
        &self,
        request: &Parts,
        client: Option<&User>,
        account: &Account,
    ) -> Response<Full<Bytes>> {
        if let Err(refusal) = self.access.check(request, client).await {
            let code = match refusal {
                Refusal::Unauthorized => 401,
                Refusal::Forbidden(_) => 403,
                Refusal::Unavailable(_) => 503,
            };
            let mut response = text(code, &refusal.to_string());
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(CONNECTION, close);
            return response;
        }
        account.exempt();
        if request.method != Method::GET {
            let mut response = text(405, "only GET is served on this port");
            let get = HeaderValue::from_static("GET");
            response.headers_mut().insert(ALLOW, get);
            return response;
        }
        let (path, query) = (request.uri.path(), request.uri.query());
        match self.pages.get(path, query.unwrap_or_default()).await {
            Ok(page) => response(200, page.content_type, page.body),
            Err(PageError::NotFound) => text(
                404,
                "404 page not found: Pintle serves /healthz, /metrics, /pods and /stats/summary here, \
                 and logs, exec, attach and port-forward through the API server",
            ),
            Err(error) => text(error.code(), &chain(&error)),
        }
    }
}

pub(crate) fn listen(port: u16) -> io::Result<TcpListener> {
    let (socket, address) = match TcpSocket::new_v6() {
        Ok(socket) => {
            rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
            (socket, (Ipv6Addr::UNSPECIFIED, port).into())
        }
        Err(_no_ipv6) => (TcpSocket::new_v4()?, (Ipv4Addr::UNSPECIFIED, port).into()),
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(1024)
}

fn text(code: u16, message: &str) -> Response<Full<Bytes>> {
    response(code, TEXT, format!("{message}\n").into())
}

fn response(code: u16, content_type: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() =
        StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
