//! Creates the VolumeSnapshotClass `local`, unless the driver has a class or the user has installed the CRDs.

use std::sync::Arc;

use pintle_client::ListParams;
use pintle_kube_types::storage::{LOCAL_CLASS, LOCAL_DRIVER};
use serde_json::json;

use super::class::RECREATE_DELAY;
use super::snapshot_api::{API_VERSION, CLASSES, CRD_NAME, IS_DEFAULT, SnapshotApi};
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::queue::WorkQueue;

pub(super) struct DefaultSnapshotClass(SnapshotApi);

impl DefaultSnapshotClass {
    pub(super) fn start(host: &mut Host, api: SnapshotApi) {
        let queue = WorkQueue::new();
        queue.add(LOCAL_CLASS.to_owned());
        let later = queue.clone();
        host.changes.subscribe(move |resource, event| {
            if resource.gvr.resource == CLASSES.resource || *event.key == *CRD_NAME {
                later.add_after(LOCAL_CLASS.to_owned(), RECREATE_DELAY);
            }
        });
        host.work(&Arc::new(Self(api)), &queue, 1, async {});
    }
}

impl Reconcile for DefaultSnapshotClass {
    const NAME: &'static str = "local-snapshot-class";

    async fn reconcile(&self, name: &str) -> Result<(), ReconcileError> {
        let (api, all) = (&self.0, ListParams::default());
        if api.is_installed_by_user().await? {
            return Ok(());
        }
        let (classes, _) = api.client.dyn_list(&CLASSES, None, &all).await?;
        if (classes.iter()).any(|it| it.str_at(&["driver"]) == Some(LOCAL_DRIVER)) {
            return Ok(());
        }
        let class = json!({
            "apiVersion": API_VERSION, "kind": "VolumeSnapshotClass",
            "metadata": {"name": name, "annotations": {IS_DEFAULT: "true"}},
            "driver": LOCAL_DRIVER, "deletionPolicy": "Delete",
        });
        Ok(api.create(&CLASSES, class).await?)
    }
}
