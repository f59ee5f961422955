//! `cargo xtask bench fleet`: what a thousand nodes cost the control plane.
//!
//! One real `pintle up` in a network namespace and one process of hollow nodes beside it
//! (`tests/bench/fleet`): sessions over mutual TLS with identities that joined, heartbeats, statuses and
//! pod workers are the agent's own, only containers are missing. CPU is that of the server's
//! process, which is control plane and a node of its own.
//!
//! Nodes of the fleet send a whole status every minute, five times as often as real ones, so that
//! a minute's measurement has its share of them.

pub(crate) mod agent;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::memory::{cpu_ticks, peak_rss_mib, rss_mib};
use super::place::{API, Place};
use super::{Figure, report};

/// What a fleet may take to join, or its pods to run.
const PATIENCE: Duration = Duration::from_mins(5);
/// From the last node's readiness to the first look.
const SETTLE: Duration = Duration::from_secs(5);
/// Heartbeats and statuses are watched this long; a status of every node is in it.
const STEADY: Duration = Duration::from_mins(1);
/// How often a Service is changed.
const CHANGES: u32 = 20;
/// Pods of the second step by those of the first.
const MORE: u32 = 5;

const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: hollow}
spec:
  replicas: 0
  revisionHistoryLimit: 1
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 100%}}
  selector: {matchLabels: {app: hollow}}
  template:
    metadata: {labels: {app: hollow}}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      containers:
        - {name: main, image: "hollow:1", resources: {requests: {cpu: 10m, memory: 10Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: changing}
spec: {selector: {app: none}, ports: [{port: 80}]}
"#;

/// Builds the hollow nodes.
pub(crate) fn build_fleet(workspace: &Path) -> Result<PathBuf> {
    crate::build::example(workspace, "pintle", "fleet")
}

/// Measures everything and reports.
pub(crate) fn run_fleet(workspace: &Path, pintle: &Path, fleet: &Path, nodes: u32) -> Result<()> {
    let place = Place::start(workspace, "fleet", pintle, "")?;
    let mut figures = Vec::new();
    measure(&place, place.pid()?, fleet, nodes, &mut figures)?;
    report(workspace, "fleet", &figures)
}

fn measure(
    place: &Place,
    server: u32,
    program: &Path,
    nodes: u32,
    figures: &mut Vec<Figure>,
) -> Result<()> {
    let alone = rss_mib(server)?;
    place.node().kubectl("cordon server")?;
    place.node().apply(MANIFEST)?;

    let before = cpu_ticks(server)?;
    let token = place.node().pintle(&["token", "create", "--ttl", "1h"])?;
    let mut command = place.node().machine.command(program);
    command.args([API, token.trim(), &nodes.to_string()]);
    let fleet = Fleet::start(command, &[], &place.dir)?;
    let joined = fleet.wait("joined")?;
    let ready = fleet.wait("ready")?;
    let joining = seconds(cpu_ticks(server)? - before);
    println!("fleet: {nodes} joined in {joined} ms, Ready in {ready} ms; {joining} s of CPU");
    figures.push(plain(&format!("{nodes} nodes joined"), "ms", joined));
    figures.push(plain(&format!("{nodes} nodes Ready"), "ms", ready));
    figures.push(plain(
        "CPU per node until then",
        "ms",
        joining * 1000.0 / f64::from(nodes),
    ));

    std::thread::sleep(SETTLE);
    let cores = cores(server, STEADY)?;
    figures.push(limited(
        "heartbeats and status of the fleet",
        "cores",
        cores,
        0.05,
        1.0,
    ));
    let memory = rss_mib(server)?;
    println!("fleet: {cores:.3} cores, {memory:.0} MiB ({alone:.0} MiB without the fleet)");
    figures.push(plain("memory without the fleet (RSS)", "MiB", alone));
    figures.push(limited(
        "memory with the fleet (RSS)",
        "MiB",
        memory,
        200.0,
        300.0,
    ));

    for (from, to) in [(0, nodes), (nodes, nodes * MORE)] {
        let before = cpu_ticks(server)?;
        let took = scale(place, to)?;
        let cpu = seconds(cpu_ticks(server)? - before);
        println!("fleet: from {from} to {to} pods Running in {took:.2} s; {cpu} s of CPU");
        let name = format!("{from} → {to} pods Running and Ready");
        figures.push(plain(&name, "s", took));
        figures.push(plain(
            &format!("{name}, CPU per pod"),
            "ms",
            cpu * 1000.0 / f64::from(to - from),
        ));
    }
    figures.push(plain("memory then (RSS)", "MiB", rss_mib(server)?));
    figures.push(plain("memory, peak (RSS)", "MiB", peak_rss_mib(server)?));
    figures.push(plain(
        "a Service changes: CPU",
        "ms",
        service_change(place, server)?,
    ));
    fleet.end()
}

/// Scales the deployment and waits until all of it is ready; gives seconds.
fn scale(place: &Place, replicas: u32) -> Result<f64> {
    let started = Instant::now();
    place
        .node()
        .kubectl(&format!("scale deployment hollow --replicas={replicas}"))?;
    place
        .node()
        .kubectl("rollout status deployment hollow --timeout=300s")?;
    Ok(started.elapsed().as_secs_f64())
}

/// Milliseconds of CPU that one change of a Service costs, which every node is told of.
fn service_change(place: &Place, server: u32) -> Result<f64> {
    std::thread::sleep(SETTLE);
    let idle = cores(server, Duration::from_secs(10))?;
    let (before, started) = (cpu_ticks(server)?, Instant::now());
    for change in 0..CHANGES {
        place
            .node()
            .kubectl(&format!("annotate service changing --overwrite n={change}"))?;
        std::thread::sleep(Duration::from_millis(100));
    }
    let used = seconds(cpu_ticks(server)? - before);
    let of_changes = (used - idle * started.elapsed().as_secs_f64()).max(0.0);
    println!(
        "fleet: {CHANGES} changes of a Service: {used} s of CPU, {of_changes:.2} s more than without"
    );
    Ok(of_changes * 1000.0 / f64::from(CHANGES))
}

/// Cores in use by a process over a while.
fn cores(pid: u32, time: Duration) -> Result<f64> {
    let (before, started) = (cpu_ticks(pid)?, Instant::now());
    std::thread::sleep(time);
    Ok(seconds(cpu_ticks(pid)? - before) / started.elapsed().as_secs_f64())
}

/// USER_HZ is 100 on every Linux that Debian supports (time(7)).
pub(super) fn seconds(ticks: u64) -> f64 {
    ticks as f64 / 100.0
}

pub(super) fn plain(name: &str, unit: &'static str, sample: f64) -> Figure {
    Figure::new(name, unit, vec![sample])
}

fn limited(name: &str, unit: &'static str, sample: f64, aim: f64, must: f64) -> Figure {
    Figure {
        aim: Some(aim),
        must: Some(must),
        ..plain(name, unit, sample)
    }
}

/// Names of nodes. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Names(Arc<Mutex<BTreeSet<String>>>);

impl Names {
    pub(super) fn add(&self, name: &str) {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        names.insert(name.to_owned());
    }

    pub(super) fn all(&self) -> BTreeSet<String> {
        let names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        names.clone()
    }
}

/// The process of hollow nodes.
pub(super) struct Fleet {
    child: Child,
    /// Closing it ends the fleet.
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    pub(super) unreachable: Names,
    log: PathBuf,
    _memory: tempfile::TempDir,
}

impl Fleet {
    /// Starts `command`, which has the arguments before the directory. The log is written to `logs`.
    pub(super) fn start(mut command: Command, flags: &[&str], logs: &Path) -> Result<Self> {
        let memory = tempfile::tempdir_in("/dev/shm").context("a folder in memory")?;
        let log = logs.join("fleet.log");
        command.arg(memory.path()).args(flags);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(std::fs::File::create(&log)?);
        let mut child = command.spawn().context("starting the fleet")?;
        let stdin = child.stdin.take();
        let out = BufReader::new(child.stdout.take().context("its output")?);
        let (send, lines) = channel();
        let unreachable = Names::default();
        let marked = unreachable.clone();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if let Some(progress) = line.strip_prefix("progress ") {
                    println!("fleet: {progress}");
                } else if let Some(node) = line.strip_prefix("unreachable ") {
                    marked.add(node);
                }
                if send.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            child,
            stdin,
            lines,
            unreachable,
            log,
            _memory: memory,
        })
    }

    /// The number in the line that begins with `word`.
    pub(super) fn wait(&self, word: &str) -> Result<f64> {
        loop {
            match self.lines.recv_timeout(PATIENCE) {
                Ok(line) => {
                    check_line(&line)?;
                    let Some(number) = line.strip_prefix(word) else {
                        continue;
                    };
                    return number.trim().parse().context("a number of the fleet");
                }
                Err(error) => bail!(
                    "the fleet is not {word} ({error}):\n{}",
                    std::fs::read_to_string(&self.log).unwrap_or_default()
                ),
            }
        }
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails if a node has reported a fault.
    pub(super) fn check(&self) -> Result<()> {
        self.lines.try_iter().try_for_each(|line| check_line(&line))
    }

    /// Stops the nodes from number `first` on.
    pub(super) fn stop_from(&mut self, first: u32) -> Result<()> {
        writeln!(
            self.stdin.as_mut().context("the fleet has ended")?,
            "{first}"
        )?;
        self.wait("stopped").map(drop)
    }

    fn end(mut self) -> Result<()> {
        self.stdin = None;
        let status = self.child.wait()?;
        if status.success() {
            return Ok(());
        }
        bail!("the fleet ended with {status}; see {}", self.log.display())
    }
}

fn check_line(line: &str) -> Result<()> {
    match line.split_once(' ') {
        Some(("refused", error)) => bail!("a node's report was refused: {error}"),
        _ => Ok(()),
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // It may have ended by itself.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
