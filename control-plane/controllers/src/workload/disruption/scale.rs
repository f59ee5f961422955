//! The scale of a pod's controller: from the informers for built-in workloads, otherwise from its `scale` subresource.

use std::sync::Arc;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pintle_client::{Informer, Kind, from_object};
use pintle_kube_types::access::prelude::*;

use super::{Disruption, FiguresError};

fn group(owner: &OwnerReference) -> &str {
    owner
        .api_version
        .split_once('/')
        .map_or("", |(group, _)| group)
}

fn resolve<K: Kind>(
    cache: &Informer<K>,
    namespace: &str,
    owner: &OwnerReference,
) -> Option<Arc<K>> {
    let found = cache.get(&format!("{namespace}/{}", owner.name))?;
    (found.metadata().uid() == owner.uid).then_some(found)
}

impl Disruption {
    /// The UID and scale of a pod's controller, or of the Deployment above it; `None` if it does not exist.
    pub(super) async fn scale_of(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<(String, i32)>, FiguresError> {
        let set = resolve(&self.sets, namespace, owner);
        let above = set.as_ref().and_then(|it| it.controller());
        let owner = above
            .filter(|it| (group(it), &*it.kind) == ("apps", "Deployment"))
            .unwrap_or(owner);
        let replicas = match (group(owner), &*owner.kind) {
            ("apps" | "extensions", "ReplicaSet") => set.as_ref().and_then(|it| it.spec.replicas),
            ("apps", "Deployment") => {
                resolve(&self.deployments, namespace, owner).and_then(|it| it.spec.replicas)
            }
            ("apps", "StatefulSet") => {
                resolve(&self.stateful_sets, namespace, owner).and_then(|it| it.spec.replicas)
            }
            ("", "ReplicationController") => {
                resolve(&self.replication_controllers, namespace, owner)
                    .and_then(|it| it.spec.as_ref()?.replicas)
            }
            _ => Box::pin(self.read_scale(namespace, owner)).await?,
        };
        Ok(replicas.map(|replicas| (owner.uid.clone(), replicas)))
    }

    /// Uses the first served version that has the subresource.
    async fn read_scale(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<i32>, FiguresError> {
        let versions = self.client.mappings(group(owner), &owner.kind);
        let Some(preferred) = versions.first() else {
            return Err(FiguresError::UnknownKind {
                kind: owner.kind.clone(),
                version: owner.api_version.clone(),
            });
        };
        // Before the read, so that no later change is missed.
        self.scaled_kinds.lock().insert(owner.kind.clone());
        for gvr in &versions {
            let read = self
                .client
                .dyn_get_subresource(gvr, Some(namespace), &owner.name, "scale");
            match read.await.and_then(|it| from_object::<Scale>(&it)) {
                Ok(scale) => {
                    let replicas = scale.spec.and_then(|it| it.replicas).unwrap_or(0);
                    return Ok((scale.metadata.uid() == owner.uid).then_some(replicas));
                }
                Err(error) if error.is_no_such_resource() => {}
                Err(error) if error.is_not_found() => return Ok(None),
                Err(error) => return Err(FiguresError::Read(error)),
            }
        }
        Err(FiguresError::NotScalable {
            resource: preferred.group_resource().to_string(),
        })
    }
}
