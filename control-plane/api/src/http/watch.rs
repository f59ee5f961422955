//! Watches over HTTP: one frame per event, a line of JSON or a length-prefixed protobuf message.
//! Over a WebSocket each event is one message, without the length.
//!
//! The body is pulled by the connection, so a client that does not read costs nothing here;
//! when the hub's history has moved past it, it continues from the store's, and gets 410 once that is compacted.

use std::sync::Arc;
use std::time::Duration;

use ::http::request::Parts;
use ::http::{Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use pintle_client::ObjectEventKind;
use pintle_kube_types::status::Status;
use rand::RngExt;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::protobuf::{self, Encoder};
use super::respond::{self, Wanted};
use super::websocket;
use crate::http::Frontend;
use crate::pipeline::Core;
use crate::registry::Resource;
use crate::request::negotiate::Form;
use crate::request::options::WatchOptions;
use crate::storage::stored::Stored;
use crate::storage::watch::{ObjectEvent, ObjectWatch};
use crate::table;

/// Time between bookmarks.
const BOOKMARK_EVERY: Duration = Duration::from_mins(1);
/// A last bookmark goes out this long before the end.
const BOOKMARK_BEFORE_END: Duration = Duration::from_secs(2);
/// A watch without a timeout lasts between this and twice as long.
const DEFAULT_TIMEOUT_SECONDS: u64 = 1800;
/// Frames are gathered to this size while more events are ready.
const GATHER: usize = 32 * 1024;

struct Frames {
    core: Arc<Core>,
    resource: Arc<Resource>,
    wanted: Wanted,
    protobuf: Option<Encoder>,
    events: ObjectWatch,
    bookmarks: bool,
    next_bookmark: Instant,
    end: Instant,
    stop: CancellationToken,
    ended: bool,
    is_websocket: bool,
    _open: super::metrics::OpenWatch,
}

/// Answers with a stream of events.
pub(super) fn respond(
    frontend: &Frontend,
    parts: &Parts,
    resource: Arc<Resource>,
    wanted: Wanted,
    options: &WatchOptions,
    events: ObjectWatch,
) -> Result<Response<Body>, Status> {
    let is_websocket = websocket::is_requested(&parts.headers);
    let timeout = options.timeout.unwrap_or_else(|| {
        let extra = rand::rng().random_range(0..DEFAULT_TIMEOUT_SECONDS);
        Duration::from_secs(DEFAULT_TIMEOUT_SECONDS + extra)
    });
    let now = Instant::now();
    let end = now + timeout;
    let mut frames = Frames {
        stop: frontend.core.serving.end_of_watches(),
        _open: frontend.metrics.open_watch(),
        core: frontend.core.clone(),
        protobuf: Encoder::of(&resource.schema, wanted.format),
        resource,
        wanted,
        events: events.with_data(wanted.needs_data()),
        bookmarks: options.allow_bookmarks,
        next_bookmark: now,
        end,
        ended: false,
        is_websocket,
    };
    frames.next_bookmark = frames.bookmark_after(now);
    let content_type = match frames.protobuf {
        Some(_) => protobuf::WATCH,
        None => respond::JSON,
    };
    let body = stream::unfold(frames, |mut frames| async move {
        let chunk = frames.next_chunk().await?;
        Some((Ok::<_, std::io::Error>(chunk), frames))
    });
    let body = Body::from_stream(body);
    if is_websocket {
        return websocket::accept(parts, body, content_type == respond::JSON);
    }
    Ok(respond::with_type(StatusCode::OK, content_type, body))
}

impl Frames {
    fn bookmark_after(&self, now: Instant) -> Instant {
        let regular = now + BOOKMARK_EVERY;
        let last = self.end.checked_sub(BOOKMARK_BEFORE_END).unwrap_or(now);
        if last > now {
            regular.min(last)
        } else {
            regular
        }
    }

    /// The next frames; `None` at the end.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        let mut out = Vec::new();
        loop {
            let bookmark = self.next_bookmark;
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return None,
                () = tokio::time::sleep_until(self.end) => return None,
                event = self.events.next() => {
                    self.frame(event?, &mut out);
                    // What else is there goes into the same write.
                    while !self.ended && !self.is_websocket && out.len() < GATHER {
                        match futures_util::FutureExt::now_or_never(self.events.next()) {
                            Some(Some(event)) => self.frame(event, &mut out),
                            _ => break,
                        }
                    }
                }
                () = tokio::time::sleep_until(bookmark) => {
                    self.next_bookmark = self.bookmark_after(Instant::now());
                    if self.bookmarks && let Some(event) = self.events.bookmark() {
                        self.frame(Ok(event), &mut out);
                    }
                }
            }
            if !out.is_empty() {
                let omits_length = self.is_websocket && self.protobuf.is_some();
                let start = if omits_length { size_of::<u32>() } else { 0 };
                return Some(Bytes::from(out).slice(start..));
            }
        }
    }

    fn frame(&mut self, event: Result<ObjectEvent, Status>, out: &mut Vec<u8>) {
        let start = out.len();
        let Err(status) = event.and_then(|event| self.write(&event, out)) else {
            return;
        };
        self.ended = true;
        out.truncate(start);
        let json = serde_json::to_vec(&status).unwrap_or_default();
        if self.protobuf.is_some() {
            let encoder = Encoder::status();
            encoder.write_event("ERROR", &encoder.encode(&json).unwrap_or_default(), out);
        } else {
            out.extend_from_slice(b"{\"type\":\"ERROR\",\"object\":");
            out.extend_from_slice(&json);
            out.extend_from_slice(b"}\n");
        }
    }

    fn write(&self, event: &ObjectEvent, out: &mut Vec<u8>) -> Result<(), Status> {
        let type_ = match event.kind {
            ObjectEventKind::Added => "ADDED",
            ObjectEventKind::Modified => "MODIFIED",
            ObjectEventKind::Deleted => "DELETED",
            ObjectEventKind::Bookmark | ObjectEventKind::InitialEventsEnd => "BOOKMARK",
        };
        if let Some(encoder) = &self.protobuf {
            let message = match event.entry() {
                Some(entry) => encoder.entry(entry)?,
                None => encoder.encode(&self.bookmark(event))?.into(),
            };
            encoder.write_event(type_, &message, out);
            return Ok(());
        }
        out.extend_from_slice(b"{\"type\":\"");
        out.extend_from_slice(type_.as_bytes());
        out.extend_from_slice(b"\",\"object\":");
        let version = self.wanted.format.meta_version;
        match (event.entry(), self.wanted.format.form) {
            (None, _) => out.extend(self.bookmark(event)),
            (Some(entry), Form::PartialMetadata) => {
                entry.resident_stored().write_partial(version, out);
            }
            (Some(entry), Form::Table) => out.extend(table::single(
                &*self.resource.table,
                version,
                &Stored::new(
                    table::shown(entry, self.wanted.include)?.into_owned(),
                    entry.revision(),
                ),
                self.wanted.include,
                self.core.clock().now(),
            )?),
            (Some(entry), _) => entry.value()?.write_json(entry.revision(), out),
        }
        out.extend_from_slice(b"}\n");
        Ok(())
    }

    /// The JSON of a bookmark's object.
    fn bookmark(&self, event: &ObjectEvent) -> Vec<u8> {
        let mut metadata = json!({
            "resourceVersion": event.revision.to_string(),
            "creationTimestamp": null,
        });
        if matches!(event.kind, ObjectEventKind::InitialEventsEnd) {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let version = self.wanted.format.meta_version;
        let (kind, api_version) = match self.wanted.format.form {
            Form::Table => {
                let mut table = table::head(&*self.resource.table, version, &metadata);
                table.extend_from_slice(b"]}");
                return table;
            }
            Form::PartialMetadata => ("PartialObjectMetadata", version.to_owned()),
            _ => (&*self.resource.kind, self.resource.api_version()),
        };
        json!({"kind": kind, "apiVersion": api_version, "metadata": metadata})
            .to_string()
            .into_bytes()
    }
}
