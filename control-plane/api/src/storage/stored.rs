//! The result of a read or write.

use bytes::Bytes;
use pintle_kube_types::{Object, Status};

use crate::storage::value::Encoded;

/// An object as it is (or, for a dry run, would be) stored, or another answer to a write.
#[derive(Debug, Clone)]
pub struct Stored {
    value: Encoded,
    /// 0 for what has no revision: an object that was not written, a Status, a token.
    revision: u64,
    warnings: Vec<String>,
    created: bool,
}

impl Stored {
    pub(crate) fn new(value: Encoded, revision: u64) -> Self {
        Self {
            value,
            revision,
            warnings: Vec::new(),
            created: false,
        }
    }

    /// Encodes `object` as it would be stored at `revision`.
    pub fn of(object: &Object, revision: u64) -> Self {
        Self::new(Encoded::encode(object), revision)
    }

    #[must_use]
    pub(crate) fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    #[must_use]
    pub(crate) fn mark_created(mut self) -> Self {
        self.created = true;
        self
    }

    /// Whether the write made the object.
    pub fn created(&self) -> bool {
        self.created
    }

    pub(crate) fn warnings(&self) -> &[String] {
        &self.warnings
    }

    pub(crate) fn value(&self) -> &Encoded {
        &self.value
    }

    /// Appends the object as a `PartialObjectMetadata`, in JSON.
    pub(crate) fn write_partial(&self, api_version: &str, out: &mut Vec<u8>) {
        let length = self.value.metadata_len();
        self.value
            .write_partial(api_version, self.revision, length, out);
    }

    pub(crate) fn json(&self) -> Bytes {
        if self.revision == 0 {
            self.value.json_unversioned()
        } else {
            self.value.json(self.revision)
        }
    }

    /// As [`json`](Self::json), without the `managedFields` of a stored object.
    pub(crate) fn json_unmanaged(&self) -> Bytes {
        match self.revision {
            0 => self.json(),
            revision => self.value.json_unmanaged(revision),
        }
    }

    /// Its `resourceVersion`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn object(&self) -> Result<Object, Status> {
        let mut object = self.value.object().map_err(Status::internal_error)?;
        if self.revision != 0 {
            object.set_resource_version(Some(&self.revision.to_string()));
        }
        Ok(object)
    }
}
