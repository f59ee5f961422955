//! HTTPS clients for webhooks, aggregated API servers and OIDC issuers, by Service or by URL.
//!
//! A client speaks HTTP/1.1, follows no redirects and keeps idle connections for reuse. A Service's pods are
//! reached through their node's agent, so the server needs no route to them.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ::http::header::{ACCEPT, CONTENT_TYPE, HOST, USER_AGENT};
use ::http::{HeaderValue, Method, Request, Response, Uri, Version};
use axum::body::Body;
use base64::Engine as _;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use pintle_kube_types::Object;
use serde_json::Value;
use tokio_rustls::rustls::client::ResolvesClientCert;

use crate::storage::lister::Lister;
use crate::stream::NodeProxy;
use crate::table::format::{object_list, object_text, text};

mod pool;
mod resolve;
mod tls;
pub mod validation;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Where a client connects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// A port of a Service. The certificate must be valid for `NAME.NAMESPACE.svc`.
    Service {
        /// The Service's namespace.
        namespace: String,
        /// The Service's name.
        name: String,
        /// The Service's port.
        port: u16,
    },
    /// The host and port of an `https://` URL.
    Url(String),
}

impl Destination {
    /// The destination of a `ServiceReference` in JSON.
    pub fn service(reference: &Value) -> Self {
        let port = reference["port"].as_u64();
        Self::Service {
            namespace: text(reference, "/namespace").to_owned(),
            name: text(reference, "/name").to_owned(),
            port: port.and_then(|port| port.try_into().ok()).unwrap_or(443),
        }
    }
}

/// The TLS settings of a client.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// PEM certificates that verify the server; empty for the system's roots.
    pub ca_bundle: Vec<u8>,
    /// Accepts any server certificate.
    pub insecure_skip_verify: bool,
    /// The client certificate, asked for at each handshake. See `rustls::sign::SingleCertAndKey`.
    pub identity: Option<Arc<dyn ResolvesClientCert>>,
}

/// Why a call failed. Each message includes its cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The URL or the CA bundle is unusable.
    #[error("{0}")]
    Config(String),
    /// The Service does not exist.
    #[error("service {0:?} not found")]
    ServiceNotFound(String),
    /// The Service lacks the port.
    #[error("no service port {1} found for service {0:?}")]
    PortNotFound(String, u16),
    /// The Service has no ready endpoint.
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    /// The connection, the TLS handshake or the HTTP exchange failed.
    #[error("{0}")]
    Transport(String),
    /// The call did not finish in time.
    #[error("context deadline exceeded")]
    Timeout,
    /// The response body exceeds this many bytes.
    #[error("response is larger than {0} bytes")]
    TooLarge(usize),
    /// The status code is not 2xx; with the start of the body, quoted.
    #[error("the server responded with status {0}: {1:?}")]
    Status(u16, String),
}

impl Error {
    /// The innermost cause of an error of the connection.
    fn transport(error: &(dyn std::error::Error + 'static)) -> Self {
        let cause = pintle_util::error::root_cause(error);
        match cause
            .downcast_ref::<std::io::Error>()
            .map(std::io::Error::kind)
        {
            // rustls words this as a fault of TLS.
            Some(std::io::ErrorKind::UnexpectedEof) => Self::Transport("unexpected EOF".to_owned()),
            _ => Self::Transport(cause.to_string()),
        }
    }
}

/// Makes clients. Cheap to clone; the server's is `Core::outbound`, also behind `Context::outbound`.
#[derive(Clone)]
pub struct Outbound {
    lister: Lister,
    nodes: Arc<dyn NodeProxy>,
}

impl Outbound {
    /// Resolves Services with `lister` and reaches their pods through `nodes`.
    pub fn new(lister: Lister, nodes: Arc<dyn NodeProxy>) -> Self {
        Self { lister, nodes }
    }

    /// A client. Nothing is checked or connected until the first call.
    pub fn client(&self, destination: Destination, tls: Tls) -> Client {
        Client::new(Some(self.clone()), destination, tls, "")
    }

