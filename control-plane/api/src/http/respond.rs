//! Responses: status codes, headers, and the forms of single objects.

use ::http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER, WARNING, X_CONTENT_TYPE_OPTIONS};
use ::http::{HeaderValue, Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::status::{Reason, Status};
use serde_json::Value;

use super::protobuf::{Encoder, Failure};
use crate::pipeline::Core;
use crate::request::negotiate::{self, Form, Format, PROTOBUF, Style};
use crate::request::path::Query;
use crate::storage::stored::Stored;
use crate::table;
use crate::table::IncludeObject;

pub(super) const JSON: &str = "application/json";
/// A larger list stays compact JSON, which is YAML too, because restyling holds all of it in memory.
const MAX_RESTYLED_BYTES: usize = 64 << 20;

/// How a client wants its answer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wanted {
    pub(super) format: Format,
    pub(super) include: IncludeObject,
}

impl Wanted {
    pub(super) fn of(
        parts: &::http::request::Parts,
        query: &Query,
        is_offered: &dyn Fn(&Format) -> bool,
    ) -> Result<Self, Status> {
        let format = negotiate::negotiate(&parts.headers, &parts.uri, is_offered)?;
        let include = query.get("includeObject");
        let include = match include.filter(|_| format.form == Form::Table) {
            None | Some("" | "Metadata") => IncludeObject::Metadata,
            Some("None") => IncludeObject::None,
            Some("Object") => IncludeObject::Object,
            Some(other) => {
                return Err(Status::bad_request(format!(
                    "unrecognized includeObject value: {other:?}"
                )));
            }
        };
        Ok(Self { format, include })
    }

    /// Whether the response shows more of an object than its metadata and its table row.
    pub(super) fn needs_data(self) -> bool {
        match self.format.form {
            Form::PartialMetadata | Form::PartialProtobuf => false,
            Form::Table => self.include == IncludeObject::Object,
            _ => true,
        }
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
    no_sniff(with_type(
        code,
        "text/plain; charset=utf-8",
        Body::from(body),
    ))
}

fn no_sniff(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// What Go's mux answers for a path nothing is at.
pub(super) fn page_not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

pub(super) fn json_bytes(code: StatusCode, bytes: Bytes) -> Response<Body> {
    let mut line = Vec::from(bytes);
    line.reserve_exact(1);
    line.push(b'\n');
    with_type(code, JSON, Body::from(line))
}

pub(super) fn pretty(value: &Value) -> Response<Body> {
    json_bytes(StatusCode::OK, format!("{value:#}").into())
}

/// A failure as `metav1.Status`.
pub fn failure(status: &Status) -> Response<Body> {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if status.code >= 500 && matches!(status.reason, Reason::InternalError | Reason::Unknown) {
        tracing::error!(%status, "a request failed");
    }
    let body = Bytes::from(serde_json::to_vec(status).unwrap_or_default());
    let mut response = no_sniff(json_bytes(code, body.clone()));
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
    let mut response = if let Some(encoder) = Encoder::of(kind, wanted.format) {
        let encoder = if is_status {
            Encoder::status()
        } else {
            encoder
        };
        with_type(code, PROTOBUF, encoder.object(&stored.json())?.into())
    } else {
        let version = wanted.format.meta_version;
        match wanted.format.form {
            Form::PartialMetadata if !is_status => {
                let mut json = Vec::new();
                stored.write_partial(version, &mut json);
                json_bytes(code, json.into())
            }
            Form::Table if !is_status => {
                let table =
                    table::single(printer, version, stored, wanted.include, core.clock().now())?;
                json_bytes(code, table.into())
            }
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
    if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
        response.headers_mut().append(WARNING, value);
    }
}

/// Rewrites a finite JSON response in another style.
pub(super) async fn restyle(response: Response<Body>, style: Style) -> Response<Body> {
    let content_type = response.headers().get(CONTENT_TYPE);
    if style == Style::Compact || content_type.is_none_or(|it| it != JSON) {
        return response;
    }
    let (mut head, body) = response.into_parts();
    if style == Style::Yaml {
        head.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/yaml"));
    }
    let size = head.extensions.get::<super::compress::Size>();
    if size.is_some_and(|size| size.0 > MAX_RESTYLED_BYTES) {
        return Response::from_parts(head, body);
    }
    let json = match axum::body::to_bytes(body, usize::MAX).await {
        Ok(json) => json,
        Err(error) => return failure(&Status::internal_error(error)),
    };
    // A list that is too deep to parse stays as it is, which is YAML too.
    let value = serde_json::from_slice::<Value>(&json).ok();
    let text = if style == Style::Yaml {
        value.and_then(|value| pintle_yaml::to_string(&value).ok())
    } else {
        value.map(|value| format!("{value:#}\n"))
    };
    Response::from_parts(head, text.map_or_else(|| json.into(), Body::from))
}
