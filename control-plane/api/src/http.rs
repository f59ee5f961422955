//! HTTP: from a request to the pipeline and back.
//!
//! One fallback handler with a path parser of its own, because custom resources add paths at
//! run time. Authentication happens here; everything after it is the pipeline's. Every error
//! leaves as a `metav1.Status`.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Instant;

use ::http::request::Parts;
use ::http::{Method, Request, Response, StatusCode};
use axum::Router;
use axum::body::Body;
use axum::extract::State;
use futures_util::FutureExt;
use metrics::Labels;
use pintle_kube_types::status::Status;

use crate::auth::authenticate::PeerCertificate;
use crate::auth::authorize::Access;
use crate::auth::{UserInfo, impersonate};
use crate::pipeline::Core;
use crate::request::negotiate;
use crate::request::path::ResourcePath;
use crate::{discovery, openapi};

mod compress;
mod health;
pub(crate) mod limits;
mod list;
pub(crate) mod metrics;
mod protobuf;
mod resource;
mod respond;
mod watch;

/// The pipeline with the state that only HTTP requests have.
pub(crate) struct Frontend {
    core: Arc<Core>,
    pub(crate) metrics: metrics::Metrics,
    limits: limits::Limits,
}

impl Frontend {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self {
            core,
            metrics: metrics::Metrics::default(),
            limits: limits::Limits::default(),
        }
    }
}

/// The API as an axum router.
pub(crate) fn router(frontend: Arc<Frontend>) -> Router {
    Router::new().fallback(handle).with_state(frontend)
}

async fn handle(State(frontend): State<Arc<Frontend>>, request: Request<Body>) -> Response<Body> {
    let started = Instant::now();
    let path = ResourcePath::parse(request.uri().path());
    let labels = Labels::of(request.method(), path.as_ref());
    let accepts_gzip = openapi::accepts_gzip(request.headers());
    let failures_in_protobuf = negotiate::failures_in_protobuf(request.headers());
    let answered = AssertUnwindSafe(dispatch(&frontend, path, request))
        .catch_unwind()
        .await;
    let response = match answered {
        Ok(Ok(response)) if accepts_gzip => compress::gzip(response),
        Ok(Ok(response)) => response,
        Ok(Err(status)) => respond::failure(&status),
        Err(_panic) => {
            // The panic hook has printed it.
            respond::failure(&Status::internal_error(
                "the server panicked while handling the request",
            ))
        }
    };
    frontend
        .metrics
        .observe(labels, response.status().as_u16(), started.elapsed());
    if failures_in_protobuf {
        return protobuf::failure(response);
    }
    response
}

async fn dispatch(
    frontend: &Frontend,
    path: Option<ResourcePath>,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let core = &frontend.core;
    let (parts, body) = request.into_parts();
    // Impersonation is checked even on the paths that need no credentials.
    let impersonated = if impersonate::is_requested(&parts.headers) {
        let requester = authenticate(core, &parts)?;
        Some(impersonate::effective_user(&core.authorizers, requester, &parts.headers).await?)
    } else {
        None
    };
    if let Some(response) = health::serve(core, &parts) {
        return Ok(response);
    }
    if parts.uri.path() == "/version" || parts.uri.path() == "/version/" {
        return Ok(respond::json_value(
            StatusCode::OK,
            &serde_json::to_value(&core.config.version).unwrap_or_default(),
        ));
    }
    let user = impersonated.map_or_else(|| authenticate(core, &parts), Ok)?;
    if let Some(path) = path {
        return resource::serve(frontend, user, path, Request::from_parts(parts, body)).await;
    }
    let verb = parts.method.as_str().to_ascii_lowercase();
    core.authorizers
        .check(&Access::path(&user, &verb, parts.uri.path()))
        .await?;
    let registry = core.registry.snapshot();
    if let Some(response) =
        discovery::serve(&registry, &parts).or_else(|| openapi::serve(&registry, &parts))
    {
        return Ok(response);
    }
    if parts.method == Method::GET
        && let Some((media_type, document)) = core.config.token_issuer.document(parts.uri.path())
    {
        let body = Body::from(document.to_string());
        return Ok(respond::with_type(StatusCode::OK, media_type, body));
    }
    match parts.uri.path() {
        "/metrics" if parts.method == Method::GET => Ok(frontend.metrics.render(core)),
        _ => Ok(respond::page_not_found()),
    }
}

fn authenticate(core: &Core, parts: &Parts) -> Result<UserInfo, Status> {
    core.config
        .authenticator
        .authenticate(parts, parts.extensions.get::<PeerCertificate>())
}
