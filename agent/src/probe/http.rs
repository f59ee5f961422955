//! HTTP requests of probes and hooks, as the kubelet sends them (pkg/probe/http).
//!
//! One connection per request, no proxy, no compression. Redirects are followed on the same host.

use std::time::Duration;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::HTTPGetAction;
use pintle_http::client;
use pintle_kube_types::version::RELEASE;
use pintle_util::error::chain;
use url::{Position, Url};

use super::check::{Target, TargetError};
use super::dial::{self, DialError};

/// Bytes of a response body that are read.
const BODY_LIMIT: usize = 10 * 1024;
/// Requests of one attempt, redirects included.
const REQUEST_LIMIT: usize = 10;

/// A request that got no response.
#[derive(Debug, thiserror::Error)]
#[error("Get {url:?}")]
pub struct HttpError {
    url: String,
    /// Why.
    pub source: Cause,
}

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// No connection.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// A header of the action cannot be sent.
    #[error("net/http: invalid header field value for {0:?}")]
    Header(String),
    /// The request cannot be built.
    #[error("malformed request")]
    Request(#[from] http::Error),
    /// The server closed the connection without a response.
    #[error("EOF")]
    Closed,
    /// The exchange broke.
    #[error(transparent)]
    Exchange(hyper::Error),
    /// A redirect leads nowhere.
    #[error("failed to parse Location header {0:?}")]
    Location(String),
    /// Redirects do not end.
    #[error("stopped after {REQUEST_LIMIT} redirects")]
    Redirects,
    /// No response in time.
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
}

impl From<hyper::Error> for Cause {
    fn from(error: hyper::Error) -> Self {
        if error.is_incomplete_message() || error.is_canceled() {
            Self::Closed
        } else {
            Self::Exchange(error)
        }
    }
}

/// A request to a container.
#[derive(Clone, Debug)]
pub struct HttpRequest {
    tls: bool,
    host: String,
    port: u16,
    /// Escaped, with its query.
    path: String,
    headers: Vec<(String, String)>,
    user_agent: String,
}

/// The last response of an attempt.
#[derive(Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// The beginning of the body, or why it could not be read.
    pub body: Result<String, String>,
}

/// What one request led to.
enum Hop {
    Done(Response),
    Redirect(HttpRequest),
}

impl HttpRequest {
    /// The request of an action; `purpose` is `probe` or `lifecycle`.
    pub fn new(
        action: &HTTPGetAction,
        target: &Target,
        purpose: &str,
    ) -> Result<Self, TargetError> {
        let scheme = action.scheme.as_deref().unwrap_or_default();
        let headers = action.http_headers.iter().flatten();
        Ok(Self {
            tls: scheme.eq_ignore_ascii_case("https"),
            host: target.host(action.host.as_deref())?,
            port: target.port(&action.port)?,
            path: request_target(action.path.as_deref().unwrap_or_default()),
            headers: headers
                .map(|header| (header.name.to_ascii_lowercase(), header.value.clone()))
                .collect(),
            user_agent: format!("kube-{purpose}/{RELEASE}"),
        })
    }

    /// `host:port`.
    pub fn authority(&self) -> String {
        dial::join_host_port(&self.host, self.port)
    }

    /// The same request over plain HTTP, without credentials.
    #[must_use]
    pub fn without_tls(mut self) -> Self {
        self.tls = false;
        self.headers.retain(|(name, _)| name != "authorization");
        self
    }

