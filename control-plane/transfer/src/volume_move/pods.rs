//! Finds and stops the pods of the volumes that move.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pintle_client::{DeleteParams, ListParams, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::volume_move::Move;
use pintle_kube_types::{GroupVersionResource, LabelSelector, Object, Status, storage};
use serde_json::json;

use super::{MoveError, VolumeMoves, claim_of, found};

pub(super) fn uses(pod: &Pod, volume: &PersistentVolume) -> bool {
    claim_of(volume).is_some_and(|(namespace, claim)| {
        pod.metadata.namespace.as_deref() == Some(namespace)
            && storage::pod_claims(pod).any(|(_, name)| name == claim)
    })
}

/// Whether its eviction counts against a budget.
fn is_healthy(pod: &Pod) -> bool {
    !pod.is_deleting() && pod.is_ready()
}

impl VolumeMoves {
    /// The pods of a node that have not ended. The empty name gives those without a node.
    pub(super) async fn pods_on(
        &self,
        node: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Pod>, Status> {
        let fields = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
        let params = ListParams::default().fields(fields);
        Ok(self.client.list(namespace, &params).await?.0)
    }

    /// The pods on the old node that use the volumes, which are all of one namespace.
    pub(super) async fn users(
        &self,
        record: &Move,
        volumes: &[PersistentVolume],
    ) -> Result<Vec<Pod>, Status> {
        let Some((namespace, _)) = volumes.iter().find_map(claim_of) else {
            return Ok(Vec::new());
        };
        let mut pods = self.pods_on(&record.from, Some(namespace)).await?;
        pods.retain(|pod| volumes.iter().any(|volume| uses(pod, volume)));
        Ok(pods)
    }

    /// Refuses a pod that would not return on another node.
    pub(super) async fn check_replaced(&self, record: &Move, pod: &Pod) -> Result<(), MoveError> {
        let key = object_key(&pod.metadata);
        if pod.is_deleting() {
            return Ok(());
        }
        let Some(owner) = pod.controller() else {
            if record.force {
                return Ok(());
            }
            return Err(MoveError::Refused(format!(
                "the move would delete pod {key}, which no controller replaces: delete it, or pass --force"
            )));
        };
        let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
        if let Some(resource) = self.client.mappings(group, &owner.kind).first() {
            let read =
                self.client
                    .dyn_get(resource, pod.metadata.namespace.as_deref(), &owner.name);
            let path = ["spec", "template", "spec", "nodeName"];
            if found(read.await)?.is_some_and(|it| it.str_at(&path) == Some(&*record.from)) {
                return Err(MoveError::Refused(format!(
                    "{} {} ties pod {key} to node {}: remove nodeName from its template",
                    owner.kind, owner.name, record.from
                )));
            }
        }
        Ok(())
    }

    /// Refuses pods of one namespace that a budget lets stop one at a time, but not all at once.
    pub(super) async fn check_budgets(&self, pods: &[Pod]) -> Result<(), MoveError> {
        let [first, _, ..] = pods else {
            return Ok(());
        };
        let (namespace, all) = (first.metadata.namespace.as_deref(), ListParams::default());
        let listed = self.client.list::<PodDisruptionBudget>(namespace, &all);
        for budget in listed.await?.0 {
            let selector = budget.spec.as_ref().and_then(|it| it.selector.as_ref());
            let Some(Ok(selector)) = selector.map(|it| LabelSelector::from_typed(Some(it))) else {
                continue;
            };
            let counted = pods.iter().filter(|pod| {
                is_healthy(pod) && selector.matches_labels(pod.metadata.labels.as_ref())
            });
            let allowed = json!(budget.status)["disruptionsAllowed"]
                .as_u64()
                .unwrap_or(0);
            let count = counted.count();
            if count as u64 > allowed {
                return Err(MoveError::Refused(format!(
                    "{count} pods must stop together, and the disruption budget {} allows {allowed}; --disable-eviction overrides it",
                    object_key(&budget.metadata)
                )));
            }
        }
        Ok(())
    }

    pub(super) async fn evict(
        &self,
        record: &Move,
        pod: &Pod,
        is_dry_run: bool,
    ) -> Result<(), MoveError> {
        self.check_replaced(record, pod).await?;
        let metadata = &pod.metadata;
        let (namespace, name) = (metadata.namespace.as_deref(), metadata.name());
        let result = if metadata.deletion_timestamp.is_some()
            || (record.disable_eviction && is_dry_run)
        {
            Ok(())
        } else if record.disable_eviction {
            let params = DeleteParams {
                precondition_uid: metadata.uid.clone(),
                ..DeleteParams::default()
            };
            self.client.delete::<Pod>(namespace, name, &params).await
        } else {
            let mut eviction = Object::default();
            eviction.set_name(name);
            eviction.set_path(&["apiVersion"], "policy/v1".into());
            eviction.set_path(&["kind"], "Eviction".into());
            let dry_run = Vec::from_iter(is_dry_run.then_some("All"));
            let options = json!({"preconditions": {"uid": metadata.uid}, "dryRun": dry_run});
            eviction.set_path(&["deleteOptions"], options);
            let pods = GroupVersionResource::new("", "v1", "pods");
            let created =
                self.client
                    .dyn_create(&pods, namespace, Some(name), Some("eviction"), eviction);
            created.await.map(drop)
        };
        match result {
            Err(status) if status.is_not_found() || status.is_conflict() => Ok(()),
            Err(status) if status.code == 429 => Err(MoveError::Refused(format!(
                "the disruption budget of pod {} allows no eviction; --disable-eviction overrides it",
                object_key(metadata)
            ))),
            other => Ok(other?),
        }
    }
}
