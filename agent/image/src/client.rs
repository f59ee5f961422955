//! HTTP towards one registry endpoint: redirects, authentication, and which failures are retried.
//!
//! Follows the distribution token specification as containerd's authorizer does. A login is only
//! used for the endpoint's own challenges, and a token only for the origin that asked for it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use http::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use parking_lot::Mutex;
use pintle_util::backoff;
use reqwest::{Response, Url};
use serde::Deserialize;

use super::error::printable;
use super::hosts::{self, Endpoint};
use super::types::{LoginKind, RegistryLogin};

/// Requests for one object, counting redirects and those repeated with a token.
const MAX_HOPS: usize = 12;
/// Consecutive failures after which a request is given up.
const MAX_ATTEMPTS: u32 = 5;
const BACKOFF: backoff::Backoff = backoff::Backoff::from_millis(250, 4000);
/// A longer `Retry-After` fails the pull and leaves the wait to the pod's back-off.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30);
const MAX_TOKEN_BYTES: usize = 1 << 20;
const MAX_ERROR_BYTES: usize = 64 << 10;
/// Characters of an error response that are quoted.
const EXCERPT: usize = 240;

/// How a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    NotFound,
    Denied,
    /// The registry withholds the image by a policy, as Harbor does with 412.
    Refused,
    /// 429.
    Throttled,
    /// A server error, a timeout or a broken connection.
    Transient,
    /// No connection: DNS, TCP or TLS.
    Unreachable,
    Other,
}

/// A failed request.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) message: String,
    pub(super) is_timeout: bool,
    retry_after: Option<Duration>,
}

impl Failure {
    pub(super) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            is_timeout: false,
            retry_after: None,
        }
    }

    /// Describes an error response.
    async fn of_response(response: Response) -> Self {
        let status = response.status();
        let retry_after = header(&response, RETRY_AFTER.as_str()).and_then(parse_retry_after);
        let kind = match status.as_u16() {
            404 => Kind::NotFound,
            401 | 403 => Kind::Denied,
            402 | 409 | 410 | 412 | 422..=424 | 451 => Kind::Refused,
            429 => Kind::Throttled,
            408 | 500 | 502..=599 => Kind::Transient,
            _ => Kind::Other,
        };
        let mut message = format!("{}: {status}", hosts::host_of(response.url()));
        let body = read_up_to(response, MAX_ERROR_BYTES).await;
        let detail = printable(&explanation(&body.unwrap_or_default()), EXCERPT);
        if !detail.is_empty() {
            message = format!("{message}: {detail}");
        }
        if let Some(delay) = retry_after {
            message = format!("{message} (retry after {}s)", delay.as_secs());
        }
        Self {
            kind,
            message,
            is_timeout: false,
            retry_after,
        }
    }

    /// Describes a transport error. Only the host is named: a redirect's URL may hold a signature.
    pub(super) fn of_transport(url: &Url, error: &reqwest::Error) -> Self {
        let kind = if error.is_connect() {
            Kind::Unreachable
        } else if error.is_builder() {
            Kind::Other
        } else {
            Kind::Transient
        };
        let cause = pintle_util::error::root_cause(error);
        let action = match kind {
            Kind::Unreachable => "failed to connect",
            _ => "request failed",
        };
        let cause = printable(&cause.to_string(), EXCERPT);
        let hint = if cause.contains("InvalidContentType") {
            " (not a TLS server; if it serves HTTP, set registries.HOST.plainHttp in the node's config file)"
        } else if pintle_reason::UNKNOWN_AUTHORITY.is_in(&cause) {
            " (set caFile to trust it, or install ca-certificates)"
        } else {
            ""
        };
        let host = hosts::host_of(url);
        Self {
            is_timeout: error.is_timeout(),
            ..Self::new(kind, format!("{host}: {action}: {cause}{hint}"))
        }
    }
}

/// Seconds, or an HTTP date.
fn parse_retry_after(text: &str) -> Option<Duration> {
    text.parse().map(Duration::from_secs).ok().or_else(|| {
        let date = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
        let delay = date.duration_since(jiff::Timestamp::now());
        Some(delay.try_into().unwrap_or_default())
    })
}

