//! One node of Pintle without a peer: its start, each step of web.yaml, a restart under requests, and its idle use.
//!
//! The steps are timed from outside, by watches and a real request, and not by the record that `pintle journey` shows.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::Signal;
use pintle_lab::{Lan, Machine, Nic, Node, Wait};
use serde_json::Value;

use crate::bench::memory::{cpu_ticks, processes, pss_mib};
use crate::bench::watch::Watches;
use crate::bench::{Figure, report};
use crate::build::MAX_BINARY_MIB;
use crate::command::quiet;
use crate::journey::{fetch, fetch_until};
use crate::objects::{name, ready, text};
use crate::{images, setup};

/// Repetitions of what starts from an empty data directory.
const ROUNDS: usize = 5;
/// How long the idle node is watched.
const IDLE: Duration = Duration::from_secs(20);
/// The first six are seen by watches. `applied` is kubectl's exit.
const STEPS: [&str; 8] = [
    "STORED",
    "ReplicaSet",
    "Pods",
    "BOUND",
    "RUNNING",
    "Ready",
    "applied",
    "REACHABLE",
];
const WATCHED: [&str; 4] = [
    "/apis/apps/v1/namespaces/default/deployments",
    "/apis/apps/v1/namespaces/default/replicasets",
    "/api/v1/namespaces/default/services",
    "/api/v1/namespaces/default/pods",
];

/// The time from the start of `kubectl apply` to each of [`STEPS`].
type Journey = BTreeMap<&'static str, Duration>;

/// A server with the default settings on a new machine, and the time until it printed `ready`.
pub(in crate::bench) fn start(workspace: &Path, pintle: &Path) -> Result<(Node, Duration)> {
    crate::cluster::need_root()?;
    crate::peers::kubectl(workspace)?;
    let machine = Machine::on(&Lan::new()?, "bench", [Nic::new(0, 1)])?;
    let (mut node, started) = (Node::new(machine, pintle, ""), Instant::now());
    node.start(None)?;
    Ok((node, started.elapsed()))
}

/// Measures everything and reports.
pub(super) fn run(workspace: &Path, pintle: &Path) -> Result<()> {
    setup::run_setup(workspace)?;
    let archives = images::run(workspace)?;
    let manifest = workspace.join("tests/manifests/web.yaml");
    let (mut fresh, mut again, mut journeys) = (Vec::new(), Vec::new(), Vec::new());
    let (mut lost, mut answered) = (0, 0);
    let (mut node_pss, mut shim_pss, mut idle_cpu) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let (mut node, took) = start(workspace, pintle)?;
        fresh.push(took);
        node.import(&archives)?;
        // The first command of a new cluster fills kubectl's discovery cache.
        node.kubectl("get nodes")?;
        node.machine.netns().clone().run(|| {
            // Services are attached to the machine's cgroup.
            node.machine.enter()?;
            let (journey, address) = travel(&node, &manifest)?;
            journeys.push(journey);
            let request = || match fetch(address) {
                Ok(_) => answered += 1,
                Err(error) => {
                    println!("request failed: {error:#}");
                    lost += 1;
                }
            };
            restart(&mut node, address, request).map(|it| again.push(it))
        })?;
        if round == 0 {
            let (cpu, pss, shims) = idle(&node)?;
            idle_cpu.push(cpu);
            node_pss.push(pss);
            shim_pss.extend(shims);
        }
    }
    println!("\nrestarts: {answered} requests answered, {lost} failed");
    let size = pintle.metadata()?.len() as f64 / 1_048_576.0;
    let ms = |samples: Vec<Duration>| samples.iter().map(|it| it.as_secs_f64() * 1000.0).collect();
    let total: Vec<_> = journeys.iter().map(|it| it["REACHABLE"]).collect();
    let inside: Vec<_> = journeys
        .iter()
        .map(|it| it["REACHABLE"].saturating_sub(it["STORED"]))
        .collect();
    let mut figures = vec![
        figure(
            "empty data dir → node Ready",
            "ms",
            ms(fresh),
            1000.0,
            2000.0,
        ),
        figure(
            "restart with web-api → node Ready",
            "ms",
            ms(again),
            1000.0,
            1000.0,
        ),
        figure(
            "requests lost in restarts",
            "requests",
            vec![f64::from(lost)],
            0.0,
            0.0,
        ),
        figure("kubectl apply → page", "ms", ms(total), 300.0, 1000.0),
        Figure::new("STORED → page", "ms", ms(inside)),
        figure(
            "node, idle after the demo (PSS)",
            "MiB",
            node_pss,
            60.0,
            100.0,
        ),
        figure("a pod's shim (PSS)", "MiB", shim_pss, 2.0, 2.0),
        figure("idle CPU", "% of a core", idle_cpu, 1.0, 1.0),
        figure(
            "release binary",
            "MiB",
            vec![size],
            MAX_BINARY_MIB,
            MAX_BINARY_MIB,
        ),
    ];
    for step in STEPS {
        let samples: Vec<_> = journeys.iter().map(|it| it[step]).collect();
        let name = format!("  kubectl apply → {step}");
        figures.push(Figure::new(&name, "ms", ms(samples)));
    }
    report(workspace, "up", &figures)
}

