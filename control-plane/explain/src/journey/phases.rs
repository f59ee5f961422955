//! The detail below the steps: the nodes' phases over all pods, and the slowest pods.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_util::text::count;

use super::pod::{Mark, Progress, node};
use super::record::{NodePhase, NodeRecord, millis};
use super::{Phase, PodJourney, PodPhase};

/// How many pods a journey lists.
const LISTED_PODS: usize = 20;
/// A larger error of a node's times gets a note, in microseconds.
const NOTABLE_CLOCK_ERROR: u64 = 1000;

/// The first, median and last of some values.
pub(super) fn spread(mut values: Vec<f64>) -> [Option<f64>; 3] {
    values.order_by(f64::total_cmp);
    let median = values.get(values.len().saturating_sub(1) / 2);
    [values.first(), median, values.last()].map(Option::<&f64>::copied)
}

/// What the nodes report of the pods that the rollout created.
fn node_records<'a>(pods: &[Progress<'a>]) -> impl Iterator<Item = &'a NodeRecord> {
    let created = pods.iter().filter(|it| it.is_timed());
    created.filter_map(|it| it.record.as_ref().ok().map(|record| &record.node))
}

pub(super) fn phases(pods: &[Progress<'_>], start: Option<Timestamp>) -> Vec<Phase> {
    let mut by_name: BTreeMap<&str, Vec<&NodePhase>> = BTreeMap::new();
    for phase in node_records(pods).flat_map(|node| &node.phases) {
        by_name.entry(&phase.name).or_default().push(phase);
    }
    let first_start = |runs: &[&NodePhase]| runs.iter().map(|it| it.start).min();
    let mut by_start: Vec<_> = by_name.into_iter().collect();
    by_start.order_by_key(|(_, runs)| first_start(runs));
    let offset = |time: Option<Timestamp>| Some(millis(start?, time?));
    let summary = |(name, runs): (&str, Vec<&NodePhase>)| {
        let ended = runs.iter().filter_map(|it| Some(millis(it.start, it.end?)));
        let durations: Vec<_> = ended.collect();
        let unfinished = runs.len() - durations.len();
        let [_, median_ms, max_ms] = spread(durations);
        let last_end = runs.iter().filter_map(|it| it.end).max();
        Phase {
            name: name.to_owned(),
            count: runs.len(),
            unfinished,
            failures: runs.iter().map(|it| it.failures).sum(),
            cached: runs.iter().filter(|it| it.cached == Some(true)).count(),
            start_ms: offset(first_start(&runs)),
            end_ms: offset(last_end.filter(|_| unfinished == 0)),
            median_ms,
            max_ms,
            error: runs.iter().find_map(|it| it.error.clone()),
        }
    };
    by_start.into_iter().map(summary).collect()
}

/// A note on the pods whose phases are missing.
pub(super) fn unknown_phases(pods: &[Progress<'_>]) -> Option<String> {
    let mut reasons = node_records(pods).filter_map(|node| {
        let has_restarted = node.received.as_ref().is_some_and(|it| it.time.is_none());
        (node.unknown.as_deref()).or(has_restarted.then_some("the node's agent has restarted"))
    });
    let reason = reasons.next()?;
    let pods = count(1 + reasons.count(), "pod");
    Some(format!(
        "the node's phases are unknown for {pods}: {reason}"
    ))
}

/// A note on how far the nodes' times may be off. The bound is rounded up to a power of ten, because it
/// differs with each request.
pub(super) fn uncertain_clocks(pods: &[Progress<'_>]) -> Option<String> {
    let micros = node_records(pods).map(|it| it.clock_error_micros).max()?;
    (micros > NOTABLE_CLOCK_ERROR).then(|| {
        let bound = 10_u64.pow((micros - 1).ilog10() - 2);
        format!("the nodes' times are accurate to within {bound} ms")
    })
}

/// The pods that are furthest behind, then those that took longest from their creation.
pub(super) fn slowest(pods: &[Progress<'_>], start: Option<Timestamp>) -> Vec<PodJourney> {
    let times = |pod: &Progress<'_>| -> Vec<_> {
        let known = pod.marks.iter().filter_map(|(step, mark)| match mark {
            Mark::Passed(Ok(time)) => Some((*step, *time)),
            _ => None,
        });
        known.collect()
    };
    let mut listed: Vec<_> = pods.iter().collect();
    listed.retain(|it| it.is_timed() || it.waiting().is_some());
    listed.order_by_cached_key(|pod| {
        let times = times(pod);
        let ends = times.first().zip(times.last());
        let took = ends.map(|(first, last)| last.1.duration_since(first.1));
        let step = pod.waiting().map(|next| next.step);
        (step.is_none(), step, Reverse(took), pod.pod.name())
    });
    listed.truncate(LISTED_PODS);
    let offset = |time: Timestamp| Some(millis(start?, time));
    let describe = |pod: &Progress<'_>| PodJourney {
        name: pod.pod.name().to_owned(),
        node: node(pod.pod).map(str::to_owned),
        waiting_for: pod.waiting().map(|next| next.step),
        times: (times(pod).into_iter())
            .filter_map(|(step, time)| Some((step, offset(time)?)))
            .collect_tree(),
        phases: node_records(std::slice::from_ref(pod))
            .flat_map(|node| &node.phases)
            .filter_map(|phase| {
                Some(PodPhase {
                    name: phase.name.clone(),
                    container: phase.container.clone(),
                    start_ms: offset(phase.start)?,
                    end_ms: phase.end.and_then(offset),
                })
            })
            .collect(),
    };
    listed.into_iter().map(describe).collect()
}
