//! Generic API requests over the session.
//!
//! The server runs each as the node's own user, so the node authorizer and NodeRestriction decide.

use bytes::Bytes;
use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_codec::Codec;
use pintle_kube_types::access::prelude::*;
use pintle_proto::node::{ApiCall, api_call};
use serde_json::Value;

use crate::requests::encode;
use crate::{ControlPlane, RequestError};

/// What an [`ApiRequest`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// No body.
    Get,
    /// The body is the object.
    Create,
    /// The body is the object; its `resourceVersion`, if set, is a precondition.
    Update,
    /// The body is an RFC 7396 merge patch; `metadata.uid` and `metadata.resourceVersion` in it are preconditions.
    MergePatch,
    /// The body is a `DeleteOptions`, of which only `preconditions` is supported. The response is empty.
    Delete,
    /// The body is a field selector, as text. The name and the response are empty.
    DeleteCollection,
}

/// One request for one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiRequest {
    /// The operation.
    pub verb: Verb,
    /// Empty for the core group.
    pub group: &'static str,
    /// Plural, for example `persistentvolumeclaims`.
    pub resource: &'static str,
    /// `None` for a cluster-scoped object.
    pub namespace: Option<String>,
    /// Name of the object.
    pub name: String,
    /// For example `status`.
    pub subresource: Option<&'static str>,
    /// JSON, as [`Verb`] describes.
    pub body: Bytes,
}

/// A built-in kind that has a codec.
pub trait ApiObject: Metadata<Ty = ObjectMeta> + Codec + Send + Sync {}

impl<K: Metadata<Ty = ObjectMeta> + Codec + Send + Sync> ApiObject for K {}

impl ApiRequest {
    /// A request without a body or subresource for an object of kind `K`.
    pub fn new<K: ApiObject>(verb: Verb, namespace: Option<&str>, name: &str) -> Self {
        Self {
            verb,
            group: K::GROUP,
            resource: K::URL_PATH_SEGMENT,
            namespace: namespace.map(str::to_owned),
            name: name.to_owned(),
            subresource: None,
            body: Bytes::new(),
        }
    }

    fn with_object<K: ApiObject>(verb: Verb, object: &K) -> Result<Self, RequestError> {
        let metadata = object.metadata();
        let name = metadata.name();
        Ok(Self {
            body: encode(object)?,
            ..Self::new::<K>(verb, metadata.namespace.as_deref(), name)
        })
    }
}

impl From<ApiRequest> for ApiCall {
    fn from(request: ApiRequest) -> Self {
        let verb = match request.verb {
            Verb::Get => api_call::Verb::Get,
            Verb::Create => api_call::Verb::Create,
            Verb::Update => api_call::Verb::Update,
            Verb::MergePatch => api_call::Verb::Patch,
            Verb::Delete => api_call::Verb::Delete,
            Verb::DeleteCollection => api_call::Verb::DeleteCollection,
        };
        Self {
            verb: verb.into(),
            group_resource: match request.group {
                "" => request.resource.to_owned(),
                group => format!("{}.{group}", request.resource),
            },
            subresource: request.subresource.unwrap_or_default().to_owned(),
            namespace: request.namespace.unwrap_or_default(),
            name: request.name,
            body: request.body,
        }
    }
}

/// Typed forms of [`ControlPlane::api`]. Each returns the object as it is stored afterwards.
impl dyn ControlPlane {
    /// Reads an object from the server, not from the local copy.
    pub async fn get<K: ApiObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<K, RequestError> {
        self.typed(ApiRequest::new::<K>(Verb::Get, namespace, name))
            .await
    }

    /// Creates an object.
    pub async fn create<K: ApiObject>(&self, object: &K) -> Result<K, RequestError> {
        self.typed(ApiRequest::with_object(Verb::Create, object)?)
            .await
    }

    /// Replaces an object; fails with 409 if its `resourceVersion` is stale.
    pub async fn update<K: ApiObject>(&self, object: &K) -> Result<K, RequestError> {
        self.typed(ApiRequest::with_object(Verb::Update, object)?)
            .await
    }

    /// Applies a merge patch (RFC 7396: lists are replaced, `null` removes) to an object or to a subresource.
    pub async fn patch<K: ApiObject>(
        &self,
        namespace: Option<&str>,
        name: &str,
        patch: &Value,
        subresource: Option<&'static str>,
    ) -> Result<K, RequestError> {
        let request = ApiRequest {
            subresource,
            body: encode(patch)?,
            ..ApiRequest::new::<K>(Verb::MergePatch, namespace, name)
        };
        self.typed(request).await
    }
    /// Deletes the objects of a cluster-scoped kind that match a field selector.
    pub async fn delete_collection<K: ApiObject>(
        &self,
        field_selector: String,
    ) -> Result<(), RequestError> {
        let request = ApiRequest {
            body: field_selector.into(),
            ..ApiRequest::new::<K>(Verb::DeleteCollection, None, "")
        };
        self.api(request).await.map(drop)
    }

    async fn typed<K: ApiObject>(&self, request: ApiRequest) -> Result<K, RequestError> {
        K::from_json(&self.api(request).await?).map_err(RequestError::codec)
    }
}
