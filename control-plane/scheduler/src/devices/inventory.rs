//! The published devices by node, which of them are held, and the cached results of selectors.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{AllocationResult, Device, ResourceSlice};
use pintle_kube_types::placement;

use super::budget::{Exhausted, Meter};
use super::demand::{Compiled, excerpt};

/// A set of the devices of one slice, of which the API allows 128.
pub(super) type Mask = u128;

/// Selectors whose results a slice keeps.
const MAX_CACHED: usize = 64;

pub(super) fn bits(mut mask: Mask) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = mask.trailing_zeros() as usize;
        mask &= mask.checked_sub(1)?;
        Some(bit)
    })
}

fn devices(slice: &ResourceSlice) -> impl Iterator<Item = &Device> {
    slice
        .spec
        .devices
        .iter()
        .flatten()
        .take(Mask::BITS as usize)
}

fn mask(slice: &ResourceSlice, test: impl Fn(&Device) -> bool) -> Mask {
    let devices = devices(slice).enumerate();
    devices.fold(0, |mask, (bit, it)| mask | (Mask::from(test(it)) << bit))
}

/// Empty for network-attached devices.
fn node_of(slice: &ResourceSlice) -> &str {
    slice.spec.node_name.as_deref().unwrap_or_default()
}

pub(super) fn selects(selector: &NodeSelector, node: &Node) -> bool {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let mut terms = selector.node_selector_terms.iter();
    terms.any(|term| placement::term(term, name, node.metadata.labels.as_ref()))
}

/// Why a device is never allocated.
pub(super) fn obstacle(slice: &ResourceSlice, device: &Device) -> Option<&'static str> {
    let mut taints = device.taints.iter().flatten();
    Some(
        if taints.any(|it| matches!(&*it.effect, "NoSchedule" | "NoExecute")) {
            "they are tainted"
        } else if device
            .consumes_counters
            .as_ref()
            .is_some_and(|it| !it.is_empty())
        {
            "consumesCounters is not supported"
        } else if device
            .binding_conditions
            .as_ref()
            .is_some_and(|it| !it.is_empty())
        {
            "bindingConditions are not supported"
        } else if device.allow_multiple_allocations == Some(true) {
            "allowMultipleAllocations is not supported"
        } else if slice.spec.per_device_node_selection == Some(true) {
            "perDeviceNodeSelection is not supported"
        } else {
            return None;
        },
    )
}

/// What one selector has said of a slice's devices so far.
#[derive(Default)]
struct Results {
    selector: u64,
    evaluated: Mask,
    matched: Mask,
    failed: Mask,
    error: Option<Arc<str>>,
}

/// A ResourceSlice of its pool's newest generation.
pub(super) struct Slice {
    pub(super) object: Arc<ResourceSlice>,
    pub(super) all: Mask,
    /// Without an [`obstacle`] or a fault.
    pub(super) usable: Mask,
    pub(super) held: Mask,
    /// What is wrong with its pool.
    pub(super) fault: Option<&'static str>,
    results: RefCell<VecDeque<Results>>,
}

impl Slice {
    pub(super) fn device(&self, bit: usize) -> &Device {
        &self.object.spec.devices.as_deref().unwrap_or_default()[bit]
    }

    /// Those of the devices `among` that a selector matches, or its error for one of them.
    pub(super) fn select(
        &self,
        selector: &Compiled,
        among: Mask,
        meter: &mut Meter,
    ) -> Result<Result<Mask, Arc<str>>, Exhausted> {
        let mut cached = self.results.borrow_mut();
        let index = cached.iter().position(|it| it.selector == selector.id);
        if index.is_none() {
            cached.truncate(MAX_CACHED - 1);
            cached.push_front(Results {
                selector: selector.id,
                ..Results::default()
            });
        }
        let results = &mut cached[index.unwrap_or(0)];
        for bit in bits(among & !results.evaluated) {
            let result = match &selector.program {
                Ok(program) => program
                    .matches(&self.object.spec.driver, self.device(bit), &mut meter.0)
                    .map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            meter.charge(1)?;
            results.evaluated |= 1 << bit;
            match result {
                Ok(matches) => results.matched |= Mask::from(matches) << bit,
                Err(error) => {
                    results.failed |= 1 << bit;
                    results.error.get_or_insert_with(|| excerpt(&error).into());
                }
            }
        }
        Ok(match &results.error {
            Some(error) if results.failed & among != 0 => Err(Arc::clone(error)),
            _ => Ok(results.matched & among),
        })
    }

    fn is_attachable(&self, node: &Node) -> bool {
        let spec = &self.object.spec;
        let reaches = |all: Option<bool>, selector: Option<&NodeSelector>| {
            all == Some(true) || selector.is_some_and(|it| selects(it, node))
        };
        if spec.per_device_node_selection != Some(true) {
            return reaches(spec.all_nodes, spec.node_selector.as_ref());
        }
        devices(&self.object).any(|it| {
            it.node_name == node.metadata.name || reaches(it.all_nodes, it.node_selector.as_ref())
        })
    }
}

/// The driver's name and the pool's.
type PoolKey = (String, String);

fn order(slice: &ResourceSlice) -> (&str, &str, Option<&str>) {
    (
        &slice.spec.driver,
        &slice.spec.pool.name,
        slice.metadata.name.as_deref(),
    )
}

fn position(listed: &[Slice], object: &ResourceSlice) -> Result<usize, usize> {
    listed.binary_search_by(|it| order(&it.object).cmp(&order(object)))
}

/// The newest generation among a pool's slices, and what is wrong with it.
fn judge(slices: &[&Arc<ResourceSlice>]) -> (Option<i64>, Option<&'static str>) {
    let generation = slices.iter().map(|it| it.spec.pool.generation).max();
    let newest = || {
        slices
            .iter()
            .filter(|it| Some(it.spec.pool.generation) == generation)
    };
    let (count, mut names) = (i64::try_from(newest().count()), HashSet::default());
    let fault = if newest().any(|it| Ok(it.spec.pool.resource_slice_count) != count) {
        Some("is incomplete")
    } else if newest()
        .flat_map(|it| devices(it))
        .all(|it| names.insert(&it.name))
    {
        None
    } else {
        Some("has duplicate device names")
    };
    (generation, fault)
}

#[derive(Default)]
struct Pool {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// The number of claims that hold each device, published or not.
    held: HashMap<String, i32>,
}

#[derive(Default)]
pub(super) struct Inventory {
    pools: HashMap<PoolKey, Pool>,
    /// By [`node_of`], each in [`order`].
    listed: HashMap<String, Vec<Slice>>,
    changed: BTreeSet<PoolKey>,
}

impl Inventory {
    /// A slice's driver, pool name and node are immutable. Follow it with [`Self::refresh`].
    pub(super) fn set(&mut self, slice: &Arc<ResourceSlice>, exists: bool) {
        let key = (slice.spec.driver.clone(), slice.spec.pool.name.clone());
        let name = slice.metadata.name.clone().unwrap_or_default();
        let pool = self.pools.entry(key.clone()).or_default();
        if let Some(old) = pool.slices.remove(&name)
            && let Some(listed) = self.listed.get_mut(node_of(&old))
        {
            if let Ok(index) = position(listed, &old) {
                listed.remove(index);
            }
            if listed.is_empty() {
                self.listed.remove(node_of(&old));
            }
        }
        pool.slices
            .extend(exists.then(|| (name, Arc::clone(slice))));
        self.changed.insert(key);
    }

