//! PreFilter, Filter, Score and Reserve for a pod's claims. Pure.

use std::cell::RefCell;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceSlice};
use pintle_client::object_key;
use pintle_kube_types::device_claims::is_for_pod;
use pintle_kube_types::node_features;

use super::budget::{Budgets, Meter, PER_NODE};
use super::demand::{Compiler, Demand};
use super::inventory::selects;
use super::ledger::Ledger;
use super::search;
use crate::pod::PodInfo;

/// With this many missing claims on record, any new claim requeues the rejected pods.
const MAX_MISSING: usize = 4096;

/// What a pod needs of a node.
#[derive(Default)]
pub(super) struct Plan {
    namespace: String,
    /// Of its allocated claims.
    selectors: Vec<NodeSelector>,
    demand: Demand,
}

#[derive(Default)]
pub(super) struct Cache {
    pub(super) ledger: Ledger,
    pub(super) budgets: Budgets,
    classes: HashMap<String, Arc<DeviceClass>>,
    compiler: RefCell<Compiler>,
    /// The keys of the claims whose next version a rejected pod waits for.
    missing: RefCell<HashSet<String>>,
}

/// A kubelet prepares claims without declaring it.
fn prepares_claims(node: &Node) -> bool {
    node.status.as_ref().is_none_or(|status| {
        let mut declared = status.declared_features.iter().flatten();
        declared.any(|it| it == node_features::RESOURCE_CLAIMS)
            || (status.node_info.as_ref()).is_none_or(|it| !it.kubelet_version.contains("pintle"))
    })
}

impl Cache {
    pub(super) fn set_claim(&mut self, claim: &Arc<ResourceClaim>, exists: bool) {
        let (key, missing) = (object_key(&claim.metadata), self.missing.get_mut());
        self.ledger.helped |= missing.len() >= MAX_MISSING || missing.contains(&key);
        if exists {
            self.ledger.set(key, claim);
        } else {
            self.ledger.remove(&key);
            // Its devices are free, and a pod that it did not suit may get another of this name.
            self.ledger.helped = true;
        }
    }

    pub(super) fn set_slice(&mut self, slice: &Arc<ResourceSlice>, exists: bool) {
        self.ledger.inventory.set(slice, exists);
    }

    pub(super) fn set_class(&mut self, class: &Arc<DeviceClass>, exists: bool) {
        let name = object_key(&class.metadata);
        self.classes.remove(&name);
        self.classes
            .extend(exists.then(|| (name, Arc::clone(class))));
        self.ledger.helped = true;
    }

    /// Completes the changes so far. Returns whether they could help a rejected pod.
    pub(super) fn refresh(&mut self) -> bool {
        self.ledger.helped |= self.ledger.inventory.refresh();
        if self.ledger.helped {
            self.missing.take();
        }
        std::mem::take(&mut self.ledger.helped)
    }

    fn wait_for(&self, key: String) {
        let mut missing = self.missing.borrow_mut();
        if missing.len() < MAX_MISSING {
            missing.insert(key);
        }
    }

    pub(super) fn plan(&self, pod: &PodInfo) -> Result<Plan, String> {
        self.budgets
            .spend(pod.namespace(), |meter| self.plan_within(pod, meter))
    }

    fn plan_within(&self, pod: &PodInfo, meter: &mut Meter) -> Result<Plan, String> {
        let mut plan = Plan {
            namespace: pod.namespace().to_owned(),
            ..Plan::default()
        };
        let (mut seen, mut compiler) = (HashSet::default(), self.compiler.borrow_mut());
        for (entry, name) in pod.resource_claims().filter(|(_, name)| seen.insert(*name)) {
            let key = format!("{}/{name}", pod.namespace());
            let Some(claim) = self.ledger.get(&key) else {
                self.wait_for(key.clone());
                return Err(format!("could not find ResourceClaim {key:?}"));
            };
            let is_foreign =
                entry.resource_claim_name.is_none() && !is_for_pod(&claim.object, &pod.pod);
            let foreign = is_foreign.then_some("was not created for the pod");
            if let Some(why) = foreign.or_else(|| claim.refusal(pod.uid())) {
                self.wait_for(key);
                return Err(format!("resourceclaim {name:?} {why}"));
            }
            match claim.allocation() {
                Some(allocation) => plan.selectors.extend(allocation.node_selector.clone()),
                None => plan.demand.add(
                    &entry.name,
                    &claim.object,
                    &self.classes,
                    &mut compiler,
                    meter,
                )?,
            }
        }
        Ok(plan)
    }

    pub(super) fn filter(&self, plan: &Plan, node: &Node) -> Result<(), Vec<String>> {
        if !prepares_claims(node) {
            return Err(vec!["node(s) cannot prepare resource claims".to_owned()]);
        }
        if !plan.selectors.iter().all(|it| selects(it, node)) {
            return Err(vec!["resourceclaim not available on the node".to_owned()]);
        }
        let slices = self.ledger.inventory.reachable(node);
        self.budgets.spend(&plan.namespace, |meter| {
            search::check(&plan.demand, &slices, meter)
        })
    }

    /// `None` if the pod has no alternatives. This and [`Self::reserve`] repeat work that the filter has paid for.
    pub(super) fn score(&self, plan: &Plan, node: &Node) -> Option<i64> {
        plan.demand.requests.iter().find(|it| it.len() > 1)?;
        let slices = self.ledger.inventory.reachable(node);
        let solution = search::solve(&plan.demand, &slices, &mut Meter(PER_NODE));
        Some(solution.map_or(0, |it| it.score()))
    }

    pub(super) fn reserve(
        &mut self,
        plan: &Plan,
        pod: &PodInfo,
        node: &Node,
    ) -> Result<(), String> {
        let slices = self.ledger.inventory.reachable(node);
        let solution = search::solve(&plan.demand, &slices, &mut Meter(PER_NODE));
        let solution = solution.map_err(|reasons| reasons.join(", "))?;
        let node = node.metadata.name.as_deref().unwrap_or_default();
        let allocations = (plan.demand.claims.iter().enumerate())
            .map(|(index, claim)| {
                (
                    object_key(&claim.metadata),
                    solution.allocation(index, node),
                )
            })
            .collect();
        self.ledger.reserve(pod, allocations);
        Ok(())
    }
}
