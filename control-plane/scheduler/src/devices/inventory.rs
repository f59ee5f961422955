//! The published devices by node, which of them are held, and the cached results of selectors.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Deref;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{
    AllocationResult, Device, DeviceAttribute, DeviceRequestAllocationResult, DeviceTaint,
    DeviceTaintRule, ResourceSlice,
};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{selects_device, selects_pool};
use pintle_kube_types::{Quantity, placement};
use pintle_util::sort::Order as _;

use super::amounts::{Amounts, Cost, Counters, amount};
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
    let name = node.name();
    let mut terms = selector.node_selector_terms.iter();
    terms.any(|term| placement::term(term, name, node.metadata.labels.as_ref()))
}

/// Whether a taint keeps a device from a request that does not tolerate it.
fn bars(taint: &DeviceTaint) -> bool {
    matches!(&*taint.effect, "NoSchedule" | "NoExecute")
}

fn taints(device: &Device) -> impl Iterator<Item = &DeviceTaint> {
    device.taints.iter().flatten().filter(|taint| bars(taint))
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
    all: Mask,
    pub(super) tainted: Mask,
    /// The rules that taint any of its devices, each with those devices.
    pub(super) rules: Box<[(Mask, Arc<DeviceTaintRule>)]>,
    /// They allow multiple allocations.
    pub(super) shared: Mask,
    /// They consume counters.
    pub(super) partitions: Mask,
    /// They have binding conditions.
    pub(super) delayed: Mask,
    /// They have an allocation.
    pub(super) held: Mask,
    /// By device; empty without partitions.
    costs: Vec<Cost>,
    /// Only with shared devices or partitions.
    pool: Option<Box<PoolKey>>,
    /// What is wrong with its pool.
    pub(super) fault: Option<&'static str>,
    results: RefCell<VecDeque<Results>>,
}

impl Slice {
    pub(super) fn device(&self, bit: usize) -> &Device {
        &self.object.spec.devices.as_deref().unwrap_or_default()[bit]
    }

    /// The taints that bar a device: its own, and those of rules.
    pub(super) fn taints(&self, bit: usize) -> impl Iterator<Item = &DeviceTaint> {
        let rules = self.rules.iter();
        let selecting = rules.filter(move |(selected, _)| selected & (1 << bit) != 0);
        taints(self.device(bit)).chain(selecting.map(|(_, rule)| &rule.spec.taint))
    }

    /// A name without a domain belongs to the driver's.
    pub(super) fn attribute(&self, bit: usize, name: &str) -> Option<&DeviceAttribute> {
        let attributes = self.device(bit).attributes.as_ref()?;
        let short = || {
            name.strip_prefix(&self.object.spec.driver)?
                .strip_prefix('/')
        };
        attributes.get(name).or_else(|| attributes.get(short()?))
    }

    pub(super) fn cost(&self, bit: usize) -> &[(usize, Quantity)] {
        self.costs.get(bit).map_or(&[], |it| it)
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

    /// The devices that a node can use, if it can use the slice at all.
    fn attachable(&self, node: &Node) -> Option<Mask> {
        let spec = &self.object.spec;
        let reaches = |all: Option<bool>, selector: Option<&NodeSelector>| {
            all == Some(true) || selector.is_some_and(|it| selects(it, node))
        };
        if spec.per_device_node_selection != Some(true) {
            return reaches(spec.all_nodes, spec.node_selector.as_ref()).then_some(self.all);
        }
        let devices = mask(&self.object, |it| {
            it.node_name == node.metadata.name || reaches(it.all_nodes, it.node_selector.as_ref())
        });
        (devices != 0).then_some(devices)
    }
}

/// A slice as one node sees it.
#[derive(Clone, Copy)]
pub(super) struct Reachable<'a> {
    pub(super) slice: &'a Slice,
    pub(super) devices: Mask,
    /// Only with shared devices or partitions.
    pub(super) pool: Option<&'a Pool>,
}

impl Deref for Reachable<'_> {
    type Target = Slice;

    fn deref(&self) -> &Slice {
        self.slice
    }
}

impl<'a> Reachable<'a> {
    /// The allocations of a shared device.
    pub(super) fn holding(&self, bit: usize) -> Option<&'a Holding> {
        self.pool?.held.get(&self.slice.device(bit).name)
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

/// The newest generation among a pool's slices.
struct Generation<'a> {
    number: Option<i64>,
    fault: Option<&'static str>,
    counters: Counters<'a>,
}

