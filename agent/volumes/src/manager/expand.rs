//! The node's part of expanding a volume, and the claim's status while it lasts.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{Quantity, storage};
use pintle_view::{Announcement, Clock, RequestError};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::VolumeManager;
use super::machine::Retry;
use crate::plugin::{PluginError, Publication, Source, Volume};

const IN_PROGRESS: &str = "NodeResizeInProgress";
const ERROR_CONDITION: &str = "NodeResizeError";
/// The conditions that end with an expansion.
const CONDITIONS: [&str; 4] = [
    "Resizing",
    "FileSystemResizePending",
    "ControllerResizeError",
    ERROR_CONDITION,
];

/// What one volume's task remembers about expansion.
#[derive(Debug, Default)]
pub(super) struct Expansion {
    /// The size that the volume is known to have on this node.
    bytes: Option<i64>,
    /// The claim's version before this node's last write, which the local copy may still have.
    superseded: Option<String>,
    /// The claim's request at the last attempt, if that did not succeed. A new request ends the backoff.
    failed_request: Option<i64>,
    /// Whether an attempt at this expansion has failed with a final error.
    has_failed: bool,
    retry: Retry,
}

fn resize_status(claim: &PersistentVolumeClaim) -> Option<&str> {
    let statuses = claim.status.as_ref()?.allocated_resource_statuses.as_ref();
    statuses?.get("storage").map(String::as_str)
}

fn reported_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    let capacity = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?;
    Some(Quantity::try_from(capacity).ok()?.value())
}

/// Whether the controller has done its part. Resizers before `allocatedResourceStatuses` set only the
/// condition.
fn awaits_node(claim: &PersistentVolumeClaim) -> bool {
    match resize_status(claim) {
        Some(status) => status == "NodeResizePending" || status == IN_PROGRESS,
        None => claim.condition("FileSystemResizePending").is_some(),
    }
}

fn is_read_write_many(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|it| &it.access_modes).flatten();
    modes.any(|mode| mode == "ReadWriteMany")
}

impl Expansion {
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry.at
    }

    pub(super) fn wake(&mut self, also_failed: bool) {
        self.retry.wake(also_failed);
    }

    /// Expands the volume if that is due. A failure is reported and retried, and blocks no pod.
    pub(super) async fn reconcile(
        &mut self,
        manager: &VolumeManager,
        volume: &Volume,
        publication: &Publication,
        pod: &Pod,
    ) {
        let name = publication.claim.as_deref().unwrap_or_default();
        let claim = manager.0.cluster.claim(&publication.namespace, name);
        let request = claim.as_deref().map(storage::requested);
        if !self.retry.is_due(Instant::now()) && request == self.failed_request {
            return;
        }
        self.retry.at = None;
        let (Source::Persistent(definition), Some(claim)) = (&volume.source, claim) else {
            return;
        };
        let bytes = storage::capacity(definition);
        let reported = reported_bytes(&claim).unwrap_or(bytes);
        let known = *self.bytes.get_or_insert(reported);
        // The claim's status may arrive before the volume's new capacity.
        let updates_claim = awaits_node(&claim)
            && bytes > reported
            && (self.superseded.is_none() || self.superseded != claim.metadata.resource_version);
        // Another node has completed the claim, but each must expand its own mount.
        let follows = bytes > known && reported >= bytes && is_read_write_many(&claim);
        if !storage::is_reserved_for(definition, &claim) || !(updates_claim || follows) {
            return;
        }
        let mut writer = updates_claim.then(|| ClaimWriter {
            manager,
            claim: PersistentVolumeClaim::clone(&claim),
        });
        let result = async {
            if let Some(writer) = &mut writer {
                writer.begin().await?;
            }
            let size = u64::try_from(bytes).unwrap_or_default();
            let plugin = manager.plugin(volume)?;
            let mut expanded = plugin.expand(volume, publication, size).await;
            if let Err(PluginError::Failed(message)) = &expanded {
                // The resizer takes up a changed request only in this state (the kubelet's `runPreCheck`).
                if self.has_failed && updates_claim && request != Some(bytes) {
                    expanded = Err(PluginError::Infeasible(message.clone()));
                }
                self.has_failed = true;
            }
            announce(manager, pod, volume, &expanded);
            if let Some(writer) = &mut writer {
                self.superseded = writer.end(definition, &expanded).await?;
            }
            expanded
        };
        match result.await {
            ended @ (Ok(()) | Err(PluginError::Infeasible(_))) => {
                // After a refused size, this node must still follow a smaller expansion that another completes.
                if ended.is_ok() || !updates_claim {
                    self.bytes = Some(bytes);
                }
                (self.has_failed, self.retry) = (false, Retry::default());
            }
            Err(error) => {
                tracing::info!(volume = volume.unique_name, %error, "failed to expand the volume");
                (self.superseded, self.failed_request) = (None, request);
                self.retry.fail(Instant::now(), error);
            }
        }
    }
}

fn announce(manager: &VolumeManager, pod: &Pod, volume: &Volume, result: &Result<(), PluginError>) {
    let name = volume.source.name();
    let node = pod.spec.as_ref().and_then(|it| it.node_name.as_deref());
    let node = node.unwrap_or_default();
    let (reason, message) = match result {
        Ok(()) => (
            "FileSystemResizeSuccessful",
            format!("MountVolume.NodeExpandVolume succeeded for volume \"{name}\" {node}"),
        ),
        Err(PluginError::Waiting(_)) => return,
        Err(error) => (
            "VolumeResizeFailed",
            format!("NodeExpandVolume.NodeExpandVolume failed for volume \"{name}\" : {error}"),
        ),
    };
    let announcement = Announcement {
        warning: result.is_err(),
        reason,
        message,
        field_path: None,
    };
    manager.0.events.pod(pod, announcement);
}

