//! Says who will expand a claim that requests more than its volume holds, or that nothing will.
//!
//! Watches: PersistentVolumeClaims and PersistentVolumes. Changes: nothing but Events. A CSI driver's
//! resizer and the node do the expansion.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pintle_client::Informer;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage;

use super::shared;
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;
use crate::runtime::report::{Notice, Reporter};

/// The controller. Its keys are claims.
pub(super) struct Expansion {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    reporter: Reporter,
}

impl Expansion {
    pub(super) fn start(host: &mut Host) {
        let (client, queue) = (host.client(Self::NAME), WorkQueue::new());
        let this = Arc::new(Self {
            claims: client.informer(),
            volumes: client.informer(),
            reporter: Reporter::new(host.recorder(Self::NAME, "volume_expand"), &queue),
        });
        host.enqueue(&this.claims, &queue, objects::latest_key);
        host.enqueue(&this.volumes, &queue, |event| {
            shared::claim_key(objects::latest(event)?)
        });
        host.work(&this, &queue, 1, async {});
    }
}

fn notice(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Notice> {
    if !shared::is_bound(claim, volume) || storage::requested(claim) <= storage::capacity(volume) {
        return None;
    }
    match &volume.spec.as_ref()?.csi {
        Some(source) if source.driver == storage::LOCAL_DRIVER => None,
        Some(_) => {
            let message = "waiting for an external controller to expand this PVC";
            Some(Notice::normal(claim, "ExternalExpanding", message.into()))
        }
        None => {
            let name = volume.name();
            let message =
                format!("failed to expand volume {name:?}: only CSI volumes can be expanded");
            Some(Notice::warning(claim, "VolumeResizeFailed", message))
        }
    }
}

impl Reconcile for Expansion {
    const NAME: &'static str = "expand-controller";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let found = self.claims.get(key).and_then(|claim| {
            let volume = self.volumes.get(storage::volume_name(&claim)?)?;
            notice(&claim, &volume)
        });
        self.reporter.set(key, found.into_iter().collect());
        Ok(())
    }
}
