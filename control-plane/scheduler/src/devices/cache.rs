//! PreFilter, Filter, Score and Reserve for a pod's claims. Pure.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use k8s_openapi::api::core::v1::{Node, NodeSelector, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use pintle_client::{PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::device_claims::{self, is_for_pod};
use pintle_reason as reason;
use pintle_util::sort::CollectTree as _;

use super::budget::{Budgets, Meter, PER_NODE};
use super::demand::{Compiler, Demand};
use super::departures::Departures;
use super::extended::{self, Resource};
use super::inventory::{Reachable, results, selects};
use super::ledger::{Claim, Ledger, reserved_for};
use super::{binding, search, survey};
use crate::framework::Rejection;
use crate::pod::PodInfo;

/// With this many missing claims on record, any new claim requeues the rejected pods.
const MAX_MISSING: usize = 4096;
const NOT_AVAILABLE: &str = "resourceclaim not available on the node";
/// What messages call the claim for a pod's extended resources.
const EXTENDED: &str = "extended-resources";

/// What a pod needs of a node.
#[derive(Clone, Default)]
pub(super) struct Needs {
    /// Of its allocated claims.
    selectors: Vec<NodeSelector>,
    demand: Demand,
    /// Only if a claim serves extended resources on this node.
    pub(super) extended: Option<PodExtendedResourceClaimStatus>,
    /// The key of such a claim from an earlier attempt, which must be deleted first.
    obsolete: Option<String>,
}

type Variant = Result<Arc<Needs>, String>;

/// The result of PreFilter.
pub(super) struct Plan {
    pod: Arc<PodView>,
    /// Of its known claims.
    keys: BTreeSet<String>,
    /// For `spec.resourceClaims`.
    needs: Arc<Needs>,
    /// The name of the claim for its extended resources, and those of them that have a class.
    extended: Option<(String, Vec<Resource>)>,
    /// Including that claim, by whether a node provides each of the resources itself.
    variants: RefCell<HashMap<Vec<bool>, Variant>>,
}

impl Plan {
    fn namespace(&self) -> &str {
        self.pod.namespace()
    }
}

#[derive(Default)]
pub(super) struct Cache {
    pub(super) ledger: Ledger,
    pub(super) budgets: Budgets,
    /// Whether the claims of departed pods count as deallocated.
    pub(super) foresight: bool,
    departures: Departures,
    classes: HashMap<String, Arc<DeviceClass>>,
    /// The name of the class of each extended resource.
    resources: HashMap<String, String>,
    classes_changed: bool,
    resources_changed: bool,
    compiler: RefCell<Compiler>,
    /// The keys of the claims whose next version a rejected pod waits for.
    missing: RefCell<HashSet<String>>,
}

fn unresolvable(reason: impl Into<String>) -> Rejection {
    Rejection {
        reasons: vec![reason.into()],
        resolvable: false,
    }
}

impl Cache {
    pub(super) fn set_claim(&mut self, claim: &Arc<ResourceClaim>, exists: bool) {
        let (key, missing) = (object_key(&claim.metadata), self.missing.get_mut());
        self.ledger.helped |= missing.len() >= MAX_MISSING || missing.contains(&key);
        for old in self
            .ledger
            .get(&key)
            .map_or(&[][..], |it| reserved_for(&it.object))
        {
            if self.departures.contains(&old.uid) && !(exists && reserved_for(claim).contains(old))
            {
                self.departures.retain(&old.uid, |it| *it != key);
            }
        }
        if exists {
            self.ledger.set(key, claim);
        } else {
            self.ledger.remove(&key);
            // Its devices are free, and a pod that it did not suit may get another of this name.
            self.ledger.helped = true;
        }
    }

    pub(super) fn set_slice(&mut self, slice: &Arc<ResourceSlice>, exists: bool) {
        self.ledger.inventory.get_mut().set(slice, exists);
    }

    pub(super) fn set_rule(&mut self, rule: &Arc<DeviceTaintRule>, exists: bool) {
        self.ledger.inventory.get_mut().set_rule(rule, exists);
    }

    pub(super) fn set_class(&mut self, class: &Arc<DeviceClass>, exists: bool) {
        let name = object_key(&class.metadata);
        self.classes.remove(&name);
        self.classes
            .extend(exists.then(|| (name, Arc::clone(class))));
        (self.ledger.helped, self.classes_changed) = (true, true);
    }

