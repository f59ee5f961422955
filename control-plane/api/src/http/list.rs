//! Lists: stored bytes strung together as they are sent, never decoded unless a table or
//! metadata alone is wanted.

use std::sync::Arc;

use ::http::{Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;
use pintle_kube_types::Object;
use pintle_kube_types::status::Status;
use serde_json::{Map, Value, json};

use super::respond::{self, Wanted};
use crate::pipeline::{Core, Page};
use crate::registry::Resource;
use crate::request::negotiate::Form;
use crate::storage::hub::Entry;
use crate::storage::stored::Stored;
use crate::table;

/// Bytes sent at a time.
const CHUNK: usize = 64 * 1024;

fn metadata(page: &Page) -> Value {
    let mut metadata = Map::new();
    metadata.insert(
        "resourceVersion".to_owned(),
        Value::from(page.revision.to_string()),
    );
    if let Some(token) = &page.continue_token {
        metadata.insert("continue".to_owned(), Value::from(token.as_str()));
    }
    if let Some(remaining) = page.remaining {
        metadata.insert("remainingItemCount".to_owned(), Value::from(remaining));
    }
    Value::Object(metadata)
}

/// A page in the form the client wants.
pub(super) fn respond(
    core: &Core,
    resource: &Resource,
    wanted: Wanted,
    page: Page,
) -> Result<Response<Body>, Status> {
    let metadata = metadata(&page);
    let objects = || -> Result<Vec<Arc<Object>>, Status> {
        page.items
            .iter()
            .map(|entry| entry.object_with_version().map(Arc::new))
            .collect()
    };
    let whole = || -> Result<Value, Status> {
        let items: Vec<Value> = objects()?.iter().map(|object| object.to_value()).collect();
        Ok(json!({
            "kind": resource.list_kind,
            "apiVersion": resource.api_version(),
            "metadata": metadata,
            "items": items,
        }))
    };
    match wanted.form {
        Form::Table => {
            let table = table::render(
                &*resource.table,
                &objects()?,
                wanted.include,
                metadata,
                core.clock().now(),
            );
            Ok(respond::json_value(StatusCode::OK, &table))
        }
        Form::PartialMetadata => {
            let items: Vec<Value> = objects()?
                .iter()
                .map(|object| respond::partial(object))
                .collect();
            let list = json!({
                "kind": "PartialObjectMetadataList",
                "apiVersion": "meta.k8s.io/v1",
                "metadata": metadata,
                "items": items,
            });
            Ok(respond::json_value(StatusCode::OK, &list))
        }
        Form::Yaml => respond::yaml(StatusCode::OK, &whole()?),
        Form::Object if wanted.pretty => Ok(respond::pretty(StatusCode::OK, &whole()?)),
        Form::Object => {
            let head = format!(
                "{{\"kind\":{},\"apiVersion\":{},\"metadata\":{metadata},\"items\":[",
                Value::from(resource.list_kind.as_ref()),
                Value::from(resource.api_version()),
            );
            Ok(stream_items(head, page.items))
        }
    }
}

/// The objects a deletecollection deleted.
pub(super) fn respond_deleted(
    resource: &Resource,
    deleted: &[Stored],
) -> Result<Response<Body>, Status> {
    let items: Vec<Value> = deleted
        .iter()
        .map(|stored| stored.object().map(Object::into_value))
        .collect::<Result<_, _>>()?;
    Ok(respond::json_value(
        StatusCode::OK,
        &json!({
            "kind": resource.list_kind,
            "apiVersion": resource.api_version(),
            "metadata": {},
            "items": items,
        }),
    ))
}

/// A list as it is being sent.
struct Sender {
    items: std::vec::IntoIter<Arc<Entry>>,
    first: bool,
    ended: bool,
    buffer: Vec<u8>,
}

impl Sender {
    fn fill(&mut self) {
        while self.buffer.len() < CHUNK && !self.ended {
            let Some(entry) = self.items.next() else {
                self.buffer.extend_from_slice(b"]}");
                self.ended = true;
                return;
            };
            if !self.first {
                self.buffer.push(b',');
            }
            self.first = false;
            entry.value().write_json(entry.revision(), &mut self.buffer);
        }
    }
}

impl Iterator for Sender {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        self.fill();
        let chunk = std::mem::take(&mut self.buffer);
        (!chunk.is_empty()).then_some(chunk)
    }
}

fn stream_items(head: String, items: Vec<Arc<Entry>>) -> Response<Body> {
    let size: usize = items.iter().map(|entry| entry.value().len()).sum();
    let mut sender = Sender {
        items: items.into_iter(),
        first: true,
        ended: false,
        buffer: head.into_bytes(),
    };
    if size < CHUNK {
        // Small enough to have a length.
        let bytes = sender.next().unwrap_or_default();
        let mut whole = bytes;
        whole.extend(sender.flatten());
        return respond::json_bytes(StatusCode::OK, whole.into());
    }
    let chunks = sender.map(|chunk| Ok::<_, std::io::Error>(Bytes::from(chunk)));
    let body = Body::from_stream(stream::iter(chunks));
    let mut response = respond::with_type(StatusCode::OK, respond::JSON, body);
    response
        .extensions_mut()
        .insert(super::compress::Size(size));
    response
}
