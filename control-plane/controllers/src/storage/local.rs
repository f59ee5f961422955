//! The control plane's half of the built-in class: what a CSI provisioner and resizer would do.
//!
//! ```text
//! claim with selected-node ─▶ [claim] PersistentVolume ─▶ node: directory, `created` annotation
//! Released, policy Delete  ─▶ [volume] deletionTimestamp ─▶ node: deletes the data, then the finalizer
//! VolumeSnapshot ─▶ [snapshot] content ─▶ [content] PersistentVolume with a source ─▶ node: copies the data
//! ```
//!
//! [`class`] keeps the StorageClass. Who reacts next: the binder, and the node that holds the volume.

mod claim;
mod class;
mod content;
mod snapshot;
mod snapshot_api;
mod snapshot_class;
mod snapshot_lease;
mod source;
mod volume;

use std::time::Duration;

use crate::node::uptime::Uptime;
use crate::runtime::harness::Host;

const NAME: &str = "local-volume-provisioner";
/// How often a snapshot, restore or clone that is not complete is examined again.
const RECHECK: Duration = Duration::from_secs(10);

/// Starts the controller's tasks.
pub(crate) fn start(host: &mut Host, uptime: Uptime) {
    let recorder = host.recorder(NAME, pintle_kube_types::storage::LOCAL_DRIVER);
    class::DefaultClass::start(host);
    let snapshots = snapshot_api::SnapshotApi {
        client: host.client(NAME),
        recorder: recorder.clone(),
    };
    snapshot_class::DefaultSnapshotClass::start(host, snapshots.clone());
    snapshot::SnapshotController::start(host, snapshots.clone(), uptime);
    content::Snapshotter::start(host, snapshots.clone());
    claim::Provisioner::start(host, recorder.clone(), snapshots);
    volume::Reclaimer::start(host, recorder);
}
