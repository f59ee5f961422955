//! `cargo xtask bench scale`: Kubernetes' limit of 5 000 nodes and 150 000 pods, on three servers.
//!
//! The nodes are those of `bench fleet` without pod workers. docs/performance.md describes the phases.

mod client;
mod cluster;
mod work;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pintle_lab::Request;
use serde_json::{Value, json};

use super::fleet::{Fleet, build_fleet, plain, seconds};
use super::memory::{cpu_ticks, peak_rss_mib, rss_mib};
use super::{Figure, report};
use client::{Client, VERBS};
use cluster::{Cluster, SERVERS, address};

const APPS: &str = "/apis/apps/v1/namespaces/default";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const FIRST_POD: &str = "/api/v1/pods?limit=1";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// One of them is a DaemonSet's.
const PODS_PER_NODE: u32 = 30;
const REPLICAS: u32 = 250;
/// Deployments that start at a time, and clients that delete Nodes.
const CONCURRENCY: u32 = 8;
/// Two heartbeats of each node.
const IDLE: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(100);
/// How long the cluster may make no progress. Nothing limits the total time.
const STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// Between two lines of progress, and two checks of a wait for progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// Kubernetes' objective for the p99 of a request for one object.
const P99_TARGET_MS: f64 = 1000.0;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Hollow nodes built before, likewise
    #[arg(long, value_name = "FILE")]
    fleet: Option<PathBuf>,
    /// How many nodes join. Each gets 30 pods, and a fifth are deleted
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u32).range(5..=5000))]
    nodes: u32,
    /// Give the Deployments' pods a service account token, and each Deployment a Service
    #[arg(long)]
    services: bool,
}

pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    crate::cluster::need_root()?;
    let program = options.fleet.map_or_else(|| build_fleet(workspace), Ok)?;
    let program = program.canonicalize().context("invalid --fleet")?;
    let cluster = Cluster::start(&crate::binary(workspace, options.pintle)?)?;
    let logs = crate::target_dir(workspace).join("bench/scale");
    std::fs::create_dir_all(&logs)?;
    let mut probe = Client::new(&cluster);
    let object = json!({"metadata": {"name": "probe"}});
    probe.call(&Request::post(
        "/api/v1/namespaces/default/configmaps",
        &object,
    ))?;
    let token = cluster.pintle(&["token", "create", "--ttl", "12h"])?;
    let servers: Vec<_> = (0..SERVERS).map(address).collect();
    let mut command = cluster.load.command(program);
    command.args([&servers.join(","), token.trim(), &options.nodes.to_string()]);
    let fleet = Fleet::start(command, &["--light"], &logs)?;
    let mut run = Run {
        cluster: &cluster,
        fleet,
        probe,
        nodes: options.nodes,
        services: options.services,
        figures: Vec::new(),
    };
    let result = run.phases();
    cluster.servers().save_logs(&logs)?;
    result.with_context(|| format!("the logs are in {}", logs.display()))?;
    report(workspace, "scale", &run.figures)
}

struct Run<'a> {
    cluster: &'a Cluster,
    fleet: Fleet,
    probe: Client<'a>,
    nodes: u32,
    services: bool,
    figures: Vec<Figure>,
}

