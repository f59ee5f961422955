//! `cargo xtask bench store`: Pintle's store and etcd 3.5 under the same load, over the same
//! API, on the same disk, in turns.
//!
//! Both serve plain HTTP on loopback and sync every write. Pintle runs whole (`pintle up`), so its
//! memory is that of control plane and node; etcd runs with its defaults. The load is
//! `tests/bench/store_load.rs`. Ratios are taken within a round, so that what else the machine
//! does meets both. Then both are filled with many keys, see [`keys`], and then both run with
//! three members, see [`three`].

mod group;
mod keys;
mod server;
mod three;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Netns, Wait};
use serde_json::Value;

use super::memory::{anonymous_mib, cgroup_cpu, cpu_ticks, rss_mib};
use super::place::Place;
use super::round::{Better, Round};
use super::stats::turns;
use super::{Figure, report};
use crate::command::output;
use crate::{peers, setup};
use group::Group;
use server::Server;

/// Where [`paired`] expects each server, in its own network namespace.
pub(super) const PINTLE_URL: &str = "http://127.0.0.1:12379";
/// Seconds of a load that is measured by time.
const SECONDS: &str = "3";
/// Puts before the memory is looked at, and before everything else.
const PUTS: &str = "x60000";
/// Events that go to all watchers: enough for half a second of them.
const EVENTS: &str = "40";
/// Seconds of a clock tick: USER_HZ is 100 on every Linux that Debian supports (time(7)).
const TICK: f64 = 0.01;
/// Servers are idle once they use less than [`IDLE_CORES`] each for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(300);
const IDLE_CORES: f64 = 0.1;
const IDLE_TIMEOUT: Duration = Duration::from_mins(5);

/// What of it is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// Everything
    All,
    /// One member
    One,
    /// Three members
    Three,
    /// Only the part with many keys: memory, snapshots and a restart
    Keys,
}

/// One load, and what must come of it.
struct Step {
    name: &'static str,
    work: &'static str,
    clients: &'static str,
    connections: &'static str,
    amount: &'static str,
    /// Limit and aim of etcd's rate by Pintle's.
    rate: Option<(f64, f64)>,
    /// Limits of Pintle's latency by etcd's: p50, p99.
    latency: (Option<f64>, Option<f64>),
}

/// Reads and watches come first. The puts make Pintle compact its history, and it may begin to remove the old
/// versions only at its next checkpoint, which no wait for an idle server foresees.
const STEPS: [Step; 6] = [
    Step {
        name: "64 clients read (linearizable)",
        work: "get",
        clients: "64",
        connections: "8",
        amount: SECONDS,
        rate: Some((1.0, 0.5)),
        latency: (None, None),
    },
    Step {
        name: "1000 watchers of a key",
        work: "watch",
        clients: "1000",
        connections: "10",
        amount: EVENTS,
        rate: None,
        latency: (None, None),
    },
    Step {
        name: "10000 watchers of a key",
        work: "watch",
        clients: "10000",
        connections: "100",
        amount: EVENTS,
        rate: Some((1.0 / 3.0, 1.0 / 3.0)),
        latency: (None, None),
    },
    Step {
        name: "1 client puts",
        work: "put",
        clients: "1",
        connections: "1",
        amount: SECONDS,
        rate: None,
        latency: (Some(1.0), Some(1.0)),
    },
    Step {
        name: "64 clients put",
        work: "put",
        clients: "64",
        connections: "8",
        amount: SECONDS,
        rate: Some((1.0 / 1.5, 1.0 / 3.0)),
        latency: (None, Some(1.0)),
    },
    Step {
        name: "1000 clients put",
        work: "put",
        clients: "1000",
        connections: "100",
        amount: SECONDS,
        rate: Some((1.0 / 1.5, 1.0 / 3.0)),
        latency: (None, Some(1.0)),
    },
];

/// What one load came to.
#[derive(Clone, Copy, Default)]
struct Measured {
    operations: f64,
    rate: f64,
    p50: f64,
    p99: f64,
    /// CPU time of the server, and of the load generator, per operation, in microseconds.
    server_cpu: f64,
    load_cpu: f64,
}

/// The load generator.
#[derive(Clone)]
pub(super) struct Load {
    program: PathBuf,
    /// The network namespace it runs in.
    space: Netns,
}

impl Load {
    /// Runs it once and gives what it printed.
    fn measure(
        &self,
        urls: &str,
        work: &str,
        clients: &str,
        connections: &str,
        amount: &str,
    ) -> Result<Value> {
        let line = output(
            self.command()
                .args([urls, work, clients, connections, amount]),
        )?;
        serde_json::from_str(&line).context("reading the load generator's line")
    }

    fn command(&self) -> Command {
        self.space.command(&self.program)
    }
}

