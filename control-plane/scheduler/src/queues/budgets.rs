//! The disruptions that PodDisruptionBudgets allow reclaim. Pure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pintle_kube_types::LabelSelector;
use tokio::time::Instant;

use crate::pod::PodInfo;

/// A budget's status lags behind an eviction. The eviction is subtracted for at least this long, and
/// then until the status has changed.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The eviction of an unready pod may never change the status.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug)]
struct Budget {
    selector: LabelSelector,
    allowed: usize,
    updated: Instant,
    evictions: Vec<Instant>,
}

impl Budget {
    fn drop_settled(&mut self, now: Instant) {
        self.evictions.retain(|evicted| {
            let seen = self.updated > *evicted;
            now < *evicted + if seen { SETTLE_TIME } else { SETTLE_TIMEOUT }
        });
    }
}

/// By namespace and name.
#[derive(Debug, Default)]
pub(crate) struct Budgets(HashMap<String, HashMap<String, Budget>>);

impl Budgets {
    pub(crate) fn set(&mut self, budget: &PodDisruptionBudget, exists: bool, now: Instant) {
        let meta = &budget.metadata;
        let namespace = meta.namespace.clone().unwrap_or_default();
        let name = meta.name.clone().unwrap_or_default();
        let budgets = self.0.entry(namespace.clone()).or_default();
        let before = budgets.remove(&name);
        if exists {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            let selector = LabelSelector::from_typed(selector);
            let status = budget.status.as_ref();
            let allowed = status
                .filter(|status| status.observed_generation >= meta.generation)
                .and_then(|status| status.disruptions_allowed?.try_into().ok());
            let budget = Budget {
                selector: selector.unwrap_or_else(|_| LabelSelector::nothing()),
                allowed: allowed.unwrap_or(0),
                updated: now,
                evictions: before.map_or_default(|it| it.evictions),
            };
            budgets.insert(name, budget);
        } else if budgets.is_empty() {
            self.0.remove(&namespace);
        }
    }

    /// Whether `more` may be evicted in addition to `victims`.
    pub(crate) fn allow(&self, victims: &[Arc<PodInfo>], more: &[Arc<PodInfo>]) -> bool {
        let Some(namespace) = more.first().map(|pod| pod.namespace()) else {
            return true;
        };
        let mut budgets = self.0.get(namespace).into_iter().flat_map(HashMap::values);
        budgets.all(|budget| {
            let covered = |pods: &[Arc<PodInfo>]| {
                let pods = pods.iter().filter(|pod| pod.namespace() == namespace);
                pods.filter(|pod| budget.selector.matches_labels(pod.labels()))
                    .count()
            };
            let added = covered(more);
            added == 0 || budget.evictions.len() + covered(victims) + added <= budget.allowed
        })
    }

    /// Records an eviction. Returns whether a budget covers the pod.
    pub(crate) fn spend(&mut self, pod: &PodInfo, now: Instant) -> bool {
        let budgets = self.0.get_mut(pod.namespace()).into_iter();
        let mut covered = false;
        for budget in budgets.flat_map(HashMap::values_mut) {
            if budget.selector.matches_labels(pod.labels()) {
                budget.evictions.push(now);
                covered = true;
            }
        }
        covered
    }

    /// Forgets the evictions that the statuses reflect. Returns whether any remain.
    pub(crate) fn settle(&mut self, now: Instant) -> bool {
        let mut remain = false;
        for budget in self.0.values_mut().flat_map(HashMap::values_mut) {
            budget.drop_settled(now);
            remain |= !budget.evictions.is_empty();
        }
        remain
    }
}
