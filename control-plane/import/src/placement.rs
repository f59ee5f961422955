//! Finds the nodes on which a workload may run, and the volumes that must share one.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{NodeSelectorTerm, Taint, Toleration};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::{Object, placement};
use pintle_util::sort::{CollectTree as _, Tree};
use serde::Deserialize;
use serde_json::Value;

use crate::object::{
    self, POD, claims, controller, defines_pods, has_finished, kind, labels, name, namespace,
    pod_spec,
};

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

/// Whether a node matches a required node selector, which may be null.
pub(crate) fn matches(required: &Value, node: &Object) -> bool {
    let own = labels(at(node, "/metadata/labels"));
    let mut terms = items(&required["nodeSelectorTerms"])
        .iter()
        .filter_map(|it| NodeSelectorTerm::deserialize(it).ok());
    required.is_null() || terms.any(|it| placement::term(&it, name(node), Some(&own)))
}

/// Whether the selectors and tolerations of a pod allow a node, and the node is Ready.
pub(crate) fn allows(spec: &Value, node: &Object) -> bool {
    let tolerations: Vec<_> = items(&spec["tolerations"])
        .iter()
        .filter_map(|it| Toleration::deserialize(it).ok())
        .collect();
    let mut taints = items(at(node, "/spec/taints"))
        .iter()
        .filter_map(|it| Taint::deserialize(it).ok());
    items(at(node, "/status/conditions"))
        .iter()
        .any(|it| it["type"] == "Ready" && it["status"] == "True")
        && spec["nodeName"].as_str().is_none_or(|it| it == name(node))
        && entries(&spec["nodeSelector"]).all(|(key, it)| node.label(key) == it.as_str())
        && matches(
            &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"],
            node,
        )
        && taints.all(|taint| {
            taint.effect == "PreferNoSchedule"
                || tolerations
                    .iter()
                    .any(|it| placement::tolerated_by(it, &taint))
        })
}

/// A pod that will mount claims.
pub(crate) struct Consumer<'a> {
    /// The pod, or its workload.
    pub(crate) source: &'a Object,
    /// Its specification, with the new nodes' names.
    pub(crate) spec: Value,
    /// What it shares with its replicas; empty if it is scaled away.
    pub(crate) workload: String,
    claims: BTreeSet<&'a str>,
}

impl<'a> Consumer<'a> {
    pub(crate) fn new(source: &'a Object, nodes: &BTreeMap<String, String>) -> Self {
        let mut spec = pod_spec(source).clone();
        let mut workload = object::subject(source);
        if kind(source) == POD {
            // The old scheduler chose it.
            spec["nodeName"] = Value::Null;
            workload = controller(source)["uid"]
                .as_str()
                .map_or(workload, str::to_owned);
        }
        rename_nodes(&mut spec, nodes);
        Self {
            source,
            spec,
            workload,
            claims: claims(source).collect_tree(),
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
    objects: &'a [Object],
    nodes: &BTreeMap<String, String>,
) -> Vec<Group<'a>> {
    let mut consumers = Vec::new();
    for source in objects
        .iter()
        .filter(|it| namespace(it) == home && defines_pods(it) && !has_finished(it))
    {
        let mut ordinals = BTreeMap::<u64, Vec<&str>>::new();
        for template in items(at(source, "/spec/volumeClaimTemplates")) {
            let prefix = format!("{}-{}-", text(&template["metadata"]["name"]), name(source));
            for &claim in names {
                if let Some(ordinal) = claim.strip_prefix(&prefix).and_then(|it| it.parse().ok()) {
                    ordinals.entry(ordinal).or_default().push(claim);
                }
            }
        }
        if ordinals.is_empty() && source.label(object::IMPORT_ID).is_none() {
            consumers.push(Consumer::new(source, nodes));
        }
        let end = at(source, "/spec/ordinals/start").as_u64().unwrap_or(0)
            + at(source, "/spec/replicas").as_u64().unwrap_or(1);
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
