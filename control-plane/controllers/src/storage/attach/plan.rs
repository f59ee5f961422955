//! What to attach, report, withdraw and detach for one CSI or `iscsi` volume. Pure.
//!
//! A node lists a volume in `volumesInUse` and then mounts it only if `volumesAttached` has it. The
//! controller takes it out of `volumesAttached` and then detaches it only if it is not in use. So one
//! of the two always sees the other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Node, PersistentVolume};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use pintle_client::PodView;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage;

use crate::runtime::report::Notice;

/// How long an unhealthy node may keep a volume that no pod there needs.
pub(super) const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(6);
/// How long an attacher may be silent before an Event says so.
const ATTACH_TIMEOUT: Duration = Duration::from_mins(2);
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// One node's relation to the volume.
#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) node: Option<Arc<Node>>,
    pub(super) attachment: Option<Arc<VolumeAttachment>>,
    /// The PersistentVolume through which pods here need the volume; `None` if none does.
    pub(super) wanted: Option<Arc<PersistentVolume>>,
    pub(super) pods: Vec<Arc<PodView>>,
    /// For how long it has been attached and not wanted.
    pub(super) unwanted_for: Duration,
}

/// Sites by the name of their node.
pub(super) type Sites = BTreeMap<String, Site>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Create the VolumeAttachment. The cache must hold every attachment of the volume.
    Attach,
    /// Mark the VolumeAttachment of an `iscsi` volume as attached: its node logs in by itself.
    Complete,
    /// Add the volume to `volumesAttached`, if node and attachment are still as seen.
    Report,
    /// Remove it from `volumesAttached`, if the node is still as seen.
    Withdraw,
    /// Delete the VolumeAttachment, if the node is still as seen. `forced` if it may be mounted.
    Detach { forced: bool },
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) actions: Vec<(String, Action)>,
    pub(super) notices: Vec<Notice>,
    /// When the passing of time alone changes the plan.
    pub(super) recheck: Option<Duration>,
}

/// The CSI source of a volume that may need attaching. Those of the built-in class never do.
pub(super) fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    let source = volume.spec.as_ref()?.csi.as_ref();
    source.filter(|source| source.driver != storage::LOCAL_DRIVER)
}

/// What identifies a volume that may need attaching.
pub(super) struct Identity {
    pub(super) attacher: String,
    pub(super) handle: String,
    pub(super) unique_name: String,
}

pub(super) fn identity(volume: &PersistentVolume) -> Option<Identity> {
    if let Some(unique_name) = storage::iscsi_name(volume) {
        return Some(Identity {
            attacher: storage::ISCSI_ATTACHER.to_owned(),
            handle: unique_name.clone(),
            unique_name,
        });
    }
    source(volume).map(|it| Identity {
        attacher: it.driver.clone(),
        handle: it.volume_handle.clone(),
        unique_name: storage::unique_name(&it.driver, &it.volume_handle),
    })
}

/// A node's `volumesAttached`.
pub(super) fn reported(node: &Node) -> impl Iterator<Item = &String> {
    let status = node.status.iter();
    let volumes = status.flat_map(|status| status.volumes_attached.iter().flatten());
    volumes.map(|volume| &volume.name)
}

/// A node's `volumesInUse`.
pub(super) fn in_use(node: &Node) -> impl Iterator<Item = &String> {
    let status = node.status.iter();
    status.flat_map(|status| status.volumes_in_use.iter().flatten())
}

pub(super) fn is_out_of_service(node: &Node) -> bool {
    let spec = node.spec.iter();
    let mut taints = spec.flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == OUT_OF_SERVICE)
}

fn is_exclusive(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.iter();
    let mut modes = spec.flat_map(|spec| spec.access_modes.iter().flatten());
    !modes.any(|mode| matches!(mode.as_str(), "ReadWriteMany" | "ReadOnlyMany"))
}

fn is_detaching(attachment: &VolumeAttachment) -> bool {
    attachment.is_deleting()
}

