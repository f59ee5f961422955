//! The two forms of response that all routes share: a failure, and a stream of JSON lines.

use std::convert::Infallible;

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::{Stream, StreamExt};
use http::{StatusCode, header};
use pintle_rest::ApiError;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

/// An error for the page to show.
#[derive(Debug)]
pub(crate) struct Failure {
    status: StatusCode,
    message: String,
}

impl Failure {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, message }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({ "status": self.status.as_u16(), "message": self.message })
    }
}

/// 401 is reserved for the page's own session, and 502 means that the cluster cannot be read at all.
impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        let status = match &error {
            ApiError::InvalidName { .. } | ApiError::Status { code: 400, .. } => {
                StatusCode::BAD_REQUEST
            }
            ApiError::Status { code: 403, .. } => StatusCode::FORBIDDEN,
            ApiError::Status { code: 404, .. } => StatusCode::NOT_FOUND,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self::new(status, error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, Json(self.to_json())).into_response()
    }
}

/// Writes one line per value. The stream is polled only as fast as the browser reads, and dropped when it leaves.
pub(crate) fn json_lines(
    values: impl Stream<Item = Value> + Send + 'static,
    permit: OwnedSemaphorePermit,
) -> Response {
    let lines = values.map(move |value| {
        let _held = &permit;
        Ok::<_, Infallible>(format!("{value}\n"))
    });
    let content_type = [(header::CONTENT_TYPE, "application/x-ndjson")];
    (content_type, Body::from_stream(lines)).into_response()
}
