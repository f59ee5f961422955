//! Access to `snapshot.storage.k8s.io/v1`. Its objects stay JSON, because a user's CRDs may have further fields.
//!
//! Every decision reads the API, not a cache: snapshots change rarely, and a stale one could lose or leak data.

use k8s_openapi::api::core::v1::ObjectReference;
use pintle_client::{Client, DynamicObject, EventRecorder, InformerEvent, Patch};
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::snapshot::GROUP;
use pintle_kube_types::{GroupVersionResource as Resource, Object, Status, time};
use serde_json::{Value, json};

use crate::runtime::harness::{Host, ReconcileError};
use crate::storage::shared;

pub(super) const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
pub(super) const SNAPSHOTS: Resource = Resource::of(GROUP, "v1", "volumesnapshots");
pub(super) const CONTENTS: Resource = Resource::of(GROUP, "v1", "volumesnapshotcontents");
pub(super) const CLASSES: Resource = Resource::of(GROUP, "v1", "volumesnapshotclasses");
const CRDS: Resource = Resource::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
/// The CRD whose presence means that the user has installed the API.
pub(super) const CRD_NAME: &str = "volumesnapshotclasses.snapshot.storage.k8s.io";
pub(super) const IS_DEFAULT: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// Annotation with which a snapshot controller lets the driver delete a content.
pub(super) const BEING_DELETED: &str =
    "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";

/// Why a step did not complete.
pub(super) enum Halt {
    /// A message for the user.
    Refused(String),
    Retry(ReconcileError),
}

impl<E: Into<ReconcileError>> From<E> for Halt {
    fn from(error: E) -> Self {
        Self::Retry(error.into())
    }
}

/// `namespace/name` of metadata or of a reference.
pub(super) fn key(of: &Value) -> String {
    format!("{}/{}", text(&of["namespace"]), text(&of["name"]))
}

pub(super) fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Whether a content refers to this very VolumeSnapshot.
pub(super) fn is_bound(content: &Value, snapshot: &Value) -> bool {
    let (reference, meta) = (&content["spec"]["volumeSnapshotRef"], &snapshot["metadata"]);
    key(reference) == key(meta) && reference["uid"] == meta["uid"]
}

#[derive(Clone)]
pub(super) struct SnapshotApi {
    pub(super) client: Client,
    pub(super) recorder: EventRecorder,
}

impl SnapshotApi {
    /// Calls `handle` with each object that exists, changes or goes.
    pub(super) fn watch(
        &self,
        host: &mut Host,
        resource: &Resource,
        handle: impl Fn(&DynamicObject) + Send + 'static,
    ) {
        let mut events = self.client.dyn_informer(resource).subscribe();
        host.spawn(async move {
            while let Some(event) = events.next().await {
                if let InformerEvent::Added(it)
                | InformerEvent::Updated { new: it, .. }
                | InformerEvent::Deleted(it) = event
                {
                    let name = it.object.name().unwrap_or_default();
                    drop(pintle_supervisor::contain_sync(&name, || handle(&it)));
                }
            }
        });
    }

    pub(super) async fn get(
        &self,
        resource: &Resource,
        key: &str,
    ) -> Result<Option<Value>, Status> {
        let (namespace, name) = match key.split_once('/') {
            Some((namespace, name)) if *resource == SNAPSHOTS => (Some(namespace), name),
            _ => (None, key),
        };
        // The schemas accept any text as a reference.
        if name.is_empty() || name.contains('/') || namespace == Some("") {
            return Ok(None);
        }
        match self.client.dyn_get(resource, namespace, name).await {
            Ok(object) => Ok(Some(Value::Object(object.0))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn is_installed_by_user(&self) -> Result<bool, Status> {
        Ok(self.get(&CRDS, CRD_NAME).await?.is_some())
    }

    /// Creates a cluster-scoped object, unless it exists.
    pub(super) async fn create(&self, resource: &Resource, object: Value) -> Result<(), Status> {
        let object = Object::from_value(object).unwrap_or_default();
        match (self.client.dyn_create(resource, None, None, None, object)).await {
            Err(error) if !error.is_already_exists() => Err(error),
            _ => Ok(()),
        }
    }

    /// Merges `patch` into a VolumeSnapshot or a content that has not changed since it was read.
    pub(super) async fn patch(
        &self,
        object: &mut Value,
        mut patch: Value,
    ) -> Result<(), ReconcileError> {
        let meta = &object["metadata"];
        let (namespace, name) = (meta["namespace"].as_str(), text(&meta["name"]));
        let resource = namespace.map_or(CONTENTS, |_| SNAPSHOTS);
        let part = patch.get("status").map(|_| "status");
        patch["metadata"]["resourceVersion"] = meta["resourceVersion"].clone();
        let patch = Patch::Merge(patch);
        let patched = self
            .client
            .dyn_patch(&resource, namespace, name, &patch, part);
        *object = Value::Object(patched.await.map_err(shared::stale_if_gone)?.0);
        Ok(())
    }

    pub(super) async fn annotate(
        &self,
        object: &mut Value,
        key: &str,
        value: &str,
    ) -> Result<(), ReconcileError> {
        if object["metadata"]["annotations"][key] == value {
            return Ok(());
        }
        let patch = json!({"metadata": {"annotations": {key: value}}});
        self.patch(object, patch).await
    }

    pub(super) async fn set_finalizer(
        &self,
        object: &mut Value,
        name: &str,
        has: bool,
    ) -> Result<(), ReconcileError> {
        let mut all = items(&object["metadata"]["finalizers"]).to_vec();
        if all.iter().any(|it| it == name) == has {
            return Ok(());
        }
        all.retain(|it| it != name);
        all.extend(has.then(|| name.into()));
        let patch = json!({"metadata": {"finalizers": all}});
        self.patch(object, patch).await
    }

    /// Sets these fields of the status, and records an Event for a new error and for readiness.
    pub(super) async fn set_status(
        &self,
        object: &mut Value,
        status: Value,
    ) -> Result<(), ReconcileError> {
        let old = object["status"].clone();
        let mut fields = status.as_object().into_iter().flatten();
        if fields.all(|(name, value)| old[name] == *value) {
            return Ok(());
        }
        self.patch(object, json!({"status": status})).await?;
        let field = |name: &str| object["metadata"][name].as_str().map(str::to_owned);
        let regarding = ObjectReference {
            api_version: Some(API_VERSION.to_owned()),
            kind: Some(text(&object["kind"]).to_owned()),
            namespace: field("namespace"),
            name: field("name"),
            uid: field("uid"),
            ..ObjectReference::default()
        };
        if let Some(message) = status["error"]["message"].as_str() {
            self.recorder
                .record(regarding, "Warning", "SnapshotFailed", message);
        } else if status["readyToUse"] == true && old["readyToUse"] != true {
            let message = "The snapshot is ready to use";
            self.recorder
                .record(regarding, "Normal", "SnapshotReady", message);
        }
        Ok(())
    }

    pub(super) async fn set_error(
        &self,
        object: &mut Value,
        message: &str,
    ) -> Result<(), ReconcileError> {
        if object["status"]["error"]["message"] == message {
            return Ok(());
        }
        let error = json!({"message": message, "time": time::format_time(self.client.now())});
        let status = json!({"readyToUse": false, "error": error});
        self.set_status(object, status).await
    }
}
