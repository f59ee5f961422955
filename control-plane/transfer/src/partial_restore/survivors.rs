//! What is left of the original in the cluster: retained volumes, and pods that hold up a deletion.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use pintle_client::{ListParams, Patch, to_object};
use pintle_kube_types::impact::{self, Action, State, Subject};
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::{GroupVersionResource as Gvr, Object, Status};
use serde_json::json;

use super::claims::is_ready;
use super::rules::{CLAIM, NAMESPACE, is, mounts};
use super::{Refusal, Run, VOLUME_NAME, VOLUMES, describe, name_of, optional};

/// The claim that a volume names, as `NAMESPACE/NAME`.
fn holder(volume: &Object) -> Option<String> {
    let field = |name| volume.str_at(&["spec", "claimRef", name]);
    Some(format!("{}/{}", field("namespace")?, field("name")?))
}

impl Run<'_> {
    /// A saved volume as it is now, if it exists and has the policy Retain.
    pub(super) async fn survivor(
        &self,
        old: Option<&PersistentVolume>,
    ) -> Result<Option<Object>, Status> {
        let Some(old) = old.map(to_object).transpose()? else {
            return Ok(None);
        };
        Ok(self.live(&VOLUMES, &old).await?.filter(|it| {
            it.uid() == old.uid()
                && it.deletion_timestamp().is_none()
                && at(it, "/spec/persistentVolumeReclaimPolicy") == "Retain"
        }))
    }

    /// Whether an administrator has reserved a surviving volume for the new claim, in place of the backup's data.
    pub(super) fn is_chosen(
        &self,
        volume: &Object,
        source: &Object,
        live: Option<&Object>,
    ) -> bool {
        let uid = volume.str_at(&["spec", "claimRef", "uid"]);
        let is_free = match live {
            Some(live) => live.uid() != source.uid() && live.str_at(VOLUME_NAME) == volume.name(),
            None => uid.is_none(),
        };
        is_free && !self.scope.is_copy() && holder(volume) == Some(source.key())
    }

    /// Reserves a surviving volume for the new claim, unless another claim has had it since.
    pub(super) async fn reserve(&self, volume: &Object, claim: &mut Object) -> Result<(), Refusal> {
        let name = name_of(volume);
        if let Some(other) = holder(volume).filter(|it| *it != claim.key()) {
            return Err(Refusal::permanent(format!(
                "the backup does not contain its data, and its retained volume {name} has gone to claim {other}: once that is deleted, remove the volume's claimRef; or create the claim yourself"
            )));
        }
        claim.set_path(VOLUME_NAME, name.into());
        if !self.scope.is_dry_run {
            let reference = json!({"namespace": claim.namespace(), "name": claim.name(), "uid": null, "resourceVersion": null});
            let patch = Patch::Merge(json!({
                "metadata": {"resourceVersion": volume.resource_version()},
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
        for pod in self
            .list(&Gvr::of("", "v1", "pods"), Some(&self.scope.to))
            .await?
        {
            let (name, node) = (name_of(&pod), text(at(&pod, "/spec/nodeName")));
            let is_awaited = is(object, NAMESPACE)
                || (is(object, CLAIM) && mounts(&pod, name_of(object)))
                || describe(object) == describe(&pod);
            if !is_awaited || node.is_empty() {
                continue;
            }
            if is(object, CLAIM) && pod.deletion_timestamp().is_none() {
                return Ok(Refusal {
                    message: format!(
                        "it is being deleted, and pod {name} still uses it on node {node}: stop the pod, or use --as"
                    ),
                    // The pods of a namespace that is being deleted go by themselves.
                    is_temporary: self.scope.claim.is_none(),
                });
            }
            let waits = format!("its deletion waits for pod {name} on node {node}");
            if optional(self.server.client.get::<Node>(None, node).await)?
                .is_some_and(|it| !is_ready(&it))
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
