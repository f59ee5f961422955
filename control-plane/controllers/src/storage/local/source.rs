//! Finds the built-in volume that a snapshot, restore or clone is copied from, and says what holds up the copy.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pintle_client::Client;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::text;
use pintle_kube_types::snapshot::{self, COPY_ERROR, COPY_METHOD, DataSource};
use pintle_kube_types::storage::{self, LOCAL_CREATED, LOCAL_DRIVER};

use super::snapshot_api::{self, CONTENTS, Halt, SNAPSHOTS, SnapshotApi};
use crate::storage::shared;

/// Characters of a node's error message that are passed on.
const MAX_ERROR: usize = 1000;

/// The volume of a data source, which is in `namespace`.
pub(super) async fn resolve(
    api: &SnapshotApi,
    namespace: &str,
    source: DataSource<'_>,
) -> Result<PersistentVolume, Halt> {
    match source {
        DataSource::Claim(name) => of_claim(&api.client, namespace, name).await,
        DataSource::Snapshot(name) => of_snapshot(api, namespace, name).await,
    }
}

async fn of_claim(client: &Client, namespace: &str, name: &str) -> Result<PersistentVolume, Halt> {
    let refuse = |why: &str| Halt::Refused(format!("the source claim {name:?} {why}"));
    let claim =
        shared::live::<PersistentVolumeClaim>(client, &format!("{namespace}/{name}")).await?;
    let claim = claim.ok_or_else(|| refuse("does not exist"))?;
    let volume = shared::live(client, storage::volume_name(&claim).unwrap_or_default()).await?;
    match volume.filter(|volume| shared::is_bound(&claim, volume)) {
        None => Err(refuse("is not bound to a volume")),
        Some(volume) if storage::local_node(&volume).is_some() => Ok(volume),
        Some(_) => Err(refuse(&format!(
            "has no volume of {LOCAL_DRIVER}; another driver needs its own class, and for snapshots a snapshot controller"
        ))),
    }
}

async fn of_snapshot(
    api: &SnapshotApi,
    namespace: &str,
    name: &str,
) -> Result<PersistentVolume, Halt> {
    let refuse = |why: &str| Halt::Refused(format!("the VolumeSnapshot {name:?} {why}"));
    let found = api.get(&SNAPSHOTS, &format!("{namespace}/{name}")).await?;
    let found = found.ok_or_else(|| refuse("does not exist"))?;
    if snapshot_api::is_deleted(&found) {
        return Err(refuse("is being deleted"));
    }
    let content = text(&found["status"]["boundVolumeSnapshotContentName"]);
    // Only the content, which no tenant can write, says whose the data is.
    let content = (api.get(&CONTENTS, content).await?)
        .filter(|it| snapshot_api::is_bound(it, &found) && it["status"]["readyToUse"] == true)
        .ok_or_else(|| refuse("is not ready to use"))?;
    if content["spec"]["driver"] != LOCAL_DRIVER {
        return Err(refuse(&format!("was not taken by {LOCAL_DRIVER}")));
    }
    let volume = shared::live(&api.client, text(&content["status"]["snapshotHandle"])).await?;
    (volume.filter(snapshot::is_snapshot)).ok_or_else(|| refuse("has lost its PersistentVolume"))
}

/// Makes a new volume a copy of `source`.
pub(super) fn set(volume: &mut PersistentVolume, source: &str, restore_size: Option<i64>) {
    // No agent of any version creates an empty directory for a volume with this annotation.
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(LOCAL_CREATED.to_owned(), "true".to_owned());
    let csi = volume
        .spec
        .get_or_insert_default()
        .csi
        .get_or_insert_default();
    let attributes = csi.volume_attributes.get_or_insert_default();
    attributes.insert(snapshot::SOURCE.to_owned(), source.to_owned());
    attributes.extend(restore_size.map(|it| (snapshot::RESTORE_SIZE.to_owned(), it.to_string())));
}

/// How a populated volume was copied.
pub(super) fn method(volume: &PersistentVolume) -> &'static str {
    match volume.annotation(COPY_METHOD) {
        Some("reflink") => "reflink",
        _ => "copy",
    }
}

/// Why a copy makes no progress, or has lost its data.
pub(super) fn obstacle(client: &Client, volume: &PersistentVolume) -> Option<String> {
    let name = storage::local_node(volume)?;
    if let Some(error) = volume.annotation(COPY_ERROR) {
        return Some(format!("node {name}: {error:.MAX_ERROR$}"));
    }
    let node = client.informer::<Node>().get(name);

    let why = if node.is_none() {
        "does not exist"
    } else if !snapshot::is_unpopulated(volume) {
        return None;
    } else if !node.is_some_and(|node| node.is_ready()) {
        "is not Ready"
    } else {
        return None;
    };
    Some(format!("the data is on node {name}, which {why}"))
}
