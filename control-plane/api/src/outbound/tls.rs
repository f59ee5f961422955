//! The TLS configuration of a client.

use std::io;
use std::sync::Arc;

use pintle_tls::Roots;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls;
use tokio_rustls::rustls::client::Resumption;

use super::{Error, Tls};

/// The roots of a `caBundle`.
pub(super) fn bundle(pem: &[u8]) -> Result<Roots, String> {
    let certificates = pintle_tls::certificates(pem);
    if certificates.is_empty() {
        return Err("unable to load root certificates: unable to parse bytes as PEM block".into());
    }
    Ok(Roots::Bundle(certificates))
}

pub(super) fn connector(settings: Tls) -> Result<TlsConnector, Error> {
    let roots = if settings.insecure_skip_verify {
        Roots::Any
    } else if settings.ca_bundle.is_empty() {
        Roots::System
    } else {
        bundle(&settings.ca_bundle).map_err(Error::Config)?
    };
    let builder = (roots.client()).map_err(|error| Error::Config(error.to_string()))?;
    let mut config = match settings.identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // A resumed session would skip verification and keep an old client certificate.
    config.resumption = Resumption::disabled();
    Ok(TlsConnector::from(Arc::new(config)))
}

/// The error of a handshake.
pub(super) fn failure(error: &io::Error) -> Error {
    let inner = error.get_ref();
    match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::General(why)) => {
            Error::Transport(format!("tls: failed to verify certificate: {why}"))
        }
        Some(error) => Error::Transport(format!("tls: {error}")),
        None => Error::transport(error),
    }
}
