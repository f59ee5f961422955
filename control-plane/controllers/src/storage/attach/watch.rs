//! The attach/detach controller's informers: which volumes a change concerns, and where a volume is
//! wanted, attached and reported.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use pintle_client::{Client, Informer, PodView, View};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage;
use pintle_util::sort::CollectTree as _;

use super::plan::{self, Sites, source};
use crate::runtime::harness::Host;
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, pods};
use crate::storage::shared::{self, BY_CLAIM};

/// Annotation of a VolumeAttachment: the volume's unique name. By it the attachment is found, and
/// keeps the volume off other nodes, even after its PersistentVolume has been removed.
pub(super) const UNIQUE_NAME: &str = "pintle.io/volume";

const BY_UNIQUE_NAME: &str = "attach-unique-name";
const BY_VOLUME: &str = "attach-volume";
const BY_DRIVER: &str = "attach-driver";
const BY_NODE: &str = "attach-node";

#[derive(Clone)]
pub(super) struct Informers {
    pods: Informer<PodView>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    drivers: Informer<CSIDriver>,
    nodes: Informer<Node>,
    pub(super) attachments: Informer<VolumeAttachment>,
}

fn unique_name(volume: &PersistentVolume) -> Option<String> {
    plan::identity(volume).map(|it| it.unique_name)
}

fn annotated(attachment: &VolumeAttachment) -> Option<String> {
    attachment.annotation(UNIQUE_NAME).map(str::to_owned)
}

/// Whether an attachment has the name that the controller would give it.
fn is_of(attachment: &VolumeAttachment, volume: &PersistentVolume) -> bool {
    plan::identity(volume).is_some_and(|it| {
        storage::attachment_name(&it.attacher, &it.handle, &attachment.spec.node_name)
            == attachment.name()
    })
}

/// The node on which a pod needs its volumes: none once its containers have ended for good.
fn needed_on(pod: &PodView) -> Option<&str> {
    let runs = || {
        let status = pod.status.iter();
        let lists = status.flat_map(|status| {
            [
                &status.container_statuses,
                &status.init_container_statuses,
                &status.ephemeral_container_statuses,
            ]
        });
        lists.flatten().flatten().any(|container| {
            let state = container.state.as_ref();
            state.is_none_or(|state| state.terminated.is_none() && state.waiting.is_none())
        })
    };
    let needs = !pod.has_ended() && (!pod.is_deleting() || runs());
    pods::node_name(pod).filter(|_| needs)
}

/// Queues the volumes that `concerned` finds for each change of a kind.
fn follow<K: View>(
    (host, all, queue): (&mut Host, &Informers, &WorkQueue),
    informer: &Informer<K>,
    concerned: fn(&Informers, Option<&K>, Option<&K>) -> Vec<String>,
) {
    let (all, queue) = (all.clone(), queue.clone());
    host.watch(informer, move |event| {
        let (old, new) = objects::sides(&event);
        for name in concerned(&all, old, new) {
            queue.add(name);
        }
    });
}

impl Informers {
    pub(super) fn start(host: &mut Host, client: &Client, queue: &WorkQueue) -> Self {
        let all = Self {
            pods: shared::pods_by_claim(client),
            claims: client.informer(),
            volumes: client.informer(),
            drivers: client.informer(),
            nodes: client.informer(),
            attachments: client.informer(),
        };
        all.pods.add_index(BY_NODE, |pod| {
            let node = storage::pod_claims(pod).next().and(pods::node_name(pod));
            node.map(str::to_owned).into_iter().collect()
        });
        all.volumes
            .add_index(BY_UNIQUE_NAME, |it| unique_name(it).into_iter().collect());
        all.volumes.add_index(BY_DRIVER, |it| {
            source(it).iter().map(|it| it.driver.clone()).collect()
        });
        all.nodes
            .add_index(BY_UNIQUE_NAME, |it| plan::reported(it).cloned().collect());
        all.attachments
            .add_index(BY_UNIQUE_NAME, |it| annotated(it).into_iter().collect());
        all.attachments.add_index(BY_VOLUME, |it| {
            let name = it.spec.source.persistent_volume_name.iter();
            name.cloned().collect()
        });
        all.attachments
            .add_index(BY_NODE, |it| vec![it.spec.node_name.clone()]);

        follow((host, &all, queue), &all.pods, |all, old, new| {
            let moved = old.and_then(needed_on) != new.and_then(needed_on);
            let pod = new.or(old).filter(|_| moved);
            pod.map_or_default(|pod| all.of_pod(pod))
        });
        follow((host, &all, queue), &all.claims, |all, old, new| {
            let name = new.or(old).and_then(|claim| all.of_claim(claim));
            name.into_iter().collect()
        });
        follow((host, &all, queue), &all.volumes, |_, old, new| {
            new.or(old).and_then(unique_name).into_iter().collect()
        });
        follow((host, &all, queue), &all.attachments, |all, old, new| {
            let sides = old.into_iter().chain(new);
            sides.filter_map(|it| all.of_attachment(it)).collect()
        });
        follow((host, &all, queue), &all.drivers, |all, old, new| {
            let driver = new.or(old).map_or("", |it| it.name());
            let volumes = all.volumes.by_index(BY_DRIVER, driver);
            volumes.iter().filter_map(|it| unique_name(it)).collect()
        });
        follow((host, &all, queue), &all.nodes, Self::of_node);
        all
    }