/// The errors of a distribution error body as `manifest unknown: no such tag`, or else the body.
fn explanation(body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Errors {
        errors: Vec<Item>,
    }
    #[derive(Deserialize)]
    struct Item {
        code: String,
        #[serde(default)]
        message: String,
    }
    let Ok(Errors { errors }) = serde_json::from_slice(body) else {
        return String::from_utf8_lossy(body).into_owned();
    };
    let parts = errors.into_iter().map(|Item { code, message }| {
        let code = code.to_lowercase().replace('_', " ");
        if message.is_empty() || message == code {
            code
        } else {
            format!("{code}: {message}")
        }
    });
    parts.collect::<Vec<_>>().join(", ")
}

/// How much a failing endpoint is worth waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// Another endpoint follows: retry only after 429.
    Throttled,
    /// The last endpoint: also after server errors and timeouts.
    Transient,
    /// The endpoint has the image: also after a failure to connect.
    Unreachable,
}

/// Counts the consecutive failures of one request.
#[derive(Debug)]
pub(super) struct Backoff {
    retry: Retry,
    failures: u32,
}

impl Backoff {
    pub(super) fn new(retry: Retry) -> Self {
        Self { retry, failures: 0 }
    }

    /// Waits for the next attempt, or returns the failure if there is none.
    pub(super) async fn wait(&mut self, failure: Failure) -> Result<(), Failure> {
        let is_retried = match failure.kind {
            Kind::Throttled => true,
            Kind::Transient => self.retry != Retry::Throttled,
            Kind::Unreachable => self.retry == Retry::Unreachable,
            Kind::NotFound | Kind::Denied | Kind::Refused | Kind::Other => false,
        };
        let delay = BACKOFF.delay(self.failures);
        let delay = failure.retry_after.unwrap_or(delay);
        self.failures += 1;
        if !is_retried || self.failures == MAX_ATTEMPTS || delay > MAX_RETRY_AFTER {
            return Err(failure);
        }
        tracing::debug!(
            error = failure.message,
            ?delay,
            "retrying a registry request"
        );
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

/// The connections to an endpoint. `read_timeout` bounds the wait for any next byte.
pub(super) fn connections(
    tls: rustls::ClientConfig,
    [connect_timeout, read_timeout]: [Duration; 2],
) -> reqwest::Result<reqwest::Client> {
    let proxies = pintle_tls::Proxies::of_node();
    reqwest::Client::builder()
        .proxy(reqwest::Proxy::custom(move |url| proxies.choose(url)))
        .tls_backend_preconfigured(tls)
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(connect_timeout)
        .read_timeout(read_timeout)
        .user_agent(concat!("pintle/", env!("CARGO_PKG_VERSION")))
        .build()
}

/// One endpoint with one login.
#[derive(Debug)]
pub(super) struct Client<'a> {
    http: &'a reqwest::Client,
    endpoint: &'a Endpoint,
    login: Option<&'a RegistryLogin>,
    has_used_login: AtomicBool,
    /// By origin.
    authorizations: Mutex<HashMap<String, Authorization>>,
}

#[derive(Debug, Clone)]
struct Authorization {
    header: HeaderValue,
    /// The challenge that the header answers.
    challenge: Challenge,
    was_accepted: bool,
}

impl Authorization {
    /// The challenge to answer again if this response may mean that the token has expired. The specification requires
    /// 401 with a challenge, but ECR Public sends 400, and other registries send 403 or omit the challenge.
    fn renewal(self, status: StatusCode) -> Option<Challenge> {
        let is_token = matches!(self.challenge, Challenge::Bearer(_));
        let is_refused = matches!(status.as_u16(), 400 | 401 | 403 | 404);
        (is_token && self.was_accepted && is_refused).then_some(self.challenge)
    }
}

impl<'a> Client<'a> {
    pub(super) fn new(
        http: &'a reqwest::Client,
        endpoint: &'a Endpoint,
        login: Option<&'a RegistryLogin>,
    ) -> Self {
        Self {
            http,
            endpoint,
            login,
            has_used_login: AtomicBool::new(false),
            authorizations: Mutex::default(),
        }
    }

    pub(super) fn host(&self) -> String {
        self.endpoint.host()
    }

    pub(super) fn url(&self, object: &str) -> Url {
        self.endpoint.url(object)
    }

    /// The login, if the registry has asked for one.
    pub(super) fn used_login(&self) -> Option<&'a RegistryLogin> {
        self.login
            .filter(|_| self.has_used_login.load(Ordering::Relaxed))
    }

