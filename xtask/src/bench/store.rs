//! `cargo xtask bench store`: Pintle's store and etcd 3.5 under the same load, over the same
//! API, on the same disk, in turns.
//!
//! Both serve plain HTTP on loopback and sync every write. Pintle runs whole (`pintle up`), so its
//! memory is that of control plane and node; etcd runs with its defaults. The load is
//! `tests/bench/store_load.rs`. Ratios are taken within a round, so that what else the machine
//! does meets both. Then both are filled with many keys, see [`keys`], and then both run with
//! three members, see [`three`].

mod keys;
mod server;
mod three;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use pintle_lab::Netns;
use serde_json::Value;

use super::memory::{cpu_ticks, rss_mib};
use super::{Figure, report};
use crate::command::output;
use crate::{peers, setup};
use server::Server;

/// Rounds; a figure is the median of them.
const ROUNDS: usize = 5;
/// Seconds of a load that is measured by time.
const SECONDS: &str = "3";
/// Puts before the memory is looked at, and before everything else.
const PUTS: &str = "x60000";
/// Events that go to all watchers: enough for half a second of them.
const EVENTS: &str = "40";
/// Microseconds of a clock tick: USER_HZ is 100 on every Linux that Debian supports (time(7)).
const TICK: f64 = 10_000.0;

/// What of it is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// Everything
    All,
    /// One member
    One,
    /// Three members
    Three,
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

const STEPS: [Step; 6] = [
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
];

/// What one load came to.
#[derive(Clone, Copy, Default)]
struct Measured {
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
    /// The network namespace it runs in, if not this one.
    space: Option<Netns>,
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
        println!("{urls} {work} {clients}: {}", line.trim());
        serde_json::from_str(&line).context("reading the load generator's line")
    }

    fn command(&self) -> Command {
        let Some(space) = &self.space else {
            return Command::new(&self.program);
        };
        space.command(&self.program)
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
) -> Result<()> {
    setup::run_setup(workspace)?;
    let etcd = peers::etcd(workspace)?;
    let version = peers::etcd_version(&etcd)?;
    let load = Load {
        program: load,
        space: None,
    };
    // Under target, so that both write to the disk the workspace is on.
    let root = crate::target_dir(workspace).join("bench");
    std::fs::create_dir_all(&root)?;
    let dir = tempfile::tempdir_in(root)?;
    let mut figures = Vec::new();
    if part != Part::Three {
        one_member(pintle, &etcd, &load, keys, dir.path(), &mut figures)?;
    }
    if part != Part::One {
        three::measure_three(pintle, &etcd, &load, dir.path(), &mut figures)?;
    }
    println!("\npeer: etcd {version}");
    report(workspace, "store", &figures)
}

fn one_member(
    pintle: &Path,
    etcd: &Path,
    load: &Load,
    keys: u64,
    dir: &Path,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let ours = Server::pintle(pintle, &dir.join("pintle"))?;
    let theirs = Server::etcd(etcd, &dir.join("etcd"))?;
    let servers = [&ours, &theirs];
    for server in servers {
        server.wait(load)?;
    }
    let mut memory = Vec::new();
    for server in servers {
        load.measure(&server.url, "put", "64", "8", PUTS)?;
        memory.push(rss_mib(server.child.id())?);
    }
    for step in &STEPS {
        step.compare(load, &[&[&ours], &[&theirs]], figures)?;
    }
    let name = |who: &str| format!("memory after 60 000 puts of 1 KiB (RSS), {who}");
    figures.push(plain(&name("Pintle"), "MiB", vec![memory[0]]));
    figures.push(plain(&name("etcd"), "MiB", vec![memory[1]]));
    figures.push(Figure {
        aim: Some(1.0 / 3.0),
        must: Some(1.0 / 3.0),
        ..plain("memory, Pintle by etcd", "×", vec![memory[0] / memory[1]])
    });
    drop((ours, theirs));
    if keys > 0 {
        let mut servers = [
            Server::pintle(pintle, &dir.join("pintle-keys"))?,
            Server::etcd(etcd, &dir.join("etcd-keys"))?,
        ];
        let mut save = Command::new(pintle);
        save.arg("snapshot").arg("save").arg("--run-dir");
        save.arg(dir.join("pintle-keys/run"));
        let saving = keys::Saving {
            command: save,
            state: dir.join("pintle-keys/data/control-plane/state.redb"),
        };
        keys::measure_keys(load, keys, &mut servers, saving, dir, figures)?;
    }
    Ok(())
}

