//! Decides when a built-in volume's data may be deleted, and when its object may go without that.
//!
//! Watches: PersistentVolumes and Nodes. Changes: PersistentVolumes. Who reacts next: the node, which
//! deletes the data of a Released, terminating volume with policy Delete and removes the finalizer.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pintle_client::{Client, DeleteParams, EventRecorder, Informer, InformerEvent};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::{self, LOCAL_CREATED, LOCAL_FINALIZER};
use pintle_kube_types::volume_move::{is_moving, nodes_with_copies};

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;
use crate::runtime::report::{Notice, Reporter};
use crate::storage::shared;

const BY_NODE: &str = "local-node";

pub(super) struct Reclaimer {
    client: Client,
    reporter: Reporter,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    nodes: Informer<Node>,
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    None,
    AddFinalizer,
    /// The object goes, and any data stays on the node.
    RemoveFinalizer,
    Delete,
    ReportMissingNode,
}

impl Reclaimer {
    pub(super) fn start(host: &mut Host, recorder: EventRecorder) {
        let client = host.client(super::NAME);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            volumes: client.informer(),
            nodes: client.informer(),
            claims: client.informer(),
            client,
            reporter: Reporter::new(recorder, &queue),
        });
        this.volumes.add_index(BY_NODE, |volume| {
            let node = storage::local_node(volume);
            node.into_iter().map(str::to_owned).collect()
        });
        host.enqueue(&this.volumes, &queue, |event| {
            let volume = objects::latest(event)?;
            storage::local_node(volume).map(|_| volume.name().to_owned())
        });
        {
            let (queue, volumes) = (queue.clone(), this.volumes.clone());
            host.watch(&this.nodes, move |event| {
                if let InformerEvent::Added(node) | InformerEvent::Deleted(node) = &event {
                    for volume in volumes.by_index(BY_NODE, node.name()) {
                        queue.add(volume.name().to_owned());
                    }
                }
            });
        }
        let ready = synced(&[&this.volumes, &this.claims, &this.nodes]);
        host.work(&this, &queue, 4, ready);
    }

    async fn delete(&self, volume: &PersistentVolume) -> Result<(), ReconcileError> {
        // The phase is stale for a moment after a user has pointed the volume at another claim.
        let key = shared::claim_key(volume).unwrap_or_default();
        let claim = shared::live::<PersistentVolumeClaim>(&self.client, &key).await?;
        if claim.is_some_and(|claim| storage::is_reserved_for(volume, &claim)) {
            return Err(ReconcileError::Stale);
        }
        let params = DeleteParams {
            precondition_uid: volume.metadata.uid.clone(),
            precondition_resource_version: volume.metadata.resource_version.clone(),
            ..DeleteParams::default()
        };
        let name = volume.name();
        let deleted = self.client.delete::<PersistentVolume>(None, name, &params);
        match deleted.await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn missing_node(&self, volume: &PersistentVolume, node: &str) -> Notice {
        const REASON: &str = "VolumeNodeNotFound";
        let name = volume.name();
        let fact = format!("volume {name} is on node {node:?}, which does not exist");
        let claim = shared::claim_key(volume).and_then(|key| self.claims.get(&key));
        if let Some(claim) = claim.filter(|claim| storage::is_reserved_for(volume, claim)) {
            let advice = "join it again, or join a new machine under that name and restore the volume's backup, or delete the claim to start with an empty volume";
            Notice::warning(&*claim, REASON, format!("{fact}: {advice}"))
        } else {
            let advice = "the data is deleted when it joins again; if it never will, delete the PersistentVolume";
            Notice::warning(volume, REASON, format!("{fact}: {advice}"))
        }
    }

    async fn set_finalizer(
        &self,
        volume: &PersistentVolume,
        has: bool,
    ) -> Result<(), ReconcileError> {
        let mut changed = volume.clone();
        let finalizers = changed.metadata.finalizers.get_or_insert_default();
        finalizers.retain(|finalizer| finalizer != LOCAL_FINALIZER);
        finalizers.extend(has.then(|| LOCAL_FINALIZER.to_owned()));
        let updated = self.client.update(&changed).await;
        updated.map(drop).map_err(shared::stale_if_gone)
    }
}

