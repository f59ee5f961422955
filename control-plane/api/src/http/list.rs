//! Lists: items are written from their stored bytes while the response is sent.

use std::sync::Arc;

use ::http::{Response, StatusCode};
use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use pintle_kube_types::Status;
use pintle_store::Hold;
use serde_json::{Map, Value};

use super::protobuf::Encoder;
use super::respond::{self, JSON, Wanted};
use crate::pipeline::{Core, Page};
use crate::registry::Resource;
use crate::request::negotiate::{Form, PROTOBUF};
use crate::storage::hub::Entry;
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
pub(super) async fn respond(
    core: &Core,
    resource: &Arc<Resource>,
    wanted: Wanted,
    page: Page,
) -> Result<Response<Body>, Status> {
    let metadata = &metadata(&page);
    if page.continue_token.is_some() {
        core.hub().note_history_reader();
    }
    let hold = page.hold().filter(|_| wanted.needs_data());
    let mut items = page.items;
    crate::audit::response_list(
        &resource.api_version(),
        &resource.list_kind,
        metadata,
        &items,
    )
    .await;
    if let Some(encoder) = Encoder::of(&resource.schema, wanted.format) {
        if let Some(hold) = hold {
            return Box::pin(send_cold_protobuf(encoder, resource, metadata, items, hold)).await;
        }
        // The envelope begins with the length of the whole list.
        let mut messages = Vec::with_capacity(items.len());
        for entry in items {
            messages.push(encoder.entry(&entry)?);
            tokio::task::coop::consume_budget().await;
        }
        let lengths = messages.iter().map(Bytes::len);
        let size = lengths.clone().sum();
        let chunks = Chunks {
            buffer: encoder.list_head(&resource.list_kind, metadata, lengths)?,
            items: messages.into_iter(),
            write: move |message: &Bytes, out: &mut Vec<u8>| {
                encoder.write_item(message, out);
                Ok(())
            },
            separator: b"",
            tail: b"",
        };
        return send(PROTOBUF, size, chunks);
    }
    let head = |kind: &str, api_version: &str| {
        let (kind, api_version) = (Value::from(kind), Value::from(api_version));
        format!(r#"{{"kind":{kind},"apiVersion":{api_version},"metadata":{metadata},"items":["#)
            .into_bytes()
    };
    let version = wanted.format.meta_version;
    match wanted.format.form {
        Form::Table => {
            if let Some(pointer) = resource.row_order {
                items.sort_by_cached_key(|it| {
                    it.object_with_version().ok()?.pointer(pointer)?.as_i64()
                });
            }
            let head = table::head(&*resource.table, version, metadata);
            let (resource, now) = (resource.clone(), core.clock().now());
            send_json(head, items, hold, move |entry, out| {
                table::write_entry(&*resource.table, version, entry, wanted.include, now, out)
            })
            .await
        }
        Form::PartialMetadata => {
            let head = head("PartialObjectMetadataList", version);
            send_json(head, items, hold, move |entry, out| {
                entry.resident_stored().write_partial(version, out);
                Ok(())
            })
            .await
        }
        _ => {
            let head = head(&resource.list_kind, &resource.api_version());
            // Only the items of Kubernetes' own kinds leave their type to the list.
            let is_typed = resource.is_custom() || resource.group.ends_with(".pintle.io");
            send_json(head, items, hold, move |entry, out| {
                if is_typed {
                    entry.value()?.write_json(entry.revision(), out);
                } else {
                    entry.value()?.write_untyped(entry.revision(), out);
                }
                Ok(())
            })
            .await
        }
    }
}

/// A list as it is being sent.
struct Chunks<T, W> {
    /// What is written but not sent; at first, the list's head.
    buffer: Vec<u8>,
    items: std::vec::IntoIter<T>,
    write: W,
    separator: &'static [u8],
    tail: &'static [u8],
}

impl<T, W: FnMut(&T, &mut Vec<u8>) -> Result<(), Status>> Iterator for Chunks<T, W> {
    type Item = Result<Vec<u8>, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut chunk = std::mem::take(&mut self.buffer);
        while chunk.len() < CHUNK {
            let Some(item) = self.items.next() else {
                chunk.extend_from_slice(std::mem::take(&mut self.tail));
                break;
            };
            if let Err(status) = (self.write)(&item, &mut chunk) {
                return Some(Err(status));
            }
            if !self.items.as_slice().is_empty() {
                chunk.extend_from_slice(self.separator);
            }
        }
        if chunk.len() >= CHUNK {
            self.buffer.reserve(CHUNK + CHUNK / 4);
        }
        (!chunk.is_empty()).then_some(Ok(chunk))
    }
}

