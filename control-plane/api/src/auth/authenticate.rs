//! Authentication: client certificates and bearer tokens to a [`UserInfo`].
//!
//! Watches and changes no state: it reads what the TLS connection and the request carry.
//! [`super::authorize`] decides next what the user may do. Nobody is anonymous, except at the
//! paths that load balancers and clients probe before they have an identity. `anonymousAuth`
//! is applied by the HTTP layer, to the requests that are refused here.

use std::sync::Arc;

use ::http::header::AUTHORIZATION;
use ::http::request::Parts;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use pintle_kube_types::status::Status;
use pintle_metrics::server::CLIENT_CERTIFICATE_TTL;
use x509_parser::prelude::{FromDer as _, Validity, X509Certificate};

use super::{GROUP_AUTHENTICATED, UserInfo};

/// Name of a user without credentials.
pub const USER_ANONYMOUS: &str = "system:anonymous";
/// Group of users without credentials.
pub const GROUP_UNAUTHENTICATED: &str = "system:unauthenticated";

const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";
/// The attribute 1.3.6.1.4.1.57683.2 of a subject, which holds the user's UID, in DER.
const UID_OID: [u8; 9] = [0x2b, 6, 1, 4, 1, 0x83, 0xc2, 0x53, 2];
/// Paths that need no identity.
const OPEN_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/version"];

/// The verified client certificate of a TLS connection.
#[derive(Debug, Clone)]
pub struct PeerCertificate {
    /// DER encoding of the leaf certificate.
    pub der: Bytes,
    /// `None` if it names no user. It is parsed once, since that would be 3 % of a small request's CPU time.
    subject: Option<Arc<Subject>>,
}

#[derive(Debug)]
struct Subject {
    user: UserInfo,
    credential_id: String,
    validity: Validity,
}

impl PeerCertificate {
    /// Parses a certificate that the TLS layer has verified.
    pub fn new(der: Bytes) -> Self {
        let parsed = X509Certificate::from_der(&der).ok();
        let subject = parsed.and_then(|(_, certificate)| {
            Some(Arc::new(Subject {
                user: subject_user(&certificate)?,
                credential_id: format!("X509SHA256={}", hex::encode(digest(&SHA256, &der))),
                validity: certificate.validity().clone(),
            }))
        });
        Self { der, subject }
    }
}

/// Turns what a request carries into a user.
pub trait Authenticate: Send + Sync {
    /// The user who sent the request, or 401.
    fn authenticate(
        &self,
        parts: &Parts,
        peer: Option<&PeerCertificate>,
    ) -> Result<UserInfo, Status>;

    /// Whether these credentials are genuine and valid only with a stored object, which a stale server may lack.
    fn is_bound(&self, _token: Option<&str>, _peer: Option<&PeerCertificate>) -> bool {
        false
    }

    /// Counts the request's connection as authenticated, or 429 if there are too many.
    fn admit_connection(&self, _parts: &Parts) -> Result<(), Status> {
        Ok(())
    }

    /// The user of a bearer token, and those of the audiences that it is valid for. No audience means the API's.
    fn review_token(&self, _token: &str, _audiences: &[String]) -> Option<(UserInfo, Vec<String>)> {
        None
    }
}

/// Verifies bearer tokens.
pub trait VerifyToken: Send + Sync {
    /// The user a token stands for; `None` when it is not valid (any more).
    fn verify(&self, token: &str) -> Option<UserInfo>;
}

/// The authenticator of the API: a client certificate, else a bearer token, else 401.
pub struct RequestAuthenticator {
    tokens: Arc<dyn VerifyToken>,
}

impl std::fmt::Debug for RequestAuthenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestAuthenticator")
            .finish_non_exhaustive()
    }
}

impl RequestAuthenticator {
    /// Verifies tokens with `tokens`.
    pub fn new(tokens: Arc<dyn VerifyToken>) -> Self {
        Self { tokens }
    }
}

impl Authenticate for RequestAuthenticator {
    fn authenticate(
        &self,
        parts: &Parts,
        peer: Option<&PeerCertificate>,
    ) -> Result<UserInfo, Status> {
        // A connection can outlive its certificate.
        if let Some(subject) = peer.and_then(|peer| peer.subject.as_ref())
            && subject.validity.is_valid()
        {
            let mut user = subject.user.clone();
            let id = vec![subject.credential_id.clone()];
            user.extra.insert(CREDENTIAL_ID.to_owned(), id);
            let ttl = subject.validity.time_to_expiration().unwrap_or_default();
            CLIENT_CERTIFICATE_TTL
                .with([])
                .observe(ttl.as_seconds_f64());
            return Ok(user);
        }
        if let Some(token) = bearer_token(parts) {
            return self.tokens.verify(token).ok_or_else(Status::unauthorized);
        }
        if is_open(parts.uri.path()) {
            return Ok(UserInfo::new(USER_ANONYMOUS, &[GROUP_UNAUTHENTICATED]));
        }
        Err(Status::unauthorized())
    }
}

/// The user of a client certificate: the common name, in the groups that the organizations
/// name. The TLS layer has verified the certificate against the cluster's CA.
pub fn certificate_user(peer: &PeerCertificate) -> Option<UserInfo> {
    Some(peer.subject.as_ref()?.user.clone())
}

