//! `cargo xtask bench pressure`: where three servers stop writing and electing, beside etcd 3.5 with its defaults.
//!
//! Each `step` of a sweep has a new `group` of each system. The steps mostly wait, so several run side by side.

mod group;
mod step;
mod traffic;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use pintle_lab::Pressure;
use serde_json::{Value, json};

use super::figure::save;
use super::stats::number;
use super::{Figure, report};
use crate::{peers, setup, target_dir};
use group::{Group, System};
use step::Outcome;

const FAILOVER_LIMIT_MS: f64 = 1000.0;
/// How long a group is observed before its leader is killed: under pressure, and healthy.
const WINDOW: Duration = Duration::from_secs(12);
const HEALTHY_WINDOW: Duration = Duration::from_secs(4);
/// The step whose latency has a target. A large write takes seconds there, so the median needs a longer window.
const NARROW_KBIT: u32 = 1000;
const NARROW_WINDOW: Duration = Duration::from_secs(24);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Only these sweeps
    #[arg(long, value_name = "SWEEP,…", value_delimiter = ',')]
    sweeps: Vec<Sweep>,
    /// Only the first step and the target of each sweep, and three healthy failovers instead of five
    #[arg(long)]
    quick: bool,
    /// Steps that run side by side
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Instead of the store, test that slowness and 5 % packet loss fence no node and fail no further request
    #[arg(long, conflicts_with_all = ["quick", "jobs"])]
    traffic: bool,
    /// Only the steps whose name contains one of these, such as `1000 kbit` or `loss`, and no healthy failovers
    #[arg(long, value_name = "TEXT,…", value_delimiter = ',')]
    steps: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
enum Sweep {
    SlowDisk,
    Delay,
    NarrowLink,
    CpuPauses,
}

impl Sweep {
    /// From the mildest to the hardest, and the index of the target.
    fn steps(self) -> (Vec<Pressure>, usize) {
        let times = |kind: fn(Duration) -> Pressure, all: &[u64]| {
            all.iter()
                .map(|it| kind(Duration::from_millis(*it)))
                .collect()
        };
        match self {
            Self::SlowDisk => (times(Pressure::Sync, &[160, 300, 600, 1000, 2000, 4000]), 4),
            Self::Delay => (times(Pressure::Delay, &[140, 300, 600, 1000, 2000]), 3),
            Self::NarrowLink => (
                [10_000, 2000, 1000, 500, 250]
                    .map(Pressure::Bandwidth)
                    .into(),
                2,
            ),
            Self::CpuPauses => (times(Pressure::Pauses, &[250, 500, 1000, 2000]), 1),
        }
    }
}

struct Step {
    sweep: Sweep,
    pressure: Pressure,
    /// It is no harder than the target.
    is_wanted: bool,
    /// Pintle's and etcd's.
    outcomes: [Outcome; 2],
}

pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    crate::cluster::need_root()?;
    setup::require(&[("ip", "iproute2"), ("nft", "nftables")])?;
    let pintle = crate::binary(workspace, options.pintle)?;
    let mut sweeps = Sweep::value_variants().to_vec();
    sweeps.retain(|it| options.sweeps.is_empty() || options.sweeps.contains(it));
    if options.traffic {
        return traffic::run(workspace, &pintle, &sweeps, &options.steps);
    }
    let etcd = peers::etcd(workspace)?;
    let systems = [System::Pintle(&pintle), System::Etcd(&etcd)];
    let logs = target_dir(workspace).join("bench/pressure");
    if logs.exists() {
        fs::remove_dir_all(&logs)?;
    }
    println!(
        "pressure: beside etcd {}; logs go to {}",
        peers::etcd_version(&etcd)?,
        logs.display()
    );

    // Alone, because this is the one time with a limit.
    let mut healthy = Vec::new();
    let mut steps = plan(&sweeps, options.quick);
    let rounds = if options.steps.is_empty() {
        if options.quick { 3 } else { 5 }
    } else {
        let is_named = |name: String| options.steps.iter().any(|text| name.contains(text));
        steps.retain(|step| is_named(step.pressure.to_string()));
        ensure!(
            !steps.is_empty(),
            "invalid --steps: no step has such a name"
        );
        sweeps.retain(|sweep| steps.iter().any(|step| step.sweep == *sweep));
        0
    };
    for round in 1..=rounds {
        healthy.push(measure(
            systems,
            None,
            &logs.join(format!("healthy-{round}")),
        )?);
    }
    let next = AtomicUsize::new(0);
    let work = || -> Result<Vec<_>> {
        let mut done = Vec::new();
        // The hard steps take longest, so none of them should start last.
        while let Some(at) = steps
            .len()
            .checked_sub(next.fetch_add(1, Ordering::Relaxed) + 1)
        {
            let pressure = steps[at].pressure;
            let dir = logs.join(pressure.to_string().replace([' ', '/'], "-"));
            done.push((at, measure(systems, Some(pressure), &dir)?));
        }
        Ok(done)
    };
    let done = thread::scope(|scope| {
        let workers: Vec<_> = (0..options.jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(join).collect::<Result<Vec<_>>>()
    })?;
    for (at, outcomes) in done.into_iter().flatten() {
        steps[at].outcomes = outcomes;
    }
    steps.sort_by_key(|it| it.sweep as u8);

    print_table(&steps, &sweeps, systems.map(System::name));
    let rows = steps.iter().map(|it| {
        let [pintle, etcd] = &it.outcomes;
        json!({"sweep": it.sweep, "step": it.pressure.to_string(), "pintle": pintle, "etcd": etcd})
    });
    save(
        workspace,
        "pressure-steps.json",
        &format!("{:#}\n", rows.collect::<Value>()),
    )?;
    report(workspace, "pressure", &figures(&healthy, &steps, &sweeps))
}

