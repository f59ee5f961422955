//! TLS with the certificates of a kubeconfig.

use std::net::{IpAddr, TcpStream};
use std::sync::Arc;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use serde_json::Value;

use super::name_timeout;

pub(super) struct Tls {
    /// The CA bundle in PEM. Without one, the server is not verified.
    pub(super) ca: Option<Vec<u8>>,
    /// The client's certificate chain and key in PEM.
    pub(super) identity: Option<[Vec<u8>; 2]>,
    /// The first handshake builds this, and later ones resume its sessions.
    config: Option<Arc<ClientConfig>>,
}

impl Tls {
    /// Takes the `cluster` and `user` entries of a kubeconfig.
    pub(super) fn new(cluster: &Value, user: &Value) -> Result<Self> {
        let pem = |entry: &Value, key: &'static str| {
            let data = entry[key]
                .as_str()
                .with_context(|| format!("{key} is missing"))?;
            BASE64_STANDARD.decode(data).context(key)
        };
        let ca = || pem(cluster, "certificate-authority-data");
        let identity = || {
            anyhow::Ok([
                pem(user, "client-certificate-data")?,
                pem(user, "client-key-data")?,
            ])
        };
        Ok(Self {
            ca: (cluster["insecure-skip-tls-verify"] != true)
                .then(ca)
                .transpose()?,
            identity: user["token"].is_null().then(identity).transpose()?,
            config: None,
        })
    }

    pub(super) fn without_sessions(&self) -> Self {
        Self {
            ca: self.ca.clone(),
            identity: self.identity.clone(),
            config: None,
        }
    }

    pub(super) fn handshake(
        &mut self,
        socket: &mut TcpStream,
        server: IpAddr,
    ) -> Result<ClientConnection> {
        let config = self.config.take().map_or_else(|| self.build(), Ok)?;
        let mut session = ClientConnection::new(self.config.insert(config).clone(), server.into())?;
        while session.is_handshaking() {
            session.complete_io(socket).map_err(name_timeout)?;
        }
        Ok(session)
    }

    fn build(&self) -> Result<Arc<ClientConfig>> {
        let certificates =
            |pem: &[u8]| CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let config = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()?;
        let config = if let Some(ca) = &self.ca {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(certificates(ca)?);
            config.with_root_certificates(roots)
        } else {
            config
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyServer))
        };
        Ok(Arc::new(match &self.identity {
            Some([chain, key]) => config
                .with_client_auth_cert(certificates(chain)?, PrivateKeyDer::from_pem_slice(key)?)?,
            None => config.with_no_client_auth(),
        }))
    }
}

#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
