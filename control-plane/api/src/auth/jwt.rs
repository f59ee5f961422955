//! OIDC login: bearer tokens of external issuers, as Kubernetes' `AuthenticationConfiguration` describes them.
//!
//! - [`config`]: the file and its validation.
//! - [`keys`]: an issuer's signing keys.
//! - [`mapping`]: from verified claims to a user.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use serde_json::Value;

use super::UserInfo;

mod config;
mod keys;
mod mapping;

pub use config::ConfigError;

/// How far an issuer's clock may be ahead.
const NOT_BEFORE_LEEWAY: jiff::SignedDuration = jiff::SignedDuration::from_mins(1);

/// Why a token of a configured issuer is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum TokenError {
    #[error(
        "oidc: invalid header: expected alg RS256, RS384, RS512, PS256, PS384, PS512, ES256 or ES384, and no crit"
    )]
    Header,
    #[error("oidc: failed to fetch the issuer's keys: {0}")]
    Keys(String),
    #[error("oidc: failed to verify the signature with the issuer's keys")]
    Signature,
    #[error("oidc: token is expired")]
    Expired,
    #[error("oidc: token is not valid yet")]
    NotYetValid,
    #[error("oidc: expected audience in {0:?}, got {1}")]
    Audience(Vec<String>, String),
    #[error("oidc: invalid claim {0:?}: expected {1}")]
    Claim(String, String),
    #[error("oidc: failed to evaluate {0:?}: {1}")]
    Evaluation(String, String),
    #[error("oidc: validation expression '{0}' failed: {1}")]
    Rule(String, String),
}

/// The configured issuers; none by default. Cheap to clone.
#[derive(Clone, Default)]
pub struct JwtAuthenticators {
    issuers: Arc<HashMap<String, Issuer>>,
    api_audience: String,
}

impl std::fmt::Debug for JwtAuthenticators {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.issuers.keys()).finish()
    }
}

struct Issuer {
    audiences: Vec<String>,
    keys: Arc<keys::KeySet>,
    mapping: mapping::Mapping,
}

impl JwtAuthenticators {
    /// Parses and checks a configuration; connects to nothing.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        Ok(Self {
            issuers: Arc::new(config::parse(text)?),
            api_audience: String::new(),
        })
    }

    /// Sets the issuer of the cluster's service-account tokens, which is also the API's audience.
    pub fn beside(&self, own_issuer: &str) -> Result<Self, ConfigError> {
        if self.issuers.contains_key(own_issuer) {
            return Err(ConfigError::OwnIssuer(own_issuer.to_owned()));
        }
        Ok(Self {
            issuers: self.issuers.clone(),
            api_audience: own_issuer.to_owned(),
        })
    }

    /// The audience that a TokenReview reports: these tokens are valid for the API alone.
    pub fn api_audience(&self) -> &str {
        &self.api_audience
    }

    /// `None` unless the token claims a configured issuer.
    pub async fn authenticate(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<UserInfo, TokenError>> {
        if self.issuers.is_empty() {
            return None;
        }
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let (header, claims) = (decode(header)?, decode(claims)?);
        let (url, issuer) = self.issuers.get_key_value(match claims["iss"].as_str()? {
            // Google omits the scheme in some tokens.
            "accounts.google.com" => "https://accounts.google.com",
            url => url,
        })?;
        if let Err(error) = issuer.keys.verify(&header, message, signature, now).await {
            // Anyone can send such a token.
            tracing::debug!(issuer = url, %error, "refused a token");
            return Some(Err(error));
        }
        let checked = issuer.check(&claims, now);
        let user = checked.and_then(|()| issuer.mapping.user(&claims));
        if let Err(error) = &user {
            tracing::info!(issuer = url, error = error.to_string(), "refused a token");
        }
        Some(user)
    }
}

impl Issuer {
    /// Checks the registered claims (RFC 7519, section 4.1).
    fn check(&self, claims: &Value, now: Timestamp) -> Result<(), TokenError> {
        let time = |name: &str| {
            let seconds = claims[name].as_f64();
            seconds.ok_or_else(|| TokenError::Claim(name.to_owned(), "a number".to_owned()))
        };
        let now = now.as_duration().as_secs_f64();
        if time("exp")? <= now {
            return Err(TokenError::Expired);
        }
        if !claims["nbf"].is_null() && time("nbf")? > now + NOT_BEFORE_LEEWAY.as_secs_f64() {
            return Err(TokenError::NotYetValid);
        }
        let audiences = mapping::strings(&claims["aud"]).unwrap_or_default();
        if audiences.iter().any(|it| self.audiences.contains(it)) {
            Ok(())
        } else {
            Err(TokenError::Audience(
                self.audiences.clone(),
                claims["aud"].to_string(),
            ))
        }
    }
}

fn decode(segment: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(segment).ok()?).ok()
}
