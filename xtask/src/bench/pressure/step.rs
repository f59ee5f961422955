//! One step for one system: writes under pressure, and then the loss of the leader.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use anyhow::Result;
use pintle_lab::{Pressure, Wait};

use super::group::{Group, MEMBERS};
use crate::bench::stats::Average;

/// How long a system has for a write: from the start of the pressure, and from the loss of the leader.
const LIMIT: Duration = Duration::from_secs(30);
/// How long to look for a member that leads.
const LEADER_LIMIT: Duration = Duration::from_secs(4);
/// A client's pause between two writes.
const PAUSE: Duration = Duration::from_millis(250);
const SMALL: usize = 1 << 10;
const BULK: usize = 100 << 10;

#[derive(Clone, Debug, Default, serde::Serialize)]
pub(super) struct Outcome {
    /// A write was acknowledged after the window, and within [`LIMIT`].
    pub(super) writes: bool,
    pub(super) acknowledged: usize,
    pub(super) failed: usize,
    /// The median of the acknowledged writes.
    pub(super) latency_ms: Option<f64>,
    /// All of them, in order.
    pub(super) latencies_ms: Vec<f64>,
    /// By how much the term rose before the leader was killed.
    pub(super) elections: Option<u64>,
    /// There was a leader to kill, and another member has replaced it.
    pub(super) elects: bool,
    /// From the kill until a write that began after it was acknowledged.
    pub(super) failover_ms: Option<f64>,
}

impl Outcome {
    pub(super) fn fails_over(&self) -> bool {
        self.failover_ms.is_some()
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Observes for at least `window` before the kill. No member runs afterwards.
pub(super) fn measure(
    group: &Group,
    pressure: Option<Pressure>,
    window: Duration,
) -> Result<Outcome> {
    let term = group.term();
    let _pressure = pressure.map(|it| group.apply(it)).transpose()?;
    let (is_over, (sender, results)) = (&AtomicBool::new(false), mpsc::channel());
    thread::scope(|scope| {
        let started = Instant::now();
        for member in 0..MEMBERS.len() {
            let sender = sender.clone();
            scope.spawn(move || write(group, &[member], SMALL, is_over, Some(&sender)));
        }
        if let Some(Pressure::Bandwidth(_)) = pressure {
            scope.spawn(move || write(group, &[0, 1, 2], BULK, is_over, None));
        }
        let (mut outcome, mut latencies) = (Outcome::default(), Vec::new());
        while !outcome.writes
            && let Some(left) = LIMIT.checked_sub(started.elapsed())
            && let Ok(latency) = results.recv_timeout(left)
        {
            latencies.extend(latency.map(millis));
            outcome.failed += usize::from(latency.is_none());
            outcome.writes = latency.is_some() && started.elapsed() > window;
        }
        outcome.acknowledged = latencies.len();
        outcome.latency_ms = Average::Median.of(&latencies);
        outcome.latencies_ms = latencies;
        outcome.elections = group
            .term()
            .zip(term)
            .and_then(|(now, before)| now.checked_sub(before));
        let result = fail_over(group, scope, &mut outcome);

        // This ends the requests in flight.
        is_over.store(true, Ordering::Relaxed);
        let killed = (0..MEMBERS.len()).try_for_each(|member| group.kill(member));
        result.and(killed).map(|()| outcome)
    })
}

/// Writes through the members in round-robin, and reports the latency of each write that succeeds.
fn write(
    group: &Group,
    members: &[usize],
    size: usize,
    is_over: &AtomicBool,
    results: Option<&Sender<Option<Duration>>>,
) {
    let mut clients: Vec<_> = members.iter().map(|it| group.client(*it)).collect();
    while !is_over.load(Ordering::Relaxed) {
        let started = Instant::now();
        let latency = clients[0].write(size).ok().map(|()| started.elapsed());
        let _no_longer_observed = results.map(|it| it.send(latency));
        clients.rotate_left(1);
        thread::sleep(PAUSE);
    }
}

fn fail_over<'scope>(
    group: &'scope Group,
    scope: &'scope Scope<'scope, '_>,
    outcome: &mut Outcome,
) -> Result<()> {
    let Some(leader) = find_leader(group, &[0, 1, 2]) else {
        return Ok(());
    };
    let survivors = [1, 2].map(|it| (leader + it) % MEMBERS.len());
    let (sender, acknowledged) = mpsc::channel();
    let killed = Instant::now();
    group.kill(leader)?;
    // Open loop, because a write that was forwarded to the dead leader waits for its timeout.
    for member in survivors.into_iter().cycle() {
        let sender = sender.clone();
        scope.spawn(move || {
            if group.client(member).write(SMALL).is_ok() {
                let _no_longer_observed = sender.send(killed.elapsed());
            }
        });
        let interval = (killed.elapsed() / 10).max(Duration::from_millis(50));
        let left = LIMIT.saturating_sub(killed.elapsed());
        outcome.failover_ms = acknowledged
            .recv_timeout(interval.min(left))
            .ok()
            .map(millis);
        if outcome.fails_over() || left <= interval {
            break;
        }
    }
    outcome.elects = outcome.fails_over() || find_leader(group, &survivors).is_some();
    Ok(())
}

fn find_leader(group: &Group, members: &[usize]) -> Option<usize> {
    let mut leader = None;
    let found = Wait::up_to(LEADER_LIMIT).until("a leader", || {
        let leads = |member: &usize| group.leads(*member).unwrap_or(false);
        leader = members.iter().copied().find(leads);
        leader.is_some()
    });
    found.ok().and(leader)
}
