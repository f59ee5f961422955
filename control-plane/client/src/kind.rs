//! Typed and dynamic views of objects.

use std::any::Any;
use std::fmt::Debug;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::{Meta, ObjectExt};
use pintle_kube_types::{Object, Status};
use serde_json::Value;

use crate::transport::Body;

/// A kind the API serves, as its typed view.
pub trait Kind:
    k8s_openapi::Resource
    + k8s_openapi::Metadata<Ty = ObjectMeta>
    + Codec
    + Clone
    + Debug
    + Send
    + Sync
    + 'static
{
    /// The plural name in paths: `pods`.
    const PLURAL: &'static str;
}

impl<T> Kind for T
where
    T: k8s_openapi::Resource
        + k8s_openapi::Metadata<Ty = ObjectMeta>
        + Codec
        + Clone
        + Debug
        + Send
        + Sync
        + 'static,
{
    const PLURAL: &'static str = T::URL_PATH_SEGMENT;
}

/// A type that the objects of a kind can be read as: any [`Kind`], or a projection. Only a `Kind` can be written.
pub trait View:
    k8s_openapi::Resource + k8s_openapi::Metadata<Ty: Meta> + Cacheable + Clone + Debug
{
    /// Whether it decodes from the [outline](crate::transport::OUTLINE_END) of a ConfigMap or Secret.
    const SKIPS_DATA: bool = false;

    /// Decodes a response of the API.
    fn from_response(json: Bytes) -> serde_json::Result<Self>;
}

impl<K: Kind> View for K {
    fn from_response(json: Bytes) -> serde_json::Result<Self> {
        K::from_json(&json)
    }
}

impl ObjectExt for DynamicObject {
    fn object_meta(&self) -> &dyn Meta {
        &self.metadata
    }
}

/// `"namespace/name"`, or `"name"` for a cluster-scoped object.
pub fn object_key(metadata: &(impl Meta + ?Sized)) -> String {
    match metadata.namespace() {
        "" => metadata.name().to_owned(),
        namespace => format!("{namespace}/{}", metadata.name()),
    }
}

/// Converts a typed object to the dynamic form.
pub fn to_object<T: Codec>(typed: &T) -> Result<Object, Status> {
    let value = typed.to_json_value().map_err(Status::internal_error)?;
    Object::from_value(value).ok_or_else(|| Status::internal_error("expected a JSON object"))
}

/// Converts a dynamic object to its typed form, or 400.
pub fn from_object<T: Codec>(object: &Object) -> Result<T, Status> {
    T::from_json_map(&object.0).map_err(|error| Status::bad_request(error.to_string()))
}

/// An object that an informer can hold: any [`View`], or a [`DynamicObject`].
pub trait Cacheable: Any + Send + Sync {
    /// Decodes the object.
    fn decode(body: Body) -> serde_json::Result<Self>
    where
        Self: Sized;
    /// Its metadata.
    fn meta(&self) -> &dyn Meta;
}

impl<K: Kind> Cacheable for K {
    fn decode(body: Body) -> serde_json::Result<Self> {
        // A decoded `Vec` has room for at least four items, and a Container takes 2 KiB. A clone has none to spare.
        Ok(K::clone(&K::from_json(&body.json())?))
    }

    fn meta(&self) -> &dyn Meta {
        self.metadata()
    }
}

/// An object of a kind that is known only at run time.
#[derive(Debug, Clone)]
pub struct DynamicObject {
    /// Its metadata.
    pub metadata: ObjectMeta,
    /// The whole object.
    pub object: Object,
}

impl Cacheable for DynamicObject {
    fn decode(body: Body) -> serde_json::Result<Self> {
        let value = Value::from_json(&body.json())?;
        Ok(Self {
            metadata: ObjectMeta::from_json_value(&value["metadata"])?,
            object: Object::from_value(value).unwrap_or_default(),
        })
    }

    fn meta(&self) -> &dyn Meta {
        &self.metadata
    }
}