    /// The client of a `WebhookClientConfig` in JSON: `url` or `service`, and `caBundle`.
    pub fn webhook(&self, config: &Value) -> Client {
        let bundle = text(config, "/caBundle");
        let tls = Tls {
            // Text that is not base64 must fail as a bundle, not select the system's roots.
            ca_bundle: base64::engine::general_purpose::STANDARD
                .decode(bundle.replace(['\r', '\n'], ""))
                .unwrap_or_else(|_| bundle.into()),
            ..Tls::default()
        };
        let destination = match config["url"].as_str() {
            Some(url) => Destination::Url(url.to_owned()),
            None => Destination::service(&config["service"]),
        };
        let path = text(config, "/service/path");
        Client::new(Some(self.clone()), destination, tls, path)
    }
}

/// A client of one destination. Clones share their connections, which close with the last clone.
#[derive(Clone)]
pub struct Client {
    url: Arc<str>,
    pool: Result<Arc<pool::Pool>, Error>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Client({})", self.url)
    }
}

impl Client {
    /// A client of a URL, for callers without an [`Outbound`].
    pub fn for_url(url: &str, tls: Tls) -> Self {
        Self::new(None, Destination::Url(url.to_owned()), tls, "")
    }

    fn new(outbound: Option<Outbound>, destination: Destination, tls: Tls, path: &str) -> Self {
        let url = match &destination {
            Destination::Url(url) => url.clone(),
            Destination::Service {
                namespace,
                name,
                port,
            } => format!("https://{name}.{namespace}.svc:{port}{path}"),
        };
        let pool = resolve::Resolver::new(outbound, destination)
            .and_then(|resolver| pool::Pool::new(resolver, tls).map(Arc::new));
        Self {
            url: url.into(),
            pool,
        }
    }

    /// The configured URL; for a Service, `https://NAME.NAMESPACE.svc:PORT` and the webhook's path.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Whether the destination has an endpoint now. Connects to nothing.
    pub fn check_endpoints(&self) -> Result<(), Error> {
        self.pool()?.resolver.endpoints().map(drop)
    }

    fn pool(&self) -> Result<&Arc<pool::Pool>, Error> {
        self.pool.as_ref().map_err(Clone::clone)
    }

    /// Sends a request and returns the response's head; both bodies stream. Only the path and query of the URI
    /// count, and `Host` is replaced. After a 101, `hyper::upgrade::on(&mut response)` gives the connection.
    ///
    /// Only connecting has a timeout. Dropping the future or the response's body closes the connection.
    pub async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Error> {
        let pool = self.pool()?;
        let path = request.uri().path_and_query().cloned();
        *request.uri_mut() = path.map_or_else(Uri::default, Uri::from);
        *request.version_mut() = Version::HTTP_11;
        let host = pool.resolver.authority.clone();
        request.headers_mut().insert(HOST, host);
        Box::pin(pool.send(request)).await
    }

    /// As [`send`](Self::send), and reads a body of at most `limit` bytes, all within `timeout`.
    pub async fn fetch(
        &self,
        request: Request<Body>,
        timeout: Duration,
        limit: usize,
    ) -> Result<Response<Bytes>, Error> {
        let result = tokio::time::timeout(timeout, self.read(request, limit, || ())).await;
        result.unwrap_or(Err(Error::Timeout))
    }

    /// As [`fetch`](Self::fetch), for as long as a part of the response arrives every `timeout`.
    pub async fn download(
        &self,
        request: Request<Body>,
        timeout: Duration,
        limit: usize,
    ) -> Result<Response<Bytes>, Error> {
        let progress = pintle_progress::Progress::default();
        let call = self.read(request, limit, || progress.advance());
        let result = progress.timeout(timeout, call).await;
        result.unwrap_or(Err(Error::Timeout))
    }

