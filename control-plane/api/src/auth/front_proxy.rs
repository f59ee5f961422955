//! The front-proxy identity, with which the server tells an extension API server who the user is.
//!
//! It has its own CA, because any certificate of that CA may assert any user. The CA is derived from a secret that
//! all servers share, so it needs no file, no distribution and no backup. Ed25519 signatures are deterministic, so
//! all servers arrive at the same certificate. The client key is new at each start and exists only in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use ::http::{HeaderMap, HeaderName, HeaderValue};
use aws_lc_rs::hmac;
use pintle_kube_types::Status;
use pintle_util::percent::percent_encode;
use pintle_util::sort::Tree;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use tokio::sync::watch;
use tokio_rustls::rustls;
use tokio_rustls::rustls::client::ResolvesClientCert;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::UserInfo;

const CLIENT_NAME: &str = "front-proxy-client";
const HEADER_PREFIX: &str = "x-remote-";
/// Changing this changes the CA of every cluster.
const DERIVATION_LABEL: &[u8] = b"pintle front-proxy CA v1";
/// The PKCS#8 encoding of an Ed25519 key, up to its seed (RFC 8410, section 10.3).
const ED25519_PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Why the identity could not be created.
#[derive(Debug, thiserror::Error)]
pub enum FrontProxyError {
    /// Key generation or signing failed.
    #[error("failed to sign the front-proxy certificates")]
    Sign(#[from] rcgen::Error),
    /// The TLS library refuses the key.
    #[error("failed to load the front-proxy client key")]
    Load(#[from] rustls::Error),
}

/// The client certificate of the proxy, and the CAs that extension servers are told to trust.
#[derive(Clone, Debug)]
pub struct FrontProxy {
    /// The CAs of users' certificates.
    pub client_ca_pem: watch::Receiver<String>,
    ca_pem: String,
    pub(crate) identity: Arc<dyn ResolvesClientCert>,
}

impl FrontProxy {
    /// Derives the CA from `secret`. `client_ca_pem` is the CA of users' certificates.
    pub fn derive(secret: &[u8], client_ca_pem: &str) -> Result<Self, FrontProxyError> {
        let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), DERIVATION_LABEL);
        let der = PrivatePkcs8KeyDer::from([&ED25519_PKCS8_PREFIX[..], seed.as_ref()].concat());
        let ca_key = KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519)?;
        let mut ca = params("pintle-front-proxy-ca", KeyUsagePurpose::KeyCertSign);
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let ca_pem = ca.self_signed(&ca_key)?.pem();

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut client = params(CLIENT_NAME, KeyUsagePurpose::DigitalSignature);
        client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        client.use_authority_key_identifier_extension = true;
        let certificate = client.signed_by(&key, &Issuer::new(ca, ca_key))?;
        let identity = CertifiedKey::from_der(
            vec![certificate.der().clone()],
            PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            &rustls::crypto::aws_lc_rs::default_provider(),
        )?;
        Ok(Self {
            client_ca_pem: watch::channel(client_ca_pem.to_owned()).1,
            ca_pem,
            identity: Arc::new(SingleCertAndKey::from(identity)),
        })
    }

    /// The data of the ConfigMap `extension-apiserver-authentication`.
    pub(crate) fn trust(&self) -> BTreeMap<String, String> {
        let list = |item: &str| format!("[\"{item}\"]");
        Tree::from_items(
            [
                ("client-ca-file", self.client_ca_pem.borrow().clone()),
                ("requestheader-client-ca-file", self.ca_pem.clone()),
                ("requestheader-allowed-names", list(CLIENT_NAME)),
                ("requestheader-username-headers", list("X-Remote-User")),
                ("requestheader-uid-headers", list("X-Remote-Uid")),
                ("requestheader-group-headers", list("X-Remote-Group")),
                (
                    "requestheader-extra-headers-prefix",
                    list("X-Remote-Extra-"),
                ),
            ]
            .map(|(key, value)| (key.to_owned(), value)),
        )
    }
}

/// Neither certificate expires: one is a function of the secret, and the other's key ends with the process.
fn params(common_name: &str, usage: KeyUsagePurpose) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    params.not_after = rcgen::date_time_ymd(9999, 1, 1);
    params.key_usages = vec![usage];
    params
}

/// Replaces all `X-Remote-*` headers with those of `user`.
pub(crate) fn set_user(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), Status> {
    let names = headers.keys();
    let forged = names.filter(|name| name.as_str().starts_with(HEADER_PREFIX));
    for name in forged.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let mut add = |suffix: &str, text: &str| {
        let name = HeaderName::try_from(format!("{HEADER_PREFIX}{suffix}")).ok();
        // The recipient would trim the value, and so see another user.
        let value = HeaderValue::from_bytes(text.as_bytes()).ok();
        let header = name.zip(value).filter(|_| text.trim_ascii() == text);
        let added = header.and_then(|(name, value)| headers.try_append(name, value).ok());
        added.map(drop).ok_or_else(|| {
            Status::bad_request(format!(
                "failed to pass the user's {suffix} {text:?} to an extension API server: invalid in an HTTP header"
            ))
        })
    };
    add("user", &user.name)?;
    if !user.uid.is_empty() {
        add("uid", &user.uid)?;
    }
    for group in &user.groups {
        add("group", group)?;
    }
    for (key, values) in &user.extra {
        for value in values {
            add(&format!("extra-{}", percent_encode(key, b"")), value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ca_depends_on_the_secret_alone() {
        let ca = |secret: &[u8]| FrontProxy::derive(secret, "").unwrap().ca_pem;
        assert_eq!(ca(b"one"), ca(b"one"));
        assert_ne!(ca(b"one"), ca(b"two"));
    }

    #[test]
    fn a_name_that_a_header_would_change_is_refused() {
        for name in [" admin", "admin\t", "a\r\nx-remote-group: system:masters"] {
            let result = set_user(&mut HeaderMap::new(), &UserInfo::new(name, &[]));
            assert_eq!(result.unwrap_err().code, 400, "{name:?}");
        }
        let mut headers = HeaderMap::new();
        set_user(&mut headers, &UserInfo::new("José", &[])).unwrap();
        assert_eq!(headers["x-remote-user"].as_bytes(), "José".as_bytes());
    }
}
