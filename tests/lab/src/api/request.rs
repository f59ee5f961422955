//! A request, which can be sent any number of times.

use std::fmt;
use std::net::SocketAddr;

use anyhow::Result;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header;
use serde_json::Value;

/// The default media type of requests and responses.
pub const JSON: &str = "application/json";
/// The media type of Kubernetes' protobuf encoding.
pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A request for [`Api`](super::Api).
#[must_use]
pub struct Request {
    method: String,
    path: String,
    accept: String,
    content_type: String,
    token: Option<String>,
    body: Bytes,
}

impl Request {
    /// A request with any method and body.
    pub fn new(method: &str, path: impl Into<String>, body: String) -> Self {
        Self {
            method: method.to_owned(),
            path: path.into(),
            accept: JSON.to_owned(),
            content_type: JSON.to_owned(),
            token: None,
            body: body.into(),
        }
    }

    /// A read, list or watch.
    pub fn get(path: impl Into<String>) -> Self {
        Self::new("GET", path, String::new())
    }

    /// A deletion.
    pub fn delete(path: &str) -> Self {
        Self::new("DELETE", path, String::new())
    }

    /// A creation.
    pub fn post(path: &str, body: &Value) -> Self {
        Self::new("POST", path, body.to_string())
    }

    /// An update.
    pub fn put(path: &str, body: &Value) -> Self {
        Self::new("PUT", path, body.to_string())
    }

    /// A strategic merge patch.
    pub fn patch(path: &str, body: &Value) -> Self {
        Self::new("PATCH", path, body.to_string())
            .content_type("application/strategic-merge-patch+json")
    }

    /// A server-side apply.
    pub fn apply(path: &str, body: &Value) -> Self {
        Self::patch(&format!("{path}?fieldManager=applier"), body)
            .content_type("application/apply-patch+yaml")
    }

    /// Sets the media type of the response.
    pub fn accept(mut self, media_type: &str) -> Self {
        media_type.clone_into(&mut self.accept);
        self
    }

    /// Sets the media type of the body.
    pub fn content_type(mut self, media_type: &str) -> Self {
        media_type.clone_into(&mut self.content_type);
        self
    }

    /// Replaces the client's bearer token. An empty token is not sent.
    pub fn token(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    pub(super) fn encode(
        &self,
        server: SocketAddr,
        token: &str,
    ) -> Result<hyper::Request<Full<Bytes>>> {
        let mut request = hyper::Request::builder()
            .method(self.method.as_str())
            .uri(&self.path)
            .header(header::HOST, server.to_string())
            .header(header::USER_AGENT, "lab")
            .header(header::ACCEPT, &self.accept)
            .header(header::CONTENT_TYPE, &self.content_type);
        let token = self.token.as_deref().unwrap_or(token);
        if !token.is_empty() {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        Ok(request.body(Full::new(self.body.clone()))?)
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}
