//! Responses: status codes, headers, and the forms of single objects.

use ::http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WARNING};
use ::http::{HeaderValue, Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::status::{Reason, Status};
use serde_json::Value;

use super::protobuf::{Encoder, Failure};
use crate::pipeline::Core;
use crate::request::negotiate::{self, Form, PROTOBUF};
use crate::request::path::Query;
use crate::request::protobuf;
use crate::storage::stored::Stored;
use crate::table;
use crate::table::IncludeObject;

pub(super) const JSON: &str = "application/json";

/// How a client wants its answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted {
    pub(super) form: Form,
    pub(super) include: IncludeObject,
    pub(super) pretty: bool,
}

impl Wanted {
    pub(super) fn of(
        parts: &::http::request::Parts,
        query: &Query,
        kind: &KindSchema,
        has_table: bool,
    ) -> Result<Self, Status> {
        let header = |name: ::http::HeaderName| {
            parts
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        let include = match query.get("includeObject") {
            None | Some("" | "Metadata") => IncludeObject::Metadata,
            Some("None") => IncludeObject::None,
            Some("Object") => IncludeObject::Object,
            Some(other) => {
                return Err(Status::bad_request(format!(
                    "unrecognized includeObject value: {other:?}"
                )));
            }
        };
        // As Kubernetes: people who type requests by hand want to read the answer.
        let agent = header(::http::header::USER_AGENT);
        let pretty = query.flag("pretty")?.unwrap_or_else(|| {
            ["curl", "Wget", "Mozilla/5.0"]
                .iter()
                .any(|by_hand| agent.starts_with(by_hand))
        });
        Ok(Self {
            form: negotiate::negotiate(&parts.headers, protobuf::supports(kind), has_table)?,
            include,
            pretty,
        })
    }
}

/// A response with the headers every one has.
pub(super) fn with_type(
    code: StatusCode,
    content_type: &'static str,
    body: Body,
) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

pub(super) fn text(code: StatusCode, body: String) -> Response<Body> {
    with_type(code, "text/plain; charset=utf-8", Body::from(body))
}

/// What Go's mux answers for a path nothing is at.
pub(super) fn page_not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

pub(super) fn json_bytes(code: StatusCode, bytes: Bytes) -> Response<Body> {
    with_type(code, JSON, Body::from(bytes))
}

pub(super) fn json_value(code: StatusCode, value: &Value) -> Response<Body> {
    json_bytes(code, value.to_string().into())
}

/// A failure as `metav1.Status`.
pub(super) fn failure(status: &Status) -> Response<Body> {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if status.code >= 500 && matches!(status.reason, Reason::InternalError | Reason::Unknown) {
        tracing::error!(%status, "a request failed");
    }
    let body = Bytes::from(serde_json::to_vec(status).unwrap_or_default());
    let mut response = json_bytes(code, body.clone());
    response.extensions_mut().insert(Failure(body));
    let retry = status
        .details
        .as_ref()
        .map_or(0, |details| details.retry_after_seconds);
    if retry > 0 {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from(retry));
    }
    response
}

/// One object of a kind, or the `Status` of a success, in the form the client wants.
pub(super) fn object(
    core: &Core,
    kind: &KindSchema,
    printer: &dyn table::Table,
    wanted: Wanted,
    code: StatusCode,
    stored: &Stored,
) -> Result<Response<Body>, Status> {
    crate::audit::response_object(stored);
    let is_status = stored.value().is_status();
    let mut response = if let Some(encoder) = Encoder::of(kind, wanted.form) {
        let encoder = if is_status {
            Encoder::status()
        } else {
            encoder
        };
        with_type(code, PROTOBUF, encoder.object(&stored.json())?.into())
    } else {
        match wanted.form {
            Form::Yaml => yaml(code, &stored.object()?.into_value())?,
            Form::PartialMetadata if !is_status => {
                let mut json = Vec::new();
                stored.write_partial(&mut json);
                json_bytes(code, json.into())
            }
            Form::Table if !is_status => {
                let table = table::single(printer, stored, wanted.include, core.clock().now())?;
                json_bytes(code, table.into())
            }
            _ if wanted.pretty => pretty(code, &stored.object()?.into_value()),
            _ => json_bytes(code, stored.json()),
        }
    };
    for warning in stored.warnings() {
        warn(&mut response, warning);
    }
    Ok(response)
}

/// Adds a `Warning` header.
pub(super) fn warn(response: &mut Response<Body>, warning: &str) {
    let quoted = warning.replace('\\', "\\\\").replace('"', "\\\"");
    if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{quoted}\"")) {
        response.headers_mut().append(WARNING, value);
    }
}

pub(super) fn pretty(code: StatusCode, value: &Value) -> Response<Body> {
    let mut bytes = serde_json::to_vec_pretty(value).unwrap_or_default();
    bytes.push(b'\n');
    json_bytes(code, bytes.into())
}

pub(super) fn yaml(code: StatusCode, value: &Value) -> Result<Response<Body>, Status> {
    let text = serde_saphyr::to_string(value).map_err(Status::internal_error)?;
    Ok(with_type(code, "application/yaml", Body::from(text)))
}