/// The mildest step of each sweep first.
fn plan(sweeps: &[Sweep], is_quick: bool) -> Vec<Step> {
    let mut all = Vec::new();
    for &sweep in sweeps {
        let (steps, target) = sweep.steps();
        for (at, pressure) in steps.into_iter().enumerate() {
            let step = Step {
                sweep,
                pressure,
                is_wanted: at <= target,
                outcomes: Default::default(),
            };
            all.extend((!is_quick || at == 0 || at == target).then_some((at, step)));
        }
    }
    all.sort_by_key(|it| it.0);
    all.into_iter().map(|it| it.1).collect()
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Runs both systems at the same time, so whatever else loads the host meets both.
fn measure(systems: [System; 2], pressure: Option<Pressure>, logs: &Path) -> Result<[Outcome; 2]> {
    let title = pressure.map_or_else(|| "healthy".to_owned(), |it| it.to_string());
    let window = match pressure {
        None => HEALTHY_WINDOW,
        Some(Pressure::Bandwidth(NARROW_KBIT)) => NARROW_WINDOW,
        Some(_) => WINDOW,
    };
    let start = |system: System<'_>| format!("failed to start {} for: {title}", system.name());
    let [first, second] = systems.map(|it| Group::start(it).with_context(|| start(it)));
    let groups = [first?, second?];
    let [first, second] = thread::scope(|scope| {
        let run = |group| scope.spawn(move || step::measure(group, pressure, window));
        groups.each_ref().map(run).map(join)
    });
    let outcomes = [first?, second?];
    for ((group, system), outcome) in groups.iter().zip(systems).zip(&outcomes) {
        println!("pressure: {}", row(&title, system.name(), outcome));
        group.keep_logs(logs)?;
    }
    Ok(outcomes)
}

fn row(title: &str, system: &str, it: &Outcome) -> String {
    let yes = |is_true| if is_true { "yes" } else { "NO" };
    let ms = |time: Option<f64>| time.map(|it| format!("{} ms", number(it)));
    format!(
        "{title:<18}  {system:<6}  {:>6}  {:>9}  {:>10}  {:>9}  {:>6}  {:>12}",
        yes(it.writes),
        format!("{}/{}", it.failed, it.failed + it.acknowledged),
        ms(it.latency_ms).as_deref().unwrap_or("-"),
        it.elections
            .map_or_else(|| "-".to_owned(), |it| it.to_string()),
        yes(it.elects),
        ms(it.failover_ms).as_deref().unwrap_or("NO"),
    )
}

fn print_table(steps: &[Step], sweeps: &[Sweep], systems: [&str; 2]) {
    println!("\n{:<73}after the leader's kill", "");
    println!(
        "step                system  writes     failed     latency  elections  elects  writes again"
    );
    for step in steps {
        for (system, outcome) in systems.iter().zip(&step.outcomes) {
            println!("{}", row(&step.pressure.to_string(), system, outcome));
        }
    }
    println!(
        "\nsweep       system  stops writing at    stops electing at   stops writing again at"
    );
    for sweep in sweeps {
        for (at, system) in systems.iter().enumerate() {
            let stop = |works: fn(&Outcome) -> bool| {
                let failed = steps
                    .iter()
                    .find(|it| it.sweep == *sweep && !works(&it.outcomes[at]));
                failed.map_or_else(|| "no step".to_owned(), |it| it.pressure.to_string())
            };
            println!(
                "{:<10}  {system:<6}  {:<18}  {:<18}  {}",
                format!("{sweep:?}"),
                stop(|it| it.writes),
                stop(|it| it.elects),
                stop(Outcome::fails_over)
            );
        }
    }
    println!();
}

fn figures(healthy: &[[Outcome; 2]], steps: &[Step], sweeps: &[Sweep]) -> Vec<Figure> {
    let failover = |system: &str, at: usize| {
        let times = healthy
            .iter()
            .map(|it| it[at].failover_ms.unwrap_or(f64::INFINITY));
        let name = format!("healthy, from the leader's kill to a write, {system}");
        Figure::new(&name, "ms", times.collect())
    };
    let mut all = vec![
        Figure {
            must: Some(FAILOVER_LIMIT_MS),
            ..failover("Pintle", 0)
        },
        failover("etcd", 1),
        // A median would hide these.
        Figure {
            must: Some(0.0),
            ..Figure::new(
                "healthy, rounds in which Pintle stops",
                "rounds",
                vec![healthy.iter().filter(|it| !works(&it[0])).count() as f64],
            )
        },
    ];
    if healthy.is_empty() {
        all.clear();
    }
    for step in steps
        .iter()
        .filter(|step| matches!(step.pressure, Pressure::Bandwidth(NARROW_KBIT)))
    {
        let [ours, theirs] = step
            .outcomes
            .each_ref()
            .map(|outcome| Vec::from_iter(outcome.latency_ms));
        let name = format!("{}: a small write beside large ones", step.pressure);
        let medians = [("Pintle", ours), ("etcd", theirs)];
        all.extend(Figure::compared(&name, "ms", medians, [Some(1.0), None]));
    }
    for sweep in sweeps {
        let count = |name: &str, applies: fn(&Step) -> bool| {
            let count = steps
                .iter()
                .filter(|it| it.sweep == *sweep && applies(it))
                .count();
            Figure::new(&format!("{sweep:?}: {name}"), "steps", vec![count as f64])
        };
        let (pressures, target) = sweep.steps();
        all.push(Figure {
            must: Some(0.0),
            ..count("Pintle stops where etcd works", |it| {
                is_behind(&it.outcomes)
            })
        });
        let name = format!("Pintle stops at up to {}", pressures[target]);
        all.push(Figure {
            aim: Some(0.0),
            ..count(&name, |it| it.is_wanted && !works(&it.outcomes[0]))
        });
    }
    all
}

fn works(outcome: &Outcome) -> bool {
    outcome.writes && outcome.fails_over()
}

fn is_behind([pintle, etcd]: &[Outcome; 2]) -> bool {
    etcd.writes && !pintle.writes || etcd.fails_over() && !pintle.fails_over()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_missed_only_where_etcd_does_better_or_failover_is_slow() {
        let outcome = |writes, failover_ms| Outcome {
            writes,
            failover_ms,
            ..Outcome::default()
        };
        let missed = |healthy, outcomes| {
            let mut steps = plan(&[Sweep::Delay], true);
            steps[1].outcomes = outcomes;
            let healthy = [[outcome(true, healthy), outcome(true, Some(1500.0))]];
            let all = figures(&healthy, &steps, &[Sweep::Delay]);
            all.iter()
                .filter(|it| it.must.is_some_and(|must| it.value() > must))
                .count()
        };
        let (good, stuck, dead) = (
            outcome(true, Some(9000.0)),
            outcome(true, None),
            outcome(false, None),
        );
        for (pintle, etcd, expected) in [
            (&good, &good, 0),
            (&stuck, &stuck, 0),
            (&stuck, &good, 1),
            (&dead, &stuck, 1),
        ] {
            assert_eq!(
                missed(Some(900.0), [pintle.clone(), etcd.clone()]),
                expected
            );
        }
        assert_eq!(missed(Some(1100.0), Default::default()), 1);
        assert_eq!(missed(None, Default::default()), 2);
    }
}