impl<W> Chunks<Arc<Entry>, W>
where
    W: FnMut(&Arc<Entry>, &mut Vec<u8>) -> Result<(), Status> + Send + 'static,
{
    /// As [`next`](Self::next), and loads cold entries, one at a time.
    async fn next_loaded(mut self) -> Result<Option<(Vec<u8>, Self)>, Status> {
        let mut chunk = std::mem::take(&mut self.buffer);
        while chunk.len() < CHUNK {
            let Some(item) = self.items.next() else {
                chunk.extend_from_slice(std::mem::take(&mut self.tail));
                break;
            };
            let whole = item.load().await.inspect_err(|status| {
                tracing::warn!(key = item.object_key(), %status, "failed to read an item of a list");
            })?;
            (self.write)(&whole, &mut chunk)?;
            if !self.items.as_slice().is_empty() {
                chunk.extend_from_slice(self.separator);
            }
        }
        Ok((!chunk.is_empty()).then_some((chunk, self)))
    }

    /// A failure in the first chunk is the response. A later one aborts the body, which then lacks its end.
    async fn send_loaded(
        self,
        content_type: &'static str,
        size: usize,
        hold: Hold,
    ) -> Result<Response<Body>, Status> {
        let chunks = stream::try_unfold(self, Self::next_loaded);
        let mut chunks = Box::pin(chunks.inspect(move |_| hold.renew()));
        let first = chunks.next().await.transpose()?;
        let body = Body::from_stream(stream::iter(first.map(Ok)).chain(chunks));
        Ok(streamed(content_type, size, body))
    }
}

/// Encodes each cold entry twice, first for the length in the envelope, so that no message has to be kept.
async fn send_cold_protobuf(
    encoder: Encoder,
    resource: &Resource,
    metadata: &Value,
    items: Vec<Arc<Entry>>,
    hold: Hold,
) -> Result<Response<Body>, Status> {
    let mut lengths = Vec::with_capacity(items.len());
    for entry in &items {
        let measure = |whole: &Entry| encoder.entry(whole).map(|message| message.len());
        lengths.push(entry.message_len(measure).await?);
        tokio::task::coop::consume_budget().await;
    }
    let size = lengths.iter().sum();
    let chunks = Chunks {
        buffer: encoder.list_head(&resource.list_kind, metadata, lengths.into_iter())?,
        items: items.into_iter(),
        write: move |entry: &Arc<Entry>, out: &mut Vec<u8>| {
            encoder.write_item(&encoder.entry(entry)?, out);
            Ok(())
        },
        separator: b"",
        tail: b"",
    };
    chunks.send_loaded(PROTOBUF, size, hold).await
}

/// With a `hold`, `write` gets cold entries with their data.
async fn send_json(
    head: Vec<u8>,
    items: Vec<Arc<Entry>>,
    hold: Option<Hold>,
    write: impl FnMut(&Arc<Entry>, &mut Vec<u8>) -> Result<(), Status> + Send + 'static,
) -> Result<Response<Body>, Status> {
    let lengths = items.iter().map(|entry| {
        if hold.is_some() {
            entry.stored_len()
        } else {
            entry.resident_len()
        }
    });
    let size = lengths.sum();
    let chunks = Chunks {
        buffer: head,
        items: items.into_iter(),
        write,
        separator: b",",
        tail: b"]}\n",
    };
    if let Some(hold) = hold {
        return Box::pin(chunks.send_loaded(JSON, size, hold)).await;
    }
    send(JSON, size, chunks)
}

/// Sends a body of about `size` bytes.
fn send(
    content_type: &'static str,
    size: usize,
    chunks: impl Iterator<Item = Result<Vec<u8>, Status>> + Send + 'static,
) -> Result<Response<Body>, Status> {
    if size < CHUNK {
        // Small enough to have a length.
        let whole = chunks.collect::<Result<Vec<_>, _>>()?.concat();
        return Ok(respond::with_type(
            StatusCode::OK,
            content_type,
            whole.into(),
        ));
    }
    let body = Body::from_stream(stream::iter(chunks));
    Ok(streamed(content_type, size, body))
}

fn streamed(content_type: &'static str, size: usize, body: Body) -> Response<Body> {
    let mut response = respond::with_type(StatusCode::OK, content_type, body);
    response
        .extensions_mut()
        .insert(super::compress::Size(size));
    response
}
