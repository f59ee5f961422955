//! What an upgrade must preserve: API objects, the pods' identities and their processes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use pintle_kube_types::Object;
use pintle_kube_types::scheduling::versions::to_v1beta1;
use pintle_lab::cgroup;
use serde_json::{Value, json};

use crate::harness::node::Node;

/// API groups whose objects exist only in memory.
const NOT_STORED: [&str; 2] = [".metrics.k8s.io", ".journey.pintle.io"];

/// Releases before 0.6.0 serve PodGroups and Workloads only in the first version, and this build only in the second.
const GANG_VERSIONS: [&str; 2] = ["v1alpha2.scheduling.k8s.io", "v1beta1.scheduling.k8s.io"];

/// The PIDs of shims and containers, by the pod's UID.
pub(super) type Processes = BTreeMap<String, BTreeSet<String>>;

/// The state of a cluster at one moment.
pub(super) struct Inventory {
    /// The resources that the server's discovery listed, in the versions that it preferred.
    resources: Vec<String>,
    /// By `resource/namespace/name`.
    objects: BTreeMap<String, Value>,
    /// `None` if they need not survive.
    processes: Option<Processes>,
}

impl Inventory {
    /// Fails unless the cluster has an object of every resource that it stores.
    pub(super) fn take(server: &Node, agent: &Node) -> Self {
        let resources = server.kubectl("api-resources --verbs=list --no-headers");
        let resources: Vec<_> = resources
            .lines()
            .map(versioned_name)
            .filter(|name| !NOT_STORED.iter().any(|group| name.ends_with(group)))
            .collect();
        Self {
            objects: objects(server, &resources),
            processes: Some(processes(&[server, agent])),
            resources: resources.iter().map(|name| served_name(name)).collect(),
        }
    }

    /// Drops what a reboot changes: the processes, the status of pods, and the endpoints that follow it.
    pub(super) fn allow_reboot(&mut self) {
        self.processes = None;
        for object in self.objects.values_mut() {
            let is_endpoints = object["kind"] == "Endpoints" || object["kind"] == "EndpointSlice";
            if object["kind"] == "Pod" {
                object.as_object_mut().unwrap().remove("status");
            } else if is_endpoints && object["metadata"]["namespace"] == "default" {
                // Only that namespace has running pods.
                *object = json!({"metadata": {"uid": object["metadata"]["uid"]}});
            }
        }
    }

    /// A new version may add objects, fields and rules of the controllers' roles, but no pod or ReplicaSet.
    pub(super) fn assert_preserved(&self, server: &Node, agent: &Node) {
        let now = objects(server, &self.resources);
        for (key, before) in &self.objects {
            let after = now.get(key).unwrap_or_else(|| panic!("{key} is gone"));
            let mut after = after.clone();
            if key.starts_with("clusterroles.")
                && key.contains("//system:controller:")
                && let (Some(old), Some(new)) =
                    (before["rules"].as_array(), after["rules"].as_array_mut())
            {
                new.truncate(old.len());
            }
            // `view`, and so `edit` and `admin`, gain read access to two kinds, and the scheduler may create and bind claims.
            // It also reads DeviceTaintRules, and nodes get access to the two kinds behind projected certificates.
            let added = [
                json!(["volumesnapshots"]),
                json!(["bgpneighbors", "bgpneighbors/status"]),
                json!(["resourceclaims"]),
                json!(["resourceclaims/binding"]),
                json!(["devicetaintrules"]),
                json!(["clustertrustbundles"]),
                json!(["podcertificaterequests"]),
            ];
            if let Some(rules) = after.get_mut("rules").and_then(Value::as_array_mut) {
                rules.retain(|rule| {
                    !added.contains(&rule["resources"])
                        || before["rules"]
                            .as_array()
                            .is_some_and(|old| old.contains(rule))
                });
            }
            assert_contains(key, before, &after);
        }
        for (key, object) in &now {
            if object["kind"] == "Pod" || object["kind"] == "ReplicaSet" {
                assert!(self.objects.contains_key(key), "{key} is new");
            }
        }
        if let Some(before) = &self.processes {
            assert_eq!(&processes(&[server, agent]), before);
        }
    }
}

