//! Schedules the measurements of all paths, and publishes the results as a [`PathReport`] and as Events.
//!
//! The rate has a fixed limit, so a larger cluster makes a round longer and a node no busier.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, OptionFuture, abortable};
use futures_util::stream::FuturesUnordered;
use ipnet::IpNet;
use pintle_kube_types::access::prelude::*;
use pintle_progress::Hint;
use pintle_util::sort::CollectTree as _;
use pintle_view::journal::Changes;
use pintle_view::{ClusterState, EventSink};
use tokio::time::{Instant, sleep_until};

use super::measure::{Measurement, measure};
use super::schedule::Schedule;
use super::signal::{Listener, Received, Signal};
use super::state::State;
use super::{Choice, Choices, Mode, Path, PathReport, gateway};
use crate::cidr::ALL_V4;

/// The least time between two periodic measurements, and between two urgent ones.
const SPACING: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(25)];
/// A measurement takes three round trips.
const SLOW: Duration = Duration::from_secs(1);
const IN_FLIGHT: usize = 32;
/// Bounds the work that a flood of signals causes.
const SIGNAL_SPACING: Duration = Duration::from_millis(2);

/// Probes while [`rerouted`](Self::rerouted) is awaited.
pub struct Prober {
    states: BTreeMap<IpNet, State>,
    /// The paths of each peer's address.
    by_address: BTreeSet<(Ipv4Addr, IpNet)>,
    /// Of the paths that are not in flight.
    schedule: Schedule,
    /// The paths whose choice the routes have not received yet.
    rerouted: BTreeSet<IpNet>,
    measurements: FuturesUnordered<Abortable<BoxFuture<'static, (IpNet, Measurement)>>>,
    in_flight: BTreeMap<IpNet, AbortHandle>,
    limiter: Limiter,
    listener: Option<Listener>,
    next_signal: Instant,
    report: PathReport,
    cluster: ClusterState,
    events: EventSink,
}

/// The earliest start of the next periodic and the next urgent measurement.
struct Limiter([Instant; 2]);

impl Limiter {
    fn next(&self, schedule: &Schedule) -> Option<(Instant, IpNet)> {
        schedule.first(self.0.map(Some))
    }

    fn started(&mut self, state: &State, now: Instant) {
        let class = usize::from(state.is_urgent);
        self.0[class] = now + SPACING[class];
    }
}

impl Prober {
    /// Has no paths yet.
    pub fn new(report: PathReport, cluster: ClusterState, events: EventSink) -> Self {
        Self {
            states: BTreeMap::new(),
            by_address: BTreeSet::new(),
            schedule: Schedule::default(),
            rerouted: BTreeSet::new(),
            measurements: FuturesUnordered::new(),
            in_flight: BTreeMap::new(),
            limiter: Limiter([Instant::now(); 2]),
            listener: None,
            next_signal: Instant::now(),
            report,
            cluster,
            events,
        }
    }

    /// What the routes should follow.
    pub fn choices(&self) -> Choices {
        self.states
            .iter()
            .map(|(pods, state)| (*pods, state.choice))
            .collect_tree()
    }

    /// Those of the [choices](Self::choices) that have changed since the last call, each with its node.
    pub fn take_rerouted(&mut self) -> Vec<(String, IpNet, Choice)> {
        let rerouted = std::mem::take(&mut self.rerouted).into_iter();
        let states = rerouted.filter_map(|pods| self.states.get(&pods));
        states
            .map(|it| (it.path.node.clone(), it.path.pods, it.choice))
            .collect()
    }

    /// Sets routes as they are now.
    pub fn set_paths(&mut self, paths: Changes<IpNet, Path>) {
        if self.listener.is_none() && paths.entries.values().any(Option::is_some) {
            let listener = Listener::open();
            self.listener = listener
                .inspect_err(|error| tracing::error!(%error, "failed to open an ICMP socket"))
                .ok();
        }
        if self.states.is_empty() {
            // It may have the paths of an earlier prober.
            self.report.clear();
        }
        let now = Instant::now();
        for (pods, path) in paths.against(self.states.keys()) {
            if self.states.get(&pods).map(|it| &it.path) != path.as_ref() {
                self.set_path(pods, path, now);
            }
        }
    }

    fn set_path(&mut self, pods: IpNet, path: Option<Path>, now: Instant) {
        if let Some(outdated) = self.in_flight.remove(&pods) {
            outdated.abort();
        }
        let before = self.states.remove(&pods);
        if let Some(before) = &before {
            self.by_address.remove(&(before.path.address, pods));
        }
        if let Some(path) = path {
            self.by_address.insert((path.address, pods));
            let state = match before.filter(|it| it.path.node == path.node) {
                Some(mut state) => {
                    state.rerouted(path, now);
                    state
                }
                None => State::new(path, now),
            };
            self.report.set(state.status());
            self.states.insert(pods, state);
        } else {
            self.report.remove(pods);
        }
        self.reschedule(pods);
    }

    fn reschedule(&mut self, pods: IpNet) {
        let is_idle = !self.in_flight.contains_key(&pods);
        let state = self.states.get(&pods).filter(|_| is_idle);
        self.schedule
            .set(pods, state.map(|it| (it.due, it.is_urgent)));
    }