    async fn read(
        &self,
        request: Request<Body>,
        limit: usize,
        advance: impl Fn() + Send + Sync,
    ) -> Result<Response<Bytes>, Error> {
        let (head, mut body) = self.send(request).await?.into_parts();
        let mut whole = Vec::new();
        advance();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Error::transport(&error))?;
            let data = frame.into_data().unwrap_or_default();
            if whole.len() + data.len() > limit {
                return Err(Error::TooLarge(limit));
            }
            whole.extend_from_slice(&data);
            advance();
        }
        Ok(Response::from_parts(head, whole.into()))
    }

    /// GETs `url`, following redirects to HTTPS URLs, and returns the body of a 2xx response, all within `timeout`.
    pub async fn get(
        url: &str,
        tls: &Tls,
        timeout: Duration,
        limit: usize,
    ) -> Result<Bytes, Error> {
        const MAX_REQUESTS: usize = 10;
        let deadline = tokio::time::Instant::now() + timeout;
        let mut url = url.to_owned();
        for _ in 0..MAX_REQUESTS {
            let client = Self::for_url(&url, tls.clone());
            let request = client.request(Method::GET, "", Body::empty())?;
            let response = client
                .fetch(request, deadline - tokio::time::Instant::now(), limit)
                .await?;
            let location = response.headers().get(http::header::LOCATION);
            let Some(location) = location.filter(|_| response.status().is_redirection()) else {
                return success(response);
            };
            let location = String::from_utf8_lossy(location.as_bytes());
            url = match url::Url::parse(&url).and_then(|base| base.join(&location)) {
                Ok(next) if next.scheme() == "https" => next.into(),
                _ => {
                    return Err(Error::Config(format!(
                        "invalid redirect to {location:?}: expected an https URL"
                    )));
                }
            };
        }
        Err(Error::Config(format!(
            "stopped after {MAX_REQUESTS} redirects"
        )))
    }

    /// POSTs JSON to [`url`](Self::url) with `?timeout=`, as Kubernetes calls a webhook, and returns the body of a
    /// 2xx response.
    pub async fn post_json(
        &self,
        body: impl Into<Bytes>,
        timeout: Duration,
        limit: usize,
    ) -> Result<Bytes, Error> {
        let query = format!("?timeout={}s", timeout.as_millis().div_ceil(1000));
        let mut request = self.request(Method::POST, &query, Body::from(body.into()))?;
        request.headers_mut().insert(CONTENT_TYPE, JSON);
        success(self.fetch(request, timeout, limit).await?)
    }

    fn request(&self, method: Method, query: &str, body: Body) -> Result<Request<Body>, Error> {
        let url = validation::Url::split(&self.url);
        let mut target = url.escaped_path();
        match url.query {
            "" => target.push_str(query),
            own => target.extend(["?", own]),
        }
        let request = Request::builder().method(method).uri(target);
        let request = request.header(ACCEPT, JSON).header(USER_AGENT, "pintle");
        request
            .body(body)
            .map_err(|error| Error::Config(format!("invalid URL {:?}: {error}", self.url)))
    }
}

fn success(response: Response<Bytes>) -> Result<Bytes, Error> {
    const SHOWN_BYTES: usize = 512;
    let (status, body) = (response.status(), response.into_body());
    if status.is_success() {
        return Ok(body);
    }
    let shown = String::from_utf8_lossy(&body[..body.len().min(SHOWN_BYTES)]);
    Err(Error::Status(status.as_u16(), shown.trim().to_owned()))
}

/// The pod's global unicast addresses, the primary one first.
pub fn pod_ips(pod: &Object) -> impl Iterator<Item = IpAddr> {
    let others = object_list(pod, "/status/podIPs")
        .iter()
        .map(|entry| text(entry, "/ip"));
    std::iter::once(object_text(pod, "/status/podIP"))
        .chain(others)
        .filter_map(|ip| Some(ip.parse::<IpAddr>().ok()?.to_canonical()))
        .filter(|ip| {
            let is_link_local = match ip {
                IpAddr::V4(ip) => ip.is_link_local(),
                IpAddr::V6(ip) => ip.is_unicast_link_local(),
            };
            !(is_link_local || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
        })
}