    /// Completes the changes so far. Returns whether they could help a rejected pod.
    pub(super) fn refresh(&mut self) -> bool {
        self.ledger.helped |= self.ledger.inventory.get_mut().refresh();
        if std::mem::take(&mut self.classes_changed) {
            (self.resources, self.resources_changed) = (extended::classes(&self.classes), true);
        }
        if self.ledger.helped {
            self.missing.take();
        }
        std::mem::take(&mut self.ledger.helped)
    }

    /// The extended resources that have a class, if they may have changed since the last call.
    pub(super) fn take_resources(&mut self) -> Option<HashSet<String>> {
        std::mem::take(&mut self.resources_changed)
            .then(|| self.resources.keys().cloned().collect())
    }

    pub(super) fn arrive(&mut self, pod: &PodInfo) {
        self.departures.retain(pod.uid(), |_| false);
    }

    pub(super) fn depart(&mut self, pod: &PodInfo, node: &str) {
        let mut keys = self.ledger.keys(pod);
        let is_user = |claim: &Claim| claim.users().any(|it| it == pod.uid());
        keys.retain(|key| self.ledger.get(key).is_some_and(is_user));
        self.departures.insert(pod.uid(), node, keys);
    }

    fn wait_for(&self, key: String) {
        let mut missing = self.missing.borrow_mut();
        if missing.len() < MAX_MISSING {
            missing.insert(key);
        }
    }

    /// `None` if no claim can concern the pod.
    pub(super) fn plan(&self, pod: &PodInfo) -> Result<Option<Plan>, String> {
        if !pod.may_have_claims() {
            return Ok(None);
        }
        let requested = pod.requests.scalar.iter().filter(|(_, count)| **count > 0);
        let resources: Vec<Resource> = requested
            .filter_map(|(name, _)| Some((name.clone(), self.resources.get(name)?.clone())))
            .collect();
        let keys = self.ledger.keys(pod);
        if keys.is_empty() && resources.is_empty() && device_claims::extended(&pod.pod).is_none() {
            return Ok(None);
        }
        let extended = extended::claim_name(pod).map(|name| (name, resources));
        if let Some((name, _)) = &extended {
            self.usable(pod, name, true)?;
        }
        let needs = (self.budgets).spend(pod.namespace(), |meter| self.named_needs(pod, meter))?;
        Ok(Some(Plan {
            pod: Arc::clone(&pod.pod),
            keys,
            needs: Arc::new(needs),
            extended,
            variants: RefCell::default(),
        }))
    }

    /// A claim of the pod's namespace, if it exists. Fails if the pod cannot use it now.
    fn usable(&self, pod: &PodInfo, name: &str, is_own: bool) -> Result<Option<&Claim>, String> {
        let key = format!("{}/{name}", pod.namespace());
        let Some(claim) = self.ledger.get(&key) else {
            return Ok(None);
        };
        let is_foreign = is_own && !is_for_pod(&claim.object, &pod.pod);
        let foreign = is_foreign.then_some("was not created for the pod");
        let refusal = foreign
            .or_else(|| claim.refusal(pod.uid()))
            .map(str::to_owned);
        let Some(why) = refusal.or_else(|| binding::is_ready(&claim.object).err()) else {
            return Ok(Some(claim));
        };
        self.wait_for(key);
        Err(format!("resourceclaim {name:?} {why}"))
    }

    fn named_needs(&self, pod: &PodInfo, meter: &mut Meter) -> Result<Needs, String> {
        let (mut needs, mut seen) = (Needs::default(), HashSet::default());
        for (entry, name) in pod.resource_claims().filter(|(_, name)| seen.insert(*name)) {
            let Some(claim) = self.usable(pod, name, entry.resource_claim_name.is_none())? else {
                let key = format!("{}/{name}", pod.namespace());
                self.wait_for(key.clone());
                return Err(format!("could not find ResourceClaim {key:?}"));
            };
            self.add(
                &mut needs,
                &entry.name,
                &claim.object,
                claim.allocation(),
                meter,
            )?;
        }
        Ok(needs)
    }

    fn add(
        &self,
        needs: &mut Needs,
        name: &str,
        claim: &Arc<ResourceClaim>,
        allocation: Option<&AllocationResult>,
        meter: &mut Meter,
    ) -> Result<(), String> {
        if let Some(allocation) = allocation {
            needs.selectors.extend(allocation.node_selector.clone());
            return Ok(());
        }
        let mut compiler = self.compiler.borrow_mut();
        (needs.demand).add(name, claim, &self.classes, &mut compiler, meter)
    }

