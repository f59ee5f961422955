//! What is left of the original in the cluster: retained volumes, and pods that hold up a deletion.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use pintle_api::auth::graph::claim_key;
use pintle_client::{ListParams, Patch};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::{self, Action, State, Subject};
use pintle_kube_types::{Object, Status};
use serde_json::json;

use super::rules::{CLAIM, NAMESPACE, POD, is, mounts};
use super::{Refusal, Run, VOLUME_NAME, VOLUMES, name_of, optional};

impl Run<'_> {
    /// A saved volume as it is now, if it exists and has the policy Retain.
    pub(super) async fn survivor(
        &self,
        old: Option<&PersistentVolume>,
    ) -> Result<Option<PersistentVolume>, Status> {
        let Some(old) = old else {
            return Ok(None);
        };
        let live = optional(
            self.server
                .client
                .get::<PersistentVolume>(None, old.name())
                .await,
        )?;
        Ok(live.filter(|live| {
            live.uid() == old.uid()
                && !live.is_deleting()
                && live
                    .spec
                    .or_zero()
                    .persistent_volume_reclaim_policy
                    .or_zero()
                    == "Retain"
        }))
    }

    /// Whether an administrator has reserved a surviving volume for the new claim, in place of the backup's data.
    pub(super) fn is_chosen(
        &self,
        volume: &PersistentVolume,
        source: &Object,
        live: Option<&Object>,
    ) -> bool {
        let uid = &volume.spec.or_zero().claim_ref.or_zero().uid;
        let is_free = match live {
            Some(live) => {
                live.uid() != source.uid() && live.str_at(VOLUME_NAME) == Some(volume.name())
            }
            None => uid.is_none(),
        };
        is_free && !self.scope.is_copy() && claim_key(volume) == Some(source.key())
    }

    /// Reserves a surviving volume for the new claim, unless another claim has had it since.
    pub(super) async fn reserve(
        &self,
        volume: &PersistentVolume,
        claim: &mut Object,
    ) -> Result<(), Refusal> {
        let name = volume.name();
        if let Some(other) = claim_key(volume).filter(|it| *it != claim.key()) {
            return Err(Refusal::permanent(format!(
                "the backup does not contain its data, and its retained volume {name} has gone to claim {other}: once that is deleted, remove the volume's claimRef; or create the claim yourself"
            )));
        }
        claim.set_path(VOLUME_NAME, name.into());
        if !self.scope.is_dry_run {
            let reference = json!({"namespace": claim.namespace(), "name": claim.name(), "uid": null, "resourceVersion": null});
            let patch = Patch::Merge(json!({
                "metadata": {"resourceVersion": volume.metadata.resource_version},
                "spec": {"claimRef": reference},
            }));
            self.server
                .client
                .dyn_patch(&VOLUMES, None, name, &patch, None)
                .await?;
        }
        Ok(())
    }

    /// Names the retained volumes that the new claim leaves unused. `old` is its volume in the backup.
    pub(super) async fn stranded(
        &self,
        claim: &Object,
        old: Option<&PersistentVolume>,
    ) -> Result<Vec<String>, Status> {
        let (key, params) = (claim.key(), ListParams::default());
        let old = old
            .and_then(|it| it.metadata.name.as_ref())
            .filter(|_| !self.scope.is_copy());
        let (all, _) = self
            .server
            .client
            .list::<PersistentVolume>(None, &params)
            .await?;
        let mut state = State::default();
        for volume in &all {
            let mut volume = impact::Volume::of(volume);
            if Some(&volume.name) == old {
                volume.claim.get_or_insert_with(|| key.clone());
            }
            // The binder may not have seen the deletion of the former claim yet.
            volume.is_released = claim.str_at(VOLUME_NAME) != Some(volume.name.as_str());
            state.volumes.push(volume);
        }
        let mut lines = Vec::new();
        for effect in impact::assess(&state, Action::RestoreClaim(&key)).effects {
            // The download may take long, and the user may want to stop it.
            self.report(effect.to_string(), None).await;
            lines.push(match &effect.subject {
                Subject::Volume(name) if Some(name) == old => {
                    format!("{effect} (docs/restore.md says how to use it instead)")
                }
                _ => effect.to_string(),
            });
        }
        Ok(lines)
    }

    /// The refusal for an object that is being deleted. It names a pod that the deletion waits for.
    pub(super) async fn explain_deletion(&self, object: &Object) -> Result<Refusal, Status> {
        let mut refusal = Refusal {
            message: "it is still being deleted".to_owned(),
            is_temporary: true,
        };
        let client = &self.server.client;
        let (pods, _) = client
            .list::<Pod>(Some(&self.scope.to), &ListParams::default())
            .await?;
        for pod in &pods {
            let name = pod.name();
            let node = pod.node_name();
            let is_awaited = is(object, NAMESPACE)
                || (is(object, CLAIM) && mounts(pod.spec.or_zero(), name_of(object)))
                || (is(object, POD) && name_of(object) == name);
            if !is_awaited || node.is_empty() {
                continue;
            }
            if is(object, CLAIM) && !pod.is_deleting() {
                return Ok(Refusal {
                    message: format!(
                        "it is being deleted, and pod {name} still uses it on node {node}: stop the pod, or use --as"
                    ),
                    // The pods of a namespace that is being deleted go by themselves.
                    is_temporary: self.scope.claim.is_none(),
                });
            }
            let waits = format!("its deletion waits for pod {name} on node {node}");
            if optional(client.get::<Node>(None, node).await)?.is_some_and(|node| !node.is_ready())
            {
                refusal.message =
                    format!("{waits}, which is not Ready: see `pintle why node/{node}`");
                break;
            }
            refusal.message = waits;
        }
        Ok(refusal)
    }
}
