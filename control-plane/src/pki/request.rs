//! Issues certificates for approved CertificateSigningRequests; [`crate::signer`] decides which.

use std::time::{Duration, SystemTime};

use pintle_api::auth::pkcs10::CertificateRequest;
use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SubjectPublicKeyInfo};

use super::subject::{self, SubjectError};
use super::{LEAF_VALIDITY, Pki, ServingNames, base_params, pem};

impl Pki {
    /// The names of this server's serving certificate.
    pub(crate) fn serving_names(&self) -> &ServingNames {
        &self.names
    }

    /// A leaf certificate with the request's subject, key and alternative names, valid for at most a year.
    pub(crate) fn sign_request(
        &self,
        request: &CertificateRequest,
        purpose: ExtendedKeyUsagePurpose,
        usages: Vec<KeyUsagePurpose>,
        ttl: Duration,
        now: SystemTime,
    ) -> Result<String, SubjectError> {
        let mut params = base_params("", ttl.min(LEAF_VALIDITY), now);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = usages;
        params.extended_key_usages = vec![purpose];
        params
            .subject_alt_names
            .clone_from(&request.alternative_names);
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
