//! Makes the planned changes in a cluster, sees its writers gone, and reverses the changes.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, items};
use pintle_transfer::partial_restore::portable;
use pintle_util::sort::{CollectTree as _, Order as _};
use serde_json::{Value, json};

use super::Run;
use crate::cluster::{Cluster, OLD};
use crate::error::{ImportError, Result};
use crate::inventory::{Inventory, Item};
use crate::object::{self, IMPORT_ID, NAMESPACE, VOLUME, kind, name, namespace, subject};
use crate::scope::Place;
use crate::stop::{Change, Step, Stop};

/// No API shows that a speaker has stopped to answer for an address. They follow a watch, so this is ample.
const ANNOUNCER_DELAY: Duration = Duration::from_secs(3);
/// How long an undo waits for a Service's former address, in seconds.
const ADDRESS_SECONDS: u32 = 30;
const CLEANUP: &str = "service.kubernetes.io/load-balancer-cleanup";

fn some(subjects: &[String]) -> Option<String> {
    subjects.first().map(|first| match subjects.len() {
        1 => first.clone(),
        count => format!("{first} and {} more", count - 1),
    })
}

impl Run<'_> {
    /// Records changes of the old cluster, and then makes them.
    async fn change(&self, cluster: &Cluster, changes: &[&Change]) -> Result<()> {
        let known: HashSet<_> = self
            .journal
            .borrow()
            .changes
            .iter()
            .map(Change::identity)
            .collect();
        let is_new = |change: &Change| !known.contains(&change.identity());
        let mut new = changes
            .iter()
            .copied()
            .filter(|change| is_new(change))
            .peekable();
        if cluster.role == OLD && new.peek().is_some() {
            self.record(|journal| journal.changes.extend(new.cloned()))?;
        }
        for change in changes {
            if is_new(change) {
                self.say(change.line());
            }
            match change.step {
                Step::Pods => cluster.delete(&change.object).await?,
                Step::Fence | Step::Seal => self.fence(cluster, &change.object).await?,
                _ => drop(cluster.patch(&change.object, None, &change.patch).await?),
            }
        }
        Ok(())
    }

    /// Creates a quota, and waits until it applies.
    pub(super) async fn fence(&self, cluster: &Cluster, quota: &Object) -> Result<()> {
        cluster.create(quota, false).await?;
        let is_pending = async || {
            let live = cluster.item(quota).await?.unwrap_or_default();
            let pods = live
                .typed
                .get::<ResourceQuota>()
                .and_then(|live| live.status.or_zero().hard.or_zero().get("pods"));
            Ok(pods
                .is_none_or(|limit| limit.0 != "0")
                .then(|| subject(quota)))
        };
        self.wait("a quota to apply", is_pending).await
    }

    pub(super) async fn apply(&self, cluster: &Cluster, stop: &Stop<'_>, step: Step) -> Result<()> {
        let changes: Vec<_> = stop
            .changes
            .iter()
            .filter(|change| change.step == step)
            .collect();
        Box::pin(self.change(cluster, &changes)).await
    }

    /// Waits until a step's pods are gone, and deletes those that no workload ends. It never forces a deletion: only a
    /// pod's node knows that it has stopped.
    async fn drain(&self, cluster: &Cluster, stop: &Stop<'_>, step: Step) -> Result<()> {
        let pending = async || {
            let all = cluster.inventory("v1", "Pod").await?;
            let pods: Vec<_> = all.iter().filter(|pod| stop.is_writer(pod, step)).collect();
            for pod in pods
                .iter()
                .filter(|it| it.deletion_timestamp().is_none() && !stop.ends_itself(it))
            {
                if pod.controller().is_none() {
                    Box::pin(self.change(cluster, &[&Change::deletion(pod)])).await?;
                } else {
                    cluster.delete(pod).await?;
                }
            }
            let placed = pods.iter().map(|pod| match &pod.pod_spec().node_name {
                Some(node) => format!("{} on Node/{node}", subject(pod)),
                None => subject(pod),
            });
            Ok(some(&placed.collect::<Vec<_>>()))
        };
        self.wait(&format!("the pods of {} to end", cluster.role), pending)
            .await
    }

    pub(super) async fn halt(&self, cluster: &Cluster, stop: &Stop<'_>) -> Result<()> {
        for step in [
            Step::Prepare,
            Step::Fence,
            Step::Controllers,
            Step::Workloads,
            Step::Pods,
        ] {
            self.apply(cluster, stop, step).await?;
            if matches!(step, Step::Controllers | Step::Pods) {
                Box::pin(self.drain(cluster, stop, step)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn require_stopped(&self, old: &Cluster, stop: &Stop<'_>) -> Result<()> {
        let pods = old.inventory("v1", "Pod").await?;
        let running = pods.iter().find(|it| stop.is_writer(it, Step::Pods));
        running.map_or(Ok(()), |it| Err(ImportError::Restarted(subject(it))))
    }

    /// A controller that the plan does not know may have undone the release.
    pub(super) async fn require_released(&self, old: &Cluster, stop: &Stop<'_>) -> Result<()> {
        for change in stop
            .changes
            .iter()
            .filter(|change| change.step == Step::Release)
        {
            let (live, subject) = (
                old.item(&change.object).await?.unwrap_or_default(),
                subject(&change.object),
            );
            if live.service_spec().type_.or_zero() == "LoadBalancer"
                && !self.choices.waives(&subject)
            {
                return Err(ImportError::Reclaimed(subject));
            }
        }
        Ok(())
    }

    /// Makes a cluster give up the external addresses and the attached volumes that the other one is about to use.
    pub(super) async fn release(
        &self,
        cluster: &Cluster,
        stop: &Stop<'_>,
        objects: &Inventory,
    ) -> Result<()> {
        self.apply(cluster, stop, Step::Release).await?;
        let services: Vec<_> = stop
            .changes
            .iter()
            .filter(|it| it.step == Step::Release)
            .collect();
        let claims = objects.all(object::CLAIM).filter(|it| stop.has_claim(it));
        let volumes: BTreeSet<_> = claims
            .filter_map(|claim| claim.claim_spec().volume_name.as_deref())
            .collect_tree();
        let pending = async || {
            let mut held = Vec::new();
            for change in &services {
                let live = cluster.item(&change.object).await?.unwrap_or_default();
                // k3s removes the finalizer once ServiceLB's pods are deleted.
                if !live.addresses().is_empty()
                    || live.service_spec().type_.or_zero() == "LoadBalancer"
                    || live.finalizers().contains(&CLEANUP)
                {
                    held.push(subject(&change.object));
                }
            }
            let attachments = cluster
                .inventory("storage.k8s.io/v1", "VolumeAttachment")
                .await?;
            for attachment in attachments.iter() {
                let typed = attachment.typed.get::<VolumeAttachment>();
                if typed.is_some_and(|typed| {
                    volumes.contains(typed.spec.source.persistent_volume_name.or_zero())
                }) {
                    held.push(subject(attachment));
                }
            }
            held.retain(|it| !self.choices.waives(it));
            Ok(some(&held))
        };
        self.wait(
            &format!("{} to release its addresses and volumes", cluster.role),
            pending,
        )
        .await?;
        if !services.is_empty() {
            tokio::time::sleep(ANNOUNCER_DELAY).await;
        }
        Ok(())
    }

    /// The objects of the new cluster that this import has brought, or that came from those.
    pub(super) fn own_places(&self, objects: &Inventory) -> Vec<Place> {
        let homes: BTreeSet<_> = objects
            .all(NAMESPACE)
            .filter(|it| self.is_own(it))
            .map(|home| name(home))
            .collect_tree();
        let mut own = BTreeSet::<&str>::new();
        loop {
            let is_own = |it: &&Item| {
                self.is_own(it)
                    || homes.contains(namespace(it))
                    || it
                        .owners()
                        .iter()
                        .any(|owner| own.contains(owner.uid.as_str()))
            };
            let found: BTreeSet<_> = objects
                .iter()
                .filter(is_own)
                .filter_map(|object| object.uid())
                .collect_tree();
            if found.len() == own.len() {
                break;
            }
            own = found;
        }
        objects
            .iter()
            .map(|it| {
                if it.uid().is_some_and(|it| own.contains(it)) {
                    Place::Moves
                } else {
                    Place::Outside
                }
            })
            .collect()
    }

    /// Asks for the Service's former address until it has it, which its manifest may not do.
    async fn reclaim(&self, old: &Cluster, change: &Change) -> Result<()> {
        let recorded = Item::from(change.object.clone());
        let former = recorded.addresses();
        let mut patch = change.revert.clone();
        let Some(live) = old.get(&change.object).await? else {
            return Ok(());
        };
        let is_requested = live
            .annotations()
            .keys()
            .any(|it| it.ends_with("IPs") || it.ends_with("ips"));
        let pins = former.len() == 1
            && !is_requested
            && patch["spec"]["type"] == "LoadBalancer"
            && patch["spec"]["loadBalancerIP"].is_null();
        if pins {
            patch["spec"]["loadBalancerIP"] = former[0].into();
        }
        old.patch(&change.object, None, &patch).await?;
        let mut is_back = former.is_empty();
        for _ in 0..ADDRESS_SECONDS {
            is_back = is_back
                || old
                    .item(&change.object)
                    .await?
                    .is_some_and(|live| live.addresses() == former);
            if is_back {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if !is_back {
            self.say(format!(
                "warning: {} has not got {} back yet",
                subject(&change.object),
                former.join(", ")
            ));
        }
        Ok(())
    }

    /// Reverses the recorded changes: quotas first, so that pods can start, and GitOps last.
    pub(super) async fn revert(&self, old: &Cluster) -> Result<()> {
        let mut changes = self.journal.borrow().changes.clone();
        changes.order_by_key(|it| {
            (
                !matches!(it.step, Step::Fence | Step::Seal),
                std::cmp::Reverse(it.step),
            )
        });
        for change in &changes {
            let live = old.item(&change.object).await?;
            match (change.step, live) {
                (Step::Fence | Step::Seal, Some(quota))
                    if quota.label(IMPORT_ID) == Some(self.id.as_str()) =>
                {
                    old.delete(&quota).await?;
                }
                (Step::Pods, _) => {
                    let is_pending = async || {
                        let live = old.get(&change.object).await?;
                        Ok(live
                            .filter(|it| it.deletion_timestamp().is_some())
                            .map(|it| subject(&it)))
                    };
                    self.wait("a pod to end", is_pending).await?;
                    let mut pod = portable::prepare(&change.object, &self.id).0;
                    pod.remove_path(&["metadata", "annotations", portable::ORIGIN]);
                    Box::pin(self.create_pod(old, &pod)).await?;
                }
                (Step::Fence | Step::Seal, _) | (_, None) => {}
                // The policy Delete would now delete the data of a volume that has lost its claim.
                (_, Some(volume))
                    if kind(&volume) == VOLUME && volume.volume_phase() != "Bound" =>
                {
                    self.say(format!(
                        "{} has lost its claim, and keeps the policy Retain",
                        subject(&volume)
                    ));
                }
                (step, Some(_)) => {
                    if step == Step::Release {
                        Box::pin(self.reclaim(old, change)).await?;
                    }
                    old.patch(&change.object, None, &change.revert).await?;
                    Box::pin(self.restore_managers(
                        old,
                        &change.object,
                        at(&change.object, "/metadata/managedFields"),
                    ))
                    .await?;
                }
            }
        }
        Ok(())
    }

    /// Returns an object's fields to their managers, whose next apply would otherwise conflict with this command.
    pub(super) async fn restore_managers(
        &self,
        cluster: &Cluster,
        object: &Object,
        managers: &Value,
    ) -> Result<()> {
        let entries: Vec<_> = items(managers)
            .iter()
            .filter(|it| it["subresource"] != "status")
            .collect();
        if entries.is_empty() {
            return Ok(());
        }
        match cluster
            .patch(
                object,
                None,
                &json!({"metadata": {"managedFields": entries}}),
            )
            .await
        {
            Err(error) if error.code().is_some() => {
                self.say(format!(
                    "warning: the next server-side apply of {} may need --force-conflicts",
                    subject(object)
                ));
                Ok(())
            }
            other => other.map(drop),
        }
    }
}