fn number(value: &Value, name: &str) -> f64 {
    value.get(name).and_then(Value::as_f64).unwrap_or(f64::NAN)
}

/// Builds the load generator.
pub(crate) fn build_load(workspace: &Path) -> Result<PathBuf> {
    crate::build::example(workspace, "pintle-proto", "store-load")
}

/// Measures everything and reports.
pub(crate) fn run_store(
    workspace: &Path,
    pintle: &Path,
    load: PathBuf,
    keys: u64,
    part: Part,
    rounds: usize,
) -> Result<()> {
    setup::run_setup(workspace)?;
    let etcd = peers::etcd(workspace)?;
    let version = peers::etcd_version(&etcd)?;
    let load = Load {
        program: load,
        space: group::network()?,
    };
    // Under target, so that both write to the disk the workspace is on.
    let root = crate::target_dir(workspace).join("bench");
    std::fs::create_dir_all(&root)?;
    let dir = tempfile::tempdir_in(root)?;
    ensure!(
        part != Part::Keys || keys > 0,
        "invalid --keys: expected at least 1 for this part"
    );
    let mut figures = Vec::new();
    if matches!(part, Part::All | Part::One) {
        one_member(pintle, &etcd, &load, rounds, dir.path(), &mut figures)?;
    }
    if part != Part::Three && keys > 0 {
        many_keys(pintle, &etcd, &load, keys, rounds, dir.path(), &mut figures)?;
    }
    if matches!(part, Part::All | Part::Three) {
        three::measure_three(pintle, &etcd, &load, rounds, dir.path(), &mut figures)?;
    }
    println!("\npeer: etcd {version}");
    report(workspace, "store", &figures)
}

/// A new member of each.
fn start_both(
    pintle: &Path,
    etcd: &Path,
    load: &Load,
    dir: &Path,
    name: &str,
) -> Result<[Group; 2]> {
    Ok([
        Group::pintle(pintle, 1, load, &dir.join(format!("pintle-{name}")))?,
        Group::etcd(etcd, 1, load, &dir.join(format!("etcd-{name}")))?,
    ])
}

fn one_member(
    pintle: &Path,
    etcd: &Path,
    load: &Load,
    rounds: usize,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let groups = start_both(pintle, etcd, load, dir, "one")?;
    let [ours, theirs] = groups.each_ref().map(|group| &group.members[0]);
    figures.extend(memory([ours, theirs], load)?);
    for step in &STEPS {
        step.compare(load, &[&[ours], &[theirs]], rounds, figures)?;
    }
    Ok(())
}

fn many_keys(
    pintle: &Path,
    etcd: &Path,
    load: &Load,
    keys: u64,
    rounds: usize,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let mut groups = start_both(pintle, etcd, load, dir, "keys")?;
    let servers = groups.each_mut().map(|group| &mut group.members[0]);
    let mut save = Command::new(pintle);
    save.args(["snapshot", "save", "--plaintext", "--run-dir"]);
    save.arg(dir.join("pintle-keys/1/run"));
    let saving = keys::Saving {
        command: save,
        rounds,
        state: dir.join("pintle-keys/1/data/control-plane/state.redb"),
    };
    keys::measure_keys(load, keys, servers, saving, dir, figures)
}

/// The memory of new servers, before and after [`PUTS`].
///
/// The limit is on anonymous memory. Most of Pintle's RSS is the code of control plane and node, which no load changes.
fn memory(servers: [&Server; 2], load: &Load) -> Result<Vec<Figure>> {
    std::thread::sleep(keys::SETTLE);
    let mut measured = [Vec::new(), Vec::new()];
    for (server, samples) in servers.into_iter().zip(&mut measured) {
        let process = server.pid()?;
        let (empty, empty_anonymous) = (rss_mib(process)?, anonymous_mib(process)?);
        load.measure(&server.url, "put", "64", "8", PUTS)?;
        let (full, anonymous) = (rss_mib(process)?, anonymous_mib(process)?);
        samples.push([empty, empty_anonymous, full, anonymous]);
    }
    let rows = [
        ("empty: RSS", [None; 2]),
        ("empty: anonymous memory", [None; 2]),
        ("60 000 puts: RSS", [Some(1.0 / 3.0), None]),
        ("60 000 puts: anonymous memory", [Some(1.0 / 3.0); 2]),
    ];
    let figures = rows
        .into_iter()
        .enumerate()
        .flat_map(|(at, (name, bounds))| {
            Figure::compared(name, "MiB", beside_etcd(&measured, |it| it[at]), bounds)
        });
    Ok(figures.collect())
}

