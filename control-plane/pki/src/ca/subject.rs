//! A certificate's subject with any number of organizations.
//!
//! Pure. `rcgen` keeps a name as a map and so writes each attribute once, but each group of a
//! Kubernetes user is an `O` of its own. This takes a certificate `rcgen` made, puts another
//! subject into it and has it signed again. The encoding is DER (X.690); the layout is RFC
//! 5280, 4.1.

use pintle_util::der::{SEQUENCE, encode, members, sequence};
use rcgen::SigningKey;

const SET: u8 = 0x31;
const OBJECT_IDENTIFIER: u8 = 0x06;
const UTF8_STRING: u8 = 0x0c;
const BIT_STRING: u8 = 0x03;
/// Explicit tag 0: the version, which only v1 certificates lack.
const VERSION: u8 = 0xa0;
/// Place of the subject among a v3 certificate's fields.
const SUBJECT: usize = 5;
/// `id-at-commonName`, 2.5.4.3.
const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];
/// `id-at-organizationName`, 2.5.4.10.
const ORGANIZATION: [u8; 3] = [0x55, 0x04, 0x0a];

/// Why a certificate could not be given a subject.
#[derive(Debug, thiserror::Error)]
pub enum SubjectError {
    /// It is not what `rcgen` makes.
    #[error("invalid certificate: expected DER-encoded X.509 v3")]
    Layout,
    /// It could not be signed.
    #[error(transparent)]
    Sign(#[from] rcgen::Error),
}

/// The certificate with the subject `O=organizations…, CN=common_name`, signed by `key`, which
/// must be the key that signed it before.
pub(super) fn replace(
    certificate: &[u8],
    common_name: &str,
    organizations: &[&str],
    key: &impl SigningKey,
) -> Result<Vec<u8>, SubjectError> {
    let mut name: Vec<u8> = organizations
        .iter()
        .flat_map(|organization| attribute(ORGANIZATION, organization))
        .collect();
    name.extend(attribute(COMMON_NAME, common_name));
    replace_der(certificate, &encode(SEQUENCE, &name), key)
}

/// As [`replace`], with a subject in DER.
pub(super) fn replace_der(
    certificate: &[u8],
    subject: &[u8],
    key: &impl SigningKey,
) -> Result<Vec<u8>, SubjectError> {
    let parts = members(certificate).ok_or(SubjectError::Layout)?;
    let [to_be_signed, algorithm, _signature] = parts[..] else {
        return Err(SubjectError::Layout);
    };
    let mut fields = members(to_be_signed).ok_or(SubjectError::Layout)?;
    let has_tag = |at: usize, tag: u8| fields.get(at).is_some_and(|it| it.starts_with(&[tag]));
    if !has_tag(0, VERSION) || !has_tag(SUBJECT, SEQUENCE) {
        return Err(SubjectError::Layout);
    }
    fields[SUBJECT] = subject;
    let to_be_signed = sequence(&fields);
    // The first octet says how many bits of the last one do not count.
    let mut signature = vec![0];
    signature.extend(key.sign(&to_be_signed)?);
    let signature = encode(BIT_STRING, &signature);
    Ok(sequence(&[&to_be_signed, algorithm, &signature]))
}

/// A relative distinguished name of one attribute.
fn attribute(oid: [u8; 3], value: &str) -> Vec<u8> {
    let pair = [
        encode(OBJECT_IDENTIFIER, &oid),
        encode(UTF8_STRING, value.as_bytes()),
    ];
    encode(SET, &encode(SEQUENCE, &pair.concat()))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::*;

    #[test]
    fn every_group_is_an_organization_and_the_signature_holds() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let plain = CertificateParams::default().self_signed(&key).unwrap();
        let groups = ["developers", "größe", &"x".repeat(300)];
        let der = replace(plain.der(), "jane", &groups, &key).unwrap();
        let (rest, certificate) = X509Certificate::from_der(&der).unwrap();
        assert!(rest.is_empty());
        let subject = certificate.subject();
        let found: Vec<_> = subject
            .iter_organization()
            .map(|group| group.as_str().unwrap())
            .collect();
        assert_eq!(found, groups);
        let name = subject.iter_common_name().next().unwrap();
        assert_eq!(name.as_str().unwrap(), "jane");
        certificate
            .verify_signature(Some(certificate.public_key()))
            .unwrap();
    }

    #[test]
    fn what_is_no_certificate_is_refused() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let plain = CertificateParams::default().self_signed(&key).unwrap();
        for cut in 0..plain.der().len() {
            assert!(replace(&plain.der()[..cut], "a", &[], &key).is_err());
        }
    }
}
