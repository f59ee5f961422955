//! Which ordinals of a StatefulSet to create and delete next. Pure; the cost depends on the pods that
//! exist, not on `replicas`.

use std::collections::BTreeMap;
use std::ops::Range;

use k8s_openapi::api::apps::v1::StatefulSetSpec;

use crate::runtime::pod_control::BURST;
use crate::workload::replica::{Replica, State, scaled};

/// The pods of a set by ordinal.
pub(super) type Members = BTreeMap<usize, Replica>;

/// What the spec asks for.
#[derive(Debug, Clone)]
pub(super) struct Goal {
    pub(super) ordinals: Range<usize>,
    pub(super) ordered: bool,
    /// False for `OnDelete`.
    pub(super) rolling: bool,
    /// The first ordinal that gets the newest revision.
    pub(super) partition: usize,
    pub(super) max_unavailable: Option<usize>,
}

/// Ordinals to act on.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) create: Vec<usize>,
    pub(super) delete: Vec<usize>,
}

impl Goal {
    pub(super) fn of(spec: &StatefulSetSpec) -> Self {
        let size = |value: Option<i32>| usize::try_from(value.unwrap_or(0)).unwrap_or(0);
        let start = size(spec.ordinals.as_ref().and_then(|ordinals| ordinals.start));
        let strategy = spec.update_strategy.clone().unwrap_or_default();
        let rolling = strategy.rolling_update.unwrap_or_default();
        Self {
            ordinals: start..start + size(spec.replicas),
            ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
            rolling: strategy.type_.as_deref() != Some("OnDelete"),
            partition: start + size(rolling.partition),
            max_unavailable: rolling
                .max_unavailable
                .map(|limit| scaled(Some(&limit), spec.replicas.unwrap_or(0), false).max(1)),
        }
    }

    fn to_update(&self) -> Range<usize> {
        self.partition.min(self.ordinals.end)..self.ordinals.end
    }
}

pub(super) fn plan(goal: &Goal, members: &Members) -> Plan {
    let mut plan = if goal.ordered {
        if let Some(step) = scale_in_order(goal, members) {
            return step;
        }
        Plan::default()
    } else {
        scale_in_parallel(goal, members)
    };
    match goal.max_unavailable {
        _ if !goal.rolling => {}
        Some(limit) => plan.delete.extend(update_within(limit, goal, members)),
        None => plan.delete.extend(update_next(goal, members)),
    }
    plan.delete.truncate(BURST);
    plan
}

/// The next step, empty while waiting; `None` once exactly the wanted pods exist and are available.
fn scale_in_order(goal: &Goal, members: &Members) -> Option<Plan> {
    let mut step = Plan::default();
    for ordinal in goal.ordinals.clone() {
        match members.get(&ordinal).map(|member| member.state) {
            Some(State::Available) => continue,
            Some(State::Finished) => step.delete.push(ordinal),
            Some(_) => {}
            None => step.create.push(ordinal),
        }
        return Some(step);
    }
    let mut condemned = members
        .iter()
        .filter(|(ordinal, _)| !goal.ordinals.contains(*ordinal));
    let (ordinal, last) = condemned.next_back()?;
    let may_go = match last.state {
        State::Available | State::Finished => true,
        State::Unready | State::Ready => condemned.all(|(_, other)| other.is_available()),
        State::Terminating => false,
    };
    step.delete.extend(may_go.then_some(*ordinal));
    Some(step)
}

fn scale_in_parallel(goal: &Goal, members: &Members) -> Plan {
    let missing = goal
        .ordinals
        .clone()
        .filter(|ordinal| !members.contains_key(ordinal));
    let unwanted = members.iter().rev().filter(|(ordinal, member)| {
        member.state == State::Finished || (member.is_active() && !goal.ordinals.contains(*ordinal))
    });
    Plan {
        create: missing.take(BURST).collect(),
        delete: unwanted.map(|(ordinal, _)| *ordinal).collect(),
    }
}

/// The highest outdated pod, once all above it are available.
fn update_next(goal: &Goal, members: &Members) -> Option<usize> {
    let is_done = |member: &Replica| member.updated && member.is_available();
    let ordinal = goal
        .to_update()
        .rfind(|ordinal| !members.get(ordinal).is_some_and(is_done))?;
    let member = members.get(&ordinal)?;
    (!member.updated && member.is_active()).then_some(ordinal)
}

/// Outdated pods, highest first, that can go with at most `limit` pods unavailable. Those that are
/// unavailable already are replaced too, `limit` at a time, or a broken revision could never be left.
fn update_within(limit: usize, goal: &Goal, members: &Members) -> Vec<usize> {
    let available = members
        .range(goal.ordinals.clone())
        .filter(|(_, member)| member.is_available());
    let unavailable = goal.ordinals.len() - available.count();
    let (healthy, mut broken): (Vec<usize>, Vec<usize>) = members
        .range(goal.to_update())
        .rev()
        .filter(|(_, member)| !member.updated && member.is_active())
        .map(|(ordinal, _)| *ordinal)
        .partition(|ordinal| members[ordinal].is_available());
    broken.truncate(limit.saturating_sub(unavailable - broken.len()));
    broken.extend(healthy.iter().take(limit.saturating_sub(unavailable)));
    broken
}

#[cfg(test)]
mod tests;
