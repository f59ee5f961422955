//! `pintle status` fails on a machine exactly while something is wrong there, apart from the time to notice a change.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use pintle_lab::load;

use crate::chaos::client::{NAMES, SERVERS};
use crate::chaos::cluster::{self, Cluster};
use crate::chaos::faults::Active;
use crate::chaos::lock;
use crate::chaos::schedule::Kind;
use crate::chaos::timeline::Timeline;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);
/// How long the result may be wrong.
const DELAY: Duration = Duration::from_secs(20);
/// A worker notices a silent server only by its session's keepalive.
const WORKER_DELAY: Duration = Duration::from_secs(40);

pub(crate) type Observed = Vec<Sample>;

#[derive(Debug)]
pub(crate) struct Sample {
    at: Duration,
    machine: usize,
    should_pass: bool,
    /// `None` if the command hung.
    passed: Option<bool>,
    failures: String,
    /// See [`load::factor`].
    load: f64,
}

/// `None` where the command cannot run, or either result can be right.
fn should_pass(active: &Active, machine: usize) -> Option<bool> {
    let (is_victim, is_server) = (active.victims.contains(&machine), machine < SERVERS);
    match active.fault.kind {
        // Slow is degraded, which does not change the exit code.
        _ if active.fault.pressure.is_some() => Some(true),
        // Which of the two loses the leader depends on the elections.
        Kind::PartialPartition if is_victim || machine == active.peer => None,
        Kind::Pause | Kind::PowerLoss | Kind::ClockJump if is_victim => None,
        // Evictions may free some space on a worker at any time.
        Kind::FullDisk if is_victim && !is_server => None,
        _ => Some(!is_victim && active.victims.len() == 1),
    }
}

/// Runs the command on the machines, during a fault or on a converged cluster. Returns whether it passed on all.
pub(crate) fn sample(
    observed: &Mutex<Observed>,
    cluster: &Cluster,
    timeline: &Timeline,
    active: Option<&Active>,
) -> bool {
    let mut all_passed = true;
    for (machine, node) in cluster.nodes.iter().enumerate() {
        let expected = active.map_or(Some(true), |it| should_pass(it, machine));
        let Some(should_pass) = expected.filter(|_| node.binary == cluster.nodes[0].binary) else {
            // The first server is the first to be upgraded, and the last release is not judged.
            continue;
        };
        let at = timeline.now();
        let (passed, output) = cluster::try_pintle(node, &["status"], TIMEOUT).ok().unzip();
        let output = output.unwrap_or_default();
        let lines = output
            .lines()
            .filter(|it| it.contains(" failed ") || it.starts_with("pintle:"));
        let failures = lines
            .flat_map(str::split_whitespace)
            .collect::<Vec<_>>()
            .join(" ");
        let mut observed = lock(observed);
        let before = observed
            .iter()
            .rfind(|it| it.machine == machine)
            .map_or(Some(true), |it| it.passed);
        if passed != before {
            let result = passed.map_or("hangs", |it| if it { "passes" } else { "fails:" });
            timeline.note(
                format!("    status on {} {result} {failures:.160}", NAMES[machine]).trim_end(),
            );
        }
        all_passed &= passed == Some(true);
        observed.push(Sample {
            at,
            machine,
            should_pass,
            passed,
            failures,
            load: load::factor(),
        });
    }
    all_passed
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    // By machine: the last expectation and result, and since when.
    let mut streaks = [None; NAMES.len()];
    for Sample {
        at,
        machine,
        should_pass,
        passed,
        failures,
        load,
    } in observed
    {
        let name = NAMES[*machine];
        let Some(passed) = *passed else {
            bail!("at {at:.1?} it hung on {name}")
        };
        let state = (*should_pass, passed);
        streaks[*machine].take_if(|it: &mut ((bool, bool), Duration)| it.0 != state);
        let since = streaks[*machine].get_or_insert((state, *at)).1;
        let delay = if passed && *machine >= SERVERS {
            WORKER_DELAY
        } else {
            DELAY
        };
        let result = if passed {
            "passed on the faulty"
        } else {
            "failed on the healthy"
        };
        ensure!(
            passed == *should_pass || *at <= since + delay.mul_f64(*load),
            "from {since:.1?} to {at:.1?} it {result} {name} {failures}"
        );
    }
    ensure!(!observed.is_empty(), "observed no run");
    let detections = observed
        .iter()
        .filter(|it| !it.should_pass && it.passed == Some(false))
        .count();
    Ok(format!(
        "{} runs, of which {detections} reported a fault",
        observed.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_result_that_stays_wrong_or_hangs_fails() {
        let with = |should_pass, results: [Option<bool>; 3]| {
            let sample = |(step, passed): (u32, _)| Sample {
                at: DELAY * step,
                machine: 0,
                should_pass,
                passed,
                failures: String::new(),
                load: 1.0,
            };
            check(&(0..).zip(results).map(sample).collect())
        };
        with(false, [true, true, false].map(Some)).unwrap();
        with(true, [false, true, false].map(Some)).unwrap();
        assert_fails(with(false, [Some(true); 3]), "passed on the faulty server1");
        assert_fails(
            with(true, [Some(false); 3]),
            "failed on the healthy server1",
        );
        assert_fails(with(false, [None; 3]), "hung");
    }
}
