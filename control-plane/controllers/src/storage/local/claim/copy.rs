//! Provisions restores and clones. Their node is that of the source, so the checks of the scheduler are made here.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_client::object_key;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::quantity::{Format, Quantity};
use pintle_kube_types::snapshot::{self, DataSource};
use pintle_kube_types::storage;

use super::{Provisioner, needs_volume, volume_for};
use crate::runtime::harness::{Host, ReconcileError};
use crate::runtime::objects;
use crate::runtime::report::Notice;
use crate::storage::local::snapshot_api::{Halt, SNAPSHOTS};
use crate::storage::local::{RECHECK, source};
use crate::storage::shared;

/// Claims that need a volume, by the key of their data source.
const BY_SOURCE: &str = "local-source";

impl Provisioner {
    pub(super) fn watch_sources(self: &Arc<Self>, host: &mut Host) {
        self.claims.add_index(BY_SOURCE, |claim| {
            let source = DataSource::of(claim).filter(|_| needs_volume(claim));
            Vec::from_iter(
                source.map(|(DataSource::Claim(name) | DataSource::Snapshot(name))| {
                    objects::sibling(&claim.metadata, name)
                }),
            )
        });
        let this = Arc::clone(self);
        let wake = move |source: String| {
            for claim in this.claims.by_index(BY_SOURCE, &source) {
                this.queue.add(object_key(&claim.metadata));
            }
        };
        let for_snapshot = wake.clone();
        (self.snapshots).watch(host, &SNAPSHOTS, move |it| {
            for_snapshot(object_key(&it.metadata));
        });
        host.watch(&self.claims, move |event| {
            if let Some(claim) = objects::latest(&event) {
                wake(object_key(&claim.metadata));
            }
        });
        let this = Arc::clone(self);
        host.watch(&self.volumes, move |event| {
            if let (Some(old), Some(new)) = objects::sides(&event)
                && snapshot::is_unpopulated(old)
                && let Some(claim) = shared::claim_key(new).and_then(|it| this.claims.get(&it))
            {
                this.queue.add(object_key(&claim.metadata));
                if !snapshot::is_unpopulated(new) {
                    let (name, method) = (new.name(), source::method(new));
                    let message = format!("Successfully provisioned volume {name} by {method}");
                    (this.reporter).record(Notice::normal(
                        &*claim,
                        "ProvisioningSucceeded",
                        message,
                    ));
                }
            }
        });
    }

    /// Creates the claim's volume, and reports on it until the node has populated it.
    pub(super) async fn provision_copy(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        from: DataSource<'_>,
    ) -> Result<(), ReconcileError> {
        let mut reason = "ProvisioningFailed";
        let name = storage::local_volume_name(claim);
        let namespace = claim.namespace();
        let volume = match shared::live(&self.client, &name).await? {
            Some(volume) => Ok(volume),
            None => match Box::pin(source::resolve(&self.snapshots, namespace, from)).await {
                Ok(original) => Box::pin(self.create_copy(claim, class, &original)).await,
                unusable => {
                    reason = "DataSourceNotReady";
                    unusable
                }
            },
        };
        let notice = match volume {
            Err(Halt::Retry(error)) => return Err(error),
            Err(Halt::Refused(message)) => Notice::warning(claim, reason, message),
            Ok(volume) if snapshot::is_unpopulated(&volume) => {
                let node = storage::local_node(&volume).unwrap_or_default();
                match source::obstacle(&self.client, &volume) {
                    Some(message) => Notice::warning(claim, reason, message),
                    None => Notice::normal(
                        claim,
                        "Provisioning",
                        format!("Node {node} is copying the data"),
                    ),
                }
            }
            Ok(_) => return Ok(()),
        };
        let key = object_key(&claim.metadata);
        self.reporter.set(&key, vec![notice]);
        self.queue.add_after(key, RECHECK);
        Ok(())
    }

    async fn create_copy(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        original: &PersistentVolume,
    ) -> Result<PersistentVolume, Halt> {
        let size = snapshot::restore_size(original).unwrap_or_else(|| storage::capacity(original));
        if storage::requested(claim) < size {
            let size = Quantity::from_units(size, Format::BinarySi);
            let message = format!("invalid storage request: expected at least the source's {size}");
            return Err(Halt::Refused(message));
        }
        let name = storage::local_node(original).unwrap_or_default();
        let refuse = |why: &str| Halt::Refused(format!("the data is on node {name}, which {why}"));
        let node = self
            .nodes
            .get(name)
            .ok_or_else(|| refuse("does not exist"))?;
        if !storage::allows_topology(class, node.metadata.labels.as_ref()) {
            return Err(refuse("is not in the allowedTopologies of the class"));
        }
        let mut volume = volume_for(claim, class, &node);
        source::set(&mut volume, original.name(), None);
        let _expanding = self.expanding.lock().await;
        if let Some(why) = self.lacks_room(claim, &volume).await? {
            return Err(Halt::Refused(format!("failed to create the volume: {why}")));
        }
        let created = self.client.create(&volume).await;
        created.map_err(|error| Halt::Refused(format!("failed to create the volume: {error}")))
    }
}
