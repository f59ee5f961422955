//! Generates a pod's private key, and the PKCS#10 request that proves its possession.

use std::num::NonZero;
use std::sync::LazyLock;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::Ed25519KeyPair;
use pintle_util::pem;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};
use tokio::sync::Semaphore;

use crate::CertificateError;

/// Has no `Debug`, so that no log can show it.
pub(super) struct Key {
    /// PKCS#8 in PEM.
    pub private: String,
    /// A request in DER, without a subject or extensions.
    pub request: Vec<u8>,
}

/// An RSA key takes seconds. Half of the CPUs make them, so that the rest can start other pods.
static RSA_THREADS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    Semaphore::new((cpus / 2).max(1))
});

/// RSA keys are made in the order of the calls. Other types do not wait for them.
pub(super) async fn generate(key_type: String) -> Result<Key, CertificateError> {
    generate_within(&RSA_THREADS, key_type).await
}

async fn generate_within(
    rsa_threads: &'static Semaphore,
    key_type: String,
) -> Result<Key, CertificateError> {
    let permit = if key_type.starts_with("RSA") {
        Some(rsa_threads.acquire().await)
    } else {
        None
    };
    let generated = tokio::task::spawn_blocking(move || {
        // The thread goes on if its caller is cancelled.
        let _permit = permit;
        generate_now(&key_type)
    });
    generated
        .await
        .or(Err(rcgen::Error::KeyGenerationUnavailable))?
}

/// Blocks.
pub(super) fn generate_now(key_type: &str) -> Result<Key, CertificateError> {
    let rsa = |size| KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size);
    let pair = match key_type {
        "RSA3072" => rsa(RsaKeySize::_3072),
        "RSA4096" => rsa(RsaKeySize::_4096),
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
        // rcgen would write version 2 of PKCS#8, which OpenSSL 3.0 cannot read.
        "ED25519" => Ed25519KeyPair::generate_pkcs8v1(&SystemRandom::new())
            .or(Err(rcgen::Error::RingUnspecified))
            .and_then(|document| KeyPair::try_from(document.as_ref())),
        other => return Err(CertificateError::KeyType(other.to_owned())),
    }?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(Key {
        private: pem::encode("PRIVATE KEY", pair.serialized_der()),
        request: params.serialize_request(&pair)?.der().to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_rsa_keys_wait_for_a_thread() {
        static THREADS: Semaphore = Semaphore::const_new(1);
        let generate = |key_type: &str| Box::pin(generate_within(&THREADS, key_type.to_owned()));
        let busy = THREADS.acquire().await.unwrap();
        let mut rsa = generate("RSA3072");
        assert!((&mut rsa).now_or_never().is_none());
        generate("ECDSAP256").await.unwrap();
        drop(busy);
        assert_eq!(THREADS.available_permits(), 0, "the RSA key is next");
        rsa.await.unwrap();
        assert_eq!(THREADS.available_permits(), 1);
    }
}