/// Appends the values of the generation's counters to `values`.
fn judge<'a>(slices: &[&'a Arc<ResourceSlice>], values: &mut Vec<Quantity>) -> Generation<'a> {
    let number = slices.iter().map(|it| it.spec.pool.generation).max();
    let newest = || {
        let slices = slices.iter().copied().map(Arc::as_ref);
        slices.filter(|it| Some(it.spec.pool.generation) == number)
    };
    let (count, mut names) = (i64::try_from(newest().count()), HashSet::default());
    let counters = Counters::new(newest(), values);
    let fault = match &counters {
        _ if newest().any(|it| Ok(it.spec.pool.resource_slice_count) != count) => {
            Some("is incomplete")
        }
        _ if !newest().flat_map(devices).all(|it| names.insert(&it.name)) => {
            Some("has duplicate device names")
        }
        None => Some("has duplicate counter sets"),
        Some(counters) => (newest().flat_map(devices))
            .any(|it| counters.cost(it).is_none())
            .then_some("has a device that consumes an undefined counter"),
    };
    Generation {
        number,
        fault,
        counters: counters.unwrap_or_default(),
    }
}

/// The allocations of one device.
#[derive(Default)]
pub(super) struct Holding {
    count: i32,
    /// Those without a share ID, which have the whole device.
    pub(super) exclusive: i32,
    pub(super) consumed: Amounts,
}

#[derive(Default)]
pub(super) struct Pool {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// By device, published or not.
    held: HashMap<String, Holding>,
    /// What is left of each counter. A device consumes its counters once, however many allocations it has.
    pub(super) counters: Vec<Quantity>,
    /// The held devices that no current slice has, so that the counters which they consume are unknown.
    pub(super) unpublished: i32,
}

impl Pool {
    /// Counts one result. Returns whether its device has turned from free to held, or back.
    fn hold(&mut self, result: &DeviceRequestAllocationResult, times: i32) -> bool {
        let holding = self.held.entry(result.device.clone()).or_default();
        let was_held = holding.count > 0;
        holding.count += times;
        holding.exclusive += times * i32::from(result.share_id.is_none());
        for (name, consumed) in result.consumed_capacity.iter().flatten() {
            let total = holding.consumed.entry(name.clone()).or_default();
            *total = adjusted(*total, amount(consumed), times);
        }
        let is_held = holding.count > 0;
        if !is_held {
            self.held.remove(&result.device);
        }
        is_held != was_held
    }
}

fn adjusted(total: Quantity, by: Quantity, sign: i32) -> Quantity {
    if sign > 0 {
        total.add(&by)
    } else {
        total.sub(&by)
    }
}

fn consume(counters: &mut [Quantity], cost: &[(usize, Quantity)], times: i32) {
    for (index, amount) in cost {
        counters[*index] = adjusted(counters[*index], *amount, -times);
    }
}

#[derive(Default)]
pub(super) struct Inventory {
    pools: HashMap<PoolKey, Pool>,
    /// By [`node_of`], each in [`order`].
    listed: HashMap<String, Vec<Slice>>,
    /// By name; only those whose taint [`bars`].
    rules: HashMap<String, Arc<DeviceTaintRule>>,
    changed: BTreeSet<PoolKey>,
}

