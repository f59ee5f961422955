//! Finds the nodes on which a workload may run, and the volumes that must share one.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Pod, Taint};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::text;
use pintle_kube_types::placement;
use pintle_util::sort::{CollectTree as _, Tree};
use serde_json::Value;

use crate::authors::has_field;
use crate::inventory::{Inventory, Item};
use crate::object::{self, name};
use crate::typed::Typed;

const HOSTNAME: &str = "kubernetes.io/hostname";

/// Replaces the old nodes' names in selectors, affinities and `nodeName`.
pub(crate) fn rename_nodes(value: &mut Value, nodes: &BTreeMap<String, String>) {
    let rename = |name: &mut Value| {
        if let Some(new) = nodes.get(text(name)) {
            *name = new.as_str().into();
        }
    };
    match value {
        Value::Array(list) => {
            for item in list {
                rename_nodes(item, nodes);
            }
        }
        Value::Object(fields) => {
            let names_nodes = fields
                .get("key")
                .is_some_and(|it| it == HOSTNAME || it == "metadata.name");
            for (key, field) in fields {
                match field {
                    Value::Array(names) if names_nodes => names.iter_mut().for_each(rename),
                    _ if key == HOSTNAME || key == "nodeName" => rename(field),
                    _ => rename_nodes(field, nodes),
                }
            }
        }
        _ => {}
    }
}

/// An object with the new nodes' names.
pub(crate) fn renamed(source: &Item, nodes: &BTreeMap<String, String>) -> Item {
    let mut object = (**source).clone();
    if let Some(spec) = object.pointer_mut("/spec") {
        rename_nodes(spec, nodes);
    }
    object.into()
}

/// Whether a node is Ready, and the selectors and tolerations of a pod allow it.
pub(crate) fn allows(pod: &Pod, node: &Item) -> bool {
    let Some(typed) = node.node() else {
        return false;
    };
    let mut taints = typed
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let is_tolerated =
        |taint: &Taint| taint.effect == "PreferNoSchedule" || placement::tolerates(pod, taint);
    let named = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    node.is_ready_node()
        && named.is_none_or(|named| named == name(node))
        && placement::allows(pod, name(node), typed.metadata.labels.as_ref())
        && taints.all(is_tolerated)
}

/// A pod that will run in the new cluster.
pub(crate) struct Consumer<'a> {
    /// The pod, or its workload.
    pub(crate) source: &'a Item,
    /// It has the new nodes' names.
    pub(crate) pod: Pod,
    /// What it shares with its replicas; empty if it is scaled away.
    pub(crate) workload: String,
    claims: BTreeSet<&'a str>,
}

impl<'a> Consumer<'a> {
    pub(crate) fn new(source: &'a Item, nodes: &BTreeMap<String, String>) -> Self {
        let (mut pod, mut workload) = (renamed(source, nodes).new_pod(), object::subject(source));
        if let Some(spec) = pod.spec.as_mut().filter(|_| source.pod().is_some()) {
            spec.node_name.take_if(|_| !has_field(source, "nodeName"));
            workload = source
                .controller()
                .map_or(workload, |owner| owner.uid.clone());
        }
        Self {
            source,
            pod,
            workload,
            claims: source.claims().collect_tree(),
        }
    }
}

/// Claims of one namespace that one copy pod mounts, because pods mount them together.
pub(crate) struct Group<'a> {
    pub(crate) claims: BTreeSet<&'a str>,
    pub(crate) consumers: Vec<Consumer<'a>>,
}

/// Groups claims of a namespace. Those in `shared` can be mounted on several nodes, and so tie no others.
pub(crate) fn groups<'a>(
    home: &str,
    names: &[&'a str],
    shared: &[&str],
    objects: &'a Inventory,
    nodes: &BTreeMap<String, String>,
) -> Vec<Group<'a>> {
    let mut consumers = Vec::new();
    for source in objects
        .within(home)
        .filter(|it| it.defines_pods() && !it.has_finished())
    {
        let mut ordinals = BTreeMap::<i32, Vec<&str>>::new();
        for template in source.claim_templates() {
            let prefix = format!("{}-{}-", template.name(), name(source));
            for &claim in names {
                if let Some(ordinal) = claim.strip_prefix(&prefix).and_then(|it| it.parse().ok()) {
                    ordinals.entry(ordinal).or_default().push(claim);
                }
            }
        }
        if ordinals.is_empty() && source.label(object::IMPORT_ID).is_none() {
            consumers.push(Consumer::new(source, nodes));
        }
        let start = match &source.typed {
            Typed::StatefulSet(set) => set
                .spec
                .ordinals
                .as_ref()
                .and_then(|ordinals| ordinals.start),
            _ => None,
        };
        let end = start
            .unwrap_or(0)
            .saturating_add(source.replicas().unwrap_or(1));
        for (ordinal, own) in ordinals {
            let mut consumer = Consumer::new(source, nodes);
            consumer.claims.extend(own);
            if ordinal >= end {
                consumer.workload.clear();
            }
            consumers.push(consumer);
        }
    }
    let mut groups: Vec<_> = names
        .iter()
        .map(|it| Group {
            claims: Tree::from_items([*it]),
            consumers: Vec::new(),
        })
        .collect();
    for consumer in consumers {
        let is_tied = |group: &mut Group<'a>| {
            group
                .claims
                .iter()
                .any(|it| consumer.claims.contains(it) && !shared.contains(it))
        };
        let mut joined = Group {
            claims: BTreeSet::new(),
            consumers: Vec::new(),
        };
        for group in groups.extract_if(.., is_tied) {
            joined.claims.extend(group.claims);
            joined.consumers.extend(group.consumers);
        }
        if !joined.claims.is_empty() {
            joined.consumers.push(consumer);
            groups.push(joined);
        }
    }
    groups
}