    /// The pod's needs on the nodes where a claim must serve `resources`.
    fn variant(&self, plan: &Plan, name: &str, resources: &[&Resource]) -> Result<Needs, String> {
        let overhead = plan.pod.spec.iter().flat_map(|it| &*it.overhead).flatten();
        for (resource, _) in overhead {
            // No container could be given these devices.
            if resources.iter().any(|it| it.0 == *resource) {
                return Err(reason::INSUFFICIENT.with([resource]));
            }
        }
        let (mut needs, key) = (
            Needs::clone(&plan.needs),
            format!("{}/{name}", plan.namespace()),
        );
        let (draft, request_mappings) = extended::claim(&plan.pod, name, resources);
        let (claim, allocation) = match self.ledger.get(&key) {
            Some(known) if extended::is_alike(&known.object, &draft) => {
                (Arc::clone(&known.object), known.allocation())
            }
            // If no node suits it, it is deallocated.
            Some(known) if known.allocation().is_some() => return Err(NOT_AVAILABLE.to_owned()),
            known => {
                needs.obsolete = known.map(|_| key);
                (Arc::new(draft), None)
            }
        };
        if !resources.is_empty() {
            self.budgets.spend(plan.namespace(), |meter| {
                self.add(&mut needs, EXTENDED, &claim, allocation, meter)
            })?;
            needs.extended = Some(PodExtendedResourceClaimStatus {
                request_mappings,
                resource_claim_name: name.to_owned(),
            });
        }
        Ok(needs)
    }

    /// The same for the whole life of a plan.
    pub(super) fn needs(&self, plan: &Plan, node: &Node) -> Result<Arc<Needs>, String> {
        let Some((name, resources)) = &plan.extended else {
            return Ok(Arc::clone(&plan.needs));
        };
        let provided = (resources.iter()).map(|(it, _)| extended::is_allocatable(node, it));
        let mut variants = plan.variants.borrow_mut();
        let variant = variants.entry(provided.collect());
        let needs = variant.or_insert_with_key(|provided| {
            let claimed = resources.iter().zip(provided).filter(|it| !*it.1);
            let claimed: Vec<_> = claimed.map(|it| it.0).collect();
            self.variant(plan, name, &claimed).map(Arc::new)
        });
        needs.clone()
    }

