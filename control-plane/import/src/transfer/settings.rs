//! The settings that the plan promises: the move makes those of the cluster, and looks for those of the machines.

use std::collections::HashSet;
use std::net::IpAddr;

use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::{Object, cidr, cluster_config as config};
use serde_json::{Map, Value, json};

use super::Run;
use crate::assess::Assessment;
use crate::balancer::{POOLS, networks, pool_networks};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::inventory::{Inventory, Item};
use crate::object::{self, NODE, SERVICE, kind, name};
use crate::policy::pod_cidrs;

const STRICT: &str = config::STRICT_NETWORK_POLICY;

/// The ClusterConfig, without content.
pub(super) fn cluster_config() -> Object {
    let version = format!("{}/{}", config::GROUP, config::VERSION);
    object::new(&version, config::KIND, "", config::NAME)
}

/// `live` with what it lacks of `wanted`. `None` if it has another value.
fn add(live: &Value, wanted: &Value) -> Option<Value> {
    match (live, wanted) {
        _ if live.is_null() || live == 0 || live == false || live == wanted => Some(wanted.clone()),
        (Value::Array(own), Value::Array(more)) => Some(
            own.iter()
                .chain(more.iter().filter(|item| !own.contains(item)))
                .cloned()
                .collect(),
        ),
        (Value::Object(_), Value::Object(more)) => {
            let mut all = live.clone();
            for (key, value) in more {
                all[key] = add(&live[key], value)?;
            }
            Some(all)
        }
        _ => None,
    }
}

/// The cluster settings that the move changes, and those that the owner has set otherwise. It only adds to the owner's.
pub(crate) fn changes(
    live: &Value,
    assessment: &Assessment<'_>,
) -> (Map<String, Value>, Vec<String>) {
    let (mut changed, mut conflicts) = (Map::new(), Vec::new());
    let ranges = items(&live["loadBalancerRanges"])
        .iter()
        .filter_map(|range| networks(text(range)));
    let mut taken: Vec<_> = ranges
        .flatten()
        .chain(pool_networks(&live[POOLS]))
        .collect();
    let mut pools = items(&live[POOLS]).to_vec();
    for (key, value) in assessment
        .sheet
        .cluster
        .iter()
        .filter(|(key, _)| *key != POOLS)
    {
        match add(&live[key], value) {
            Some(both) => drop(changed.insert(key.clone(), both)),
            None => conflicts.push(key.clone()),
        }
    }
    for pool in assessment.sheet.cluster.get(POOLS).map_or(&[][..], items) {
        let own = pool_networks(&json!([pool]));
        let overlaps = own
            .iter()
            .any(|a| taken.iter().any(|b| cidr::overlaps(*a, *b)));
        match pools.iter().find(|other| other["name"] == pool["name"]) {
            None if !overlaps => {
                taken.extend(own);
                pools.push(pool.clone());
            }
            Some(other) if add(other, pool).as_ref() == Some(other) => {}
            _ => conflicts.push(format!("{POOLS}/{}", text(&pool["name"]))),
        }
    }
    // The old cluster still allocates from its pools, so a namespace brings only its own addresses.
    let old_nodes: HashSet<_> = assessment
        .objects
        .all(NODE)
        .flat_map(Item::node_addresses)
        .collect();
    for service in assessment.moving().filter(|object| kind(object) == SERVICE) {
        let mut annotations = entries(at(service, "/metadata/annotations"));
        let named = annotations
            .find(|(key, _)| key.starts_with("metallb.") && key.ends_with("/address-pool"));
        let wanted = named.map_or("imported", |(_, pool)| text(pool));
        let own = service
            .addresses()
            .into_iter()
            .filter(|address| !old_nodes.contains(address));
        for address in own.filter_map(|address| address.parse::<IpAddr>().ok()) {
            if taken.iter().any(|net| net.contains(&address)) {
                continue;
            }
            let single = ipnet::IpNet::from(address);
            taken.push(single);
            let pool = pools.iter_mut().find(|pool| pool["name"] == wanted);
            match pool.and_then(|pool| pool["addresses"].as_array_mut()) {
                Some(list) => list.push(json!(single)),
                None => {
                    pools.push(json!({"name": wanted, "addresses": [single], "autoAssign": false}));
                }
            }
        }
    }
    changed.insert(POOLS.to_owned(), pools.into());
    changed.retain(|key, value| {
        live[key] != *value && value.as_array().is_none_or(|list| !list.is_empty())
    });
    (changed, conflicts)
}