fn figure(name: &str, unit: &'static str, samples: Vec<f64>, aim: f64, must: f64) -> Figure {
    Figure {
        aim: Some(aim),
        must: Some(must),
        ..Figure::new(name, unit, samples)
    }
}

/// CPU in percent of a core, PSS of the node and of each shim, over a quiet while.
fn idle(node: &Node) -> Result<(f64, f64, Vec<f64>)> {
    let pid = node.pid()?.as_raw().try_into()?;
    // Let start-up work (adoption, first informer lists) die down.
    thread::sleep(Duration::from_secs(5));
    let (before, started) = (cpu_ticks(pid)?, Instant::now());
    thread::sleep(IDLE);
    let ticks = (cpu_ticks(pid)? - before) as f64;
    // USER_HZ is 100 on every Linux that Debian supports (time(7)).
    let cpu = ticks / 100.0 / started.elapsed().as_secs_f64() * 100.0;
    let dir = node.machine.dir().display().to_string();
    let shims: Vec<f64> = processes(&[" shim", &dir])
        .into_iter()
        .map(pss_mib)
        .collect::<Result<_>>()?;
    if shims.is_empty() {
        bail!("no shim process of {dir} was found");
    }
    Ok((cpu, pss_mib(pid)?, shims))
}

/// Applies web.yaml and follows it until its ClusterIP, which is returned too, serves the page.
fn travel(node: &Node, manifest: &Path) -> Result<(Journey, SocketAddr)> {
    let watches = Watches::start(&node.api()?, &WATCHED)?;
    let (mut journey, mut pods, mut ip) = (Journey::new(), BTreeMap::new(), None);
    let started = Instant::now();
    // The watches time their events meanwhile.
    quiet(node.kubectl_command("apply -f").arg(manifest))?;
    journey.insert("applied", started.elapsed());
    watches.until("the pods of web.yaml", |at, event| {
        let (object, kind) = (&event["object"], text(&event["object"]["kind"]));
        if kind == "Pod" {
            pods.insert(name(object).to_owned(), object.clone());
        } else if kind == "Service" && name(object) == "web-api" {
            ip = text(&object["spec"]["clusterIP"]).parse().ok();
        }
        let all = |test: fn(&Value) -> bool| {
            pods.values().filter(|it| test(it)).count() >= super::WEB_PODS.into()
        };
        let reached = [
            kind == "Deployment",
            kind == "ReplicaSet",
            all(|_| true),
            all(|it| it["spec"]["nodeName"].is_string()),
            all(|it| it["status"]["phase"] == "Running"),
            all(|it| ready(it).is_some()),
        ];
        for (step, _) in STEPS.into_iter().zip(reached).filter(|it| it.1) {
            journey.entry(step).or_insert(at - started);
        }
        journey.len() == STEPS.len() - 1 && ip.is_some()
    })?;
    let address = SocketAddr::new(ip.context("the Service has no ClusterIP")?, 80);
    fetch_until(address, Wait::TIMEOUT)?;
    journey.insert("REACHABLE", started.elapsed());
    Ok((journey, address))
}

/// Restarts the node while `request` runs every 10 ms. Returns the time from the new process's start to `ready`.
fn restart(node: &mut Node, page: SocketAddr, mut request: impl FnMut()) -> Result<Duration> {
    thread::scope(|scope| {
        let restart = scope.spawn(|| {
            node.stop(Signal::SIGTERM)?;
            let started = Instant::now();
            node.start(None)?;
            let took = started.elapsed();
            fetch_until(page, Duration::from_secs(5))?;
            thread::sleep(Duration::from_millis(500));
            Ok(took)
        });
        while !restart.is_finished() {
            request();
            thread::sleep(Duration::from_millis(10));
        }
        restart
            .join()
            .map_err(|_panic| anyhow!("the restart panicked"))?
    })
}
