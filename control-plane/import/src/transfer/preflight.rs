//! Finds what would fail only after the old workloads have stopped, while nothing is changed yet.

use std::collections::BTreeSet;
use std::net::IpAddr;

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::storage::LOCAL_DRIVER;
use serde_json::{Map, Value, json};

use super::{Run, settings};
use crate::assess::Assessment;
use crate::balancer::{POOLS, networks, pool_networks};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::object::{
    self, CLAIM, CLASS, DAEMON_SET, DEFINITION, IMPORT_ID, NAMESPACE, SERVICE, VOLUME, addresses,
    all, custom_owner, defines_pods, find, is_workload, kind, name, namespace, node_addresses,
    subject,
};
use crate::placement::{self, Consumer};
use crate::report::Outcome;
use crate::scope::{Place, operated};
use crate::stop::outside_writer;
use crate::storage::Data;

const SECURITY: &str = "pod-security.kubernetes.io/enforce";

/// Whether an object says the same as another, apart from metadata and status.
fn is_alike(old: &Object, live: &Object) -> bool {
    old.0.iter().all(|(field, it)| {
        matches!(field.as_str(), "metadata" | "status") || live.0.get(field) == Some(it)
    })
}

impl Run<'_> {
    /// What the old cluster alone shows.
    pub(super) fn check_old(&self, assessment: &mut Assessment<'_>) {
        let moving: Vec<_> = assessment.moving().collect();
        let (objects, sheet) = (assessment.objects, &mut assessment.sheet);
        for quota in
            all(objects, ("", "ResourceQuota")).filter(|it| self.choices.includes(namespace(it)))
        {
            if let Some(other) = quota.label(IMPORT_ID).filter(|it| *it != self.id) {
                sheet.refuse(
                    &subject(quota),
                    format!(
                        "{other} has stopped this namespace; resume or undo it with its --state"
                    ),
                );
            }
        }
        let outside = || {
            objects
                .iter()
                .zip(&assessment.places)
                .filter(|it| *it.1 == Place::Outside)
                .map(|it| it.0)
        };
        for object in &moving {
            if let Some(program) = outside_writer(object).filter(|_| outside().any(is_workload)) {
                sheet.block(&subject(object), format!("{program} would act for the new cluster alone, and drop what stays in the old one; move it last"));
            }
            // ServiceLB gives all Services the nodes' addresses.
            let is_shared = |address: &&str| {
                !all(objects, object::NODE)
                    .flat_map(node_addresses)
                    .any(|it| it == *address)
                    && outside().any(|it| {
                        kind(it) == SERVICE
                            && it.namespace() != object.namespace()
                            && addresses(it).contains(address)
                    })
            };
            if let Some(address) = addresses(object)
                .into_iter()
                .filter(|_| kind(object) == SERVICE)
                .find(is_shared)
            {
                sheet.refuse(&subject(object), format!("it shares {address} with a Service that stays; move their namespaces together"));
            }
        }
    }

    async fn check_volumes(
        &self,
        new: &Cluster,
        nodes: &[Object],
        assessment: &mut Assessment<'_>,
    ) -> Result<()> {
        let (classes, drivers) = (
            new.list("storage.k8s.io/v1", "StorageClass", "").await?,
            new.list("storage.k8s.io/v1", "CSINode", "").await?,
        );
        let moving: Vec<_> = assessment.moving().collect();
        let sheet = &mut assessment.sheet;
        for planned in &assessment.volumes {
            let (subject, volume) = (
                subject(planned.claim),
                planned.bound.cloned().unwrap_or_default(),
            );
            let class = find(&classes, CLASS, "", &planned.class)
                .or_else(|| find(&sheet.objects, CLASS, "", &planned.class));
            let provisioner = class.map(|it| text(at(it, "/provisioner")).to_owned());
            let mut required = at(&volume, "/spec/nodeAffinity/required").clone();
            placement::rename_nodes(&mut required, &self.choices.nodes);
            let driver = text(at(&volume, "/spec/csi/driver"));
            let has_driver = || {
                drivers
                    .iter()
                    .flat_map(|it| items(at(it, "/spec/drivers")))
                    .any(|it| it["name"] == driver)
                    || moving
                        .iter()
                        .any(|it| it.kind() == "CSIDriver" && name(it) == driver)
            };
            match (&planned.data, provisioner.as_deref()) {
                (Data::Files, None) => sheet.refuse(
                    &subject,
                    format!("the new cluster has no StorageClass {0}; create it, or name another with --storage-class {0}=CLASS", planned.class),
                ),
                (Data::Files, Some(LOCAL_DRIVER)) if planned.is_shared() => {
                    sheet.refuse(&subject, "the built-in provisioner serves one node at a time; name a class that several nodes can mount");
                }
                (Data::Kept | Data::InPlace, _)
                    if !nodes.iter().any(|it| placement::matches(&required, it)) =>
                {
                    sheet.refuse(&subject, "its volume is on a node that the new cluster lacks; name another with --node OLD=NEW");
                }
                (Data::Kept, _) if !driver.is_empty() && !has_driver() => {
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
        nodes: &[Object],
        assessment: &mut Assessment<'_>,
    ) -> Result<()> {
        Box::pin(self.check_volumes(new, nodes, assessment)).await?;
        let objects = assessment.objects;
        let moving: Vec<_> = assessment.moving().collect();
        let operators: Vec<_> = objects
            .iter()
            .filter(|it| is_workload(it))
            .map(|it| (it, operated(it, objects)))
            .collect();
        let running = new.list("apps/v1", "Deployment", "").await?;
        let (services, translated) = (
            new.list("v1", "Service", "").await?,
            assessment.sheet.objects.clone(),
        );
        let (sheet, mut absent) = (&mut assessment.sheet, BTreeSet::new());
        if sheet.server.contains_key("strictNetworkPolicy") {
            sheet.block("strictNetworkPolicy", "without this setting, pods that the translated policies isolate still reach DNS and their node; set it on every server, then waive this");
        }
        for object in moving.iter().copied().chain(
            translated
                .iter()
                .filter(|it| !self.choices.skips(&subject(it))),
        ) {
            let (subject, (group, kind_name)) = (subject(object), kind(object));
            let is_defined = moving.iter().any(|it| {
                kind(it) == DEFINITION
                    && at(it, "/spec/group") == group
                    && at(it, "/spec/names/kind") == kind_name
            });
            if !is_defined && !new.serves(object).await? {
                sheet.refuse(&subject, format!("the new cluster does not serve this kind in {}; leave it behind with --skip", object.api_version()));
            }
            // Most operators are a Deployment of the same name in either cluster.
            let mut own = operators
                .iter()
                .filter(|it| it.1.contains(group))
                .map(|it| it.0);
            let is_there = |it: &Object| {
                moving.iter().any(|moves| std::ptr::eq(*moves, it))
                    || running.iter().any(|live| name(live) == name(it))
            };
            if let Some(operator) = own
                .clone()
                .next()
                .filter(|_| !own.any(is_there) && absent.insert(group.to_owned()))
            {
                sheet.block(group, format!("{} serves these objects, and the new cluster lacks it; import its namespace too, or install it", object::subject(operator)));
            }
            let is_node = |address: &str| {
                nodes
                    .iter()
                    .flat_map(node_addresses)
                    .any(|it| it == address)
            };
            for address in addresses(object)
                .into_iter()
                .filter(|it| kind(object) == SERVICE && !is_node(it))
            {
                if let Some(holder) = services
                    .iter()
                    .find(|it| !self.is_own(it) && addresses(it).contains(&address))
                {
                    sheet.block(&subject, format!("{} of the new cluster also has its address {address}; a waiver gives it another", object::subject(holder)));
                }
            }
            let is_idle = at(object, "/spec/replicas") == 0 || kind(object) == DAEMON_SET;
            if defines_pods(object) && !is_idle {
                let consumer = Consumer::new(object, &self.choices.nodes);
                if !nodes.iter().any(|it| placement::allows(&consumer.spec, it)) {
                    sheet.block(&subject, "its selectors and tolerations allow no Ready node of the new cluster; label one, or pass --node OLD=NEW");
                }
            }
            let Some(live) = new.get(object).await?.filter(|it| !self.is_own(it)) else {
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
                _ if custom_owner(&live).is_some() => sheet.block(&subject, "an operator of the new cluster has made its own, which a waiver keeps"),
                _ => sheet.block(&subject, "the new cluster has a different object of this name; a waiver keeps that one"),
            }
        }
        Ok(())
    }

    /// The cluster settings that the import changes. It only adds to those that the owner has made.
    pub(super) async fn new_settings(
        &self,
        new: &Cluster,
        assessment: &Assessment<'_>,
    ) -> Result<Map<String, Value>> {
        let live = new.get(&settings()).await?.unwrap_or_default();
        let (live, mut changed) = (at(&live, "/spec"), Map::new());
        let ranges = items(&live["loadBalancerRanges"])
            .iter()
            .filter_map(|it| networks(text(it)))
            .flatten();
        let mut taken: Vec<_> = ranges.chain(pool_networks(&live[POOLS])).collect();
        let mut pools = items(&live[POOLS]).to_vec();
        for (key, value) in &assessment.sheet.cluster {
            if key == POOLS {
                for pool in items(value) {
                    let own = pool_networks(&json!([pool]));
                    let overlaps = own.iter().any(|a| {
                        taken
                            .iter()
                            .any(|b| pintle_kube_types::cidr::overlaps(*a, *b))
                    });
                    if !overlaps && pools.iter().all(|it| it["name"] != pool["name"]) {
                        taken.extend(own);
                        pools.push(pool.clone());
                    }
                }
            } else if value.is_array() {
                let added = items(value)
                    .iter()
                    .filter(|it| !items(&live[key]).contains(it));
                changed.insert(
                    key.clone(),
                    items(&live[key]).iter().chain(added).cloned().collect(),
                );
            } else if live[key].is_null() || live[key] == 0 || live[key] == false {
                changed.insert(key.clone(), value.clone());
            }
        }
        // The old cluster still allocates from its pools, so a namespace brings only its own addresses.
        for service in assessment.moving().filter(|it| kind(it) == SERVICE) {
            let mut annotations = entries(at(service, "/metadata/annotations"));
            let named = annotations
                .find(|it| it.0.starts_with("metallb.") && it.0.ends_with("/address-pool"));
            let wanted = named.map_or("imported", |it| text(it.1));
            let is_old_node = |address: &str| {
                all(assessment.objects, object::NODE)
                    .flat_map(node_addresses)
                    .any(|it| it == address)
            };
            for address in addresses(service)
                .into_iter()
                .filter(|it| !is_old_node(it))
                .filter_map(|it| it.parse::<IpAddr>().ok())
            {
                if taken.iter().any(|it| it.contains(&address)) {
                    continue;
                }
                let single = ipnet::IpNet::from(address);
                taken.push(single);
                match pools
                    .iter_mut()
                    .find(|it| it["name"] == wanted)
                    .and_then(|it| it["addresses"].as_array_mut())
                {
                    Some(list) => list.push(json!(single)),
                    None => pools
                        .push(json!({"name": wanted, "addresses": [single], "autoAssign": false})),
                }
            }
        }
        changed.insert(POOLS.to_owned(), pools.into());
        changed.retain(|key, value| {
            live[key] != *value && value.as_array().is_none_or(|it| !it.is_empty())
        });
        Ok(changed)
    }
}
