//! Stands in for the session in the tests of the node's crates.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use pintle_kube_types::access::prelude::*;
use pintle_proto::node::request::Request;
use pintle_proto::node::{Change, Delta};

use crate::{ApiObject, ClusterState, ControlPlane, RequestError};

/// A control plane that is always connected and passes each request to `respond`.
pub fn control_plane(
    respond: impl Fn(Request) -> Result<Bytes, RequestError> + Send + Sync + 'static,
) -> Arc<dyn ControlPlane> {
    Arc::new(Fake(respond))
}

struct Fake<F>(F);

#[async_trait]
impl<F: Fn(Request) -> Result<Bytes, RequestError> + Send + Sync + 'static> ControlPlane
    for Fake<F>
{
    async fn call(&self, request: Request) -> Result<Bytes, RequestError> {
        self.0(request)
    }

    async fn connected(&self) {}
}

impl ClusterState {
    /// Applies one storage object as if the server had sent it.
    pub fn put_storage<K: ApiObject>(&self, object: &K) {
        let metadata = object.metadata();
        let name = metadata.name();
        let key = match &metadata.namespace {
            Some(namespace) => format!("{namespace}/{name}"),
            None => name.to_owned(),
        };
        self.apply_storage::<K>(&key, object.to_json().unwrap_or_default());
    }

    /// Removes one; the key is `namespace/name` for a claim and the name otherwise.
    pub fn remove_storage<K: ApiObject>(&self, key: &str) {
        self.apply_storage::<K>(key, Vec::new());
    }

    fn apply_storage<K: ApiObject>(&self, key: &str, object: Vec<u8>) {
        let resource = format!("{}.{}", K::URL_PATH_SEGMENT, K::GROUP);
        self.apply(&Delta {
            revision: self.revision() + 1,
            snapshot: false,
            changes: vec![Change {
                group_resource: resource.trim_end_matches('.').to_owned(),
                key: key.to_owned(),
                object: object.into(),
                ..Change::default()
            }],
            ..Delta::default()
        });
    }
}
