//! Certificates of the store's members, for their connections to each other.
//!
//! Watches nothing; makes a certificate in memory at start and, when the control plane asks for
//! renewal, before it ends. It is signed by the original CA and carries the one DNS name that
//! only members have, so that no node's or user's certificate passes for it.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;

use super::{
    LEAF_VALIDITY, Pki, PkiError, base_params, certified_key, damaged, der, issue, lasts, read,
    validity,
};

/// The common name of every member's certificate.
pub const MEMBER_USER: &str = "pintle-store-member";

/// The certificate in use by both sides; replaced in place.
#[derive(Debug)]
pub struct MemberCertificate {
    name: &'static str,
    current: RwLock<Arc<CertifiedKey>>,
}

impl MemberCertificate {
    /// `notBefore` and `notAfter` in Unix seconds.
    pub fn validity(&self) -> Range<i64> {
        validity(self.current.read().cert.first())
    }
}

impl ResolvesServerCert for MemberCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}

impl ResolvesClientCert for MemberCertificate {
    fn resolve(
        &self,
        _issuers: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// TLS of one member, towards those that connect and those it connects to.
#[derive(Debug)]
pub struct MemberTls {
    /// For incoming connections.
    pub server: rustls::ServerConfig,
    /// For outgoing connections.
    pub client: rustls::ClientConfig,
    /// To be renewed with [`Pki::renew_member`].
    pub certificate: Arc<MemberCertificate>,
}

impl Pki {
    /// Makes a certificate with the DNS name that all members have, and TLS with it.
    pub fn member_tls(&self, name: &'static str, now: SystemTime) -> Result<MemberTls, PkiError> {
        tls(
            &self.ca_path(),
            &self.ca_pem,
            name,
            self.issue_member(name, now)?,
        )
    }

    /// As [`Self::member_tls`], for a server that may be running or stopped: it only reads `directory`.
    pub fn stored_member_tls(
        directory: &Path,
        name: &'static str,
        now: SystemTime,
    ) -> Result<MemberTls, PkiError> {
        let path = directory.join("ca.pem");
        let ca = read(&path)?.ok_or(damaged(&path, "the file is missing"))?;
        let key = KeyPair::from_pem(&ca.key_pem).ok();
        let key = key.ok_or(damaged(&path, "invalid private key"))?;
        let root = der(&path, &ca.certificate_pem)?;
        let issuer = Issuer::from_ca_cert_der(&root, key).ok();
        let issuer = issuer.ok_or(damaged(&path, "the certificate is not a CA"))?;
        let current = certified_key(&path, &issue(&issuer, &params(name, now)?)?, &root)?;
        tls(&path, &ca.certificate_pem, name, current)
    }

    /// Renews the certificate in the last quarter of its validity, or if it is not yet valid; true if it did.
    pub fn renew_member(
        &self,
        certificate: &MemberCertificate,
        now: SystemTime,
    ) -> Result<bool, PkiError> {
        let is_due = !lasts(&certificate.validity(), now, LEAF_VALIDITY / 4);
        if is_due {
            *certificate.current.write() = self.issue_member(certificate.name, now)?;
        }
        Ok(is_due)
    }

    fn ca_path(&self) -> PathBuf {
        self.directory.join("ca.pem")
    }

    fn issue_member(&self, name: &str, now: SystemTime) -> Result<Arc<CertifiedKey>, PkiError> {
        let identity = issue(&self.authorities().original, &params(name, now)?)?;
        let ca = self.ca_path();
        certified_key(&ca, &identity, &der(&ca, &self.ca_pem)?)
    }
}

fn params(name: &str, now: SystemTime) -> Result<CertificateParams, PkiError> {
    let mut params = base_params(MEMBER_USER, LEAF_VALIDITY, now);
    let name = name.try_into().map_err(|source| PkiError::Sign {
        subject: name.to_owned(),
        source,
    })?;
    params.subject_alt_names.push(SanType::DnsName(name));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn tls(
    ca_path: &Path,
    ca_pem: &str,
    name: &'static str,
    current: Arc<CertifiedKey>,
) -> Result<MemberTls, PkiError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(der(ca_path, ca_pem)?).map_err(PkiError::Tls)?;
    let roots = Arc::new(roots);
    let certificate = Arc::new(MemberCertificate {
        name,
        current: RwLock::new(current),
    });
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(PkiError::ClientVerifier)?;
    let server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(PkiError::Tls)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::clone(&certificate) as Arc<dyn ResolvesServerCert>);
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(PkiError::Tls)?
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::clone(&certificate) as Arc<dyn ResolvesClientCert>);
    Ok(MemberTls {
        server,
        client,
        certificate,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ca::{ServingNames, usable};

    #[test]
    fn a_members_certificate_is_renewed_in_its_last_quarter() {
        let dir = tempfile::tempdir().unwrap();
        let begun = SystemTime::UNIX_EPOCH + Duration::from_hours(500_000);
        let names = ServingNames::new("cluster.local", "node-a", &[], &[]);
        let pki = Pki::open(dir.path(), names, begun).unwrap();
        let tls = pki.member_tls("member.test", begun).unwrap();
        // What connections made at that time show.
        let shown_at = |now| {
            pki.renew_member(&tls.certificate, now).unwrap();
            ResolvesClientCert::resolve(tls.certificate.as_ref(), &[], &[]).unwrap()
        };
        let first = shown_at(begun);
        assert!(Arc::ptr_eq(&first, &shown_at(begun + LEAF_VALIDITY / 2)));
        let late = begun + LEAF_VALIDITY / 5 * 4;
        let second = shown_at(late);
        assert!(Arc::ptr_eq(&second, &shown_at(late)));
        let ca = der(&dir.path().join("ca.pem"), pki.ca_pem()).unwrap();
        let after = begun + LEAF_VALIDITY;
        assert!(!usable(&first.cert[0], &ca, after));
        assert!(usable(&second.cert[0], &ca, after));
    }
}
