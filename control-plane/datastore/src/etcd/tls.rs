//! What an etcd over TLS is reached with.
//!
//! Reads files, at every connection; changes nothing.

use std::io;
use std::path::{Path, PathBuf};

use pintle_tls::Roots;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem};

/// The files that an operator names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdTls {
    /// `--datastore-ca`: certificates of those who may vouch for etcd, PEM.
    pub ca: PathBuf,
    /// `--datastore-cert` and `--datastore-key`: who this server is to etcd, PEM.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Why they cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// One cannot be read.
    #[error("{option} {}: failed to read the file", path.display())]
    Read {
        /// The option that names it.
        option: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// One holds something else.
    #[error("{option} {}: no PEM {what} found", path.display())]
    Pem {
        /// The option that names it.
        option: &'static str,
        /// The file.
        path: PathBuf,
        /// What should be in it.
        what: &'static str,
        /// What the parser said.
        source: pem::Error,
    },
    /// The TLS library refuses them.
    #[error("--datastore-ca, --datastore-cert, --datastore-key: invalid TLS configuration")]
    Refused(#[from] rustls::Error),
}

impl EtcdTls {
    /// Reads the files.
    pub(super) fn config(&self) -> Result<rustls::ClientConfig, TlsError> {
        let builder = Roots::Bundle(certificates("--datastore-ca", &self.ca)?).client()?;
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates("--datastore-cert", certificate)?;
                builder.with_client_cert_resolver(pintle_tls::identity(chain, private_key(key)?)?)
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

fn certificates(
    option: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = pintle_tls::certificates(read(option, path)?.as_bytes());
    if found.is_empty() {
        return Err(TlsError::Pem {
            option,
            path: path.to_owned(),
            what: "certificate",
            source: pem::Error::NoItemsFound,
        });
    }
    Ok(found)
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let option = "--datastore-key";
    PrivateKeyDer::from_pem_slice(read(option, path)?.as_bytes()).map_err(|source| TlsError::Pem {
        option,
        path: path.to_owned(),
        what: "private key",
        source,
    })
}

fn read(option: &'static str, path: &Path) -> Result<String, TlsError> {
    pintle_util::text::read(path).map_err(|source| TlsError::Read {
        option,
        path: path.to_owned(),
        source,
    })
}
