//! Typed and dynamic views of objects.

use std::any::Any;
use std::fmt::Debug;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_codec::Codec;
use pintle_kube_types::{Object, Status};
use serde_json::Value;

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

/// `"namespace/name"`, or `"name"` for a cluster-scoped object.
pub fn object_key(metadata: &ObjectMeta) -> String {
    let name = metadata.name.as_deref().unwrap_or_default();
    match metadata.namespace.as_deref() {
        Some(namespace) if !namespace.is_empty() => format!("{namespace}/{name}"),
        _ => name.to_owned(),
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

/// An object that an informer can hold: any [`Kind`], or a [`DynamicObject`].
pub trait Cacheable: Any + Send + Sync {
    /// Decodes the object.
    fn decode(json: &[u8]) -> serde_json::Result<Self>
    where
        Self: Sized;
    /// Its metadata.
    fn meta(&self) -> &ObjectMeta;
}

impl<K: Kind> Cacheable for K {
    fn decode(json: &[u8]) -> serde_json::Result<Self> {
        // A decoded `Vec` has room for at least four items, and a Container takes 2 KiB. A clone has none to spare.
        Ok(K::clone(&K::from_json(json)?))
    }

    fn meta(&self) -> &ObjectMeta {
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
    fn decode(json: &[u8]) -> serde_json::Result<Self> {
        let value = Value::from_json(json)?;
        Ok(Self {
            metadata: ObjectMeta::from_json_value(&value["metadata"])?,
            object: Object::from_value(value).unwrap_or_default(),
        })
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }
}