    /// Runs `work` on the node's slices, supposing that the allocations `taken` are made. With foresight, those of
    /// departed pods have ended.
    fn on_node<T>(
        &self,
        plan: &Plan,
        node: &Node,
        taken: &[AllocationResult],
        work: impl FnOnce(&[Reachable<'_>]) -> T,
    ) -> T {
        let mut changes: Vec<_> = taken.iter().map(|it| (it, 1)).collect();
        if self.foresight {
            let keys = self.departures.claims(node.name()).into_iter();
            let claims = keys
                .filter(|key| !plan.keys.contains(*key))
                .filter_map(|key| self.ledger.get(key))
                .filter(|claim| claim.users().all(|uid| self.departures.contains(uid)));
            changes.extend(claims.filter_map(|it| Some((it.revocable()?, -1))));
        }
        let mut inventory = self.ledger.inventory.borrow_mut();
        for (allocation, times) in &changes {
            inventory.count(allocation, *times);
        }
        let result = work(&inventory.reachable(node));
        for (allocation, times) in changes.iter().rev() {
            inventory.count(allocation, -times);
        }
        result
    }

    pub(super) fn filter(&self, plan: &Plan, node: &Node) -> Result<(), Rejection> {
        let needs = self.needs(plan, node).map_err(unresolvable)?;
        if !needs.selectors.iter().all(|it| selects(it, node)) {
            return Err(unresolvable(NOT_AVAILABLE));
        }
        if needs.demand.requests.is_empty() {
            return Ok(());
        }
        self.on_node(plan, node, &[], |slices| {
            self.budgets.spend(plan.namespace(), |meter| {
                search::check(&needs.demand, slices, meter)
            })
        })
    }

    /// The allocations for the claims of `needs` that have none, by key.
    fn allocate(
        &self,
        plan: &Plan,
        needs: &Needs,
        node: &Node,
        taken: &[AllocationResult],
        meter: &mut Meter,
    ) -> Result<BTreeMap<String, AllocationResult>, Rejection> {
        self.on_node(plan, node, taken, |slices| {
            let solution = search::solve(&needs.demand, slices, meter)?;
            let claims = needs.demand.claims.iter().enumerate();
            let allocation = |index| solution.allocation(index, node.name());
            Ok(claims
                .map(|(index, claim)| (object_key(&claim.metadata), allocation(index)))
                .collect_tree())
        })
    }

    /// Whether a selector of `needs` matches a device in a pool of these allocations.
    fn competes(&self, plan: &Plan, needs: &Needs, node: &Node, with: &[AllocationResult]) -> bool {
        let pools = with.iter().flat_map(results);
        let pools = pools.filter(|it| it.admin_access != Some(true));
        let pools: BTreeSet<_> = pools.map(|it| (&it.driver, &it.pool)).collect_tree();
        let slices = self.ledger.inventory.borrow();
        let mut slices = slices.reachable(node);
        slices.retain(|it| pools.contains(&(&it.object.spec.driver, &it.object.spec.pool.name)));
        self.budgets.spend(plan.namespace(), |meter| {
            needs.demand.requests.iter().flatten().any(|choice| {
                let mut selected =
                    (slices.iter()).map(|it| survey::select(choice, *it, &mut None, meter));
                selected.any(|it| matches!(it, Ok(Ok(1..))))
            })
        })
    }

    /// Whether the devices that the pod would get are needed by the pods that are `nominated` for the node.
    pub(super) fn crowds_out(&self, plan: &Plan, node: &Node, nominated: &[Arc<PodInfo>]) -> bool {
        let allocate = |plan: &Plan, needs: &Needs, taken: &[AllocationResult]| {
            self.budgets.spend(plan.namespace(), |meter| {
                self.allocate(plan, needs, node, taken, meter)
            })
        };
        let others = nominated.iter().filter_map(|it| self.plan(it).ok()?);
        let mut others = others.peekable();
        if others.peek().is_none() {
            return false;
        }
        let needs = self.needs(plan, node).ok();
        let Some(own) = needs.and_then(|needs| allocate(plan, &needs, &[]).ok()) else {
            return false;
        };
        let mut taken: Vec<_> = own.into_values().collect();
        let own = taken.len();
        for other in others {
            let Ok(needs) = self.needs(&other, node) else {
                continue;
            };
            match allocate(&other, &needs, &taken) {
                Ok(theirs) => taken.extend(theirs.into_values()),
                Err(_) if self.competes(&other, &needs, node, &taken[..own]) => return true,
                Err(_) => {}
            }
        }
        false
    }

    /// `None` if the pod has no alternatives. This and [`Self::reserve`] repeat work that the filter has paid for.
    pub(super) fn score(&self, plan: &Plan, node: &Node) -> Option<i64> {
        plan.needs.demand.requests.iter().find(|it| it.len() > 1)?;
        let score = self.needs(plan, node).ok().and_then(|needs| {
            self.on_node(plan, node, &[], |slices| {
                let solution = search::solve(&needs.demand, slices, &mut Meter(PER_NODE));
                solution.ok().map(|it| it.score())
            })
        });
        Some(score.unwrap_or(0))
    }

    pub(super) fn reserve(
        &mut self,
        plan: &Plan,
        pod: &PodInfo,
        node: &Node,
    ) -> Result<(), String> {
        let needs = self.needs(plan, node)?;
        if let Some(key) = &needs.obsolete {
            self.ledger.discard(key);
            self.wait_for(key.clone());
            return Err(format!(
                "ResourceClaim {key:?} of an earlier attempt is being deleted"
            ));
        }
        let allocations = self.allocate(plan, &needs, node, &[], &mut Meter(PER_NODE));
        let allocations = allocations.map_err(|it| it.reasons.join(", "))?;
        for claim in &needs.demand.claims {
            self.ledger.draft(object_key(&claim.metadata), claim);
        }
        self.ledger.reserve(pod, allocations);
        Ok(())
    }

    /// Whether a reserved pod has a device with binding conditions.
    pub(super) fn has_binding_conditions(&self, pod: &PodInfo) -> bool {
        let keys = self.ledger.keys(pod);
        let mut allocations = keys
            .iter()
            .filter_map(|it| self.ledger.get(it)?.allocation());
        allocations.any(binding::has_conditions)
    }
}
