//! Observations over time → the node's conditions, the threshold to act on, and when to observe
//! again. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use pintle_view::health::Pressure;

use super::threshold::{EvictionConfig, Resource, Signal, Threshold};

/// The kubelet's monitoring interval.
pub const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The interval just above a threshold.
pub const MIN_INTERVAL: Duration = Duration::from_millis(250);
/// The kernel has no notification for free memory or disk space. The next observation is therefore
/// due when a pod that consumes 1 GiB/s would reach a threshold.
const BYTES_PER_MILLISECOND: u64 = 1 << 20;

/// The value of one signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// What is left.
    pub available: u64,
    /// What there is in all.
    pub capacity: u64,
}

/// The signals that could be read.
pub type Observations = BTreeMap<Signal, Observation>;

/// A threshold that has been met for its grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Breach {
    /// The signal.
    pub signal: Signal,
    /// The threshold, in units.
    pub threshold: u64,
    /// The signal's value.
    pub available: u64,
    /// What must be freed, including the minimum reclaim.
    pub deficit: u64,
    /// Pods get no grace period.
    pub is_hard: bool,
}

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [available, threshold] =
            [self.available, self.threshold].map(|it| self.signal.resource().quantity(it));
        let signal = self.signal.name();
        write!(f, "{signal} is {available}, the threshold is {threshold}")
    }
}

/// What follows from an observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The conditions to report.
    pub pressure: Pressure,
    /// The most urgent threshold to act on.
    pub breach: Option<Breach>,
    /// Time until the next observation.
    pub interval: Duration,
}

/// The history of every threshold.
#[derive(Debug)]
pub struct Monitor {
    states: Vec<State>,
    transition: Duration,
}

#[derive(Debug)]
struct State {
    threshold: Threshold,
    /// Since when it has been met without interruption.
    since: Option<Instant>,
    /// When it was last met.
    last: Option<Instant>,
    /// Its grace period has passed, so the minimum reclaim applies.
    is_breached: bool,
}

impl Monitor {
    /// A monitor without history.
    pub fn new(config: &EvictionConfig) -> Self {
        let states = config.thresholds.iter().map(|&threshold| State {
            threshold,
            since: None,
            last: None,
            is_breached: false,
        });
        Self {
            states: states.collect(),
            transition: config.transition,
        }
    }

    /// Takes an observation in.
    pub fn update(&mut self, now: Instant, observations: &Observations) -> Verdict {
        let mut pressure = Pressure::default();
        let mut breaches = Vec::new();
        let mut interval = MAX_INTERVAL;
        for state in &mut self.states {
            let signal = state.threshold.signal;
            let observation = observations.get(&signal);
            breaches.extend(state.update(now, observation));
            let is_recent = state.last.is_some_and(|last| now - last < self.transition);
            let condition = match signal.resource() {
                Resource::Memory => &mut pressure.memory,
                Resource::Storage | Resource::Inodes => &mut pressure.disk,
                Resource::Pids => &mut pressure.pids,
            };
            *condition |= state.since.is_some() || is_recent;
            if let (Resource::Memory | Resource::Storage, None, Some(seen)) =
                (signal.resource(), state.since, observation)
            {
                let threshold = state.threshold.amount.of(seen.capacity);
                let headroom = seen.available.saturating_sub(threshold);
                interval = interval.min(Duration::from_millis(headroom / BYTES_PER_MILLISECOND));
            }
        }
        let urgency = |it: &Breach| (it.signal.resource(), !it.is_hard, it.signal);
        Verdict {
            pressure,
            breach: breaches.into_iter().min_by_key(urgency),
            interval: interval.max(MIN_INTERVAL),
        }
    }
}

impl State {
    fn update(&mut self, now: Instant, observation: Option<&Observation>) -> Option<Breach> {
        let was_breached = std::mem::take(&mut self.is_breached);
        let since = self.since.take().unwrap_or(now);
        let &Observation {
            available,
            capacity,
        } = observation?;
        let threshold = self.threshold.amount.of(capacity);
        let target = threshold.saturating_add(self.threshold.min_reclaim.of(capacity));
        let bar = if was_breached { target } else { threshold };
        if available >= bar {
            return None;
        }
        (self.since, self.last) = (Some(since), Some(now));
        self.is_breached = now - since >= self.threshold.grace;
        self.is_breached.then(|| Breach {
            signal: self.threshold.signal,
            threshold,
            available,
            deficit: target - available,
            is_hard: self.threshold.grace.is_zero(),
        })
    }
}
