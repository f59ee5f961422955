//! Objects as the API serves them: JSON text, of which only the metadata is decoded up front.

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::{self, ObjectExt};
use pintle_kube_types::selector::Labels;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::ApiError;

/// An object of any kind.
#[derive(Clone, Debug)]
pub struct Object {
    /// Its identity, labels and owners.
    pub meta: Meta,
    /// All of it. An item of a list may lack `kind` and `apiVersion`.
    pub json: Bytes,
}

/// `metadata` without `managedFields`, which would take more memory than all the rest of a list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[expect(missing_docs, reason = "the fields of Kubernetes' ObjectMeta")]
pub struct Meta {
    pub name: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub uid: String,
    pub resource_version: String,
    pub generation: i64,
    pub labels: Labels,
    pub annotations: Labels,
    pub owner_references: Vec<OwnerReference>,
    pub finalizers: Vec<String>,
    pub creation_timestamp: Option<Timestamp>,
    pub deletion_timestamp: Option<Timestamp>,
}

/// All pages of a list.
#[derive(Clone, Debug, Default)]
pub struct List {
    /// Where a watch continues.
    pub resource_version: String,
    /// The objects, in the server's order.
    pub items: Vec<Object>,
}

impl Object {
    /// Decodes the metadata of `json`.
    pub fn new(json: Bytes) -> Result<Self, ApiError> {
        #[derive(Deserialize)]
        struct Head {
            metadata: Meta,
        }
        let head: Head =
            serde_json::from_slice(&json).map_err(|error| ApiError::decode("an object", &error))?;
        Ok(Self {
            meta: head.metadata,
            json,
        })
    }

    /// Decodes it as a Kubernetes type or as a JSON value.
    pub fn decode<T: Codec>(&self) -> Result<T, ApiError> {
        T::from_json(&self.json).map_err(|error| ApiError::decode(&self.meta.name, &error))
    }

    /// Decodes the fields that a small struct names.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        serde_json::from_slice(&self.json)
            .map_err(|error| ApiError::decode(&self.meta.name, &error))
    }
}

impl ObjectExt for Object {
    fn object_meta(&self) -> &dyn access::Meta {
        &self.meta
    }
}

impl access::Meta for Meta {
    fn name(&self) -> &str {
        &self.name
    }
    fn namespace(&self) -> &str {
        &self.namespace
    }
    fn uid(&self) -> &str {
        &self.uid
    }
    fn resource_version(&self) -> &str {
        &self.resource_version
    }
    fn generation(&self) -> i64 {
        self.generation
    }
    fn labels(&self) -> &Labels {
        &self.labels
    }
    fn annotations(&self) -> &Labels {
        &self.annotations
    }
    fn owners(&self) -> &[OwnerReference] {
        &self.owner_references
    }
    fn finalizers(&self) -> &[String] {
        &self.finalizers
    }
    fn created(&self) -> Option<Timestamp> {
        self.creation_timestamp
    }
    fn deleted(&self) -> Option<Timestamp> {
        self.deletion_timestamp
    }
}
