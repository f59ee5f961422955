//! Snapshots and clones of built-in volumes: what controllers, scheduler and node must agree on.
//!
//! A snapshot, a restore and a clone are each a built-in PersistentVolume that names another as its source. The
//! node copies the data and annotates the volume, so it needs no knowledge of `snapshot.storage.k8s.io`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::access::prelude::*;
use crate::storage::LOCAL_DRIVER;

/// The API group of VolumeSnapshots.
pub const GROUP: &str = "snapshot.storage.k8s.io";
/// Volume attribute: the volume that this one starts as a copy of. Unlike an annotation, a node cannot change it.
pub const SOURCE: &str = "source";
/// Volume attribute of a snapshot: the size of its source in bytes.
pub const RESTORE_SIZE: &str = "restoreSize";
/// Annotation of a complete copy: `reflink` or `copy`.
pub const COPY_METHOD: &str = "local.pintle.io/copy-method";
/// Annotation of a complete copy: the moment that it shows, in RFC 3339.
pub const COPY_TIME: &str = "local.pintle.io/copy-time";
/// Annotation of a complete copy: the disk space of its files.
pub const COPY_BYTES: &str = "local.pintle.io/copy-bytes";
/// Annotation: why the last attempt to copy failed, or that a snapshot's data is missing.
pub const COPY_ERROR: &str = "local.pintle.io/copy-error";
/// Annotation of a claim: for how long a copy may freeze its pods.
pub const FREEZE_TIMEOUT: &str = "local.pintle.io/freeze-timeout";

fn attribute<'a>(volume: &'a PersistentVolume, key: &str) -> Option<&'a str> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    let value = csi.volume_attributes.as_ref()?.get(key)?;
    (csi.driver == LOCAL_DRIVER).then_some(value)
}

/// The volume that a built-in volume starts as a copy of.
pub fn source(volume: &PersistentVolume) -> Option<&str> {
    attribute(volume, SOURCE)
}

/// The smallest claim that can be restored from a snapshot's volume.
pub fn restore_size(volume: &PersistentVolume) -> Option<i64> {
    attribute(volume, RESTORE_SIZE)?.parse().ok()
}

/// Whether a volume holds the data of a VolumeSnapshot.
pub fn is_snapshot(volume: &PersistentVolume) -> bool {
    restore_size(volume).is_some()
}

/// Whether a volume still waits for the copy of its source.
pub fn is_unpopulated(volume: &PersistentVolume) -> bool {
    source(volume).is_some() && volume.annotation(COPY_METHOD).is_none()
}

/// An object in a claim's namespace that the built-in class can copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataSource<'a> {
    /// A PersistentVolumeClaim, by name.
    Claim(&'a str),
    /// A VolumeSnapshot, by name.
    Snapshot(&'a str),
}

impl<'a> DataSource<'a> {
    /// `None` also for the source of a volume populator.
    pub fn of(claim: &'a PersistentVolumeClaim) -> Option<Self> {
        let source = claim.spec.as_ref()?.data_source.as_ref()?;
        match (source.api_group.as_deref().unwrap_or(""), &*source.kind) {
            ("", "PersistentVolumeClaim") => Some(Self::Claim(&source.name)),
            (GROUP, "VolumeSnapshot") => Some(Self::Snapshot(&source.name)),
            _ => None,
        }
    }
}

/// Whether a claim's volume goes to the node of its data source, and so waits for no consumer.
pub fn follows_source(claim: &PersistentVolumeClaim, class: &StorageClass) -> bool {
    class.provisioner == LOCAL_DRIVER && DataSource::of(claim).is_some()
}
