//! The certificate checks of a client's handshake.

use std::sync::{Arc, LazyLock};

use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, InconsistentKeys, SignatureScheme,
};

use crate::x509::{self, Certificate};

#[cfg(test)]
mod tests;

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(system_roots);

/// Reads the host's CA certificates.
pub fn system_roots() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// The certificates that a client trusts.
#[derive(Debug)]
pub enum Roots {
    /// Every server is accepted that holds the key of its certificate.
    Any,
    /// The host's, read once at first use.
    System,
    /// Roots, intermediates or the server's own certificate. With none, every server is refused.
    Bundle(Vec<CertificateDer<'static>>),
}

impl Roots {
    /// Begins a client configuration that trusts these.
    pub fn client(self) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?;
        let verifier = Arc::new(Verifier::new(self));
        Ok(builder
            .dangerous()
            .with_custom_certificate_verifier(verifier))
    }
}

/// A client certificate with its key. Unlike `with_client_auth_cert`, it accepts version 1, which
/// `openssl x509 -req` writes.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, rustls::Error> {
    let key = default_provider().key_provider.load_private_key(key)?;
    let leaf = chain
        .first()
        .ok_or(rustls::Error::NoCertificatesPresented)?;
    let public = (Certificate::parse(leaf).map_err(rustls::Error::General)?).public_key_info();
    if key.public_key().is_some_and(|own| *own != *public) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}

/// Verifies a server as Go does. A refusal is a `rustls::Error::General` with Go's message.
#[derive(Debug)]
pub struct Verifier {
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// For a configuration that a library has built; otherwise see [`Roots::client`].
    pub fn new(roots: Roots) -> Self {
        Self {
            roots,
            algorithms: default_provider().signature_verification_algorithms,
        }
    }
}

fn server_certificate<'a>(der: &'a CertificateDer<'_>) -> Result<Certificate<'a>, rustls::Error> {
    let certificate = Certificate::parse(der).map_err(rustls::Error::General)?;
    certificate.check_key().map_err(rustls::Error::General)?;
    Ok(certificate)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let roots = match &self.roots {
            Roots::Any => return Ok(ServerCertVerified::assertion()),
            Roots::System => &*SYSTEM_ROOTS,
            Roots::Bundle(roots) => roots,
        };
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        x509::verify(leaf, intermediates, roots, &name.to_str(), now)
            .map(|()| ServerCertVerified::assertion())
            .map_err(rustls::Error::General)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = SubjectPublicKeyInfoDer::from(server_certificate(leaf)?.public_key_info());
        let key = webpki::RawPublicKeyEntity::try_from(&key)
            .or(Err(rustls::CertificateError::BadEncoding))?;
        (self.algorithms.mapping.iter())
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| *algorithms)
            .any(|algorithm| {
                key.verify_signature(*algorithm, message, signed.signature())
                    .is_ok()
            })
            .then(HandshakeSignatureValid::assertion)
            .ok_or_else(|| rustls::CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = server_certificate(leaf)?.public_key_info().into();
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