/// `deployments.v1.apps` for a row of `kubectl api-resources`.
fn versioned_name(row: &str) -> String {
    let columns: Vec<_> = row.split_whitespace().collect();
    let (name, api_version) = (columns[0], columns[columns.len() - 3]);
    match api_version.split_once('/') {
        Some((group, version)) => format!("{name}.{version}.{group}"),
        None => name.to_owned(),
    }
}

/// The name under which this build serves a resource of a release.
fn served_name(resource: &str) -> String {
    resource.replace(GANG_VERSIONS[0], GANG_VERSIONS[1])
}

fn objects(server: &Node, resources: &[String]) -> BTreeMap<String, Value> {
    let mut objects = BTreeMap::new();
    for resource in resources {
        let list = server.kubectl(&format!("get {resource} -A -o json"));
        let list: Value = serde_json::from_str(&list).unwrap();
        let items = list["items"].as_array().unwrap();
        assert!(!items.is_empty(), "the cluster has no {resource}");
        for item in items {
            let field = |name: &str| item["metadata"][name].as_str().unwrap_or_default();
            // The APIService of a version goes with that version.
            if field("name") == GANG_VERSIONS[0] {
                continue;
            }
            let key = format!(
                "{}/{}/{}",
                served_name(resource),
                field("namespace"),
                field("name")
            );
            let mut object = Object::from_value(item.clone()).unwrap();
            to_v1beta1(&mut object);
            objects.insert(key, stable_fields(object.into_value()));
        }
    }
    objects
}

/// An object without the fields that change in a healthy cluster.
fn stable_fields(mut object: Value) -> Value {
    if object["kind"] == "Event" || object["metadata"]["namespace"] == "kube-node-lease" {
        return json!({"uid": object["metadata"]["uid"]});
    }
    for field in ["resourceVersion", "generation", "managedFields"] {
        object["metadata"][field].take();
    }
    // A pod's status has its addresses, container IDs, restart counts and readiness transitions.
    if object["kind"] != "Pod" {
        object["status"].take();
    }
    object
}

/// Every value of `before` is in `after`. A zero value may be omitted, as Kubernetes omits it.
fn assert_contains(path: &str, before: &Value, after: &Value) {
    match (before, after) {
        (Value::Object(fields), _) => {
            for (name, value) in fields {
                assert_contains(&format!("{path}.{name}"), value, &after[name]);
            }
        }
        (Value::Array(before), Value::Array(after)) if before.len() == after.len() => {
            for (index, (before, after)) in before.iter().zip(after).enumerate() {
                assert_contains(&format!("{path}[{index}]"), before, after);
            }
        }
        (_, Value::Null) if [json!(false), json!(0), json!(""), json!([])].contains(before) => {}
        _ => assert_eq!(before, after, "{path} changed"),
    }
}

pub(super) fn processes(nodes: &[&Node]) -> Processes {
    let mut found = Processes::new();
    for node in nodes {
        let before = found.len();
        for cgroup in cgroup::walk(node.cgroup()) {
            let path = cgroup.to_str().unwrap();
            let Some((_, rest)) = path.split_once("/pod").or(path.split_once("-shims/")) else {
                continue;
            };
            let uid = rest.split('/').next().unwrap();
            for pid in fs::read_to_string(cgroup.join("cgroup.procs"))
                .unwrap_or_default()
                .lines()
            {
                found
                    .entry(uid.to_owned())
                    .or_default()
                    .insert(pid.to_owned());
            }
        }
        assert!(found.len() > before, "{} runs no pod", node.name());
    }
    found
}
