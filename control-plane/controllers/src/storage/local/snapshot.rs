//! A snapshot controller for the built-in driver: binds VolumeSnapshots to VolumeSnapshotContents.
//!
//! It does nothing while a user's controller holds its Lease. Names, finalizers and annotations are those of
//! kubernetes-csi/external-snapshotter, so either can finish the other's work. Who reacts next: [`super::content`].

use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use pintle_client::{DeleteParams, ListParams, object_key};
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::quantity::{Format, Quantity};
use pintle_kube_types::snapshot::{COPY_METHOD, DataSource};
use pintle_kube_types::storage::{LOCAL_CLASS, LOCAL_DRIVER};
use pintle_kube_types::time;
use serde_json::{Value, json};

use super::snapshot_api::{
    self, API_VERSION, BEING_DELETED, CLASSES, CONTENTS, Halt, IS_DEFAULT, SNAPSHOTS, SnapshotApi,
};
use super::snapshot_lease::ControllerLease;
use super::{RECHECK, source};
use crate::node::uptime::Uptime;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;

const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection";
/// Only a user's controller adds it: a node keeps the data until the volumes restored from it are populated.
const SOURCE_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection";

pub(super) struct SnapshotController {
    api: SnapshotApi,
    lease: Arc<ControllerLease>,
    queue: WorkQueue,
}

fn content_name(snapshot: &Value) -> String {
    let imported = snapshot["spec"]["source"]["volumeSnapshotContentName"].as_str();
    let own = || format!("snapcontent-{}", text(&snapshot["metadata"]["uid"]));
    imported.map_or_else(own, str::to_owned)
}

impl SnapshotController {
    pub(super) fn start(host: &mut Host, api: SnapshotApi, uptime: Uptime) {
        let queue = WorkQueue::new();
        let changed = queue.clone();
        api.watch(host, &SNAPSHOTS, move |it| {
            changed.add(object_key(&it.metadata));
        });
        let changed = queue.clone();
        api.watch(host, &CONTENTS, move |it| {
            changed.add(snapshot_api::key(at(&it.object, "/spec/volumeSnapshotRef")));
        });
        let lease = ControllerLease::start(host, api.client.clone(), uptime);
        let this = Arc::new(Self { api, lease, queue });
        host.work(&this, &this.queue, 1, synced(&[&this.lease.leases]));
    }

    /// Whether no other controller can be responsible for a snapshot that has no content.
    async fn is_own(&self, snapshot: &Value) -> Result<bool, ReconcileError> {
        let class = text(&snapshot["spec"]["volumeSnapshotClassName"]);
        let class = self.api.get(&CLASSES, class).await?.unwrap_or_default();
        Ok(class["driver"] == LOCAL_DRIVER
            || snapshot["metadata"]["annotations"][COPY_METHOD].is_string()
            || !(self.lease.is_held().await || self.api.is_installed_by_user().await?)
            || self.source_volume(snapshot).await.is_ok())
    }

    async fn source_volume(&self, snapshot: &Value) -> Result<String, Halt> {
        let claim = DataSource::Claim(text(
            &snapshot["spec"]["source"]["persistentVolumeClaimName"],
        ));
        let namespace = text(&snapshot["metadata"]["namespace"]);
        let volume = Box::pin(source::resolve(&self.api, namespace, claim)).await?;
        Ok(volume.metadata.name.unwrap_or_default())
    }

    async fn sync(&self, snapshot: &mut Value) -> Result<(), Halt> {
        let name = content_name(snapshot);
        match self.api.get(&CONTENTS, &name).await? {
            Some(content) if content["spec"]["driver"] != LOCAL_DRIVER => Ok(()),
            None if !self.is_own(snapshot).await? => Ok(()),
            content if snapshot_api::is_deleted(snapshot) => {
                Ok(self.delete(snapshot, content).await?)
            }
            Some(content) => self.bind(snapshot, content).await,
            None if snapshot["status"]["boundVolumeSnapshotContentName"].is_null()
                && snapshot["spec"]["source"]["volumeSnapshotContentName"].is_null() =>
            {
                self.create_content(snapshot, &name).await
            }
            None => Err(Halt::Refused(format!(
                "the VolumeSnapshotContent {name:?} does not exist"
            ))),
        }
    }

    /// The class that a snapshot names, or else the driver's default. The built-in class yields to another default.
    async fn class(&self, named: Option<&str>) -> Result<Value, Halt> {
        let all = ListParams::default();
        let (mut classes, _) = self.api.client.dyn_list(&CLASSES, None, &all).await?;
        classes.retain(|it| {
            at(it, "/driver") == LOCAL_DRIVER
                && named.map_or(it.annotation(IS_DEFAULT) == Some("true"), |_| {
                    it.name() == named
                })
        });
        if classes.len() > 1 {
            classes.retain(|it| it.name() != Some(LOCAL_CLASS));
        }
        match (&classes[..], named) {
            ([class], _) => Ok(Value::Object(class.0.clone())),
            (_, Some(name)) => Err(Halt::Refused(format!(
                "the driver {LOCAL_DRIVER} has no VolumeSnapshotClass {name:?}"
            ))),
            (found, None) => Err(Halt::Refused(format!(
                "expected one default VolumeSnapshotClass with the driver {LOCAL_DRIVER}, found {}",
                found.len()
            ))),
        }
    }

