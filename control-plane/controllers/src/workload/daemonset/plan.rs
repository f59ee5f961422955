//! Where a DaemonSet creates and deletes pods next. Pure, and linear in nodes and pods.

use k8s_openapi::api::apps::v1::DaemonSetSpec;

use super::placement::Fit;
use crate::workload::replica::{Replica, State, scaled};

/// One node and the set's pods on it; among duplicates the first is kept.
#[derive(Debug, Clone)]
pub(super) struct Slot {
    pub(super) fit: Fit,
    pub(super) pods: Vec<Replica>,
}

/// How outdated pods are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Update {
    OnDelete,
    /// Delete first, with at most this many nodes unavailable.
    MaxUnavailable(usize),
    /// Create first, on at most this many nodes at a time.
    MaxSurge(usize),
}

impl Update {
    pub(super) fn of(spec: &DaemonSetSpec, desired: i32) -> Self {
        let strategy = spec.update_strategy.clone().unwrap_or_default();
        if strategy.type_.as_deref() == Some("OnDelete") {
            return Self::OnDelete;
        }
        let rolling = strategy.rolling_update.unwrap_or_default();
        match scaled(rolling.max_surge.as_ref(), desired, true) {
            0 => {
                Self::MaxUnavailable(scaled(rolling.max_unavailable.as_ref(), desired, true).max(1))
            }
            surge => Self::MaxSurge(surge),
        }
    }
}

/// Slots to create a pod in, and pods to delete as (slot, position in it).
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) create: Vec<usize>,
    pub(super) delete: Vec<(usize, usize)>,
}

pub(super) fn plan(update: Update, slots: &[Slot]) -> Plan {
    let mut plan = Plan::default();
    // Available outdated pods, and the nodes that already count against the limit.
    let mut candidates = Vec::new();
    let mut in_flight = 0;
    for (node, slot) in slots.iter().enumerate() {
        let wanted = slot.fit == Fit::Wanted;
        // A terminating pod still holds the node's ports and files, so its successor waits.
        if wanted && slot.pods.is_empty() {
            plan.create.push(node);
        }
        let (old, new) = survivors(update, slot);
        for (at, pod) in slot.pods.iter().enumerate() {
            if pod.state != State::Terminating && old != Some(at) && new != Some(at) {
                plan.delete.push((node, at));
            }
        }
        let available = |at: usize| slot.pods[at].is_available();
        match (update, old, new) {
            (Update::MaxUnavailable(_), Some(old), _) if available(old) => {
                candidates.push((node, old));
            }
            (Update::MaxUnavailable(_), _, _) => {
                plan.delete.extend(old.map(|old| (node, old)));
                in_flight += usize::from(wanted && !new.is_some_and(available));
            }
            (Update::MaxSurge(_), Some(old), Some(new)) => {
                if available(new) || !slot.pods[old].is_ready() {
                    plan.delete.push((node, old));
                } else {
                    in_flight += 1;
                }
            }
            (Update::MaxSurge(_), Some(old), None) if wanted => {
                // A surge pod that failed keeps its share of the limit until it is gone.
                if slot.pods.iter().any(|pod| pod.updated) {
                    in_flight += 1;
                } else if available(old) {
                    candidates.push((node, old));
                } else {
                    plan.create.push(node);
                }
            }
            _ => {}
        }
    }
    let within = |limit: usize| candidates.iter().take(limit.saturating_sub(in_flight));
    match update {
        Update::OnDelete => {}
        Update::MaxUnavailable(limit) => plan.delete.extend(within(limit)),
        Update::MaxSurge(limit) => plan.create.extend(within(limit).map(|(node, _)| *node)),
    }
    plan
}

/// The outdated and the updated pod that may stay on a node. Only a surge allows both.
fn survivors(update: Update, slot: &Slot) -> (Option<usize>, Option<usize>) {
    let first = |updated: bool| {
        slot.pods
            .iter()
            .position(|pod| pod.is_active() && pod.updated == updated)
    };
    match (first(false), first(true)) {
        _ if slot.fit == Fit::Unwanted => (None, None),
        (Some(old), Some(new)) if !matches!(update, Update::MaxSurge(_)) => {
            if old < new {
                (Some(old), None)
            } else {
                (None, Some(new))
            }
        }
        both => both,
    }
}

#[cfg(test)]
mod tests;
