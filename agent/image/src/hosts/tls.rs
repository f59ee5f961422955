//! TLS towards registries: which servers are trusted, and the client's certificate.

use std::io;

use pintle_tls::Roots;
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::{Registry, RegistryError, read};

/// A client configuration that trusts `trusted` and what the settings add.
pub(crate) fn config(
    settings: &Registry,
    mut trusted: Vec<CertificateDer<'static>>,
) -> Result<ClientConfig, RegistryError> {
    if let Some(path) = &settings.ca_file {
        trusted.extend(read("caFile", path, certificates)?);
    }
    let builder = if settings.insecure_skip_verify {
        Roots::Any.client()?
    } else {
        Roots::Bundle(trusted).client()?
    };
    let (Some(chain), Some(key)) = (&settings.cert_file, &settings.key_file) else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = read("certFile", chain, certificates)?;
    let key = read("keyFile", key, |pem| {
        PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(io::Error::other)
    })?;
    Ok(builder.with_client_cert_resolver(pintle_tls::identity(chain, key)?))
}

fn certificates(pem: &str) -> io::Result<Vec<CertificateDer<'static>>> {
    Some(pintle_tls::certificates(pem.as_bytes()))
        .filter(|all| !all.is_empty())
        .ok_or_else(|| io::Error::other("expected PEM certificates"))
}
