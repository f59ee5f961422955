//! Delegated authentication and authorization, as the kubelet's webhook modes do them.
//!
//! Creates TokenReviews and SubjectAccessReviews over the session, and caches their results briefly. A request that
//! cannot be decided is refused.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, Method};
use k8s_openapi::api::authentication::v1::TokenReview;
use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use parking_lot::Mutex;
use pintle_view::{ApiObject, ApiRequest, ControlPlane, Verb};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// How long a valid token or a permission is cached, and so how long a revocation can take.
const GRANTED_TTL: Duration = Duration::from_mins(1);
const REFUSED_TTL: Duration = Duration::from_secs(10);
const CACHE_ENTRIES: usize = 1024;
/// Reviews in flight: anybody can send tokens, and the session has other work.
const MAX_REVIEWS: usize = 4;
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request is not served. The first two messages are the kubelet's.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("Unauthorized")]
    Unauthorized,
    #[error("Forbidden ({0})")]
    Forbidden(String),
    #[error("failed to check access with the API server: {0}")]
    Unavailable(String),
}

/// An authenticated client, as in a TokenReview's status.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct User {
    username: String,
    uid: String,
    groups: Vec<String>,
    extra: Value,
}

impl User {
    /// The subject of a certificate that the TLS handshake has verified.
    pub(super) fn of_certificate(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let subject = certificate.subject();
        let name = subject.iter_common_name().next()?.as_str().ok()?;
        let groups = subject
            .iter_organization()
            .filter_map(|it| it.as_str().ok());
        (!name.is_empty() && certificate.validity().is_valid()).then(|| Self {
            username: name.to_owned(),
            groups: groups
                .chain(["system:authenticated"])
                .map(str::to_owned)
                .collect(),
            ..Self::default()
        })
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Review {
    status: Verdict,
}

/// The status of either kind of review.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Verdict {
    #[serde(alias = "authenticated")]
    allowed: bool,
    user: User,
}

pub(super) struct Access {
    node_name: String,
    control_plane: Arc<dyn ControlPlane>,
    cache: Mutex<Cache>,
    reviews: Semaphore,
}

impl Access {
    pub(super) fn new(node_name: &str, control_plane: Arc<dyn ControlPlane>) -> Self {
        Self {
            node_name: node_name.to_owned(),
            control_plane,
            cache: Mutex::default(),
            reviews: Semaphore::new(MAX_REVIEWS),
        }
    }

    /// Decides on a request. `client` is the user of the connection's certificate.
    pub(super) async fn check(
        &self,
        request: &Parts,
        client: Option<&User>,
    ) -> Result<(), Refusal> {
        let user = match client {
            Some(user) => user.clone(),
            None => self.authenticate(&request.headers).await?,
        };
        let (verb, subresources) = (verb(&request.method), subresources(request.uri.path()));
        for subresource in subresources {
            let spec = json!({
                "user": user.username, "uid": user.uid, "groups": user.groups, "extra": user.extra,
                "resourceAttributes": {"verb": verb, "version": "v1", "resource": "nodes",
                    "subresource": subresource, "name": self.node_name},
            });
            if self.review::<SubjectAccessReview>(spec).await?.allowed {
                return Ok(());
            }
        }
        Err(Refusal::Forbidden(format!(
            "user={}, verb={verb}, resource=nodes, subresource(s)=[{}]",
            user.username,
            subresources.join(" ")
        )))
    }

    async fn authenticate(&self, headers: &HeaderMap) -> Result<User, Refusal> {
        let token = bearer_token(headers).ok_or(Refusal::Unauthorized)?;
        let verdict = self.review::<TokenReview>(json!({"token": token})).await?;
        verdict
            .allowed
            .then_some(verdict.user)
            .ok_or(Refusal::Unauthorized)
    }

    async fn review<K: ApiObject>(&self, spec: Value) -> Result<Verdict, Refusal> {
        let body = json!({"apiVersion": K::API_VERSION, "kind": K::KIND, "spec": spec}).to_string();
        let key: Key = Sha256::digest(&body).into();
        let cached = self.cache.lock().get(&key, Instant::now());
        if let Some(verdict) = cached {
            return Ok(verdict);
        }
        let request = ApiRequest {
            body: body.into(),
            ..ApiRequest::new::<K>(Verb::Create, None, "")
        };
        let create = async {
            let _permit = self.reviews.acquire().await;
            self.control_plane.api(request).await
        };
        let response = tokio::time::timeout(REVIEW_TIMEOUT, create).await;
        let response = response.map_err(unavailable)?.map_err(unavailable)?;
        let review: Review = serde_json::from_slice(&response).map_err(unavailable)?;
        self.cache
            .lock()
            .insert(key, review.status.clone(), Instant::now());
        Ok(review.status)
    }
}

fn unavailable(error: impl std::error::Error) -> Refusal {
    Refusal::Unavailable(format!("{error}"))
}

/// The hash of a review, so that no token is kept.
type Key = [u8; 32];

#[derive(Default)]
struct Cache(HashMap<Key, (Instant, Verdict)>);

impl Cache {
    fn get(&self, key: &Key, now: Instant) -> Option<Verdict> {
        let (expiry, verdict) = self.0.get(key)?;
        (now < *expiry).then(|| verdict.clone())
    }

    fn insert(&mut self, key: Key, verdict: Verdict, now: Instant) {
        if self.0.len() >= CACHE_ENTRIES {
            // Invalid tokens must not displace the valid ones.
            self.0.retain(|_, (expiry, it)| it.allowed && now < *expiry);
        }
        if self.0.len() < CACHE_ENTRIES {
            let ttl = if verdict.allowed {
                GRANTED_TTL
            } else {
                REFUSED_TTL
            };
            self.0.insert(key, (now + ttl, verdict));
        }
    }
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

fn verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}

/// The subresources of `nodes`, any of which grants a path (KEP-2862).
fn subresources(path: &str) -> &'static [&'static str] {
    match path.split('/').nth(1).unwrap_or_default() {
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_need_the_subresources_of_the_kubelet() {
        for (path, expected) in [
            ("/metrics", "metrics"),
            ("/metrics/cadvisor", "metrics"),
            ("/metricsx", "proxy"),
            ("//metrics", "proxy"),
            ("/stats/summary", "stats"),
            ("/logs/", "log"),
            ("/pods", "pods proxy"),
            ("/healthz", "healthz proxy"),
            ("/exec/a/b/c", "proxy"),
            ("*", "proxy"),
        ] {
            assert_eq!(subresources(path).join(" "), expected, "{path}");
        }
    }

    #[test]
    fn the_cache_expires_and_keeps_grants_through_a_flood() {
        let key = |number: usize| -> Key { Sha256::digest(number.to_le_bytes()).into() };
        let (mut cache, now) = (Cache::default(), Instant::now());
        let granted: Verdict = serde_json::from_str(r#"{"authenticated": true}"#).unwrap();
        cache.insert(key(0), granted, now);
        let last = 3 * CACHE_ENTRIES;
        for number in 1..=last {
            cache.insert(key(number), Verdict::default(), now);
            assert!(cache.0.len() <= CACHE_ENTRIES);
        }
        let allowed = |number, after| cache.get(&key(number), now + after).map(|it| it.allowed);
        assert_eq!(allowed(last, Duration::ZERO), Some(false));
        assert_eq!(allowed(last, REFUSED_TTL), None);
        assert_eq!(allowed(0, REFUSED_TTL), Some(true));
        assert_eq!(allowed(0, GRANTED_TTL), None);
    }
}
