//! Responses in protobuf: envelopes around objects, lists and failures, and the frames of a watch.

use std::sync::Arc;

use ::http::header::CONTENT_TYPE;
use ::http::{HeaderValue, Response};
use axum::body::Body;
use bytes::Bytes;
use pintle_kube_types::Status;
use pintle_kube_types::schema::KindSchema;
use serde_json::Value;

use crate::request::negotiate::{Form, Format, META_V1BETA1, PROTOBUF};
use crate::request::protobuf::encode::{self, Message};
use crate::storage::hub::Entry;

pub(super) const WATCH: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// Encodes the objects of one kind, or their metadata.
pub(super) struct Encoder {
    api_version: String,
    kind: String,
    /// `None` for `PartialObjectMetadata`.
    message: Option<Arc<Message>>,
}

impl Encoder {
    /// The encoder for a kind in a form, if that form is protobuf.
    pub(super) fn of(schema: &KindSchema, format: Format) -> Option<Self> {
        match format.form {
            Form::Protobuf => Some(Self {
                api_version: schema.gvk.api_version(),
                kind: schema.gvk.kind.to_string(),
                message: Some(Message::of(schema.get())),
            }),
            Form::PartialProtobuf => Some(Self {
                api_version: format.meta_version.to_owned(),
                kind: "PartialObjectMetadata".to_owned(),
                message: None,
            }),
            _ => None,
        }
    }

    /// The encoder of `Status`.
    pub(super) fn status() -> Self {
        Self {
            api_version: "v1".to_owned(),
            kind: "Status".to_owned(),
            message: Some(Message::status()),
        }
    }

    /// An object's message.
    pub(super) fn encode(&self, json: &[u8]) -> Result<Vec<u8>, Status> {
        let message = self.message.as_deref();
        message.unwrap_or_else(|| Message::partial()).encode(json)
    }

    /// The message of an entry of the watch cache, which keeps it for other clients.
    pub(super) fn entry(&self, entry: &Entry) -> Result<Bytes, Status> {
        if self.message.is_some() {
            return entry.protobuf(|json| self.encode(json));
        }
        let mut json = Vec::new();
        entry
            .resident_stored()
            .write_partial(&self.api_version, &mut json);
        self.encode(&json).map(Bytes::from)
    }

    /// An object in its envelope.
    pub(super) fn object(&self, json: &[u8]) -> Result<Vec<u8>, Status> {
        let message = self.encode(json)?;
        let mut out = encode::envelope(&self.api_version, &self.kind, message.len());
        out.extend_from_slice(&message);
        Ok(out)
    }

    /// The start of a list of messages with these lengths; each follows as [`Self::write_item`] writes it.
    pub(super) fn list_head(
        &self,
        list_kind: &str,
        metadata: &Value,
        lengths: impl Iterator<Item = usize>,
    ) -> Result<Vec<u8>, Status> {
        let metadata = Message::list_metadata().encode(metadata.to_string().as_bytes())?;
        let lengths = lengths.chain([metadata.len()]);
        let kind = match self.message {
            Some(_) => list_kind,
            None => "PartialObjectMetadataList",
        };
        let length = lengths.map(encode::field_size).sum();
        let mut out = encode::envelope(&self.api_version, kind, length);
        let field = if self.has_items_first() { 2 } else { 1 };
        encode::write_bytes(field, &metadata, &mut out);
        Ok(out)
    }

    /// Appends an item of a list.
    pub(super) fn write_item(&self, message: &[u8], out: &mut Vec<u8>) {
        encode::write_bytes(if self.has_items_first() { 1 } else { 2 }, message, out);
    }

    /// v1beta1 numbers the two fields of a list the other way round.
    fn has_items_first(&self) -> bool {
        self.api_version == META_V1BETA1
    }

    /// Appends a `WatchEvent` with this message, after its length in four bytes.
    pub(super) fn write_event(&self, type_: &str, message: &[u8], out: &mut Vec<u8>) {
        let object = encode::envelope_size(&self.api_version, &self.kind, message.len());
        let extension = encode::field_size(object);
        let length = encode::field_size(type_.len()) + encode::field_size(extension);
        out.reserve(size_of::<u32>() + length);
        // Objects are limited to a few MiB.
        out.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        encode::write_bytes(1, type_.as_bytes(), out);
        encode::write_header(2, extension, out);
        encode::write_header(1, object, out);
        encode::write_envelope(&self.api_version, &self.kind, message.len(), out);
        out.extend_from_slice(message);
    }
}

/// Re-encodes a discovery document. Any other response stays as it is.
pub(super) async fn discovery(response: Response<Body>) -> Result<Response<Body>, Status> {
    #[derive(Default, serde::Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct TypeMeta {
        api_version: String,
        kind: String,
    }

    let (mut head, body) = response.into_parts();
    let json = axum::body::to_bytes(body, usize::MAX).await;
    let json = json.map_err(Status::internal_error)?;
    let TypeMeta { api_version, kind } = serde_json::from_slice(&json).unwrap_or_default();
    let Some(message) = Message::discovery(&kind) else {
        return Ok(Response::from_parts(head, json.into()));
    };
    let encoder = Encoder {
        api_version,
        kind,
        message: Some(message),
    };
    // The parameters of aggregated discovery stay.
    let media_type = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|it| it.to_str().ok());
    let media_type = media_type
        .unwrap_or_default()
        .replace("application/json", PROTOBUF);
    let media_type = media_type.parse().map_err(Status::internal_error)?;
    head.headers.insert(CONTENT_TYPE, media_type);
    Ok(Response::from_parts(head, encoder.object(&json)?.into()))
}

/// A response extension: the JSON of the `Status` that is the body.
#[derive(Debug, Clone)]
pub(super) struct Failure(pub(super) Bytes);

/// Re-encodes the response as protobuf if it is a failure of ours.
pub(super) fn failure(mut response: Response<Body>) -> Response<Body> {
    if let Some(Failure(json)) = response.extensions_mut().remove::<Failure>()
        && let Ok(body) = Encoder::status().object(&json)
    {
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
        *response.body_mut() = body.into();
    }
    response
}