/// Writes a claim's status, each time on condition that the claim is unchanged.
struct ClaimWriter<'a> {
    manager: &'a VolumeManager,
    claim: PersistentVolumeClaim,
}

impl ClaimWriter<'_> {
    async fn begin(&mut self) -> Result<(), PluginError> {
        if resize_status(&self.claim) != Some("NodeResizePending") {
            return Ok(());
        }
        self.patch(json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}}))
            .await
    }

    /// Stores the result. Returns the version that it replaced.
    async fn end(
        &mut self,
        volume: &PersistentVolume,
        result: &Result<(), PluginError>,
    ) -> Result<Option<String>, PluginError> {
        let replaced = self.claim.metadata.resource_version.clone();
        if let Some(status) = final_status(&self.claim, volume, result) {
            self.patch(status).await?;
        }
        Ok(replaced)
    }

    async fn patch(&mut self, status: Value) -> Result<(), PluginError> {
        let meta = &self.claim.metadata;
        let patch =
            json!({"metadata": {"resourceVersion": meta.resource_version}, "status": status});
        let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
        let api = &self.manager.0.control_plane;
        let patched = api.patch(namespace, name.unwrap_or_default(), &patch, Some("status"));
        self.claim = patched.await.map_err(|error: RequestError| {
            let message = format!("failed to update the claim's status: {error}");
            // After a conflict, the newer claim is on its way.
            if error.is_gone() {
                PluginError::Waiting(message)
            } else {
                PluginError::Failed(message)
            }
        })?;
        Ok(())
    }
}

/// The merge patch of a claim's status after `expand`; `None` if the outcome is open.
fn final_status(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    result: &Result<(), PluginError>,
) -> Option<Value> {
    let without = |types: &[&str]| -> Vec<Value> {
        let conditions = claim.status.iter().flat_map(|it| &it.conditions).flatten();
        let kept = conditions.filter(|it| !types.contains(&it.type_.as_str()));
        kept.map(|it| json!(it)).collect()
    };
    let error = match result {
        Ok(()) => {
            let capacity = volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?;
            let mut statuses = claim.status.as_ref()?.allocated_resource_statuses.iter();
            let has_others = statuses.any(|all| all.keys().any(|key| key != "storage"));
            return Some(json!({
                "capacity": {"storage": capacity},
                "allocatedResourceStatuses": has_others.then(|| json!({"storage": null})),
                "conditions": Some(without(&CONDITIONS)).filter(|left| !left.is_empty()),
            }));
        }
        Err(PluginError::Waiting(_) | PluginError::Uncertain(_)) => return None,
        Err(error) => error,
    };
    let mut conditions = without(&[ERROR_CONDITION]);
    conditions.push(json!({
        "type": ERROR_CONDITION,
        "status": "True",
        "lastTransitionTime": Clock::system().time(),
        "message": format!("failed to expand pvc with {error}"),
    }));
    let mut status = json!({"conditions": conditions});
    if matches!(error, PluginError::Infeasible(_)) {
        status["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
    }
    Some(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(status: &Value) -> PersistentVolumeClaim {
        serde_json::from_value(json!({"status": status})).unwrap()
    }

    #[test]
    fn the_node_waits_for_the_controller() {
        let condition = json!([{"type": "FileSystemResizePending", "status": "True"}]);
        for (status, conditions, expected) in [
            (None, &Value::Null, false),
            (None, &condition, true),
            (Some("ControllerResizeInProgress"), &condition, false),
            (Some("NodeResizePending"), &Value::Null, true),
            (Some("NodeResizeInProgress"), &condition, true),
            (Some("NodeResizeInfeasible"), &condition, false),
        ] {
            let statuses = status.map(|status| json!({"storage": status}));
            let claim =
                claim(&json!({"allocatedResourceStatuses": statuses, "conditions": conditions}));
            assert_eq!(awaits_node(&claim), expected, "{status:?}");
        }
    }

    #[test]
    fn the_result_goes_into_the_claims_status() {
        let other = json!({"type": "ModifyingVolume", "status": "True"});
        let claim = claim(&json!({
            "allocatedResourceStatuses": {"storage": IN_PROGRESS},
            "conditions": [{"type": "FileSystemResizePending", "status": "True"}, other],
        }));
        let volume = json!({"spec": {"capacity": {"storage": "2Gi"}}});
        let volume = serde_json::from_value(volume).unwrap();
        let status = |result| final_status(&claim, &volume, &result);
        let done = json!({
            "capacity": {"storage": "2Gi"}, "allocatedResourceStatuses": null, "conditions": [other],
        });
        assert_eq!(status(Ok(())), Some(done));
        assert_eq!(status(Err(PluginError::Uncertain("timeout".into()))), None);
        let failed = status(Err(PluginError::Failed("full".into()))).unwrap();
        assert_eq!(
            failed["conditions"][2]["message"],
            "failed to expand pvc with full"
        );
        assert_eq!(failed.get("allocatedResourceStatuses"), None);
        let refused = status(Err(PluginError::Infeasible("too large".into()))).unwrap();
        assert_eq!(
            refused["allocatedResourceStatuses"]["storage"],
            "NodeResizeInfeasible"
        );
    }
}
