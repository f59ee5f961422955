//! Resource lists (quantities by resource name), and the totals of a pod's containers.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, PodSpec};
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

use crate::Quantity;
use crate::access::prelude::*;
use crate::lookup::{entries, items, text};

/// Quantities by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Reads a list from an object that passed its schema.
pub fn parse(list: &Value) -> ResourceList {
    entries(list)
        .filter_map(|(name, amount)| Some((name.to_owned(), text(amount).parse().ok()?)))
        .collect_tree()
}

/// The JSON form of a list.
pub fn to_value(list: &ResourceList) -> Value {
    let entry = |(name, amount): (&String, &Quantity)| (name.clone(), amount.to_string().into());
    Value::Object(list.iter().map(entry).collect_tree())
}

/// Rounds up to thousandths, as Kubernetes' defaults do.
pub fn round_up(list: &mut Value) {
    for value in list
        .as_object_mut()
        .into_iter()
        .flat_map(serde_json::Map::values_mut)
    {
        let Ok(amount) = Quantity::parse(text(value)) else {
            continue;
        };
        let rounded = Quantity::from_milli(amount.milli_value());
        if rounded > amount {
            *value = rounded.to_string().into();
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

/// What a pod spec needs on a node: its effective requests and its overhead.
pub fn pod_requests(spec: &Value) -> ResourceList {
    let mut total = pod_total(spec, "requests");
    add(&mut total, &parse(&spec["overhead"]));
    total
}

/// An amount of one or more resources.
pub trait Amount: Default {
    /// Adds `other`.
    fn add(&mut self, other: &Self);
    /// Adds `other`, but may skip the resources that `self` lacks.
    fn add_shared(&mut self, other: &Self) {
        self.add(other);
    }
    /// Raises each resource to at least that of `other`.
    fn raise(&mut self, other: &Self);
}

impl Amount for ResourceList {
    fn add(&mut self, other: &Self) {
        add(self, other);
    }

    fn add_shared(&mut self, other: &Self) {
        for (name, own) in self {
            if let Some(amount) = other.get(name) {
                *own = own.add(amount);
            }
        }
    }

    fn raise(&mut self, other: &Self) {
        for (name, amount) in other {
            let own = self.entry(name.clone()).or_insert(*amount);
            *own = (*amount).max(*own);
        }
    }
}

impl Amount for u64 {
    fn add(&mut self, other: &Self) {
        *self = self.saturating_add(*other);
    }

    fn raise(&mut self, other: &Self) {
        *self = (*other).max(*self);
    }
}

/// The most that a pod's containers need at one time, given what each needs.
pub fn container_total(spec: &Value, of: impl Fn(&Value) -> ResourceList) -> ResourceList {
    let [init, main] = ["initContainers", "containers"].map(|list| items(&spec[list]));
    peak(init, main, |it| it["restartPolicy"] == "Always", of)
}

/// The same for a typed spec.
pub fn typed_container_total<A: Amount>(spec: &PodSpec, of: impl Fn(&Container) -> A) -> A {
    let init = spec.init_containers.as_deref().unwrap_or_default();
    peak(init, &spec.containers, Container::is_sidecar, of)
}

/// The same for containers of any type. Each init container runs alone with the sidecars that were started before it.
pub fn peak<C, A: Amount>(
    init: &[C],
    main: &[C],
    is_sidecar: fn(&C) -> bool,
    of: impl Fn(&C) -> A,
) -> A {
    let (mut total, mut init_peak) = (A::default(), A::default());
    for container in init {
        let mut own = of(container);
        if is_sidecar(container) {
            total.add(&own);
        } else {
            // The sidecars' other resources are part of the final total.
            own.add_shared(&total);
            init_peak.raise(&own);
        }
    }
    for container in main {
        total.add(&of(container));
    }
    total.raise(&init_peak);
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