fn plain(name: &str, unit: &'static str, samples: Vec<f64>) -> Figure {
    Figure {
        name: name.to_owned(),
        unit,
        samples,
        aim: None,
        must: None,
    }
}

impl Step {
    /// Puts the load on either group of members, in turns.
    fn compare(
        &self,
        load: &Load,
        groups: &[&[&Server]; 2],
        figures: &mut Vec<Figure>,
    ) -> Result<()> {
        let mut measured = [Vec::new(), Vec::new()];
        for round in 0..ROUNDS {
            // Each goes first in turn.
            for at in [round % 2, (round + 1) % 2] {
                measured[at].push(self.run(load, groups[at])?);
            }
        }
        self.figures(&measured, figures);
        Ok(())
    }

    fn run(&self, load: &Load, members: &[&Server]) -> Result<Measured> {
        let urls: Vec<_> = members.iter().map(|member| member.url.as_str()).collect();
        let used = || -> Result<u64> {
            let pids = members.iter().map(|member| member.child.id());
            pids.map(cpu_ticks).sum()
        };
        let (clients, connections) = (self.clients, self.connections);
        let before = used()?;
        let result = load.measure(
            &urls.join(","),
            self.work,
            clients,
            connections,
            self.amount,
        )?;
        let ticks = (used()? - before) as f64;
        let operations = number(&result, "operations");
        Ok(Measured {
            rate: number(&result, "per_second"),
            p50: number(&result, "p50_us") / 1000.0,
            p99: number(&result, "p99_us") / 1000.0,
            server_cpu: ticks * TICK / operations,
            load_cpu: number(&result, "cpu_us") / operations,
        })
    }

    fn figures(&self, [ours, theirs]: &[Vec<Measured>; 2], figures: &mut Vec<Figure>) {
        let all = |of: &[Measured], what: fn(&Measured) -> f64| of.iter().map(what).collect();
        let ratios = |what: fn(&Measured) -> f64| {
            let pairs = ours.iter().zip(theirs);
            pairs.map(|(a, b)| what(a) / what(b)).collect::<Vec<_>>()
        };
        for (who, of) in [("Pintle", ours), ("etcd", theirs)] {
            let name = |what: &str| format!("{}: {what}, {who}", self.name);
            figures.push(plain(&name("rate"), "1/s", all(of, |it| it.rate)));
            figures.push(plain(&name("p50"), "ms", all(of, |it| it.p50)));
            figures.push(plain(&name("p99"), "ms", all(of, |it| it.p99)));
            let cpu = name("CPU per operation");
            figures.push(plain(&cpu, "µs", all(of, |it| it.server_cpu)));
            let cpu = name("CPU of the load per operation");
            figures.push(plain(&cpu, "µs", all(of, |it| it.load_cpu)));
        }
        if let Some((must, aim)) = self.rate {
            let inverse = ratios(|it| it.rate);
            figures.push(Figure {
                aim: Some(aim),
                must: Some(must),
                ..plain(
                    &format!("{}: rate, etcd by Pintle", self.name),
                    "×",
                    inverse.iter().map(|ratio| 1.0 / ratio).collect(),
                )
            });
        }
        self.latency_figure("p50", self.latency.0, ratios(|it| it.p50), figures);
        self.latency_figure("p99", self.latency.1, ratios(|it| it.p99), figures);
    }

    fn latency_figure(
        &self,
        what: &str,
        must: Option<f64>,
        ratios: Vec<f64>,
        figures: &mut Vec<Figure>,
    ) {
        if must.is_some() {
            figures.push(Figure {
                aim: must,
                must,
                ..plain(
                    &format!("{}: {what}, Pintle by etcd", self.name),
                    "×",
                    ratios,
                )
            });
        }
    }
}
