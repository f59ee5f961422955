//! Finds what would fail only after the old workloads have stopped, while nothing is changed yet.

use std::collections::{BTreeSet, HashMap, HashSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::CSINode;
use pintle_kube_types::Object;
use pintle_kube_types::storage::{LOCAL_DRIVER, is_reachable_from};

use super::Run;
use crate::assess::Assessment;
use crate::cluster::Cluster;
use crate::error::Result;
use crate::inventory::{Inventory, Item};
use crate::object::{
    self, CLAIM, CLASS, DAEMON_SET, IMPORT_ID, NAMESPACE, VOLUME, kind, name, namespace, subject,
};
use crate::placement::{self, Consumer};
use crate::report::{Outcome, Sheet};
use crate::scope::{Operators, Place, class_provisioner};
use crate::storage::{self, Data};
use crate::typed::Typed;

const SECURITY: &str = "pod-security.kubernetes.io/enforce";

/// Whether an object says the same as another, apart from metadata and status.
fn is_alike(old: &Object, live: &Object) -> bool {
    old.0.iter().all(|(field, it)| {
        matches!(field.as_str(), "metadata" | "status") || live.0.get(field) == Some(it)
    })
}

/// A pod as the scheduler takes it, and the node that it names. Volumes are placed by the copy.
fn unbound(mut pod: Pod, uid: String) -> (Pod, Option<String>) {
    (pod.metadata.name, pod.metadata.uid, pod.status) = (Some(uid.clone()), Some(uid), None);
    let spec = pod.spec.get_or_insert_default();
    (spec.volumes, spec.resource_claims) = (None, None);
    let node = spec.node_name.take();
    (pod, node)
}

/// Asks the scheduler whether the pods that are ready fit beside those of the new cluster.
fn check_capacity(
    consumers: &[Consumer<'_>],
    nodes: &Inventory,
    present: &Inventory,
    sheet: &mut Sheet,
) {
    let mut cluster = pintle_scheduler::simulate_empty();
    for node in nodes.iter().filter(|node| node.is_ready_node()) {
        cluster.set_node(name(node), node.node());
    }
    for pod in present
        .iter()
        .filter(|pod| !pod.has_finished() && pod.label(IMPORT_ID).is_none())
    {
        if let (pod, Some(node)) = unbound(pod.new_pod(), subject(pod)) {
            // A node that refuses its own pod, such as a cordoned one, takes no others either.
            drop(cluster.place(&pod, Some(&node)));
        }
    }
    let mut waiting = Vec::new();
    for Consumer { source, pod, .. } in consumers
        .iter()
        .filter(|consumer| consumer.source.ready() > 0)
    {
        let numbered =
            |number: usize| unbound(pod.clone(), format!("new/{}/{number}", subject(source)));
        if kind(source) == DAEMON_SET {
            for (number, node) in nodes.iter().enumerate() {
                drop(cluster.place(&numbered(number).0, Some(name(node))));
            }
        } else {
            waiting.extend(
                (0..source.ready().unsigned_abs() as usize)
                    .map(|number| (*source, numbered(number))),
            );
        }
    }
    // The first round can fail for an affinity to a later pod.
    for is_last in [false, true] {
        waiting.retain(|(source, (pod, node))| {
            let reason = cluster.place(pod, node.as_deref()).err();
            if let Some(reason) = reason.as_ref().filter(|_| is_last) {
                sheet.block(
                    &subject(source),
                    format!("the new cluster cannot place all its pods: {reason}"),
                );
            }
            reason.is_some()
        });
    }
}

impl Run<'_> {
    async fn check_pods(
        &self,
        new: &Cluster,
        nodes: &Inventory,
        assessment: &mut Assessment<'_>,
    ) -> Result<()> {
        let is_wanted = |object: &&Item| {
            let is_idle = object.replicas() == Some(0) || object.has_finished();
            // What did not run in the old cluster need not run in the new one.
            object.defines_pods()
                && !is_idle
                && (object.ready() > 0 || matches!(object.kind(), "Job" | "CronJob"))
        };
        let workloads = assessment.moving().filter(is_wanted);
        let mut consumers: Vec<_> = workloads
            .map(|object| Consumer::new(object, &self.choices.nodes))
            .collect();
        consumers.retain(|consumer| {
            let is_allowed = nodes.iter().any(|node| placement::allows(&consumer.pod, node));
            if !is_allowed {
                let detail = "its selectors and tolerations allow no Ready node of the new cluster; label one, or pass --node OLD=NEW";
                assessment.sheet.block(&subject(consumer.source), detail);
            }
            is_allowed
        });
        check_capacity(
            &consumers,
            nodes,
            &new.inventory("v1", "Pod").await?,
            &mut assessment.sheet,
        );
        Ok(())
    }

    async fn check_volumes(
        &self,
        new: &Cluster,
        nodes: &Inventory,
        assessment: &mut Assessment<'_>,
    ) -> Result<()> {
        let (classes, drivers, volumes) = (
            new.inventory("storage.k8s.io/v1", "StorageClass").await?,
            new.inventory("storage.k8s.io/v1", "CSINode").await?,
            new.inventory("v1", "PersistentVolume").await?,
        );
        let installed = drivers
            .iter()
            .filter_map(|node| node.typed.get::<CSINode>())
            .flat_map(|node| &node.spec.drivers);
        let mut drivers: HashSet<_> = installed.map(|driver| driver.name.as_str()).collect();
        drivers.extend(
            assessment
                .moving()
                .filter(|object| object.kind() == "CSIDriver")
                .map(|driver| name(driver)),
        );
        let sheet = &mut assessment.sheet;
        let translated: Inventory = sheet
            .objects
            .iter()
            .filter(|object| kind(object) == CLASS)
            .cloned()
            .collect();
        for planned in &assessment.volumes {
            let (subject, Some(bound)) = (subject(planned.claim), planned.bound) else {
                continue;
            };
            let class = [&classes, &translated]
                .iter()
                .find_map(|all| all.find(CLASS, "", &planned.class));
            let provisioner = class.map(class_provisioner);
            let renamed = placement::renamed(bound, &self.choices.nodes);
            let is_reachable = |node: &Item| match (&renamed.typed, node.node()) {
                (Typed::PersistentVolume(volume), Some(typed)) => {
                    is_reachable_from(volume, name(node), typed.metadata.labels.as_ref())
                }
                _ => false,
            };
            let driver = storage::driver(bound).unwrap_or_default();
            if planned.keeps_name
                && volumes
                    .find(VOLUME, "", name(bound))
                    .is_some_and(|live| !self.is_own(live))
            {
                sheet.refuse(&subject, format!("the new cluster has a PersistentVolume {}, which may hold data; delete it there, or pass --skip", name(bound)));
            }
            match (&planned.data, provisioner) {
                (Data::Files, None) => sheet.refuse(
                    &subject,
                    format!("the new cluster has no StorageClass {0}; create it, or name another with --storage-class {0}=CLASS", planned.class),
                ),
                (Data::Files, Some(LOCAL_DRIVER)) if planned.is_shared() => {
                    sheet.refuse(&subject, "the built-in provisioner serves one node at a time; name a class that several nodes can mount");
                }
                (Data::Kept | Data::InPlace, _)
                    if !nodes.iter().any(is_reachable) =>
                {
                    sheet.refuse(&subject, "its volume is on a node that the new cluster lacks; name another with --node OLD=NEW");
                }
                (Data::Kept, _) if !driver.is_empty() && !drivers.contains(driver) => {
                    sheet.block(&subject, format!("the new cluster lacks the CSI driver {driver}, so its pods will not start"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// What depends on the new cluster. Objects that it cannot hold are left behind, once that is waived.
    pub(super) async fn check_new(
        &self,
        new: &Cluster,
        nodes: &Inventory,
        assessment: &mut Assessment<'_>,
    ) -> Result<()> {
        Box::pin(self.check_volumes(new, nodes, assessment)).await?;
        Box::pin(self.check_pods(new, nodes, assessment)).await?;
        Box::pin(self.check_settings(new, nodes, assessment)).await?;
        Box::pin(self.check_operators(new, assessment)).await?;
        let (defined, services) = (assessment.defined(), new.inventory("v1", "Service").await?);
        let others = services.iter().filter(|service| !self.is_own(service));
        let mut holders: HashMap<_, _> = others
            .flat_map(|service| {
                service
                    .addresses()
                    .into_iter()
                    .map(move |address| (address, service))
            })
            .collect();
        for address in nodes.iter().flat_map(Item::node_addresses) {
            holders.remove(address);
        }
        let mut sheet = Sheet {
            choices: self.choices.clone(),
            ..Sheet::default()
        };
        for object in assessment.created() {
            let (subject, kind_name) = (subject(object), object.kind());
            if !defined.contains(&kind(object)) && !new.serves(object).await? {
                sheet.refuse(&subject, format!("the new cluster does not serve this kind in {}; leave it behind with --skip", object.api_version()));
            }
            let old = assessment
                .objects
                .find(kind(object), namespace(object), name(object));
            for address in old.map_or_default(Item::addresses) {
                if let Some(holder) = holders.get(address) {
                    sheet.block(&subject, format!("{} of the new cluster also has its address {address}; a waiver gives it another", object::subject(holder)));
                }
            }
            let Some(live) = new.item(object).await?.filter(|it| !self.is_own(it)) else {
                continue;
            };
            match kind(object) {
                _ if live.deletion_timestamp().is_some() => sheet.refuse(&subject, "the new cluster is still deleting an object of this name"),
                CLAIM | VOLUME => sheet.refuse(&subject, "the new cluster has one of this name, which may hold data; delete it there, or pass --skip"),
                NAMESPACE if live.label(SECURITY).zip(object.label(SECURITY)).is_some_and(|it| it.0 != it.1) => {
                    sheet.block(&subject, "it has another Pod Security level in the new cluster, which a waiver keeps");
                }
                NAMESPACE | ("", "ServiceAccount") => {}
                _ if is_alike(object, &live) => {}
                _ if namespace(object).is_empty() && !kind_name.ends_with("Policy") => {
                    sheet.add(Outcome::Note, &subject, "the new cluster keeps its own, which differs");
                }
                _ if live.custom_owner().is_some() => sheet.block(&subject, "an operator of the new cluster has made its own, which a waiver keeps"),
                _ => sheet.block(&subject, "the new cluster has a different object of this name; a waiver keeps that one"),
            }
        }
        assessment.sheet.findings.append(&mut sheet.findings);
        Ok(())
    }

    /// Most operators are a Deployment of the same name in either cluster.
    async fn check_operators(&self, new: &Cluster, assessment: &mut Assessment<'_>) -> Result<()> {
        let running = new.list("apps/v1", "Deployment", "").await?;
        let running: HashSet<_> = running.iter().map(name).collect();
        let (objects, operators) = (assessment.objects, Operators::new(assessment.objects));
        let mut by_group = HashMap::<&str, (&Item, bool)>::new();
        for (workload, place) in objects
            .iter()
            .zip(&assessment.places)
            .filter(|(object, _)| object.is_workload())
        {
            for group in operators.groups(workload) {
                let is_there = *place == Place::Moves || running.contains(name(workload));
                by_group.entry(group).or_insert((workload, false)).1 |= is_there;
            }
        }
        let used: BTreeSet<_> = assessment.moving().map(|object| kind(object).0).collect();
        for group in used {
            if let Some((operator, false)) = by_group.get(group) {
                assessment.sheet.block(group, format!("{} serves these objects, and the new cluster lacks it; import its namespace too, or install it", subject(operator)));
            }
        }
        Ok(())
    }
}