    pub(super) async fn synced(self) {
        self.pods.synced().await;
        self.claims.synced().await;
        self.volumes.synced().await;
        self.drivers.synced().await;
        self.nodes.synced().await;
        self.attachments.synced().await;
    }

    fn of_claim(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        unique_name(&*self.volumes.get(storage::volume_name(claim)?)?)
    }

    fn of_pod(&self, pod: &PodView) -> Vec<String> {
        let keys = shared::claim_keys(pod).into_iter();
        keys.filter_map(|key| self.of_claim(&*self.claims.get(&key)?))
            .collect()
    }

    fn of_attachment(&self, attachment: &VolumeAttachment) -> Option<String> {
        annotated(attachment).or_else(|| {
            let name = attachment.spec.source.persistent_volume_name.as_ref()?;
            unique_name(&*self.volumes.get(name)?)
        })
    }

    fn of_node(&self, old: Option<&Node>, new: Option<&Node>) -> Vec<String> {
        let [before, after] = [old, new].map(|node| {
            let reported = node.into_iter().flat_map(plan::reported);
            let in_use = node.into_iter().flat_map(plan::in_use);
            let both = reported.map(|it| (it, true));
            let both = both.chain(in_use.map(|it| (it, false)));
            both.collect_tree::<BTreeSet<_>>()
        });
        let changed = before.symmetric_difference(&after);
        let mut names: Vec<String> = changed.map(|it| it.0.clone()).collect();
        let health = |node: &Node| (node.is_ready(), plan::is_out_of_service(node));
        if old.map(health) != new.map(health)
            && let Some(node) = new.or(old)
        {
            let node = node.name();
            let attachments = self.attachments.by_index(BY_NODE, node);
            names.extend(attachments.iter().filter_map(|it| self.of_attachment(it)));
            let pods = self.pods.by_index(BY_NODE, node);
            names.extend(pods.iter().flat_map(|pod| self.of_pod(pod)));
        }
        names
    }

    /// A driver without a CSIDriver object needs attaching.
    fn needs_attaching(&self, volume: &PersistentVolume) -> bool {
        let driver = source(volume).and_then(|source| self.drivers.get(&source.driver));
        driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
    }

    /// The nodes on which the volume with a unique name is wanted, attached or reported.
    pub(super) fn sites(&self, name: &str) -> Sites {
        let mut sites = Sites::new();
        let mut attachments = self.attachments.by_index(BY_UNIQUE_NAME, name);
        for volume in self.volumes.by_index(BY_UNIQUE_NAME, name) {
            let named = volume.name();
            let others = self.attachments.by_index(BY_VOLUME, named).into_iter();
            attachments.extend(others.filter(|it| annotated(it).is_none() && is_of(it, &volume)));
            let Some(key) = shared::claim_key(&volume).filter(|_| self.needs_attaching(&volume))
            else {
                continue;
            };
            let claim = self.claims.get(&key);
            let Some(claim) = claim.filter(|claim| shared::is_bound(claim, &volume)) else {
                continue;
            };
            for pod in self.pods.by_index(BY_CLAIM, &key) {
                if let Some(node) = needed_on(&pod).filter(|_| shared::uses(&pod, &claim)) {
                    let site = sites.entry(node.to_owned()).or_default();
                    site.wanted = Some(Arc::clone(&volume));
                    site.pods.push(pod);
                }
            }
        }
        for attachment in attachments {
            let site = sites.entry(attachment.spec.node_name.clone()).or_default();
            site.attachment = Some(attachment);
        }
        for node in self.nodes.by_index(BY_UNIQUE_NAME, name) {
            let name = node.name();
            sites.entry(name.to_owned()).or_default();
        }
        for (node, site) in &mut sites {
            site.node = self.nodes.get(node);
        }
        sites
    }
}