impl Reconcile for Reclaimer {
    const NAME: &'static str = "local-volume";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let mut notices = Vec::new();
        if let Some(volume) = self.volumes.get(key)
            && let Some(node) = storage::local_node(&volume)
        {
            match decide(&volume, self.nodes.get(node).is_some()) {
                Action::None => {}
                Action::AddFinalizer => Box::pin(self.set_finalizer(&volume, true)).await?,
                Action::RemoveFinalizer => Box::pin(self.set_finalizer(&volume, false)).await?,
                Action::Delete => Box::pin(self.delete(&volume)).await?,
                Action::ReportMissingNode => notices.push(self.missing_node(&volume, node)),
            }
        }
        self.reporter.set(key, notices);
        Ok(())
    }
}

fn decide(volume: &PersistentVolume, node_exists: bool) -> Action {
    let meta = &volume.metadata;
    let has_finalizer = (meta.finalizers.iter().flatten()).any(|name| name == LOCAL_FINALIZER);
    let policy = (volume.spec.as_ref()).and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    let deletes_data = policy == Some("Delete") && shared::claim_uid(volume).is_some();
    let phase = shared::volume_phase(volume);
    let is_reclaimed = deletes_data && phase == "Released";
    if meta.deletion_timestamp.is_some() {
        let is_out_of_reach = is_reclaimed && !node_exists && nodes_with_copies(volume).is_empty();
        let keeps_data = !deletes_data || phase == "Failed" || is_out_of_reach;
        return if has_finalizer && keeps_data && phase != "Bound" && !is_moving(volume) {
            Action::RemoveFinalizer
        } else {
            Action::None
        };
    }
    let has_data = meta.annotation(LOCAL_CREATED).is_some();
    if !has_finalizer {
        Action::AddFinalizer
    } else if is_reclaimed && (node_exists || !has_data) {
        Action::Delete
    } else if !node_exists && (is_reclaimed || phase == "Bound") {
        Action::ReportMissingNode
    } else {
        Action::None
    }
}

#[cfg(test)]
mod tests {
    use pintle_kube_types::volume_move::MOVE_NODES;
    use serde_json::json;

    use super::*;

    #[test]
    fn data_is_given_up_only_when_released_with_policy_delete() {
        // The first word is the phase.
        for (facts, expected) in [
            ("Bound", Action::None),
            ("Bound no-finalizer", Action::AddFinalizer),
            ("Bound no-node", Action::ReportMissingNode),
            ("Bound terminating", Action::None),
            ("Bound terminating retain", Action::None),
            ("Pending terminating", Action::None),
            ("Released", Action::Delete),
            ("Released no-finalizer", Action::AddFinalizer),
            ("Released retain", Action::None),
            ("Released unclaimed", Action::None),
            ("Released no-node", Action::ReportMissingNode),
            ("Released no-node unused", Action::Delete),
            ("Released terminating", Action::None),
            ("Released terminating retain", Action::RemoveFinalizer),
            ("Released terminating no-node", Action::RemoveFinalizer),
            ("Released terminating no-node moved", Action::None),
            ("Released terminating retain moved", Action::RemoveFinalizer),
            ("Available terminating unclaimed", Action::RemoveFinalizer),
            ("Failed terminating", Action::RemoveFinalizer),
        ] {
            let is = |fact| facts.contains(fact);
            let volume = serde_json::from_value(json!({
                "metadata": {
                    "deletionTimestamp": is("terminating").then_some("2026-01-01T00:00:00Z"),
                    "finalizers": (!is("no-finalizer")).then_some([LOCAL_FINALIZER]),
                    "annotations": (!is("unused")).then(|| json!({
                        LOCAL_CREATED: "true",
                        storage::LOCAL_NODE: "new",
                        MOVE_NODES: if is("moved") { "new,old" } else { "new" },
                    })),
                },
                "spec": {
                    "csi": {"driver": storage::LOCAL_DRIVER, "volumeHandle": "pvc-1"},
                    "persistentVolumeReclaimPolicy": if is("retain") { "Retain" } else { "Delete" },
                    "claimRef": (!is("unclaimed")).then(|| json!({"name": "c", "uid": "u"})),
                },
                "status": {"phase": facts.split(' ').next()},
            }));
            let action = decide(&volume.unwrap(), !is("no-node"));
            assert_eq!(action, expected, "{facts}");
        }
    }
}
