//! Objects as the API serves them: JSON text, of which only the metadata is decoded up front.

use std::collections::BTreeMap;

use bytes::Bytes;
use pintle_kube_codec::Codec;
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

/// The part of `metadata` that relates objects to each other.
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
    pub labels: BTreeMap<String, String>,
    pub owner_references: Vec<Owner>,
    pub creation_timestamp: Option<String>,
    pub deletion_timestamp: Option<String>,
}

/// An entry of `ownerReferences`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[expect(missing_docs, reason = "the fields of Kubernetes' OwnerReference")]
pub struct Owner {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    pub controller: bool,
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

impl Meta {
    /// The owner that manages the object.
    pub fn controller(&self) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.controller)
    }

    /// Whether the object with this UID is one of the owners.
    pub fn is_owned_by(&self, uid: &str) -> bool {
        self.owner_references.iter().any(|owner| owner.uid == uid)
    }
}
