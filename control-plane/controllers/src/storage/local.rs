//! The control plane's half of the built-in class: what a CSI provisioner and resizer would do.
//!
//! ```text
//! claim with selected-node ─▶ [claim] PersistentVolume ─▶ node: directory, `created` annotation
//! Released, policy Delete  ─▶ [volume] deletionTimestamp ─▶ node: deletes the data, then the finalizer
//! ```
//!
//! [`class`] keeps the StorageClass. Who reacts next: the binder, and the node that holds the volume.

mod claim;
mod class;
mod volume;

use crate::runtime::harness::Host;

const NAME: &str = "local-volume-provisioner";

/// Starts the controller's tasks.
pub(crate) fn start(host: &mut Host) {
    let recorder = host.recorder(NAME, pintle_kube_types::storage::LOCAL_DRIVER);
    class::DefaultClass::start(host);
    claim::Provisioner::start(host, recorder.clone());
    volume::Reclaimer::start(host, recorder);
}