/// Pintle's samples and etcd's, for [`Figure::compared`].
fn beside_etcd<T>(
    [ours, theirs]: &[Vec<T>; 2],
    value: impl Fn(&T) -> f64,
) -> [(&'static str, Vec<f64>); 2] {
    [("Pintle", ours), ("etcd", theirs)].map(|(name, all)| (name, all.iter().map(&value).collect()))
}

/// The CPU seconds that these servers have used.
fn cpu(members: &[&Server]) -> Result<f64> {
    let ticks = members.iter().map(|member| cpu_ticks(member.pid()?));
    Ok(ticks.sum::<Result<u64>>()? as f64 * TICK)
}

/// Waits until these servers have finished their background work, and returns [`cpu`].
fn cpu_when_idle(members: &[&Server]) -> Result<f64> {
    let wait = Wait::up_to(IDLE_TIMEOUT).every(Duration::ZERO);
    wait.retry("idle servers", || {
        let before = cpu(members)?;
        std::thread::sleep(IDLE_WINDOW);
        let after = cpu(members)?;
        let cores = (after - before) / IDLE_WINDOW.as_secs_f64() / members.len() as f64;
        ensure!(cores < IDLE_CORES, "each uses {cores:.2} cores");
        Ok(after)
    })
}

/// The store's part of a round of `bench compare`.
pub(super) fn paired(round: &mut Round, places: [&Place; 2], program: &Path) -> Result<()> {
    let [reads, watchers, _, one, many, _] = STEPS;
    // Fixed amounts leave both stores with the same contents.
    for (step, amount, quick) in [
        (one, "x300", "x20"),
        (many, "x6000", "x200"),
        (reads, "x8000", "x200"),
        (watchers, "100", "2"),
    ] {
        let step = Step {
            amount: if round.quick { quick } else { amount },
            ..step
        };
        let metrics = [
            ("operations/s", Better::Higher),
            ("CPU per operation (µs)", Better::Lower),
        ];
        round.measure(step.name, metrics, 3, |at, _| {
            let load = Load {
                program: program.to_owned(),
                space: places[at].netns(),
            };
            let measured =
                step.run(&load, PINTLE_URL, || cgroup_cpu(&places[at].cgroup("host")))?;
            Ok([measured.rate, measured.server_cpu])
        })?;
    }
    Ok(())
}

impl Step {
    /// Puts the load on either group of members, in turns. A trial starts when both are idle, because the work
    /// that one has left would slow down the other.
    fn compare(
        &self,
        load: &Load,
        groups: &[&[&Server]; 2],
        rounds: usize,
        figures: &mut Vec<Figure>,
    ) -> Result<()> {
        println!("bench store: {}", self.name);
        let mut measured = [Vec::new(), Vec::new()];
        let started = [cpu_when_idle(groups[0])?, cpu_when_idle(groups[1])?];
        let mut ended = started;
        for at in (0..rounds).flat_map(turns) {
            let urls: Vec<_> = groups[at].iter().map(|it| it.url.as_str()).collect();
            measured[at].push(self.run(load, &urls.join(","), || cpu(groups[at]))?);
            ended[at] = cpu_when_idle(groups[at])?;
        }
        // One sample for all rounds: background work comes in a few of them, and a geometric mean would hide it.
        let in_all = [0, 1].map(|at| {
            let operations: f64 = measured[at].iter().map(|trial| trial.operations).sum();
            vec![(ended[at] - started[at]) * 1e6 / operations]
        });
        let both = |value: fn(&Measured) -> f64| beside_etcd(&measured, value);
        let [ours, theirs] = both(|it| it.rate);
        let (must, aim) = self.rate.unzip();
        for (what, unit, both, bounds) in [
            ("rate", "1/s", [theirs, ours], [aim, must]),
            (
                "CPU per operation",
                "µs",
                both(|it| it.server_cpu),
                [None; 2],
            ),
            (
                "CPU with background work",
                "µs",
                beside_etcd(&in_all, |micros| *micros),
                [None; 2],
            ),
            ("the client's CPU", "µs", both(|it| it.load_cpu), [None; 2]),
            ("p50", "ms", both(|it| it.p50), [self.latency.0; 2]),
            ("p99", "ms", both(|it| it.p99), [self.latency.1; 2]),
        ] {
            figures.extend(Figure::compared(
                &format!("{}: {what}", self.name),
                unit,
                both,
                bounds,
            ));
        }
        Ok(())
    }

    /// `used` returns the servers' CPU seconds so far.
    fn run(&self, load: &Load, urls: &str, used: impl Fn() -> Result<f64>) -> Result<Measured> {
        let before = used()?;
        let result = load.measure(urls, self.work, self.clients, self.connections, self.amount)?;
        let operations = number(&result, "operations");
        Ok(Measured {
            operations,
            rate: number(&result, "per_second"),
            p50: number(&result, "p50_us") / 1000.0,
            p99: number(&result, "p99_us") / 1000.0,
            server_cpu: (used()? - before) * 1e6 / operations,
            load_cpu: number(&result, "cpu_us") / operations,
        })
    }
}