    fn url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}{}", self.authority(), self.path)
    }

    /// The first value that the action gives a header.
    fn header(&self, wanted: &str) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(name, _)| name == wanted)?;
        Some(value)
    }

    /// The action's headers replace the defaults; an empty `Accept` or `User-Agent` removes one.
    fn message<B: Default>(&self, http2: bool) -> Result<http::Request<B>, Cause> {
        let authority = self.authority();
        let host = self.header("host").filter(|host| !host.is_empty());
        let host = host.unwrap_or(&authority);
        let user_agent = self.header("user-agent").unwrap_or(&self.user_agent);
        let accept = self.header("accept");
        let mut fields = Vec::new();
        fields.extend((!http2).then_some(("host", host)));
        fields.extend((!user_agent.is_empty()).then_some(("user-agent", user_agent)));
        fields.extend(accept.is_none().then_some(("accept", "*/*")));
        for (name, value) in &self.headers {
            match name.as_str() {
                "host" | "user-agent" | "content-length" | "transfer-encoding" | "trailer" => {}
                "accept" if accept == Some("") => {}
                name => fields.push((name, value.as_str())),
            }
        }
        if !http2 && self.header("connection") != Some("close") {
            fields.push(("connection", "close"));
        }
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            let field = HeaderName::try_from(name).ok();
            let value = HeaderValue::from_bytes(value.trim_matches([' ', '\t']).as_bytes()).ok();
            let invalid = || Cause::Header(name.to_owned());
            let (field, value) = field.zip(value).ok_or_else(invalid)?;
            headers.try_append(field, value).ok().ok_or_else(invalid)?;
        }
        let uri = if http2 {
            format!("https://{host}{}", self.path)
        } else {
            self.path.clone()
        };
        let mut message = http::Request::get(uri).body(B::default())?;
        *message.headers_mut() = headers;
        Ok(message)
    }

    /// The request that a response redirects to, unless that is for another host.
    fn redirect(&self, response: &http::Response<Incoming>) -> Result<Option<Self>, Cause> {
        let redirects = matches!(response.status().as_u16(), 301..=303 | 307 | 308);
        let location = response.headers().get(header::LOCATION);
        let Some(location) = location.filter(|location| redirects && !location.is_empty()) else {
            return Ok(None);
        };
        let location = String::from_utf8_lossy(location.as_bytes());
        let invalid = || Cause::Location(location.to_string());
        let base = Url::parse(&self.url()).ok().ok_or_else(invalid)?;
        let url = base.join(&location).ok().ok_or_else(invalid)?;
        if url.host() != base.host() {
            return Ok(None);
        }
        let mut next = self.clone();
        next.tls = match url.scheme() {
            "http" => false,
            "https" => true,
            _ => return Err(invalid()),
        };
        next.port = url.port_or_known_default().ok_or_else(invalid)?;
        next.path = request_target(&url[Position::BeforePath..Position::AfterQuery]);
        // A custom Host outlives only a relative redirect.
        if Url::parse(&location).is_ok() {
            next.headers.retain(|(name, _)| name != "host");
        }
        Ok(Some(next))
    }
}

/// The path of an action as a request target. Its query and escapes are kept and its fragment is
/// dropped; a path that is not a valid URL is escaped whole.
fn request_target(path: &str) -> String {
    let reference = path.split('#').next().unwrap_or_default();
    let before_query = reference.split('?').next().unwrap_or_default();
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_url = before_query.split('%').skip(1).all(is_escape)
        && !reference.bytes().any(|byte| byte.is_ascii_control());
    let (text, kept): (&str, &[u8]) = if is_url {
        (reference, b"%?[]!'()*")
    } else {
        (path, b"")
    };
    let root = if text.starts_with('/') { "" } else { "/" };
    let kept = [b"$&+,/:;=@", kept].concat();
    format!(
        "{root}{}",
        pintle_util::percent::percent_encode(text, &kept)
    )
}