impl Run<'_> {
    fn phases(&mut self) -> Result<()> {
        let (cluster, nodes) = (self.cluster, self.nodes);
        let (kept, replicated) = (nodes - nodes / 5, nodes * (PODS_PER_NODE - 1));
        let api = &mut Client::new(cluster);
        self.phase("join", |fleet| {
            create(api, "DaemonSet", "daemon", None, false)?;
            fleet.wait("ready")?;
            wait_daemons(api, nodes)
        })?;
        let services = self.services;
        let mut work = Vec::new();
        self.phase("pods", |fleet| {
            let count = replicated.div_ceil(REPLICAS);
            for numbers in [0..count.div_ceil(10), count.div_ceil(10)..count] {
                start_pods(api, fleet, numbers, replicated, services)?;
                work.push(work::of_one_workload(cluster, api)?);
            }
            Ok(())
        })?;
        self.figures.extend(work::check(work[0], work[1])?);
        self.phase("idle", |_| {
            sleep(IDLE);
            Ok(())
        })?;
        self.phase("backup", |_| cluster.pintle(&["backup", "now"]).map(drop))?;
        self.phase("restart", |_| {
            cluster.restart()?;
            wait_recovery(api, "restart", nodes)
        })?;
        self.phase("failover", |_| {
            cluster.kill_leader()?;
            wait_recovery(api, "failover", nodes)
        })?;
        self.phase("deletion", |fleet| {
            (kept..nodes).for_each(|node| cluster.stopped.add(&format!("hollow-{node:05}")));
            fleet.stop_from(kept)?;
            delete_nodes(cluster, kept, nodes)?;
            for node in kept..nodes {
                wait(api, &pods_of(node), items)?;
            }
            for number in 0..replicated.div_ceil(REPLICAS) {
                wait_ready(api, &format!("load-{number}"))?;
            }
            wait_daemons(api, kept)
        })?;
        // The pods themselves must agree with their controllers. The restart and the failover have added one each.
        wait(api, FIRST_POD, |list| {
            pod_count(list).abs_diff(u64::from(replicated + kept) + 2)
        })?;
        wait(
            api,
            "/api/v1/pods?fieldSelector=status.phase!=Running",
            items,
        )?;
        let marked = self.fleet.unreachable.all();
        ensure!(
            marked.is_empty(),
            "{} running nodes were marked NotReady, such as {:?}",
            marked.len(),
            marked.first()
        );
        let memory = peak_rss_mib(self.fleet.pid())?;
        self.figures
            .push(plain("hollow nodes, peak RSS", "MiB", memory));
        Ok(())
    }

    /// Runs `work` beside the probe and the memory guard, and prints its figures.
    fn phase(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Fleet) -> Result<()> + Send,
    ) -> Result<()> {
        let (cluster, nodes, pid) = (self.cluster, self.nodes, self.fleet.pid());
        let (started, done) = (Instant::now(), AtomicBool::new(false));
        let marked = self.fleet.unreachable.clone();
        let before = (cluster.cpu_ticks()?, cpu_ticks(pid)?);
        let (took, latencies) = thread::scope(|scope| {
            let probe = scope.spawn(|| self.probe.probe(nodes, &done));
            let work = scope.spawn(|| work(&mut self.fleet).map(|()| started.elapsed()));
            let mut report_due = Duration::ZERO;
            let mut guard = || {
                let (available, elapsed) = (cluster.guard()?, started.elapsed());
                if elapsed >= report_due {
                    report_due = elapsed + REPORT_INTERVAL;
                    cluster.find_marked(&marked);
                    println!(
                        "scale: {name}: {} s; RSS of the servers {:.0?} and of the nodes {:.0} MiB, {available} MiB available; {} nodes ever marked NotReady",
                        elapsed.as_secs(),
                        cluster.rss()?,
                        rss_mib(pid).context("the hollow nodes have exited")?,
                        marked.all().len()
                    );
                }
                sleep(POLL);
                anyhow::Ok(())
            };
            let guarded = (0_u64..)
                .take_while(|_| !work.is_finished())
                .try_for_each(|_| guard());
            done.store(true, Ordering::Relaxed);
            guarded.and_then(|()| Ok((join(work)?, join(probe)?)))
        })
        .with_context(|| format!("phase {name} failed"))?;
        self.fleet.check()?;
        cluster.find_marked(&marked);
        let peaks = cluster.take_peaks()?;
        let figure = |what: &str, unit, value| plain(&format!("{name}: {what}"), unit, value);
        let mut figures = vec![
            figure("time", "s", took.as_secs_f64()),
            figure(
                "CPU of the servers",
                "s",
                seconds(cluster.cpu_ticks()? - before.0),
            ),
            figure(
                "CPU of the hollow nodes",
                "s",
                seconds(cpu_ticks(pid)? - before.1),
            ),
            figure(
                "peak RSS of the largest server",
                "MiB",
                peaks.iter().copied().fold(0.0, f64::max),
            ),
            figure("peak RSS of all servers", "MiB", peaks.iter().sum()),
            figure("ever marked NotReady", "nodes", marked.all().len() as f64),
        ];
        for (verb, sorted) in VERBS.iter().zip(&latencies) {
            let p99 = sorted[(sorted.len() * 99).div_ceil(100) - 1];
            figures.push(Figure {
                aim: Some(P99_TARGET_MS),
                ..figure(&format!("{verb}, p99 of {}", sorted.len()), "ms", p99)
            });
        }
        figures.push(figure(
            "slowest request",
            "ms",
            latencies.concat().into_iter().fold(0.0, f64::max),
        ));
        for figure in &figures {
            println!(
                "scale: {} = {:.1} {}",
                figure.name,
                figure.value(),
                figure.unit
            );
        }
        self.figures.extend(figures);
        Ok(())
    }
}

fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Starts these of the Deployments, all of which have so many `pods`.
fn start_pods(
    api: &mut Client<'_>,
    fleet: &Fleet,
    numbers: Range<u32>,
    pods: u32,
    services: bool,
) -> Result<()> {
    let count = pods.div_ceil(REPLICAS);
    for number in numbers.start..numbers.end + CONCURRENCY {
        let oldest = number.checked_sub(CONCURRENCY);
        if let Some(oldest) = oldest.filter(|oldest| numbers.contains(oldest)) {
            wait_ready(api, &format!("load-{oldest}"))?;
            if (oldest + 1) % 20 == 0 {
                println!(
                    "scale: pods: {} of {count} Deployments are ready",
                    oldest + 1
                );
            }
        }
        fleet.check()?;
        if numbers.contains(&number) {
            let replicas = REPLICAS.min(pods - number * REPLICAS);
            let name = format!("load-{number}");
            if services {
                create_service(api, &name)?;
            }
            create(api, "Deployment", &name, Some(replicas), services)?;
        }
    }
    Ok(())
}

fn create_service(api: &mut Client<'_>, name: &str) -> Result<()> {
    let spec = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": name}, "spec": spec});
    api.call(&Request::post(SERVICES, &service)).map(drop)
}

/// Waits until a new Deployment runs and every node has renewed its Lease.
fn wait_recovery(api: &mut Client<'_>, phase: &str, nodes: u32) -> Result<()> {
    let revision = |object: &Value| {
        object["metadata"]["resourceVersion"]
            .as_str()?
            .parse::<u64>()
            .ok()
    };
    let started = Instant::now();
    let elected =
        revision(&api.get(&format!("{LEASES}?limit=1"))?).context("no resourceVersion")?;
    create(api, "Deployment", phase, Some(1), false)?;
    wait_ready(api, phase)?;
    println!(
        "scale: {phase}: a new Deployment is ready after {:.1?}",
        started.elapsed()
    );
    wait(api, LEASES, |list| {
        let leases = list["items"].as_array().into_iter().flatten();
        let hollow = leases.filter(|it| {
            it["metadata"]["name"]
                .as_str()
                .is_some_and(|it| it.starts_with("hollow-"))
        });
        let renewed = hollow.filter(|it| revision(it) > Some(elected));
        u64::from(nodes).abs_diff(renewed.count() as u64)
    })
}