    /// Lists the current slices of the pools that have changed. Returns whether there were any.
    pub(super) fn refresh(&mut self) -> bool {
        let any = !self.changed.is_empty();
        while let Some(key) = self.changed.pop_first() {
            self.relist(&key);
            self.prune(&key);
        }
        any
    }

    fn prune(&mut self, key: &PoolKey) {
        if self
            .pools
            .get(key)
            .is_some_and(|it| it.slices.is_empty() && it.held.is_empty())
        {
            self.pools.remove(key);
        }
    }

    fn relist(&mut self, key: &PoolKey) {
        let Some(pool) = self.pools.get(key) else {
            return;
        };
        let mut slices: Vec<_> = pool.slices.values().collect();
        slices.sort_by(|a, b| node_of(a).cmp(node_of(b)));
        let (whole, is_local) = (
            judge(&slices),
            slices.iter().all(|it| !node_of(it).is_empty()),
        );
        for on_node in slices.chunk_by(|a, b| node_of(a) == node_of(b)) {
            // A node cannot outdate another node's pool by publishing under its name.
            let own = Some(judge(on_node)).filter(|it| is_local && it.1.is_none());
            let (generation, fault) = own.unwrap_or(whole);
            let listed = self
                .listed
                .entry(node_of(on_node[0]).to_owned())
                .or_default();
            for object in on_node {
                let (index, results) = match position(listed, object) {
                    Ok(index) => (index, listed.remove(index).results),
                    Err(index) => (index, RefCell::default()),
                };
                if Some(object.spec.pool.generation) != generation {
                    continue;
                }
                let slice = Slice {
                    object: Arc::clone(object),
                    all: mask(object, |_| true),
                    usable: mask(object, |it| fault.or(obstacle(object, it)).is_none()),
                    held: mask(object, |it| pool.held.contains_key(&it.name)),
                    fault,
                    results,
                };
                listed.insert(index, slice);
            }
        }
    }

    /// Holds the devices of an allocation (1), or frees them (-1).
    pub(super) fn count(&mut self, allocation: &AllocationResult, amount: i32) {
        let results = allocation
            .devices
            .iter()
            .flat_map(|it| it.results.iter().flatten());
        for result in results.filter(|it| it.admin_access != Some(true)) {
            let key = (result.driver.clone(), result.pool.clone());
            let pool = self.pools.entry(key.clone()).or_default();
            let holders = pool.held.entry(result.device.clone()).or_default();
            *holders += amount;
            let is_held = *holders > 0;
            if !is_held {
                pool.held.remove(&result.device);
            }
            for object in pool.slices.values() {
                let bit = mask(object, |it| it.name == result.device);
                if bit != 0
                    && let Some(listed) = self.listed.get_mut(node_of(object))
                    && let Ok(index) = position(listed, object)
                {
                    let held = &mut listed[index].held;
                    *held = if is_held { *held | bit } else { *held & !bit };
                }
            }
            self.prune(&key);
        }
    }

    /// The slices that a node can use, its own first.
    pub(super) fn reachable(&self, node: &Node) -> Vec<&Slice> {
        let own = node
            .metadata
            .name
            .as_ref()
            .and_then(|name| self.listed.get(name));
        let others = self.listed.get("").into_iter().flatten();
        (own.into_iter().flatten())
            .chain(others.filter(|it| it.is_attachable(node)))
            .collect()
    }
}
