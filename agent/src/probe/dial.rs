//! TCP and TLS connections of probes and hooks, with Go's error messages.
//!
//! Certificates are not verified, as with the kubelet: the address is the pod's own.

use std::io;
use std::sync::Arc;

use pintle_reason::REFUSED;
use rustls::InvalidMessage;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// No TCP connection.
    #[error("dial tcp {address}: {reason}")]
    Connect {
        /// `host:port`.
        address: String,
        /// As Go words it.
        reason: String,
    },
    /// The server does not speak TLS.
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    /// No TLS session.
    #[error("tls: handshake failure")]
    Handshake(#[source] io::Error),
    /// The host is neither an address nor a DNS name.
    #[error("tls: invalid server name")]
    ServerName(#[from] rustls_pki_types::InvalidDnsNameError),
    /// TLS cannot be set up.
    #[error("tls: invalid configuration")]
    Config(#[from] rustls::Error),
}

/// `host:port`, with an IPv6 address in brackets.
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Connects to a host by name or address.
pub async fn tcp(host: &str, port: u16) -> Result<TcpStream, DialError> {
    TcpStream::connect((host, port))
        .await
        .map_err(|error| DialError::Connect {
            address: join_host_port(host, port),
            reason: match error.kind() {
                io::ErrorKind::ConnectionRefused => format!("connect: {}", REFUSED.text()),
                io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
                io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
                io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
                _ => error.to_string(),
            },
        })
}

/// Connects with TLS, offering HTTP/2 and HTTP/1.1.
pub async fn tls(host: &str, port: u16) -> Result<TlsStream<TcpStream>, DialError> {
    let mut config = pintle_tls::unverified_client()?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let name = ServerName::try_from(host.to_owned())?;
    let stream = tcp(host, port).await?;
    tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
        .map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            match cause {
                Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                    DialError::NotTls
                }
                _ => DialError::Handshake(error),
            }
        })
}