impl Inventory {
    /// A slice's driver, pool name and node are immutable. Follow it with [`Self::refresh`].
    pub(super) fn set(&mut self, slice: &Arc<ResourceSlice>, exists: bool) {
        let key = (slice.spec.driver.clone(), slice.spec.pool.name.clone());
        let name = slice.name().to_owned();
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

    /// Follow it with [`Self::refresh`].
    pub(super) fn set_rule(&mut self, rule: &Arc<DeviceTaintRule>, exists: bool) {
        let name = rule.name().to_owned();
        let new = (exists && bars(&rule.spec.taint)).then_some(rule);
        let old = self.rules.remove(&name);
        self.rules.extend(new.map(|rule| (name, Arc::clone(rule))));
        if old.as_ref().map(|rule| &rule.spec) == new.map(|rule| &rule.spec) {
            return;
        }
        for rule in old.iter().chain(new) {
            let pools = self.pools.keys();
            let selected = pools.filter(|(driver, pool)| selects_pool(rule, driver, pool));
            self.changed.extend(selected.cloned());
        }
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
        let Some(pool) = self.pools.get_mut(key) else {
            return;
        };
        let mut rules: Vec<_> = self.rules.values().collect();
        rules.retain(|rule| selects_pool(rule, &key.0, &key.1));
        let mut slices: Vec<_> = pool.slices.values().collect();
        slices.order_by(|a, b| node_of(a).cmp(node_of(b)));
        let (mut counters, mut published) = (Vec::new(), HashSet::default());
        let whole = judge(&slices, &mut counters);
        let is_local = slices.iter().all(|it| !node_of(it).is_empty());
        for on_node in slices.chunk_by(|a, b| node_of(a) == node_of(b)) {
            // A node cannot outdate another node's pool by publishing under its name.
            let own = (is_local && on_node.len() < slices.len())
                .then(|| judge(on_node, &mut counters))
                .filter(|it| it.fault.is_none());
            let generation = own.as_ref().unwrap_or(&whole);
            let listed = self
                .listed
                .entry(node_of(on_node[0]).to_owned())
                .or_default();
            for &object in on_node {
                let (index, results) = match position(listed, object) {
                    Ok(index) => (index, listed.remove(index).results),
                    Err(index) => (index, RefCell::default()),
                };
                if Some(object.spec.pool.generation) != generation.number {
                    continue;
                }
                let partitions = mask(object, |it| {
                    it.consumes_counters.iter().flatten().count() > 0
                });
                let shared = mask(object, |it| it.allow_multiple_allocations == Some(true));
                let costs = devices(object).filter(|_| partitions != 0);
                let costs = costs.map(|it| generation.counters.cost(it).unwrap_or_default());
                let rules = rules.iter().filter_map(|&rule| {
                    let selected = mask(object, |device| {
                        selects_device(rule, &key.0, &key.1, &device.name)
                    });
                    (selected != 0).then(|| (selected, Arc::clone(rule)))
                });
                let rules: Box<[_]> = rules.collect();
                let own = mask(object, |device| taints(device).next().is_some());
                let slice = Slice {
                    object: Arc::clone(object),
                    all: mask(object, |_| true),
                    tainted: rules.iter().fold(own, |all, (selected, _)| all | selected),
                    rules,
                    shared,
                    partitions,
                    delayed: mask(object, |it| {
                        it.binding_conditions.iter().flatten().count() > 0
                    }),
                    held: mask(object, |it| pool.held.contains_key(&it.name)),
                    costs: costs.collect(),
                    pool: (shared | partitions != 0).then(|| Box::new(key.clone())),
                    fault: generation.fault,
                    results,
                };
                for bit in bits(slice.held) {
                    consume(&mut counters, slice.cost(bit), 1);
                    published.insert(slice.device(bit).name.clone());
                }
                listed.insert(index, slice);
            }
        }
        pool.counters = counters;
        pool.unpublished = i32::try_from(pool.held.len() - published.len()).unwrap_or(i32::MAX);
    }

    /// Holds the devices of an allocation (1), or frees them (-1).
    pub(super) fn count(&mut self, allocation: &AllocationResult, times: i32) {
        for result in results(allocation).filter(|it| it.admin_access != Some(true)) {
            let key = (result.driver.clone(), result.pool.clone());
            let pool = self.pools.entry(key.clone()).or_default();
            if pool.hold(result, times) {
                let mut is_published = false;
                for object in pool.slices.values() {
                    if let Some(bit) = devices(object).position(|it| it.name == result.device)
                        && let Some(listed) = self.listed.get_mut(node_of(object))
                        && let Ok(index) = position(listed, object)
                    {
                        let slice = &mut listed[index];
                        slice.held = (slice.held & !(1 << bit)) | (Mask::from(times > 0) << bit);
                        consume(&mut pool.counters, slice.cost(bit), times);
                        is_published = true;
                    }
                }
                pool.unpublished += times * i32::from(!is_published);
            }
            self.prune(&key);
        }
    }

    /// The slices that a node can use, its own first.
    pub(super) fn reachable(&self, node: &Node) -> Vec<Reachable<'_>> {
        let own = node
            .metadata
            .name
            .as_ref()
            .and_then(|name| self.listed.get(name));
        let own = own.into_iter().flatten().map(|it| (it, it.all));
        let others = self.listed.get("").into_iter().flatten();
        own.chain(others.filter_map(|it| Some((it, it.attachable(node)?))))
            .map(|(slice, devices)| Reachable {
                slice,
                devices,
                pool: slice.pool.as_deref().and_then(|key| self.pools.get(key)),
            })
            .collect()
    }
}

pub(super) fn results(
    allocation: &AllocationResult,
) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let devices = allocation.devices.iter();
    devices.flat_map(|it| it.results.iter().flatten())
}
