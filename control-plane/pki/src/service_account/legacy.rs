//! The tokens in token Secrets. As in Kubernetes, they have an issuer of their own, no audience and no expiry.

use jsonwebtoken::{Algorithm, Header, Validation};
use serde::{Deserialize, Serialize};

use super::{Reference, ServiceAccountTokens, TokenError, service_account_user};

const ISSUER: &str = "kubernetes/serviceaccount";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LegacyClaims {
    iss: String,
    sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub name: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub uid: String,
}

impl ServiceAccountTokens {
    /// Signs the token that the named Secret holds for a service account.
    pub fn issue_for_secret(
        &self,
        namespace: String,
        account: Reference,
        secret: &str,
    ) -> Result<String, TokenError> {
        let Reference { name, uid } = account;
        let claims = LegacyClaims {
            iss: ISSUER.to_owned(),
            sub: service_account_user(&namespace, &name),
            namespace,
            secret: secret.to_owned(),
            name,
            uid,
        };
        let mut header = Header::new(Algorithm::ES256);
        header.kid = Some(self.key_id.clone());
        jsonwebtoken::encode(&header, &claims, &self.signing).map_err(TokenError::Sign)
    }

    /// Checks the signature and issuer; the caller checks the Secret.
    pub fn verify_legacy(&self, token: &str) -> Option<LegacyClaims> {
        let mut validation = Validation::new(Algorithm::ES256);
        validation.set_issuer(&[ISSUER]);
        validation.set_required_spec_claims(&["iss", "sub"]);
        Some(
            jsonwebtoken::decode::<LegacyClaims>(token, &self.verifying, &validation)
                .ok()?
                .claims,
        )
    }
}