fn subject_user(certificate: &X509Certificate<'_>) -> Option<UserInfo> {
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    if name.is_empty() {
        return None;
    }
    let mut groups: Vec<&str> = subject
        .iter_organization()
        .filter_map(|organization| organization.as_str().ok())
        .collect();
    if !groups.contains(&GROUP_AUTHENTICATED) {
        groups.push(GROUP_AUTHENTICATED);
    }
    let mut user = UserInfo::new(name, &groups);
    let mut uids = subject
        .iter_attributes()
        .filter(|it| it.attr_type().as_bytes() == UID_OID);
    if let Some(uid) = uids.next() {
        // As in Kubernetes, an empty or ambiguous one invalidates the certificate.
        let uid = uid
            .as_str()
            .ok()
            .filter(|it| !it.is_empty() && uids.next().is_none());
        uid?.clone_into(&mut user.uid);
    }
    Some(user)
}

/// The token of `Authorization: Bearer TOKEN`.
pub(crate) fn bearer_token(parts: &Parts) -> Option<&str> {
    let header = parts.headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = header.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

pub(crate) fn is_open(path: &str) -> bool {
    OPEN_PATHS.iter().any(|open| {
        path.strip_prefix(open)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// A token to mint for a service account (`serviceaccounts/token`).
#[derive(Debug, Clone)]
pub struct TokenSpec {
    /// Namespace of the service account.
    pub namespace: String,
    /// Name of the service account.
    pub service_account: String,
    /// Uid of the service account.
    pub service_account_uid: String,
    /// Audiences; empty means the API server's own.
    pub audiences: Vec<String>,
    /// Requested life time.
    pub expiration_seconds: i64,
    /// The pod, secret or node the token is bound to: kind, name, uid.
    pub bound_object: Option<(String, String, String)>,
    /// Name and uid of the node the bound pod runs on.
    pub node: Option<(String, String)>,
}

/// A minted token.
#[derive(Debug, Clone)]
pub struct IssuedToken {
    /// The signed token.
    pub token: String,
    /// Audiences it is valid for.
    pub audiences: Vec<String>,
    /// When it expires.
    pub expires: jiff::Timestamp,
}

/// Mints service-account tokens.
pub trait TokenIssuer: Send + Sync {
    /// Signs a token.
    fn issue(&self, spec: &TokenSpec) -> Result<IssuedToken, Status>;

    /// The media type and content of the issuer's OpenID discovery document or key set at a path.
    fn document(&self, _path: &str) -> Option<(&'static str, serde_json::Value)> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct OneToken;

    impl VerifyToken for OneToken {
        fn verify(&self, token: &str) -> Option<UserInfo> {
            (token == "good").then(|| UserInfo::new("pod", &[]))
        }
    }

    fn ask(path: &str, authorization: Option<&str>) -> Result<UserInfo, Status> {
        let mut request = ::http::Request::get(path);
        if let Some(value) = authorization {
            request = request.header(AUTHORIZATION, value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        RequestAuthenticator::new(Arc::new(OneToken)).authenticate(&parts, None)
    }

    #[test]
    fn only_probes_are_open_to_anonymous_users() {
        for path in ["/livez", "/readyz/ping", "/healthz?verbose", "/version"] {
            assert_eq!(ask(path, None).unwrap().name, USER_ANONYMOUS, "{path}");
        }
        for path in ["/", "/api", "/apis", "/livezz", "/metrics", "/openapi/v2"] {
            assert_eq!(ask(path, None).unwrap_err().code, 401, "{path}");
        }
    }

    #[test]
    fn a_bad_token_is_refused_everywhere() {
        assert_eq!(ask("/api", Some("Bearer good")).unwrap().name, "pod");
        assert_eq!(ask("/api", Some("bearer  good")).unwrap().name, "pod");
        assert_eq!(ask("/livez", Some("Bearer bad")).unwrap_err().code, 401);
        assert_eq!(ask("/api", Some("Basic good")).unwrap_err().code, 401);
    }

    #[test]
    fn a_certificate_gives_a_uid_and_a_credential_id() {
        let (parts, ()) = ::http::Request::new(()).into_parts();
        let mut params = rcgen::CertificateParams::default();
        let oid = rcgen::DnType::CustomDnType(vec![1, 3, 6, 1, 4, 1, 57683, 2]);
        params.distinguished_name.push(oid, "42");
        let certificate = params
            .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let der = Bytes::from(certificate.unwrap().der().to_vec());
        let id = format!("X509SHA256={}", hex::encode(digest(&SHA256, &der)));
        let authenticator = RequestAuthenticator::new(Arc::new(OneToken));
        let user = authenticator
            .authenticate(&parts, Some(&PeerCertificate::new(der)))
            .unwrap();
        assert_eq!(
            (user.uid.as_str(), &user.extra[CREDENTIAL_ID]),
            ("42", &vec![id])
        );
    }

    #[test]
    fn a_certificate_expires_on_an_open_connection() {
        let (parts, ()) = ::http::Request::new(()).into_parts();
        for (year, is_valid) in [(2001, false), (4000, true)] {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let certificate = params
                .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap();
            let peer = PeerCertificate::new(certificate.der().to_vec().into());
            let user =
                RequestAuthenticator::new(Arc::new(OneToken)).authenticate(&parts, Some(&peer));
            assert_eq!(user.is_ok(), is_valid);
        }
    }
}
