//! The TLS connection to the API port, as a tonic channel.
//!
//! Watches and changes nothing: it is the wire under [`link`](super::link) and the streams.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::uri::Authority;
use pintle_http::{BATCH_BYTES, ReadAhead};
use pintle_progress::{Metered, Progress, Stalled};
use rustls::crypto::CryptoProvider;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use super::identity::Identity;
use super::pin::PinnedCa;

/// For resolving the name and for TCP's handshake, which the server's kernel completes however busy the server is.
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection on which nothing has arrived for this long is pinged. Heartbeats are more frequent.
const PING_INTERVAL: Duration = Duration::from_secs(12);
/// Unsent bytes that the socket holds (`TCP_NOTSENT_LOWAT`). A heartbeat waits behind them.
const UNSENT_BYTES: u32 = 32 << 10;
/// Bytes of one stream in flight. On a thin link they queue in a router, ahead of every response.
const WINDOW: u32 = 512 << 10;

/// How a connection tells a slow server from a dead one.
#[derive(Clone, Debug)]
pub(super) struct Liveness {
    /// Advances when bytes arrive.
    received: Progress,
    /// How long the server may be silent during the TLS handshake.
    tls_timeout: Duration,
    ping_timeout: Duration,
}

impl Default for Liveness {
    fn default() -> Self {
        Self {
            received: Progress::default(),
            tls_timeout: Duration::from_secs(10),
            ping_timeout: Duration::from_secs(30),
        }
    }
}

impl Liveness {
    /// For a caller that watches `received`. hyper's limit ignores the bytes that arrive while a ping waits behind
    /// data, so it is then only a backstop.
    pub(super) fn watched(received: Progress, tls_timeout: Duration) -> Self {
        Self {
            received,
            tls_timeout,
            ping_timeout: Duration::from_mins(2),
        }
    }
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The server's address is none.
    #[error("invalid server address `{server}`: expected HOST:PORT, such as 192.0.2.10:6443")]
    Address {
        /// What was given.
        server: String,
    },
    /// A certificate or key is no PEM.
    #[error("failed to read the {what}")]
    Pem {
        /// Which.
        what: &'static str,
        /// What the parser said.
        source: rustls_pki_types::pem::Error,
    },
    /// The TLS configuration is refused.
    #[error("failed to set up TLS")]
    Tls(#[source] rustls::Error),
    /// The server does not answer.
    #[error("failed to connect to {server}")]
    Connect {
        /// The server.
        server: String,
        /// Why.
        source: tonic::transport::Error,
    },
}

impl ChannelError {
    /// Whether the server's machine accepted the connection, and the server was silent.
    pub(super) fn is_stalled(&self) -> bool {
        let mut chain = std::iter::successors(self.source(), |&error| error.source());
        chain.any(<dyn Error>::is::<Stalled>)
    }
}

/// Connects to `server` (HOST:PORT), whose certificate `ca_pem` must have signed; with
/// `identity` as the client's certificate.
pub async fn connect(
    server: &str,
    ca_pem: &str,
    identity: Option<&Identity>,
) -> Result<Channel, ChannelError> {
    connect_with(server, ca_pem, identity, Liveness::default()).await
}

/// Like [`connect`], with the caller's timeouts.
pub(super) async fn connect_with(
    server: &str,
    ca_pem: &str,
    identity: Option<&Identity>,
    liveness: Liveness,
) -> Result<Channel, ChannelError> {
    dial(server, client_config(ca_pem, identity)?, liveness).await
}

/// Connects to `server` (HOST:PORT), known only by the hash of its CA.
pub async fn connect_pinned(
    server: &str,
    pin: impl FnOnce(Arc<CryptoProvider>) -> Arc<PinnedCa>,
) -> Result<Channel, ChannelError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = pin(Arc::clone(&provider));
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(ChannelError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    dial(server, config, Liveness::default()).await
}

async fn dial(
    server: &str,
    mut config: rustls::ClientConfig,
    liveness: Liveness,
) -> Result<Channel, ChannelError> {
    let bad = || ChannelError::Address {
        server: server.to_owned(),
    };
    let authority: Authority = server
        .parse()
        .map_err(|_error: http::uri::InvalidUri| bad())?;
    let host = authority.host().trim_matches(['[', ']']).to_owned();
    let port = authority.port_u16().ok_or_else(bad)?;
    let name = ServerName::try_from(host.clone())
        .map_err(|_error: rustls_pki_types::InvalidDnsNameError| bad())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let config = Arc::new(config);
    let endpoint = Endpoint::from_shared(format!("https://{server}"))
        .map_err(|_error: tonic::transport::Error| bad())?
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(liveness.ping_timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW)
        // No limit but that of each stream: what the node is told comes beside the input of
        // commands, which may be long in reading it.
        .initial_connection_window_size(pintle_http::limits::MAX_WINDOW);
    let dial = move || {
        let (config, host, name) = (config.clone(), host.clone(), name.clone());
        let (received, tls_timeout) = (liveness.received.clone(), liveness.tls_timeout);
        async move {
            let tcp = TcpStream::connect((host.as_str(), port));
            let tcp = pintle_progress::timeout(TCP_TIMEOUT, tcp).await;
            let tcp = tcp.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
            tcp.set_nodelay(true)?;
            SockRef::from(&tcp).set_tcp_notsent_lowat(UNSENT_BYTES)?;
            let tcp = Metered::new(ReadAhead::new(tcp, || true), received.clone());
            let handshake = TlsConnector::from(config).connect(name, tcp);
            let mut tls = received.timeout(tls_timeout, handshake).await??;
            tls.get_mut().1.set_buffer_limit(Some(BATCH_BYTES));
            Ok::<_, Box<dyn Error + Send + Sync>>(tls)
        }
    };
    pintle_http::client::channel(endpoint, dial)
        .await
        .map_err(|source| ChannelError::Connect {
            server: server.to_owned(),
            source,
        })
}

fn client_config(
    ca_pem: &str,
    identity: Option<&Identity>,
) -> Result<rustls::ClientConfig, ChannelError> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        let certificate = certificate.map_err(|source| ChannelError::Pem {
            what: "cluster CA",
            source,
        })?;
        roots.add(certificate).map_err(ChannelError::Tls)?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(ChannelError::Tls)?
        .with_root_certificates(roots);
    match identity {
        None => Ok(builder.with_no_client_auth()),
        Some(identity) => {
            let chain = CertificateDer::pem_slice_iter(identity.certificate_pem.as_bytes())
                .collect::<Result<Vec<_>, _>>()
                .map_err(|source| ChannelError::Pem {
                    what: "client certificate",
                    source,
                })?;
            let key =
                PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(|source| {
                    ChannelError::Pem {
                        what: "client key",
                        source,
                    }
                })?;
            builder
                .with_client_auth_cert(chain, key)
                .map_err(ChannelError::Tls)
        }
    }
}
