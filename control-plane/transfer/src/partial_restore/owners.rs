//! Gives restored objects their owner references, once the owners exist with their new UIDs.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pintle_client::Patch;
use pintle_kube_types::access::controller_among;
use pintle_kube_types::{Object, Status};
use serde_json::json;

use super::{Outcome, Run, optional, rules};

/// A controller may adopt the object at the same time.
const ATTEMPTS: usize = 8;

impl Run<'_> {
    pub(super) async fn link_all(&mut self) {
        let objects = &self.archive.objects;
        for source in objects {
            if source.owner_references().is_empty()
                || !matches!(rules::skip(source, self.scope, objects), Ok(None))
            {
                continue;
            }
            let mut result = Ok(());
            for _ in 0..ATTEMPTS {
                result = Box::pin(self.link(source)).await;
                if !result.as_ref().is_err_and(Status::is_conflict) {
                    break;
                }
            }
            if let Err(error) = result {
                let message = format!("failed to set its ownerReferences: {}", error.message);
                self.finish(source, Outcome::Failed(message)).await;
            }
        }
    }

    async fn link(&self, source: &Object) -> Result<(), Status> {
        // An object of a kind that is not served has been reported.
        let Ok(gvr) = self.resource(source) else {
            return Ok(());
        };
        let (client, name) = (&self.server.client, self.scope.name_for(source));
        let namespace = source.namespace().map(|_| self.scope.to.as_str());
        let live = optional(client.dyn_get(&gvr, namespace, name).await)?;
        let Some(live) = live.filter(|it| self.is_restored(it)) else {
            return Ok(());
        };
        let mut references = live.owner_references();
        for mut reference in source.owner_references() {
            let Some(owner) = self.owner(&reference).await? else {
                continue;
            };
            (owner.uid().unwrap_or_default()).clone_into(&mut reference.uid);
            let clashes = |it: &OwnerReference| {
                it.uid == reference.uid
                    || (it.controller == Some(true) && reference.controller == Some(true))
            };
            if !references.iter().any(clashes) {
                references.push(reference);
            }
        }
        if references != live.owner_references() {
            let version = live.resource_version();
            let metadata = json!({"resourceVersion": version, "ownerReferences": references});
            let patch = Patch::Merge(json!({"metadata": metadata}));
            client
                .dyn_patch(&gvr, namespace, name, &patch, None)
                .await?;
        }
        Ok(())
    }

    /// The object that now stands for an owner. One outside the namespace owns only the original, not a copy.
    async fn owner(&self, reference: &OwnerReference) -> Result<Option<Object>, Status> {
        let client = &self.server.client;
        let group = reference.api_version.split_once('/').map_or("", |it| it.0);
        let Some(gvr) = client.mappings(group, &reference.kind).into_iter().next() else {
            return Ok(None);
        };
        let owner = client.dyn_get(&gvr, Some(&self.scope.to), &reference.name);
        Ok(optional(owner.await)?.filter(|it| {
            it.deletion_timestamp().is_none() && (it.namespace().is_some() || !self.scope.is_copy())
        }))
    }

    /// Whether the object's controller is in the cluster, and not by this restore.
    pub(super) async fn has_own_controller(&self, source: &Object) -> Result<bool, Status> {
        let references = source.owner_references();
        let Some(reference) = controller_among(&references) else {
            return Ok(false);
        };
        let controller = self.owner(reference).await?;
        Ok(controller.is_some_and(|it| !self.is_restored(&it)))
    }
}
