//! Whole handshakes, in memory.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConnection, Connection, ServerConfig, ServerConnection};

use super::*;

fn private(key: &KeyPair) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(key.serialize_der()).into()
}

/// As `openssl req -x509` makes it.
fn self_signed(key: &KeyPair) -> CertificateDer<'static> {
    let mut params = CertificateParams::new(["nas".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.self_signed(key).unwrap().der().clone()
}

fn handshake(client: ClientConfig, host: &str, server: ServerConfig) -> Result<(), rustls::Error> {
    let host = ServerName::try_from(host.to_owned()).unwrap();
    let mut from = Connection::from(ClientConnection::new(Arc::new(client), host)?);
    let mut to = Connection::from(ServerConnection::new(Arc::new(server))?);
    while from.wants_write() {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets()?;
        }
        std::mem::swap(&mut from, &mut to);
    }
    assert!(!from.is_handshaking() && !to.is_handshaking());
    Ok(())
}

#[test]
fn a_self_signed_server_needs_trust_its_name_and_its_key() {
    for algorithm in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_ECDSA_P521_SHA512,
        &rcgen::PKCS_ED25519,
        &rcgen::PKCS_RSA_SHA256,
    ] {
        let [key, other] = [(); 2].map(|()| KeyPair::generate_for(algorithm).unwrap());
        let own = self_signed(&key);
        for version in [&TLS12, &TLS13] {
            let trusted = || Roots::Bundle(vec![own.clone()]);
            for (roots, host, signer, fault) in [
                (trusted(), "nas", &key, ""),
                (Roots::Any, "other", &key, ""),
                (trusted(), "other", &key, "is valid for nas"),
                (trusted(), "nas", &other, "BadSignature"),
                (Roots::Any, "nas", &other, "BadSignature"),
                (Roots::Bundle(vec![]), "nas", &key, "unknown authority"),
                (
                    Roots::Bundle(vec![self_signed(&other)]),
                    "nas",
                    &key,
                    "unknown authority",
                ),
            ] {
                let provider = Arc::new(default_provider());
                let signer = provider.key_provider.load_private_key(private(signer));
                let presented = CertifiedKey::new(vec![own.clone()], signer.unwrap());
                let server = ServerConfig::builder_with_provider(provider)
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .with_no_client_auth()
                    .with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
                let client = roots.client().unwrap().with_no_client_auth();
                match handshake(client, host, server) {
                    Ok(()) => assert_eq!(fault, ""),
                    Err(error) => {
                        let error = error.to_string();
                        assert!(!fault.is_empty() && error.contains(fault), "{error}");
                    }
                }
            }
        }
    }
}

#[test]
fn a_client_certificate_of_any_version_must_match_its_key() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    identity(vec![self_signed(&key)], private(&key)).unwrap();
    let legacy = x509::certificates(include_bytes!("../../testdata/legacy.pem"));
    let version_1 = legacy.last().unwrap().clone();
    assert_eq!(
        identity(vec![version_1], private(&key)).unwrap_err(),
        InconsistentKeys::KeyMismatch.into()
    );
}
