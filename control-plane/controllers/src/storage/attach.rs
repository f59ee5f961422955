//! The attach/detach controller: keeps a VolumeAttachment for each CSI or `iscsi` volume on each node whose pods
//! need it, and never two for a volume that only one node may have.
//!
//! Watches: Pods, claims, volumes, CSIDrivers, Nodes and VolumeAttachments. Changes: VolumeAttachments
//! and the nodes' `volumesAttached`. Who reacts next: the driver's attacher, then the node.
//!
//! The VolumeAttachments are its only record, so a new leader carries on where the last one stopped.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{AttachedVolume, Node, PersistentVolume};
use k8s_openapi::api::storage::v1::{
    VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use pintle_client::{Client, DeleteParams, ListParams, Patch};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{Status, storage};
use pintle_util::sort::Tree;
use serde_json::json;

use super::shared::{self, revision_of};
use crate::node::uptime::Uptime;
use crate::runtime::clock::Clock;
use crate::runtime::harness::{Host, Reconcile, ReconcileError};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;
use crate::runtime::report::{Notice, Reporter};

mod plan;
mod watch;

use plan::{Action, Site, Sites};
use watch::{Informers, UNIQUE_NAME};

const WORKERS: usize = 4;

/// The controller. Its keys are the unique names of volumes, which two PersistentVolumes may share.
pub(super) struct AttachDetach {
    client: Client,
    informers: Informers,
    /// The revision from which on the cache has every attachment of earlier leaders and of requests
    /// whose outcome is unknown. `None` until a list has told.
    complete_at: tokio::sync::Mutex<Option<u64>>,
    /// By volume, the revision of an attachment that this leader has created and the cache may lack.
    created_at: Mutex<HashMap<String, u64>>,
    /// By volume and node, the uptime since which an attachment is no longer wanted.
    unwanted: Mutex<HashMap<String, HashMap<String, Duration>>>,
    /// A node cannot report an unmount in the time that the servers lose.
    uptime: Uptime,
    reporter: Reporter,
    clock: Clock,
    queue: WorkQueue,
}

fn new_attachment(volume: &PersistentVolume, node: &str) -> Option<VolumeAttachment> {
    let identity = plan::identity(volume)?;
    let (driver, handle) = (&identity.attacher, &identity.handle);
    let unique_name = (UNIQUE_NAME.to_owned(), identity.unique_name.clone());
    Some(VolumeAttachment {
        metadata: ObjectMeta {
            name: Some(storage::attachment_name(driver, handle, node)),
            annotations: Some(Tree::from_items([unique_name])),
            ..ObjectMeta::default()
        },
        spec: VolumeAttachmentSpec {
            attacher: driver.clone(),
            node_name: node.to_owned(),
            source: VolumeAttachmentSource {
                persistent_volume_name: volume.metadata.name.clone(),
                inline_volume_spec: None,
            },
        },
        status: None,
    })
}

impl AttachDetach {
    pub(super) fn start(host: &mut Host, uptime: Uptime) {
        let (client, queue) = (host.client(Self::NAME), WorkQueue::new());
        let this = Arc::new(Self {
            informers: Informers::start(host, &client, &queue),
            complete_at: tokio::sync::Mutex::default(),
            created_at: Mutex::default(),
            unwanted: Mutex::default(),
            uptime,
            reporter: Reporter::new(host.recorder(Self::NAME, Self::NAME), &queue),
            clock: host.clock(),
            client,
            queue,
        });
        host.work(&this, &this.queue, WORKERS, this.informers.clone().synced());
    }

    fn time_unwanted(&self, name: &str, sites: &mut Sites) {
        let (mut unwanted, now) = (self.unwanted.lock(), self.uptime.now());
        let before = unwanted.remove(name).unwrap_or_default();
        for (node, site) in sites {
            if site.attachment.is_some() && site.wanted.is_none() {
                let since = before.get(node).copied().unwrap_or(now);
                site.unwanted_for = now.saturating_sub(since);
                let nodes = unwanted.entry(name.to_owned()).or_default();
                nodes.insert(node.clone(), since);
            }
        }
    }

    async fn complete_at(&self) -> Result<u64, Status> {
        let mut known = self.complete_at.lock().await;
        if let Some(revision) = *known {
            return Ok(revision);
        }
        let all = ListParams::default();
        let (stored, _) = self.client.list::<VolumeAttachment>(None, &all).await?;
        let revisions = stored.iter().map(|it| objects::revision(&it.metadata));
        Ok(*known.insert(revisions.max().unwrap_or(0)))
    }

    async fn attach(&self, name: &str, node: &str, site: &Site) -> Result<(), Status> {
        let volume = site.wanted.as_deref();
        let Some(attachment) = volume.and_then(|volume| new_attachment(volume, node)) else {
            return Ok(());
        };
        match self.client.create(&attachment).await {
            Ok(created) => {
                let revision = objects::revision(&created.metadata);
                self.created_at.lock().insert(name.to_owned(), revision);
                Ok(())
            }
            Err(error) => {
                if error.code >= 500 {
                    *self.complete_at.lock().await = None;
                }
                let volume = attachment.spec.source.persistent_volume_name;
                let volume = volume.unwrap_or_default();
                for pod in &site.pods {
                    let message =
                        format!("AttachVolume.Attach failed for volume {volume:?} : {error}");
                    self.reporter
                        .record(Notice::warning(&**pod, "FailedAttachVolume", message));
                }
                Err(error)
            }
        }
    }

    /// Sets whether `volumesAttached` has the volume, unless the node has changed.
    async fn report(&self, name: &str, node: &Node, attached: bool) -> Result<(), ReconcileError> {
        let status = node.status.as_ref();
        let mut volumes = status
            .and_then(|status| status.volumes_attached.clone())
            .unwrap_or_default();
        volumes.retain(|volume| volume.name != name);
        volumes.extend(attached.then(|| AttachedVolume {
            name: name.to_owned(),
            device_path: String::new(),
        }));
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": node.metadata.resource_version},
            "status": {"volumesAttached": (!volumes.is_empty()).then_some(volumes)},
        }));
        self.client
            .patch::<Node>(None, node.name(), &patch, Some("status"))
            .await
            .map(drop)
            .map_err(shared::stale_if_gone)
    }

    async fn act(
        &self,
        name: &str,
        node_name: &str,
        site: &Site,
        action: Action,
    ) -> Result<(), ReconcileError> {
        match (action, site.node.as_deref(), site.attachment.as_deref()) {
            (Action::Attach, ..) => self.attach(name, node_name, site).await?,
            (Action::Complete, _, Some(attachment)) => {
                let patch = Patch::Merge(json!({"status": {"attached": true}}));
                let name = attachment.name();
                self.client
                    .patch::<VolumeAttachment>(None, name, &patch, Some("status"))
                    .await
                    .map_err(shared::stale_if_gone)?;
            }
            (Action::Withdraw, Some(node), _) => self.report(name, node, false).await?,
            (Action::Report, Some(node), Some(attachment)) => {
                let (key, seen) = (&attachment.metadata, revision_of(Some(attachment)));
                shared::confirm::<VolumeAttachment>(&self.client, key.name(), seen).await?;
                self.report(name, node, true).await?;
                let volume = site.wanted.as_ref();
                let volume = volume.map_or("", |volume| volume.name());
                for pod in &site.pods {
                    let message = format!("AttachVolume.Attach succeeded for volume {volume:?} ");
                    self.reporter
                        .record(Notice::normal(&**pod, "SuccessfulAttachVolume", message));
                }
            }
            (Action::Detach { forced }, node, Some(attachment)) => {
                shared::confirm::<Node>(&self.client, node_name, revision_of(node)).await?;
                let meta = &attachment.metadata;
                let params = DeleteParams {
                    precondition_uid: meta.uid.clone(),
                    ..DeleteParams::default()
                };
                self.client
                    .delete::<VolumeAttachment>(None, meta.name(), &params)
                    .await
                    .map_err(shared::stale_if_gone)?;
                if forced {
                    tracing::warn!(
                        volume = name,
                        node = node_name,
                        "force-detaching a volume that may still be mounted"
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Reconcile for AttachDetach {
    const NAME: &'static str = "attachdetach-controller";

    async fn reconcile(&self, name: &str) -> Result<(), ReconcileError> {
        // Read before the attachments, which are then at least this recent.
        let seen = self.informers.attachments.resource_version();
        if self.created_at.lock().get(name) > Some(&seen) {
            return Err(ReconcileError::Stale);
        }
        self.created_at.lock().remove(name);
        let mut sites = self.informers.sites(name);
        let read = sites.values().map(|site| 1 + site.pods.len()).sum();
        self.queue.pace(name, read);
        self.time_unwanted(name, &mut sites);
        let plan = plan::plan(name, &sites, self.clock.now());
        if !plan.actions.is_empty() && seen < self.complete_at().await? {
            return Err(ReconcileError::Stale);
        }
        self.reporter.set(name, plan.notices);
        if let Some(delay) = plan.recheck {
            let delay = self.uptime.until(self.uptime.now() + delay);
            self.queue.add_after(name.to_owned(), delay);
        }
        // A failure on one node must not hold up the others.
        let mut result = Ok(());
        for (node, action) in plan.actions {
            let done = Box::pin(self.act(name, &node, &sites[&node], action)).await;
            result = result.and(done);
        }
        result
    }
}
