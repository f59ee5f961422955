//! Three members of each: puts, and how long nobody takes any after the leader was killed.
//!
//! All run in one network namespace, on addresses of its loopback, at the same time and under the
//! load in turns. The load goes to all members alike. For the fail-over the load generator kills
//! the leader's process while it puts; then the member is started again for the next round. See
//! `tests/bench/fail_over.rs` for what is counted.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::group::Group;
use super::{Figure, Load, SECONDS, Step, number};
use crate::bench::stats::turns;

const MEMBERS: u8 = 3;
/// How long a member that is back has to catch up before the next leader is killed.
const SETTLE: Duration = Duration::from_secs(2);

const STEPS: [Step; 2] = [
    Step {
        name: "three members, 64 clients put",
        work: "put",
        clients: "64",
        connections: "9",
        amount: SECONDS,
        rate: Some((1.0 / 1.5, 1.0 / 2.5)),
        latency: (None, None),
    },
    Step {
        name: "three members, 1000 clients put",
        work: "put",
        clients: "1000",
        connections: "99",
        amount: SECONDS,
        rate: Some((1.0 / 1.5, 1.0 / 2.5)),
        latency: (None, None),
    },
];

/// Starts both groups and measures.
pub(super) fn measure_three(
    pintle: &Path,
    etcd: &Path,
    load: &Load,
    rounds: usize,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let mut ours = Group::pintle(pintle, MEMBERS, load, &dir.join("pintle-three"))?;
    let mut theirs = Group::etcd(etcd, MEMBERS, load, &dir.join("etcd-three"))?;
    for step in &STEPS {
        let groups = [&ours.all()[..], &theirs.all()[..]];
        step.compare(load, &groups, rounds, figures)?;
    }
    let mut measured = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for at in turns(round) {
            let group = if at == 0 { &mut ours } else { &mut theirs };
            measured[at].push(group.fail_over(load)?);
        }
    }
    let of = |at: usize, what: fn(&FailOver) -> f64| measured[at].iter().map(what).collect();
    let name = |what: &str, who: &str| format!("three members, leader killed: {what}, {who}");
    figures.push(Figure {
        must: Some(1000.0),
        ..Figure::new(
            &name("until a put through another member", "Pintle"),
            "ms",
            of(0, |it| it.first),
        )
    });
    let first = name("until a put through another member", "etcd");
    figures.push(Figure::new(&first, "ms", of(1, |it| it.first)));
    for (at, who) in [(0, "Pintle"), (1, "etcd")] {
        let last = name("until puts through both others", who);
        figures.push(Figure::new(&last, "ms", of(at, |it| it.last)));
        let gap = name("longest time without a put", who);
        figures.push(Figure::new(&gap, "ms", of(at, |it| it.gap)));
    }
    Ok(())
}

/// What a killed leader meant, in milliseconds.
struct FailOver {
    /// Until one of the others acknowledged a put that was begun after the kill.
    first: f64,
    /// Until both had.
    last: f64,
    /// The longest time in which no put was acknowledged.
    gap: f64,
}

impl Group {
    /// Kills the leader under load, and starts it again.
    fn fail_over(&mut self, load: &Load) -> Result<FailOver> {
        let urls: Vec<_> = self.members.iter().map(|it| it.url.as_str()).collect();
        let pids = self.members.iter().map(|it| Ok(it.pid()?.to_string()));
        let pids = pids.collect::<Result<Vec<_>>>()?;
        let result = load.measure(&urls.join(","), "fail-over", "64", "9", &pids.join(","))?;
        let killed = result.get("killed").and_then(Value::as_u64);
        let killed = killed.and_then(|at| usize::try_from(at).ok());
        let killed = killed.and_then(|at| self.members.get_mut(at));
        killed.context("no leader was killed")?.restart(load)?;
        std::thread::sleep(SETTLE);
        Ok(FailOver {
            first: number(&result, "first_ms"),
            last: number(&result, "last_ms"),
            gap: number(&result, "gap_ms"),
        })
    }
}