    async fn create_content(&self, snapshot: &mut Value, name: &str) -> Result<(), Halt> {
        let (api, volume) = (&self.api, self.source_volume(snapshot).await?);
        let class = self
            .class(snapshot["spec"]["volumeSnapshotClassName"].as_str())
            .await?;
        let class_name = &class["metadata"]["name"];
        let patch = json!({"spec": {"volumeSnapshotClassName": class_name}});
        api.patch(snapshot, patch).await?;
        api.set_finalizer(snapshot, FINALIZER, true).await?;
        let meta = &snapshot["metadata"];
        let content = json!({
            "apiVersion": API_VERSION, "kind": "VolumeSnapshotContent", "metadata": {"name": name},
            "spec": {
                "driver": LOCAL_DRIVER,
                "deletionPolicy": class["deletionPolicy"],
                "source": {"volumeHandle": volume},
                "sourceVolumeMode": "Filesystem",
                "volumeSnapshotClassName": class_name,
                "volumeSnapshotRef": {
                    "apiVersion": API_VERSION, "kind": "VolumeSnapshot",
                    "namespace": meta["namespace"], "name": meta["name"], "uid": meta["uid"],
                },
            },
        });
        let created = api.create(&CONTENTS, content).await;
        created.map_err(|error| Halt::Refused(format!("failed to create the content: {error}")))
    }

    async fn bind(&self, snapshot: &mut Value, mut content: Value) -> Result<(), Halt> {
        let (api, reference) = (&self.api, &content["spec"]["volumeSnapshotRef"]);
        let is_offered = text(&reference["uid"]).is_empty()
            && snapshot_api::key(reference) == snapshot_api::key(&snapshot["metadata"]);
        if !is_offered && !snapshot_api::is_bound(&content, snapshot) {
            let message = "the VolumeSnapshotContent refers to another VolumeSnapshot";
            return Err(Halt::Refused(message.to_owned()));
        }
        api.set_finalizer(snapshot, FINALIZER, true).await?;
        if is_offered {
            let patch =
                json!({"spec": {"volumeSnapshotRef": {"uid": snapshot["metadata"]["uid"]}}});
            api.patch(&mut content, patch).await?;
        }
        let status = &content["status"];
        let taken = (status["creationTime"].as_i64())
            .and_then(|it| Timestamp::from_nanosecond(it.into()).ok());
        let size =
            (status["restoreSize"].as_i64()).map(|it| Quantity::from_units(it, Format::BinarySi));
        let status = json!({
            "boundVolumeSnapshotContentName": content["metadata"]["name"],
            "readyToUse": status["readyToUse"] == true,
            "creationTime": taken.map(time::format_time),
            "restoreSize": size.map(|it| it.to_string()),
            "error": status["error"],
        });
        Ok(api.set_status(snapshot, status).await?)
    }

    async fn delete(
        &self,
        snapshot: &mut Value,
        content: Option<Value>,
    ) -> Result<(), ReconcileError> {
        let api = &self.api;
        if let Some(mut content) = content.filter(|it| snapshot_api::is_bound(it, snapshot)) {
            api.annotate(&mut content, BEING_DELETED, "yes").await?;
            if content["spec"]["deletionPolicy"] == "Delete" && !snapshot_api::is_deleted(&content)
            {
                let meta = &content["metadata"];
                let params = DeleteParams {
                    precondition_resource_version: Some(text(&meta["resourceVersion"]).to_owned()),
                    ..DeleteParams::default()
                };
                (api.client
                    .dyn_delete(&CONTENTS, None, text(&meta["name"]), &params))
                .await?;
            }
        }
        api.set_finalizer(snapshot, SOURCE_FINALIZER, false).await?;
        api.set_finalizer(snapshot, FINALIZER, false).await
    }
}

impl Reconcile for SnapshotController {
    const NAME: &'static str = "local-snapshot";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(mut snapshot) = self.api.get(&SNAPSHOTS, key).await? else {
            return Ok(());
        };
        if !(self.lease.is_held().await && self.api.is_installed_by_user().await?) {
            match Box::pin(self.sync(&mut snapshot)).await {
                Ok(()) => {}
                Err(Halt::Refused(message)) => self.api.set_error(&mut snapshot, &message).await?,
                Err(Halt::Retry(error)) => return Err(error),
            }
        }
        if snapshot["status"]["readyToUse"] != true || snapshot_api::is_deleted(&snapshot) {
            self.queue.add_after(key.to_owned(), RECHECK);
        }
        Ok(())
    }
}
