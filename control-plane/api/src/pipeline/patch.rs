//! The JSON patch, merge patch or strategic merge patch of a request.

use std::borrow::Cow;

use pintle_kube_types::lookup::{entries, items};
use pintle_kube_types::patch::{self, PatchError};
use pintle_kube_types::schema::Schema;
use pintle_kube_types::{Object, Reason, Status, json};
use serde_json::Value;

use crate::conform::{Decoding, Source};
use crate::request::options::{FieldValidation, PatchKind};

/// A patch as it arrives: over HTTP, or from an in-process client.
#[derive(Clone, Copy)]
pub(crate) enum PatchBody<'a> {
    Text(&'a [u8]),
    Value(&'a Value),
}

impl<'a> PatchBody<'a> {
    pub(super) fn text(self) -> Cow<'a, [u8]> {
        match self {
            Self::Text(text) => text.into(),
            Self::Value(value) => value.to_string().into_bytes().into(),
        }
    }
}

/// A patch that was read, to be applied to one revision after another.
pub(super) struct ParsedPatch<'a> {
    format: Format<'a>,
    /// The duplicate and unknown fields of the patch itself.
    faults: Vec<String>,
}

enum Format<'a> {
    Json(Cow<'a, [u8]>),
    Merge(Value),
    Strategic(Value),
}

impl<'a> ParsedPatch<'a> {
    pub(super) fn new(kind: PatchKind, body: PatchBody<'a>) -> Result<Self, Status> {
        let (mut value, mut faults) = match body {
            PatchBody::Text(text) => {
                json::parse(text).map_err(|error| failure(&PatchError::Decode(error)))?
            }
            PatchBody::Value(value) => (value.clone(), Vec::new()),
        };
        let format = match kind {
            PatchKind::Json => {
                let (body, unknown) = (body.text(), unknown_members(&value));
                if !unknown.is_empty() {
                    faults = json::in_document_order(&body, unknown);
                }
                for fault in &mut faults {
                    fault.insert_str(0, "json patch ");
                }
                Format::Json(body)
            }
            PatchKind::Merge => Format::Merge(value),
            PatchKind::Strategic => {
                json::whole_floats_to_integers(&mut value);
                Format::Strategic(value)
            }
            PatchKind::Apply => {
                return Err(Status::internal_error(
                    "failed to route an apply configuration",
                ));
            }
        };
        Ok(Self { format, faults })
    }

    /// How to check the patched object.
    pub(super) fn decoding(&self, validation: FieldValidation) -> Decoding<'_> {
        let source = match &self.format {
            Format::Strategic(patch) => Source::Strategic(patch),
            Format::Json(_) | Format::Merge(_) => Source::Patch,
        };
        Decoding::new(source, &self.faults, validation)
    }

    /// Whether it has a value for the field at a JSON pointer.
    pub(super) fn sets(&self, pointer: &str) -> bool {
        match &self.format {
            Format::Merge(patch) | Format::Strategic(patch) => patch.pointer(pointer).is_some(),
            Format::Json(patch) => {
                let patch: Value = serde_json::from_slice(patch).unwrap_or_default();
                let mut operations = items(&patch).iter();
                operations.any(|it| it["path"] == pointer && it["op"] != "test")
            }
        }
    }

    pub(super) fn apply(&self, schema: &Schema, current: Object) -> Result<Value, Status> {
        let patched = match &self.format {
            Format::Json(patch) => patch::json::apply_json_patch(&current.into_value(), patch),
            Format::Merge(patch) => patch::merge::merge_owned(current.into_value(), patch),
            Format::Strategic(patch) => {
                // As in Kubernetes, the URL alone decides the type. Ansible patches a Scale with its parent's kind.
                let kept =
                    ["apiVersion", "kind"].map(|field| (field, current.0.get(field).cloned()));
                patch::strategic::merge_owned(current.0, patch, schema).map(|mut new| {
                    for (field, value) in kept {
                        new[field] = value.unwrap_or_default();
                    }
                    new
                })
            }
        };
        patched.map_err(|error| failure(&error))
    }
}

/// The members of a JSON patch's operations that RFC 6902 does not define.
fn unknown_members(patch: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (index, operation) in items(patch).iter().enumerate() {
        for (name, _) in entries(operation) {
            if !matches!(name, "op" | "path" | "from" | "value") && json::has_room(&found) {
                let path = format!("[{index}].{name}");
                found.push(format!("unknown field {path:?}"));
            }
        }
    }
    found
}

fn failure(error: &PatchError) -> Status {
    if error.is_unprocessable() {
        Status::new(Reason::Invalid, error.to_string())
    } else if error.is_too_large() {
        Status::request_entity_too_large(error)
    } else {
        Status::bad_request(error.to_string())
    }
}
