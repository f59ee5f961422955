//! What informers keep of ConfigMaps and Secrets, whose data may be only in the store.

use std::marker::PhantomData;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{Metadata, Resource};
use pintle_kube_types::access::Meta;

use crate::kind::{Cacheable, Kind, View};
use crate::transport::{Body, OUTLINE_END};

/// One revision of a ConfigMap or Secret. [`Client::load`](crate::Client::load) gives its data.
#[derive(Debug, Clone)]
pub struct Cached<K> {
    /// Its metadata.
    pub metadata: ObjectMeta,
    /// The `type` of a Secret.
    pub type_: Option<String>,
    body: Option<Body>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Cached<K> {
    /// The whole object's JSON, if that is in memory.
    pub fn json(&self) -> Option<Bytes> {
        self.body.as_ref().map(Body::json)
    }
}

#[derive(serde::Deserialize)]
struct Fields {
    metadata: ObjectMeta,
    #[serde(rename = "type")]
    type_: Option<String>,
}

impl<K: Kind> Cacheable for Cached<K> {
    fn decode(body: Body) -> serde_json::Result<Self> {
        let json = body.json();
        let Fields { metadata, type_ } = serde_json::from_slice(&json)?;
        Ok(Self {
            metadata,
            type_,
            body: (!json.ends_with(OUTLINE_END)).then_some(body),
            kind: PhantomData,
        })
    }

    fn meta(&self) -> &dyn Meta {
        &self.metadata
    }
}

impl<K: Kind> View for Cached<K> {
    const SKIPS_DATA: bool = true;

    fn from_response(json: Bytes) -> serde_json::Result<Self> {
        Self::decode(json.into())
    }
}

impl<K: Kind> Resource for Cached<K> {
    const API_VERSION: &'static str = K::API_VERSION;
    const GROUP: &'static str = K::GROUP;
    const KIND: &'static str = K::KIND;
    const VERSION: &'static str = K::VERSION;
    const URL_PATH_SEGMENT: &'static str = K::URL_PATH_SEGMENT;
    type Scope = K::Scope;
}

impl<K: Kind> Metadata for Cached<K> {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