/// Whether a Node shows that its machine has a setting. Most settings do not show.
fn shows(node: &Item, key: &str, value: &Value) -> bool {
    let (spec, status) = node.node().map_or((None, None), |node| {
        (node.spec.as_ref(), node.status.as_ref())
    });
    match key {
        "nodeName" => value == name(node),
        "nodeIp" | "nodeExternalIp" => node.node_addresses().any(|address| value == address),
        "nodeLabels" => entries(value).all(|(key, wanted)| node.label(key) == wanted.as_str()),
        "nodeTaints" => items(value).iter().all(|wanted| {
            let mut taints = spec
                .into_iter()
                .flat_map(|spec| spec.taints.iter().flatten());
            let wanted = text(wanted).replace("=:", ":");
            taints.any(|taint| match taint.value.as_deref().unwrap_or_default() {
                "" => wanted == format!("{}:{}", taint.key, taint.effect),
                own => wanted == format!("{}={own}:{}", taint.key, taint.effect),
            })
        }),
        "maxPods" => {
            status.and_then(|status| status.capacity.as_ref()?.get("pods")?.0.parse::<u64>().ok())
                >= value.as_u64()
        }
        "runtimeHandlers" => entries(value).all(|(wanted, _)| {
            let mut handlers = status
                .into_iter()
                .flat_map(|status| status.runtime_handlers.iter().flatten());
            handlers.any(|handler| handler.name.as_deref() == Some(wanted))
        }),
        "podCidr" => text(value)
            .split(',')
            .flat_map(str::parse::<ipnet::IpNet>)
            .all(|whole| pod_cidrs(node).any(|own| whole.contains(&own))),
        // The move adds it as a ServiceCIDR.
        "serviceCidr" => true,
        _ => false,
    }
}

impl Run<'_> {
    pub(super) async fn new_settings(
        &self,
        new: &Cluster,
        assessment: &Assessment<'_>,
    ) -> Result<Map<String, Value>> {
        let live = new.get(&cluster_config()).await?.unwrap_or_default();
        Ok(changes(at(&live, "/spec"), assessment).0)
    }

    /// Blocks on each promised setting that the new cluster neither has nor gets.
    pub(super) async fn check_settings(
        &self,
        new: &Cluster,
        nodes: &Inventory,
        assessment: &mut Assessment<'_>,
    ) -> Result<()> {
        let live = new.get(&cluster_config()).await?.unwrap_or_default();
        for key in changes(at(&live, "/spec"), assessment).1 {
            assessment.sheet.block(
                &format!("setting/{key}"),
                "the new cluster has another value, which a waiver keeps",
            );
        }
        for (key, value) in assessment.sheet.server.clone() {
            if nodes.iter().any(|node| shows(node, &key, &value)) {
                continue;
            }
            if key == "podCidr" {
                assessment.note_pod_cidr(text(&value).split(',').next().unwrap_or_default());
            }
            let sheet = &mut assessment.sheet;
            if key == STRICT {
                if !is_strict(new).await? {
                    sheet.block(STRICT, "without this setting, pods that a policy isolates still reach DNS and their node; set it to true with `kubectl edit clusterconfig cluster`");
                }
            } else if !sheet.assumed.contains(&*key) {
                let detail = "the move cannot make a machine's setting, and no Node shows this one; take it from the config.yaml of --check --out, and waive what remains";
                sheet.block(&format!("setting/{key}"), detail);
            }
        }
        Ok(())
    }
}

/// A server without the setting warns of a policy that would block DNS.
async fn is_strict(new: &Cluster) -> Result<bool> {
    let mut policy = object::new(
        "networking.k8s.io/v1",
        "NetworkPolicy",
        "kube-node-lease",
        "pintle-import-dry-run",
    );
    policy.set_path(
        &["spec"],
        json!({"podSelector": {}, "policyTypes": ["Egress"]}),
    );
    Ok(!new.try_create(&policy).await?.contains(STRICT))
}
