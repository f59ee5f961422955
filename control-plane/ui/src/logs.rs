//! `GET /api/logs`: the end of a container's log, and optionally what follows.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Query, State};
use axum::response::Response;
use bytes::Bytes;
use futures_util::StreamExt;
use pintle_rest::{ApiError, Resource, lines};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Config;
use crate::response::{Failure, json_lines};
use crate::session::Session;

const TAIL_LINES: &str = "1000";
/// Longer lines are truncated.
const MAX_LINE_BYTES: usize = 8 << 10;
const MAX_BATCH: usize = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Parameters {
    namespace: String,
    pod: String,
    container: String,
    #[serde(default)]
    follow: bool,
    #[serde(default)]
    previous: bool,
}

pub(crate) async fn stream(
    State(config): State<Arc<Config>>,
    Extension(session): Extension<Session>,
    Query(log): Query<Parameters>,
) -> Result<Response, Failure> {
    let permit = session.reserve_stream()?;
    let path = Resource::POD
        .object(&log.namespace, &log.pod)
        .join("log")
        .query("container", &log.container)
        .query("follow", &log.follow.to_string())
        .query("previous", &log.previous.to_string())
        .query("timestamps", "true")
        .query("tailLines", TAIL_LINES);
    let lines = lines(config.api.stream(&path).await?, MAX_LINE_BYTES);
    Ok(json_lines(lines.ready_chunks(MAX_BATCH).map(batch), permit))
}

fn batch(results: Vec<Result<Bytes, ApiError>>) -> Value {
    let (mut lines, mut failure) = (Vec::new(), None);
    for result in results {
        match result {
            Ok(line) => lines.push(String::from_utf8_lossy(&line).into_owned()),
            Err(error) => failure = Some(Failure::from(error).to_json()),
        }
    }
    json!({ "lines": lines, "error": failure })
}
