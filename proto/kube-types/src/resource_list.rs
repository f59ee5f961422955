//! Resource lists (quantities by resource name), and the totals of a pod's containers.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Quantity;
use crate::lookup::{entries, items, text};

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Reads a list from an object that passed its schema.
pub fn parse(list: &Value) -> ResourceList {
    entries(list)
        .filter_map(|(name, amount)| Some((name.to_owned(), text(amount).parse().ok()?)))
        .collect()
}

/// The JSON form of a list.
pub fn to_value(list: &ResourceList) -> Value {
    let entry = |(name, amount): (&String, &Quantity)| (name.clone(), amount.to_string().into());
    Value::Object(list.iter().map(entry).collect())
}

/// Rounds up to thousandths, as Kubernetes' defaults do.
pub fn round_up(list: &mut Value) {
    for (name, amount) in parse(list) {
        let rounded = Quantity::from_milli(amount.milli_value());
        if rounded > amount {
            list[&name] = rounded.to_string().into();
        }
    }
}

/// Adds `other` to `total`.
pub fn add(total: &mut ResourceList, other: &ResourceList) {
    for (name, amount) in other {
        let sum = total.entry(name.clone()).or_default();
        *sum = sum.add(amount);
    }
}

/// Whether Kubernetes itself defines the resource, as opposed to an extended resource.
pub fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// The effective `requests` or `limits` of a pod spec, without its overhead.
pub fn pod_total(spec: &Value, field: &str) -> ResourceList {
    let mut total = container_total(spec, |container| parse(&container["resources"][field]));
    total.extend(pod_level(spec, field));
    total
}

/// The most that a pod's containers need at one time, given what each needs.
pub fn container_total(spec: &Value, of: impl Fn(&Value) -> ResourceList) -> ResourceList {
    let mut total = ResourceList::new();
    // Each init container runs alone with the sidecars that were started before it.
    let mut phases = Vec::new();
    for container in items(&spec["initContainers"]) {
        let mut own = of(container);
        if container["restartPolicy"] == "Always" {
            add(&mut total, &own);
        } else {
            add(&mut own, &total);
            phases.push(own);
        }
    }
    for container in items(&spec["containers"]) {
        add(&mut total, &of(container));
    }
    for (name, amount) in phases.into_iter().flatten() {
        let peak = total.entry(name).or_default();
        *peak = amount.max(*peak);
    }
    total
}

/// The pod-level `requests` or `limits`, which replace the containers' total.
pub fn pod_level(spec: &Value, field: &str) -> ResourceList {
    let mut list = parse(&spec["resources"][field]);
    list.retain(|name, _| is_pod_level(name));
    list
}

/// Whether a pod's own `resources` may name the resource.
pub fn is_pod_level(name: &str) -> bool {
    name == "cpu" || name == "memory" || name.starts_with("hugepages-")
}