/// Plans for the volume with the unique name `name`.
pub(super) fn plan(name: &str, sites: &Sites, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    // An attachment holds the volume from its creation until it is gone, whatever its status.
    let mut holder = sites.values().find(|site| site.attachment.is_some());
    for (node_name, site) in sites {
        let node = site.node.as_deref();
        let is_reported = node.is_some_and(|node| reported(node).any(|it| it == name));
        let withdraw = is_reported.then_some(Action::Withdraw);
        let action = match (site.attachment.as_deref(), site.wanted.as_deref()) {
            (None, Some(volume)) if !is_reported && node.is_some() => match holder {
                Some(holder) if is_exclusive(volume) => {
                    plan.multi_attach(site, volume, holder);
                    None
                }
                _ => {
                    holder = holder.or(Some(site));
                    Some(Action::Attach)
                }
            },
            (None, _) => withdraw,
            (Some(attachment), _) if is_detaching(attachment) => {
                plan.detaching(site, attachment);
                withdraw
            }
            (Some(attachment), Some(volume)) => {
                if attachment.status.as_ref().is_some_and(|it| it.attached) {
                    (!is_reported && node.is_some()).then_some(Action::Report)
                } else if storage::iscsi_name(volume).is_some() {
                    Some(Action::Complete)
                } else {
                    plan.attaching(site, volume, attachment, now);
                    withdraw
                }
            }
            (Some(_), None) => {
                // A node that was deleted may still have it mounted.
                let forced = node.is_none_or(|node| in_use(node).any(|it| it == name));
                (!forced || plan.may_force(site))
                    .then_some(withdraw.unwrap_or(Action::Detach { forced }))
            }
        };
        plan.actions
            .extend(action.map(|action| (node_name.clone(), action)));
    }
    plan
}

impl Plan {
    /// Whether `timeout` is over after `elapsed`. If not, plans again when it is.
    fn is_over(&mut self, timeout: Duration, elapsed: Duration) -> bool {
        let left = timeout.saturating_sub(elapsed);
        if !left.is_zero() {
            self.recheck = Some(self.recheck.map_or(left, |other| other.min(left)));
        }
        left.is_zero()
    }

    fn may_force(&mut self, site: &Site) -> bool {
        let node = site.node.as_deref();
        node.is_some_and(is_out_of_service)
            || (!node.is_some_and(Node::is_ready)
                && self.is_over(UNMOUNT_TIMEOUT, site.unwanted_for))
    }

    fn failed(&mut self, site: &Site, message: impl Fn(&PodView) -> String) {
        for pod in &site.pods {
            let notice = Notice::warning(&**pod, "FailedAttachVolume", message(pod));
            self.notices.push(notice);
        }
    }

    fn multi_attach(&mut self, site: &Site, volume: &PersistentVolume, holder: &Site) {
        let name = volume.name();
        self.failed(site, |pod| {
            // The names of pods in other namespaces are not for this pod's readers.
            let own: Vec<&str> = holder
                .pods
                .iter()
                .filter(|other| other.metadata.namespace == pod.metadata.namespace)
                .map(|other| other.name())
                .collect();
            let why = match (own.join(", "), holder.pods.len() - own.len()) {
                (own, 0) if own.is_empty() => {
                    "exclusively attached to one node and can't be attached to another".to_owned()
                }
                (own, 0) => format!("used by pod(s) {own}"),
                (own, others) if own.is_empty() => {
                    format!("used by {others} pod(s) in different namespaces")
                }
                (own, others) => {
                    format!("used by pod(s) {own} and {others} pod(s) in different namespaces")
                }
            };
            format!("Multi-Attach error for volume {name:?} Volume is already {why}")
        });
    }

    fn attaching(
        &mut self,
        site: &Site,
        volume: &PersistentVolume,
        attachment: &VolumeAttachment,
        now: Timestamp,
    ) {
        let status = attachment.status.as_ref();
        let created = attachment.metadata.creation_timestamp.as_ref();
        let age = created.and_then(|at| Duration::try_from(now.duration_since(at.0)).ok());
        let why = match status.and_then(|status| status.attach_error.as_ref()) {
            Some(error) => error.message.clone().unwrap_or_default(),
            None if self.is_over(ATTACH_TIMEOUT, age.unwrap_or_default()) => format!(
                "timed out waiting for external-attacher of {} CSI driver to attach volume {}",
                attachment.spec.attacher,
                source(volume).map_or("", |source| source.volume_handle.as_str()),
            ),
            None => return,
        };
        let name = volume.name();
        self.failed(site, |_| {
            format!("AttachVolume.Attach failed for volume {name:?} : {why}")
        });
    }

    fn detaching(&mut self, site: &Site, attachment: &VolumeAttachment) {
        let spec = &attachment.spec;
        let name = spec.source.persistent_volume_name.as_deref().unwrap_or("");
        self.failed(site, |_| {
            format!(
                "AttachVolume.Attach failed for volume {name:?} : volume attachment is being deleted"
            )
        });
        let status = attachment.status.as_ref();
        if let Some(error) = status.and_then(|status| status.detach_error.as_ref()) {
            let message = format!(
                "DetachVolume.Detach failed for volume {name:?} on node {:?} : {}",
                spec.node_name,
                error.message.as_deref().unwrap_or_default()
            );
            let notice = Notice::warning(attachment, "FailedDetachVolume", message);
            self.notices.push(notice);
        }
    }
}

#[cfg(test)]
mod tests;