    /// Probes until the [choices](Self::choices) differ from the routes. Cancel safe.
    pub async fn rerouted(&mut self) {
        loop {
            let next = self
                .limiter
                .next(&self.schedule)
                .filter(|_| self.in_flight.len() < IN_FLIGHT);
            let due = OptionFuture::from(next.map(|(start, pods)| async move {
                sleep_until(start).await;
                pods
            }));
            let (listener, next_signal) = (self.listener.as_ref(), self.next_signal);
            let signal = async move {
                let Some(listener) = listener else {
                    return std::future::pending().await;
                };
                sleep_until(next_signal).await;
                listener.receive().await
            };
            let is_rerouted = tokio::select! {
                Some(pods) = due => {
                    self.start(pods);
                    false
                }
                Some(result) = self.measurements.next() => result.is_ok_and(|(pods, found)| {
                    self.in_flight.remove(&pods);
                    self.update(pods, |state| state.measured(found, Instant::now()))
                }),
                received = signal => {
                    self.next_signal = Instant::now() + SIGNAL_SPACING;
                    received.is_some_and(|received| self.receive(&received))
                }
            };
            if is_rerouted {
                return;
            }
        }
    }

    fn start(&mut self, pods: IpNet) {
        let Some(state) = self.states.get(&pods) else {
            return;
        };
        self.limiter.started(state, Instant::now());
        let path = state.path.clone();
        let reachability = self.report.reachability.clone();
        let work: BoxFuture<'static, _> = Box::pin(async move {
            let began = Instant::now();
            let found = measure(&path).await;
            for (address, reply) in [
                (path.address.into(), found.node),
                (gateway(pods), found.pods),
            ] {
                let hint = match reply {
                    // A lost probe is not unanswered traffic: it may only be filtered.
                    None => Hint::InUse,
                    // Keeps the detector's timeout current while there is no traffic.
                    Some(_) if began.elapsed() > SLOW => Hint::InUse,
                    Some(_) => Hint::Responded,
                };
                reachability.hint(address, hint);
            }
            (pods, found)
        });
        let (work, handle) = abortable(work);
        self.measurements.push(work);
        self.in_flight.insert(pods, handle);
        self.reschedule(pods);
    }

    fn receive(&mut self, received: &Received) -> bool {
        let sender = received.sender;
        let paths = self.by_address.range((sender, ALL_V4)..);
        let mut paths = paths.take_while(|it| it.0 == sender).map(|it| it.1);
        let pods = paths.find(|it| it.addr().is_ipv6() == received.is_ipv6);
        pods.is_some_and(|pods| {
            self.update(pods, |state| {
                state.signalled(received.signal, Instant::now())
            })
        })
    }

    /// Returns whether the path's routes have to change.
    fn update(&mut self, pods: IpNet, change: impl FnOnce(&mut State) -> Option<Signal>) -> bool {
        let Some(state) = self.states.get_mut(&pods) else {
            return false;
        };
        let (problem, mode) = (state.status().problem, state.choice.mode);
        if let Some(signal) = change(state)
            && let Err(error) = signal.send(own_address(&self.cluster), &state.path)
        {
            tracing::debug!(%error, node = state.path.node, "failed to signal a node");
        }
        let (status, node) = (state.status(), &state.path.node);
        let record = |is_warning: bool, reason: &str, message: String| {
            if is_warning {
                tracing::warn!("{message}");
            } else {
                tracing::info!("{message}");
            }
            self.events
                .node(self.cluster.node().as_deref(), is_warning, reason, message);
        };
        match &status.problem {
            same if *same == problem => {}
            Some(problem) => record(true, "NetworkPathFailed", problem.clone()),
            None => record(
                false,
                "NetworkPathRestored",
                format!("the path to the pods of node {node} ({pods}) works again"),
            ),
        }
        if mode != Mode::Fallback && state.choice.mode == Mode::Fallback {
            let message = format!(
                "the direct route to the pods of node {node} ({pods}) does not work in both directions; using VXLAN"
            );
            record(false, "NetworkPathFallback", message);
        }
        self.report.set(status);
        let is_rerouted = state.choice != state.path.choice;
        self.rerouted.extend(is_rerouted.then_some(pods));
        self.reschedule(pods);
        is_rerouted
    }
}

/// The IPv4 address by which the peers know this node.
fn own_address(cluster: &ClusterState) -> Option<IpAddr> {
    cluster.node()?.internal_ips().find(IpAddr::is_ipv4)
}

#[cfg(test)]
mod tests {
    use super::super::measure::Reply;
    use super::super::state::tests::path;
    use super::*;

    #[test]
    fn the_rate_is_the_same_in_a_larger_cluster_and_no_path_starves() {
        for nodes in [50, 250] {
            let began = Instant::now();
            let mut limiter = Limiter([began; 2]);
            let mut states: Vec<_> = (1..=nodes).map(|it| State::new(path(it), began)).collect();
            let found = Measurement {
                pods: Some(Reply::Tcp),
                ..Measurement::default()
            };
            let mut counts = BTreeMap::<IpNet, u32>::new();
            let mut schedule = Schedule::default();
            for state in &states {
                schedule.set(state.path.pods, Some((state.due, state.is_urgent)));
            }
            while let Some((now, pods)) = limiter.next(&schedule)
                && (now - began).as_secs() < 200
            {
                let state = states.iter_mut().find(|it| it.path.pods == pods).unwrap();
                limiter.started(state, now);
                state.measured(found, now);
                schedule.set(pods, Some((state.due, state.is_urgent)));
                *counts.entry(pods).or_default() += u32::from((now - began).as_secs() >= 100);
            }
            assert_eq!(counts.values().sum::<u32>(), 400);
            assert_eq!(
                counts.values().filter(|it| **it > 0).count(),
                usize::from(nodes)
            );
        }
    }
}