fn delete_nodes(cluster: &Cluster, first: u32, end: u32) -> Result<()> {
    let started = Instant::now();
    let delete = |from: u32| {
        let mut api = Client::new(cluster);
        (from..end)
            .step_by(CONCURRENCY as usize)
            .try_for_each(|node| {
                api.call(&Request::delete(&format!("/api/v1/nodes/hollow-{node:05}")))
                    .map(drop)
            })
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (first..first + CONCURRENCY)
            .map(|from| scope.spawn(move || delete(from)))
            .collect();
        clients.into_iter().try_for_each(join)
    })?;
    println!(
        "scale: deletion: {} Nodes are deleted after {:.1?}",
        end - first,
        started.elapsed()
    );
    Ok(())
}

fn pods_of(node: u32) -> String {
    format!("/api/v1/pods?fieldSelector=spec.nodeName=hollow-{node:05}")
}

fn create(
    api: &mut Client<'_>,
    kind: &str,
    name: &str,
    replicas: Option<u32>,
    has_token: bool,
) -> Result<()> {
    let requests = json!({"cpu": "100m", "memory": "400Mi"});
    let mut object = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": {
            "automountServiceAccountToken": has_token,
            "nodeSelector": {"hollow": "true"},
            "containers": [{"name": "main", "image": "hollow:1", "resources": {"requests": requests}}],
        }},
    }});
    if let Some(replicas) = replicas {
        object["spec"]["replicas"] = replicas.into();
    }
    api.call(&Request::post(
        &format!("{APPS}/{}s", kind.to_lowercase()),
        &object,
    ))
    .map(drop)
}

fn wait_ready(api: &mut Client<'_>, name: &str) -> Result<()> {
    wait(api, &format!("{APPS}/deployments/{name}"), |it| {
        let wanted = it["spec"]["replicas"].as_u64().unwrap_or(u64::MAX);
        wanted.abs_diff(ready_replicas(it))
    })
}

fn wait_daemons(api: &mut Client<'_>, nodes: u32) -> Result<()> {
    wait(api, &format!("{APPS}/daemonsets/daemon"), |it| {
        let ready = it["status"]["numberReady"].as_u64();
        ready.unwrap_or(0).abs_diff(nodes.into())
    })
}

fn ready_replicas(deployment: &Value) -> u64 {
    deployment["status"]["readyReplicas"].as_u64().unwrap_or(0)
}

fn items(list: &Value) -> u64 {
    let items = list["items"].as_array();
    items.map_or(u64::MAX, |it| it.len() as u64)
}

/// From the response to [`FIRST_POD`].
fn pod_count(list: &Value) -> u64 {
    let remaining = list["metadata"]["remainingItemCount"].as_u64();
    items(list).saturating_add(remaining.unwrap_or(0))
}

/// Polls an object or a list until nothing is `missing`. Gives up at the first error, or if neither that number nor those of
/// all pods and of the ready ones change: the controllers may do other work first.
fn wait(api: &mut Client<'_>, path: &str, missing: impl Fn(&Value) -> u64) -> Result<()> {
    let (mut checked, mut advanced, mut position) = (Instant::now(), Instant::now(), None);
    loop {
        let asked = Instant::now();
        let missing = missing(&api.get(path)?);
        if missing == 0 {
            return Ok(());
        }
        sleep((3 * asked.elapsed()).clamp(POLL, 50 * POLL));
        if checked.elapsed() < REPORT_INTERVAL {
            continue;
        }
        let deployments = api.get(&format!("{APPS}/deployments"))?;
        let deployments = deployments["items"].as_array().into_iter().flatten();
        let ready: u64 = deployments.map(ready_replicas).sum();
        let pods = pod_count(&api.get(FIRST_POD)?);
        println!("scale: {pods} pods, {ready} ready replicas; waiting for {missing} of {path}");
        checked = Instant::now();
        if position.replace((missing, pods, ready)) != position {
            advanced = checked;
        }
        ensure!(
            advanced.elapsed() < STALL_TIMEOUT,
            "no progress for {STALL_TIMEOUT:?} while waiting for {missing} of {path}"
        );
    }
}