/// Sends a request and follows its redirects, all within `timeout`.
pub async fn get(request: &HttpRequest, timeout: Duration) -> Result<Response, HttpError> {
    let began = tokio::time::Instant::now();
    let has_referer = request.header("referer").is_some();
    let mut request = request.clone();
    let mut source = Cause::Redirects;
    for _ in 0..REQUEST_LIMIT {
        let mut status = None;
        let left = timeout.saturating_sub(began.elapsed());
        let hop = tokio::time::timeout(left, Box::pin(exchange(&request, &mut status))).await;
        match (hop, status) {
            (Ok(Ok(Hop::Done(response))), _) => return Ok(response),
            (Ok(Ok(Hop::Redirect(mut next))), _) => {
                if !has_referer {
                    next.headers.retain(|(name, _)| name != "referer");
                    if next.tls || !request.tls {
                        next.headers.push(("referer".to_owned(), request.url()));
                    }
                }
                request = next;
                continue;
            }
            (Ok(Err(cause)), _) => source = cause,
            (Err(_), None) => source = Cause::Timeout,
            (Err(_), Some(status)) => {
                let message = "context deadline exceeded \
                    (Client.Timeout or context cancellation while reading body)";
                let body = Err(message.to_owned());
                return Ok(Response { status, body });
            }
        }
        break;
    }
    let url = request.url();
    Err(HttpError { url, source })
}

/// One request; `status` is set before the body of a final response is read.
async fn exchange(request: &HttpRequest, status: &mut Option<u16>) -> Result<Hop, Cause> {
    if !request.tls {
        let stream = dial::tcp(&request.host, request.port).await?;
        return over_http1(request, stream, status).await;
    }
    let stream = dial::tls(&request.host, request.port).await?;
    if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
        return over_http1(request, stream, status).await;
    }
    let (mut sender, connection) = client::http2(&client::http2_settings(), stream).await?;
    let response = sender.send_request(request.message(true)?);
    drive(connection, receive(request, response, status)).await
}

async fn over_http1(
    request: &HttpRequest,
    stream: impl pintle_http::Stream,
    status: &mut Option<u16>,
) -> Result<Hop, Cause> {
    let mut settings = client::http1_settings();
    settings.title_case_headers(true);
    let (mut sender, connection) = client::http1(&settings, stream).await?;
    let response = sender.send_request(request.message(false)?);
    drive(connection, receive(request, response, status)).await
}

/// Polls a connection until `exchange` is done, which also learns of the connection's errors.
async fn drive<T>(connection: impl Future, exchange: impl Future<Output = T>) -> T {
    let connection = async {
        connection.await;
        std::future::pending().await
    };
    tokio::select! {
        result = exchange => result,
        never = connection => never,
    }
}

async fn receive(
    request: &HttpRequest,
    response: impl Future<Output = hyper::Result<http::Response<Incoming>>>,
    status: &mut Option<u16>,
) -> Result<Hop, Cause> {
    let response = response.await?;
    if let Some(next) = request.redirect(&response)? {
        return Ok(Hop::Redirect(next));
    }
    let status = *status.insert(response.status().as_u16());
    let body = read_body(response.into_body()).await;
    Ok(Hop::Done(Response { status, body }))
}

async fn read_body(mut body: Incoming) -> Result<String, String> {
    let mut content = Vec::new();
    while content.len() < BODY_LIMIT
        && let Some(frame) = body.frame().await
    {
        match frame {
            Ok(frame) => content.extend(frame.into_data().unwrap_or_default()),
            // Many servers end a body without TLS's close_notify, which Go accepts.
            Err(error) if chain(&error).contains("close_notify") => break,
            Err(error) => return Err(chain(&error)),
        }
    }
    content.truncate(BODY_LIMIT);
    Ok(String::from_utf8_lossy(&content).into_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::request_target;

    #[test]
    fn paths_are_escaped_as_go_does() {
        for (path, expected) in [
            ("", "/"),
            ("healthz", "/healthz"),
            ("?a=b", "/?a=b"),
            ("/a/../b?x=%2F&y#part", "/a/../b?x=%2F&y"),
            ("/a b/é", "/a%20b/%C3%A9"),
            ("/a%2Fb", "/a%2Fb"),
            ("/100%?a", "/100%25%3Fa"),
            ("/a\r\nX: y", "/a%0D%0AX:%20y"),
        ] {
            assert_eq!(request_target(path), expected, "{path:?}");
        }
    }

    proptest! {
        #[test]
        fn every_path_becomes_a_valid_target(path in any::<String>()) {
            prop_assert!(request_target(&path).parse::<http::Uri>().is_ok());
        }
    }
}