    /// One attempt to get a successful response for `manifests/…` or `blobs/…`.
    pub(super) async fn request(
        &self,
        method: Method,
        object: &str,
        headers: HeaderMap,
    ) -> Result<Response, Failure> {
        let mut url = self.endpoint.url(object);
        let own = url.origin();
        let mut challenged = Vec::new();
        for _ in 0..MAX_HOPS {
            let origin = url.origin().ascii_serialization();
            let mut headers = headers.clone();
            let sent = self.authorizations.lock().get(&origin).cloned();
            if let Some(sent) = &sent {
                headers.insert(AUTHORIZATION, sent.header.clone());
            }
            let response = self.send(method.clone(), &url, headers).await?;
            let status = response.status();
            if (status.is_success() || status.is_redirection())
                && let Some(current) = self.authorizations.lock().get_mut(&origin)
            {
                current.was_accepted = true;
            }
            if status.is_success() {
                return Ok(response);
            }
            if let Some(next) = redirect(&url, &response) {
                url = next;
                continue;
            }
            // The first refusal of an origin: there is no token yet, or it has expired.
            let challenge = Challenge::of(response.headers())
                .filter(|_| status == StatusCode::UNAUTHORIZED)
                .or_else(|| sent?.renewal(status));
            if let Some(challenge) = challenge.filter(|_| !challenged.contains(&origin))
                && let Some(header) = self.authorize(&challenge, url.origin() == own).await?
            {
                let renewed = Authorization {
                    header,
                    challenge,
                    was_accepted: false,
                };
                self.authorizations.lock().insert(origin.clone(), renewed);
                challenged.push(origin);
                continue;
            }
            return Err(Failure::of_response(response).await);
        }
        Err(too_many_redirects(&url))
    }

    async fn send(
        &self,
        method: Method,
        url: &Url,
        headers: HeaderMap,
    ) -> Result<Response, Failure> {
        let request = self.http.request(method, url.clone()).headers(headers);
        let response = request.send().await;
        response.map_err(|error| Failure::of_transport(url, &error.without_url()))
    }

    /// The `Authorization` header that answers a challenge.
    async fn authorize(
        &self,
        challenge: &Challenge,
        is_own: bool,
    ) -> Result<Option<HeaderValue>, Failure> {
        let login = self.login.filter(|_| is_own);
        self.has_used_login
            .fetch_or(login.is_some(), Ordering::Relaxed);
        let of_kind = |kind| login.filter(|login| login.kind == kind);
        if let Some(login) = of_kind(LoginKind::RegistryToken) {
            return Ok(sensitive(&format!("Bearer {}", login.password)));
        }
        let basic = of_kind(LoginKind::Password).and_then(|login| {
            let pair = format!("{}:{}", login.username, login.password);
            let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
            sensitive(&format!("Basic {encoded}"))
        });
        let Challenge::Bearer(mut url) = challenge.clone() else {
            return Ok(basic);
        };
        let scope = self.endpoint.scope();
        if !url.query_pairs().any(|(_, value)| value == scope.as_str()) {
            url.query_pairs_mut().append_pair("scope", &scope);
        }
        let token = match of_kind(LoginKind::IdentityToken) {
            Some(login) => self.refresh_token(url, &login.password).await,
            None => self.fetch_token(url, basic).await,
        };
        token.map(Some).map_err(|failure| Failure {
            kind: match failure.kind {
                // The token service is missing, not the image.
                Kind::NotFound => Kind::Other,
                other => other,
            },
            message: format!("failed to fetch token: {}", failure.message),
            ..failure
        })
    }

    async fn fetch_token(
        &self,
        mut url: Url,
        basic: Option<HeaderValue>,
    ) -> Result<HeaderValue, Failure> {
        let realm = url.origin();
        for _ in 0..MAX_HOPS {
            let mut headers = HeaderMap::new();
            if let Some(basic) = basic.as_ref().filter(|_| url.origin() == realm) {
                headers.insert(AUTHORIZATION, basic.clone());
            }
            let response = self.send(Method::GET, &url, headers).await?;
            if let Some(next) = redirect(&url, &response) {
                url = next;
                continue;
            }
            return read_token(response).await;
        }
        Err(too_many_redirects(&url))
    }

