//! Who may still write once the store is full: small namespaces, and workloads that replace their pods.
//!
//! A namespace is large if it held at least half as much as the largest when the store filled up. Small and large
//! namespaces each have a pool. A namespace draws on it by its net growth since then, a large one only by that of its
//! workloads. Every server derives this from its watch cache, so several servers do not multiply a pool.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use super::class::{Class, PODS, Write};
use super::workloads::{Addition, Census, is_part_of_workload, owner};
use crate::storage::hub::{Hub, Size};
use crate::storage::key;

/// The limit of the quota that is nearer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scale {
    pub(super) limit: u64,
    pub(super) cost: fn(Size) -> u64,
    /// The part of the limit that keys of the etcd API use.
    pub(super) etcd_api: u64,
}

/// How many quarters of a pool are open to a write.
#[derive(Debug, Clone, Copy)]
enum Rank {
    Event = 1,
    Growth = 2,
    /// A surge pod, or one with a priority above 0.
    Preferred = 3,
    /// It keeps a workload running.
    Upkeep = 4,
}

#[derive(Debug)]
struct Sizes {
    all: HashMap<Box<str>, Size>,
    workloads: HashMap<Box<str>, Size>,
}

impl Sizes {
    fn of(hub: &Hub) -> Self {
        Self {
            all: hub.by_namespace(|_| true),
            workloads: hub.by_namespace(is_part_of_workload),
        }
    }
}

/// The store when it last filled up.
#[derive(Debug)]
pub(super) struct Shares {
    sizes: Sizes,
    pods: Arc<Census>,
    /// The pods when it first did. Deleting a pod can take the store below its quota, and another writer the space.
    first_pods: Arc<Census>,
}

/// The bytes that each namespace has drawn from a pool.
#[derive(Debug)]
struct Pool {
    size: u64,
    drawn: HashMap<Box<str>, u64>,
}

impl Pool {
    /// What is drawn from its first `open` bytes. Growth beyond half of them was not admitted here.
    fn used(&self, open: u64) -> u64 {
        self.drawn.values().map(|it| (open / 2).min(*it)).sum()
    }

    /// A namespace may take half of what the others leave.
    fn admits(&self, namespace: &str, bytes: u64, rank: Rank) -> bool {
        let open = self.size / 4 * rank as u64;
        let own = self.drawn.get(namespace).copied().unwrap_or(0);
        self.used(open) + own + 2 * bytes <= open
    }
}

/// Both pools at one moment.
#[derive(Debug)]
pub(super) struct Pools {
    cost: fn(Size) -> u64,
    small: Pool,
    large: Pool,
}

impl Pools {
    pub(super) fn used(&self) -> u64 {
        let used = |pool: &Pool| pool.used(pool.size).min(pool.size);
        used(&self.small) + used(&self.large)
    }
}

impl Shares {
    pub(super) fn take(hub: &Hub, earlier: Option<&Self>) -> Self {
        let pods = Arc::new(Census::take(hub));
        Self {
            sizes: Sizes::of(hub),
            first_pods: earlier.map_or(&pods, |it| &it.first_pods).clone(),
            pods,
        }
    }

    pub(super) fn pools(&self, hub: &Hub, scale: Scale) -> Pools {
        let (then, now, cost) = (&self.sizes, Sizes::of(hub), scale.cost);
        let sizes = then.all.values().copied().map(cost);
        let largest = sizes.fold(scale.etcd_api, u64::max);
        let [mut small, mut large] = [10, 20].map(|part| Pool {
            size: scale.limit / part,
            drawn: HashMap::new(),
        });
        for namespace in now.all.keys() {
            let of =
                |sizes: &HashMap<Box<str>, Size>| sizes.get(namespace).copied().map_or(0, cost);
            let (pool, before, after) = if of(&then.all) < largest / 2 {
                (&mut small, of(&then.all), of(&now.all))
            } else {
                (&mut large, of(&then.workloads), of(&now.workloads))
            };
            pool.drawn
                .insert(namespace.clone(), after.saturating_sub(before));
        }
        Pools { cost, small, large }
    }

    /// Whether the write's namespace has a share left for it.
    pub(super) fn admit(&self, hub: &Hub, pools: &Pools, write: &Write<'_>, class: Class) -> bool {
        let Some(resource) = key::resource_of(write.key) else {
            return false;
        };
        let name = std::str::from_utf8(&write.key[resource.len()..]).unwrap_or_default();
        let namespace = name.split_once('/').map_or("", |it| it.0);
        let cost = |length| (pools.cost)(Size::of_object(resource.as_bytes(), length, length));
        let bytes = cost(write.new.len()).saturating_sub(write.old.map_or(0, |it| cost(it.len())));
        let rank = match class {
            _ if resource == "/registry/events/" => Rank::Event,
            Class::Growth if write.old.is_none() && is_part_of_workload(resource) => {
                let object = serde_json::from_slice(write.new.as_json()).unwrap_or_default();
                self.rank_of_new(hub, resource, namespace, &object)
            }
            Class::Growth => Rank::Growth,
            _ => Rank::Upkeep,
        };
        if pools.large.drawn.contains_key(namespace) {
            is_part_of_workload(resource)
                && matches!(rank, Rank::Preferred | Rank::Upkeep)
                && pools.large.admits(namespace, bytes, rank)
        } else {
            pools.small.admits(namespace, bytes, rank)
        }
    }

    fn rank_of_new(&self, hub: &Hub, resource: &str, namespace: &str, object: &Value) -> Rank {
        let addition = match owner(object) {
            None => Addition::Growth,
            Some(_) if resource != PODS => Addition::Replacement,
            Some(owner) => Addition::to(hub, namespace, owner, [&self.first_pods, &self.pods]),
        };
        match addition {
            Addition::Replacement => Rank::Upkeep,
            Addition::Growth if object["spec"]["priority"].as_i64() <= Some(0) => Rank::Growth,
            Addition::Growth | Addition::Surge => Rank::Preferred,
        }
    }
}
