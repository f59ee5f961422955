//! Who signs in each phase, and which clients can verify the servers.

use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls_pki_types::UnixTime;

use super::*;
use crate::ServingNames;
use crate::clock::now;

const HOUR: Duration = Duration::from_hours(1);

fn open(directory: &Path) -> Pki {
    Pki::open(directory, ServingNames::new("local", "n", &[], &[]), now()).unwrap()
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

fn is_trusted_by(pki: &Pki, generation: usize) -> bool {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(der(&pki.bundle(generation))).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider);
    let (chain, name) = (
        pki.serving.current.read().cert.clone(),
        "n".try_into().unwrap(),
    );
    verifier
        .build()
        .unwrap()
        .verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())
        .is_ok()
}

#[test]
fn clients_of_the_api_get_the_new_ca_last() {
    let directory = tempfile::tempdir().unwrap();
    let running = open(directory.path());
    let mut rotation = running.rotate(Rotation::default()).unwrap();
    let request = CertificateParams::default().serialize_request(&generate("").unwrap());
    let request = request.unwrap().pem().unwrap();
    for (phase, local, remote) in [
        (Phase::Trust, 0, 0),
        (Phase::Reissue, 1, 0),
        (Phase::Revoke, 1, 0),
        (Phase::Active, 1, 1),
    ] {
        rotation.phase = phase;
        assert!(running.set_rotation(&rotation, now()).unwrap());
        assert_eq!(running.renew_admin(now()).unwrap(), phase == Phase::Reissue);
        running.save_rotation().unwrap();
        for pki in [&running, &open(directory.path())] {
            let issued = [
                pki.admin().certificate_pem,
                pki.issue_client("jane", &[], HOUR, now())
                    .unwrap()
                    .certificate_pem,
                pki.sign_client(&request, "n", &[], HOUR, now())
                    .unwrap()
                    .certificate_pem,
            ];
            assert_eq!(
                issued.map(|it| pki.issued_by(&der(&it))),
                [local, local, remote].map(IssuedBy::Known)
            );
            assert_eq!(pki.admin().key_pem, running.admin().key_pem);
            assert!(is_trusted_by(pki, 0) && is_trusted_by(pki, 1));
        }
    }

    // A restore, and another rotation.
    let lost = der(&running.admin().certificate_pem);
    let other = running.rotate(Rotation::default()).unwrap();
    running.set_rotation(&other, now()).unwrap();
    assert_eq!(running.issued_by(&lost), IssuedBy::Unknown(1));
    std::fs::write(directory.path().join(CACHE), "{").unwrap();
    assert!(is_trusted_by(&open(directory.path()), 0));
}

#[test]
fn the_original_and_the_recent_cas_verify_a_server() {
    let directory = tempfile::tempdir().unwrap();
    let (pki, mut rotation) = (open(directory.path()), Rotation::default());
    for newest in 1..10 {
        rotation = pki.rotate(rotation).unwrap();
        pki.set_rotation(&rotation, now()).unwrap();
        for pinned in 0..=newest {
            let expected = pinned == 0 || newest - pinned < MAX_CHAIN;
            assert_eq!(
                is_trusted_by(&pki, pinned),
                expected,
                "{pinned} of {newest}"
            );
        }
    }
}

#[test]
fn a_foreign_rotation_and_a_ca_that_cannot_cross_sign_are_refused() {
    let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (key, mut params) = (generate("").unwrap(), ca_params("corporate"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let text = key.serialize_pem() + &params.self_signed(&key).unwrap().pem();
    std::fs::write(own.path().join("ca.pem"), text).unwrap();
    let pki = open(own.path());
    assert!(matches!(
        pki.rotate(Rotation::default()),
        Err(PkiError::PathLength)
    ));
    let foreign = open(other.path()).rotate(Rotation::default()).unwrap();
    assert!(matches!(
        pki.set_rotation(&foreign, now()),
        Err(PkiError::Sealed)
    ));
    assert_eq!(pki.bundle(0), pki.ca_pem());
}
