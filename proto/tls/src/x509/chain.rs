//! Hands certificates to webpki, which builds the path and checks signatures, path lengths, name constraints and
//! the host name.
//!
//! webpki refuses certificates that Go accepts: a leaf with the CA flag, a `notBefore` in year 1, critical policy
//! extensions, `anyExtendedKeyUsage`, constraints on directory names. It has no option for any of these, so it gets
//! each certificate re-encoded with only the fields that it is to judge. Signatures are verified over the original
//! bytes. The other fields are judged by [`Certificate::check`], which roots need anyway.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::signature::{RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, UnparsedPublicKey};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName,
    SignatureVerificationAlgorithm, UnixTime, alg_id,
};
use webpki::{EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};

use super::Certificate;
use super::reduce::{Role, reduce};

/// As many as Go tries. webpki's own limit is 200 000, which takes seconds.
const MAX_VISITS: usize = 100;

/// Whether a subject alternative name of the leaf matches the host.
pub(super) fn names_host(leaf: &Certificate<'_>, host: &ServerName<'_>) -> bool {
    reduce(leaf, Role::Leaf, 0).is_some_and(|reduced| {
        EndEntityCert::try_from(&reduced.der)
            .is_ok_and(|leaf| leaf.verify_is_valid_for_subject_name(host).is_ok())
    })
}

/// Finds a valid path from the leaf to a root. All certificates must have passed [`Certificate::check`].
pub(super) fn verify(
    leaf: &Certificate<'_>,
    intermediates: &[Certificate<'_>],
    roots: &[Certificate<'_>],
) -> Result<(), Error> {
    let mut originals = Originals::default();
    let leaf = originals.add(leaf, Role::Leaf).ok_or(Error::BadDer)?;
    let intermediates: Vec<_> = (intermediates.iter())
        .filter_map(|it| originals.add(it, Role::Issuer))
        .collect();
    let roots: Vec<_> = (roots.iter())
        .filter_map(|it| Some((reduce(it, Role::Issuer, 0)?.der, it.max_path_length())))
        .collect();
    let (anchors, lengths): (Vec<_>, Vec<_>) = (roots.iter())
        .filter_map(|(der, length)| Some((webpki::anchor_from_trusted_cert(der).ok()?, *length)))
        .unzip();
    // A trust anchor has no path length in webpki.
    let check_length = |path: &VerifiedPath<'_>| {
        let length = path.intermediate_certificates().count();
        (anchors.iter().zip(&lengths))
            .any(|(anchor, most)| anchor == path.anchor() && length <= *most)
            .then_some(())
            .ok_or(Error::PathLenConstraintViolated)
    };
    let algorithms = default_provider().signature_verification_algorithms.all;
    let algorithms: Vec<_> = algorithms
        .iter()
        .map(|it| OverOriginal(*it, &originals))
        .collect();
    let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
        algorithms.iter().map(|it| it as _).collect();
    let leaf = EndEntityCert::try_from(&leaf)?;
    leaf.verify_for_usage(
        &algorithms,
        &anchors,
        &intermediates,
        UnixTime::since_unix_epoch(Duration::ZERO),
        Visits(Cell::new(0)),
        None,
        Some(&check_length),
    )?;
    Ok(())
}

/// The signed bytes of each certificate, by the `TBSCertificate` of its reduced form.
#[derive(Debug, Default)]
struct Originals<'a>(HashMap<Vec<u8>, &'a [u8]>);

impl<'a> Originals<'a> {
    fn add(
        &mut self,
        certificate: &'a Certificate<'_>,
        role: Role,
    ) -> Option<CertificateDer<'static>> {
        // Distinct serial numbers keep one certificate from borrowing the signature of another.
        let reduced = reduce(certificate, role, self.0.len())?;
        self.0
            .insert(reduced.tbs, certificate.0.tbs_certificate.as_ref());
        Some(reduced.der)
    }
}

/// Verifies the signature of a reduced certificate over the original.
#[derive(Debug)]
struct OverOriginal<'a>(&'a dyn SignatureVerificationAlgorithm, &'a Originals<'a>);

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        reduced: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let Self(algorithm, Originals(originals)) = self;
        let message = originals.get(reduced).ok_or(InvalidSignature)?;
        if algorithm.signature_alg_id() == alg_id::RSA_PKCS1_SHA256 {
            // Go still accepts 1024-bit CAs.
            let key = UnparsedPublicKey::new(&RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, key);
            return key.verify(message, signature).or(Err(InvalidSignature));
        }
        algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}

/// Bounds path building: webpki calls this for each certificate before it looks for that one's issuers.
struct Visits(Cell<usize>);

impl ExtendedKeyUsageValidator for Visits {
    fn validate(&self, _: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        self.0.set(self.0.get() + 1);
        if self.0.get() > MAX_VISITS {
            return Err(Error::MaximumSignatureChecksExceeded);
        }
        Ok(())
    }
}
