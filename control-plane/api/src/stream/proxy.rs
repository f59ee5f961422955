//! An HTTP reverse proxy to a pod, for `pods/proxy` and `services/proxy`.
//!
//! Each request gets its own port-forward stream, so the server needs no route to the pod.

use std::net::SocketAddr;

use ::http::header::{AUTHORIZATION, CONNECTION, COOKIE, HOST, LOCATION, UPGRADE};
use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use axum::BoxError;
use axum::body::Body;
use hyper::rt::Executor as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo};
use pintle_kube_types::{Object, Status};
use pintle_proto::node::PortForwardTarget;
use pintle_proto::node::open_stream::Target;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{NodeProxy, node_of, port_forward, upgrade};

mod rewrite;
mod tunnel;

/// RFC 9110, section 7.6.1.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The destination of a proxied request.
pub struct Backend {
    /// The pod, which names its node.
    pub pod: Object,
    /// Its IP address and port.
    pub address: SocketAddr,
    /// Whether it speaks HTTPS.
    pub tls: bool,
}

/// Forwards a request for `/api/v1/namespaces/NAMESPACE/RESOURCE/NAME/proxy[/PATH]`.
pub async fn serve(
    nodes: &dyn NodeProxy,
    backend: &Backend,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    exchange(nodes, backend, request).await.map_err(|error| {
        let cause = pintle_util::error::root_cause(&*error);
        Status::service_unavailable(format!("error trying to reach service: {cause}"))
    })
}

async fn exchange(
    nodes: &dyn NodeProxy,
    backend: &Backend,
    mut request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    let client_upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, body) = request.into_parts();
    let uri = std::mem::take(&mut parts.uri);
    let (prefix, path) = split(uri.path());
    let query = uri.query().map_or_default(|query| format!("?{query}"));
    let upgrades = parts.headers.contains_key(UPGRADE);
    if path.is_empty() && !upgrades && matches!(parts.method, Method::GET | Method::HEAD) {
        // Relative links resolve correctly only below a trailing slash.
        let redirect = Response::builder().status(StatusCode::MOVED_PERMANENTLY);
        return Ok(redirect
            .header(LOCATION, format!("{prefix}/{query}"))
            .body(Body::empty())?);
    }
    let address = backend.address.to_string();
    let host = match (uri.authority(), parts.headers.get(HOST)) {
        (Some(authority), _) => authority.to_string(),
        (None, Some(host)) => host.to_str()?.to_owned(),
        (None, None) => address.clone(),
    };
    parts.uri = format!("/{}{query}", path.strip_prefix('/').unwrap_or(path)).parse()?;
    parts.version = Version::HTTP_11;
    prepare_headers(&mut parts.headers, upgrades)?;
    parts.headers.insert(HOST, host.parse()?);
    parts.headers.insert(
        "x-forwarded-uri",
        HeaderValue::from_bytes(uri.path().as_bytes())?,
    );

    let tunnel = connect(nodes, backend).await?;
    let mut settings = pintle_http::client::http1_settings();
    // hyper then queues a few chunks of an upload, and not as many bytes as the response's headers may have.
    settings.writev(true);
    let (mut sender, connection) = pintle_http::client::http1(&settings, tunnel).await?;
    // Queued before the connection runs, so that a refusal by the agent becomes its error.
    let response = sender.send_request(Request::from_parts(parts, body));
    TokioExecutor::new().execute(connection);
    let mut response = response.await?;

    let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    if switches && !upgrades {
        return Err("unrequested protocol upgrade".into());
    }
    // A redirect would have the client repeat its upgrade, with its credentials, at a URL such as another pod's `exec`.
    let code = response.status().as_u16();
    if upgrades && !switches && code < 400 {
        return Err(format!("invalid upgrade response: status code {code}").into());
    }
    if switches {
        let spliced = splice(client_upgrade, hyper::upgrade::on(&mut response));
        TokioExecutor::new().execute(crate::audit::inherit(spliced));
    }
    // With HTTP/1.0 framing a truncated body would look complete.
    *response.version_mut() = Version::HTTP_11;
    remove_hop_by_hop(response.headers_mut(), switches);
    let links = rewrite::Links {
        prefix,
        hosts: [&host, &address],
    };
    links.response(response.map(Body::new)).await
}

/// Connects to a backend through the agent of its node.
pub(crate) async fn connect(
    nodes: &dyn NodeProxy,
    backend: &Backend,
) -> Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>, BoxError> {
    let node = node_of(&backend.pod).ok_or("the pod has no node")?;
    let target = PortForwardTarget {
        address: backend.address.to_string(),
        ..port_forward::target(&backend.pod)
    };
    let stream = nodes.open(node, Target::PortForward(target)).await?;
    Ok(tunnel::connect(stream, backend).await?)
}

/// Splits a path after the `proxy` segment, without decoding it.
fn split(path: &str) -> (&str, &str) {
    // A second leading slash would turn the prefix into a host name.
    let path = &path[(path.len() - path.trim_start_matches('/').len()).saturating_sub(1)..];
    let segments = 7 + usize::from(path.starts_with("/api/v1/watch/"));
    let end = path.match_indices('/').nth(segments);
    path.split_at(end.map_or(path.len(), |(index, _)| index))
}

/// Removes the headers that are meant for the API server, above all the client's credentials.
pub(crate) fn prepare_headers(headers: &mut HeaderMap, upgrades: bool) -> Result<(), BoxError> {
    remove_hop_by_hop(headers, upgrades);
    headers.remove(AUTHORIZATION);
    remove_where(headers, &|name| name.starts_with("impersonate-"));
    // HTTP/2 may split this header (RFC 9113, section 8.2.3).
    let cookies: Vec<&[u8]> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))?;
        headers.insert(COOKIE, joined);
    }
    Ok(())
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap, keep_upgrade: bool) {
    let upgrade = headers.get(UPGRADE).filter(|_| keep_upgrade).cloned();
    let listed: Vec<String> = headers
        .get_all(CONNECTION)
        .iter()
        .flat_map(|value| value.to_str().unwrap_or_default().split(','))
        .map(|name| name.trim().to_ascii_lowercase())
        .collect();
    remove_where(headers, &|name| {
        HOP_BY_HOP.contains(&name) || listed.iter().any(|listed| listed == name)
    });
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    }
}

fn remove_where(headers: &mut HeaderMap, matches: &dyn Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| matches(name.as_str()))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Joins two upgraded connections until both have closed.
pub(crate) async fn splice(client: OnUpgrade, pod: OnUpgrade) {
    if let (Some(client), Some(pod)) =
        tokio::join!(upgrade::upgraded(client), upgrade::upgraded(pod))
    {
        let result =
            tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(pod)).await;
        tracing::trace!(?result, "proxied connection closed");
    }
}
