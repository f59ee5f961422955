//! Issues certificates for approved CertificateSigningRequests; the caller decides which.

use std::time::{Duration, SystemTime};

use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType, SubjectPublicKeyInfo};

use super::subject::{self, SubjectError};
use super::{LEAF_VALIDITY, Pki, base_params, pem};

/// What a certificate takes from its signing request.
#[derive(Debug)]
pub struct Requested {
    /// The subject, in DER.
    pub subject: Vec<u8>,
    /// The SubjectPublicKeyInfo, in DER.
    pub public_key: Vec<u8>,
    /// The subject alternative names.
    pub alternative_names: Vec<SanType>,
}

impl Pki {
    /// A leaf certificate with the request's subject, key and alternative names, valid for at most a year.
    pub fn sign_request(
        &self,
        request: Requested,
        purpose: ExtendedKeyUsagePurpose,
        usages: Vec<KeyUsagePurpose>,
        ttl: Duration,
        now: SystemTime,
    ) -> Result<String, SubjectError> {
        let mut params = base_params("", ttl.min(LEAF_VALIDITY), now);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = usages;
        params.extended_key_usages = vec![purpose];
        params.subject_alt_names = request.alternative_names;
        params.use_authority_key_identifier_extension = true;
        let key = SubjectPublicKeyInfo::from_der(&request.public_key)?;
        let unnamed = params.signed_by(&key, &self.issuer)?;
        Ok(pem(&subject::replace_der(
            unnamed.der(),
            &request.subject,
            self.issuer.key(),
        )?))
    }
}