    /// The OAuth 2.0 refresh grant. Follows no redirect, because the body holds the secret.
    async fn refresh_token(&self, mut url: Url, secret: &str) -> Result<HeaderValue, Failure> {
        let (scopes, others): (Vec<_>, Vec<_>) = url
            .query_pairs()
            .into_owned()
            .partition(|(key, _)| key == "scope");
        let scopes: Vec<String> = scopes.into_iter().map(|(_, scope)| scope).collect();
        url.query_pairs_mut()
            .clear()
            .extend_pairs(others)
            .append_pair("scope", &scopes.join(" "))
            .append_pair("client_id", "pintle")
            .append_pair("grant_type", "refresh_token")
            .append_pair("refresh_token", secret);
        let form = url.query().unwrap_or_default().to_owned();
        url.set_query(None);
        let request = self.http.post(url.clone()).body(form);
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let response = request.send().await;
        read_token(response.map_err(|error| Failure::of_transport(&url, &error))?).await
    }
}

/// The `Authorization` header for the token in a token service's response.
async fn read_token(response: Response) -> Result<HeaderValue, Failure> {
    if !response.status().is_success() {
        return Err(Failure::of_response(response).await);
    }
    let host = hosts::host_of(response.url());
    let body = read_up_to(response, MAX_TOKEN_BYTES).await?;
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let token = ["access_token", "token"]
        .into_iter()
        .find_map(|key| body.get(key)?.as_str().filter(|token| !token.is_empty()));
    let value = token.and_then(|token| sensitive(&format!("Bearer {token}")));
    value.ok_or_else(|| Failure::new(Kind::Other, format!("{host}: the response has no token")))
}

/// What a 401 asks for.
#[derive(Debug, Clone)]
enum Challenge {
    Basic,
    /// The token service, with the challenge's service and scopes in the query.
    Bearer(Url),
}

impl Challenge {
    fn of(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).into_iter();
        let mut challenges = values
            .filter_map(|value| value.to_str().ok())
            .flat_map(|text| http_auth::ChallengeParser::new(text).map_while(Result::ok));
        challenges.find_map(|challenge| {
            let parameter = |name: &str| {
                let mut parameters = challenge.params.iter();
                let found = parameters.find(|(key, _)| key.eq_ignore_ascii_case(name));
                found.map(|(_, value)| value.to_unescaped())
            };
            if challenge.scheme.eq_ignore_ascii_case("basic") {
                return Some(Self::Basic);
            }
            if !challenge.scheme.eq_ignore_ascii_case("bearer") {
                return None;
            }
            let mut url = Url::parse(&parameter("realm")?).ok()?;
            if let Some(service) = parameter("service") {
                url.query_pairs_mut().append_pair("service", &service);
            }
            for scope in parameter("scope").unwrap_or_default().split_whitespace() {
                url.query_pairs_mut().append_pair("scope", scope);
            }
            Some(Self::Bearer(url))
        })
    }
}

fn sensitive(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_bytes(text.as_bytes()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn redirect(url: &Url, response: &Response) -> Option<Url> {
    let location = header(response, LOCATION.as_str());
    url.join(location.filter(|_| response.status().is_redirection())?)
        .ok()
}

fn too_many_redirects(url: &Url) -> Failure {
    let host = hosts::host_of(url);
    Failure::new(Kind::Other, format!("{host}: too many redirects"))
}

pub(super) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Reads a body to its end, or until it is longer than `limit`.
pub(super) async fn read_up_to(mut response: Response, limit: usize) -> Result<Vec<u8>, Failure> {
    let mut body = Vec::new();
    while body.len() <= limit {
        match response.chunk().await {
            Ok(Some(chunk)) => body.extend_from_slice(&chunk),
            Ok(None) => break,
            Err(error) => return Err(Failure::of_transport(response.url(), &error)),
        }
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        assert_eq!(parse_retry_after("7"), Some(Duration::from_secs(7)));
        let past = parse_retry_after("Wed, 21 Oct 2015 07:28:00 GMT");
        assert_eq!(past, Some(Duration::ZERO));
        assert_eq!(parse_retry_after("soon"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn delays_double_unless_the_registry_names_one() {
        let started = tokio::time::Instant::now();
        let mut backoff = Backoff::new(Retry::Transient);
        while backoff
            .wait(Failure::new(Kind::Transient, ""))
            .await
            .is_ok()
        {}
        assert_eq!(started.elapsed().as_millis() / 250, 1 + 2 + 4 + 8);
        let throttled = Failure {
            retry_after: Some(Duration::from_secs(20)),
            ..Failure::new(Kind::Throttled, "")
        };
        let started = tokio::time::Instant::now();
        Backoff::new(Retry::Throttled)
            .wait(throttled)
            .await
            .unwrap();
        assert_eq!(started.elapsed().as_secs(), 20);
    }
}
