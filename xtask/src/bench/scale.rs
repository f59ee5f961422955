//! `cargo xtask bench scale`: Kubernetes' limit of 5 000 nodes and 150 000 pods, on three servers.
//!
//! The nodes are those of `bench fleet` without pod workers. docs/performance.md describes the phases.

mod client;
mod cluster;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::fleet::{Fleet, build_fleet, plain, seconds};
use super::http::Request;
use super::memory::{cpu_ticks, peak_rss_mib};
use super::{Figure, report};
use client::{Client, VERBS};
use cluster::{Cluster, SERVERS, address};

const APPS: &str = "/apis/apps/v1/namespaces/default";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// One of them is a DaemonSet's.
const PODS_PER_NODE: u32 = 30;
const REPLICAS: u32 = 250;
/// Deployments that start at a time, and clients that delete Nodes.
const CONCURRENCY: u32 = 8;
/// Two heartbeats of each node.
const IDLE: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(100);
/// For one object to reach its state.
const TIMEOUT: Duration = Duration::from_mins(5);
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
}

pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    crate::cluster::need_root()?;
    let program = options.fleet.map_or_else(|| build_fleet(workspace), Ok)?;
    let cluster = Cluster::start(&crate::binary(workspace, options.pintle)?)?;
    let logs = crate::target_dir(workspace).join("bench/scale");
    std::fs::create_dir_all(&logs)?;
    let mut probe = Client::new(&cluster);
    let object = json!({"metadata": {"name": "probe"}});
    probe.call(&Request::post(
        "/api/v1/namespaces/default/configmaps",
        &object,
    ))?;
    let token = cluster.pintle(&["token", "create", "--ttl", "1h"])?;
    let servers: Vec<_> = (0..SERVERS).map(address).collect();
    let mut command = cluster.load.command(program);
    command.args([&servers.join(","), token.trim(), &options.nodes.to_string()]);
    let fleet = Fleet::start(command, &["--light"], &logs)?;
    let mut run = Run {
        cluster: &cluster,
        fleet,
        probe,
        nodes: options.nodes,
        figures: Vec::new(),
    };
    let result = run.phases();
    cluster.save_logs(&logs)?;
    result.with_context(|| format!("the logs are in {}", logs.display()))?;
    report(workspace, "scale", &run.figures)
}

struct Run<'a> {
    cluster: &'a Cluster,
    fleet: Fleet,
    probe: Client<'a>,
    nodes: u32,
    figures: Vec<Figure>,
}

impl Run<'_> {
    fn phases(&mut self) -> Result<()> {
        let (cluster, nodes) = (self.cluster, self.nodes);
        let (kept, replicated) = (nodes - nodes / 5, nodes * (PODS_PER_NODE - 1));
        let api = &mut Client::new(cluster);
        self.phase("join", |fleet| {
            create(api, "DaemonSet", "daemon", None)?;
            fleet.wait("ready")?;
            wait_daemons(api, nodes)
        })?;
        self.phase("pods", |fleet| start_pods(api, fleet, replicated))?;
        self.phase("idle", |_| {
            sleep(IDLE);
            Ok(())
        })?;
        self.phase("failover", |_| fail_over(cluster, api, nodes))?;
        self.phase("deletion", |fleet| {
            fleet.stop_from(kept)?;
            delete_nodes(cluster, kept, nodes)?;
            for node in kept..nodes {
                wait(api, &pods_of(node), |list| list["items"] == json!([]))?;
            }
            for number in 0..replicated.div_ceil(REPLICAS) {
                wait_ready(api, &format!("load-{number}"))?;
            }
            wait_daemons(api, kept)
        })?;
        // The pods themselves must agree with their controllers. The one that is listed makes up for the failover's.
        wait(api, "/api/v1/pods?limit=1", |list| {
            list["metadata"]["remainingItemCount"] == replicated + kept
        })?;
        wait(
            api,
            "/api/v1/pods?fieldSelector=status.phase!=Running",
            |list| list["items"] == json!([]),
        )?;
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
        let before = (cluster.cpu_ticks()?, cpu_ticks(pid)?);
        let (took, latencies) = thread::scope(|scope| {
            let probe = scope.spawn(|| self.probe.probe(nodes, &done));
            let work = scope.spawn(|| work(&mut self.fleet).map(|()| started.elapsed()));
            let guarded = (0_u64..)
                .take_while(|_| !work.is_finished())
                .try_for_each(|tick| {
                    let available = cluster.guard_memory()?;
                    if tick % 100 == 0 {
                        println!(
                            "scale: {name}: {} s, {available} MiB available",
                            started.elapsed().as_secs()
                        );
                    }
                    sleep(POLL);
                    anyhow::Ok(())
                });
            done.store(true, Ordering::Relaxed);
            guarded.and_then(|()| Ok((join(work)?, join(probe)?)))
        })
        .with_context(|| format!("phase {name} failed"))?;
        self.fleet.check()?;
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

fn start_pods(api: &mut Client<'_>, fleet: &Fleet, pods: u32) -> Result<()> {
    let count = pods.div_ceil(REPLICAS);
    for number in 0..count + CONCURRENCY {
        if let Some(oldest) = number.checked_sub(CONCURRENCY) {
            wait_ready(api, &format!("load-{oldest}"))?;
            if (oldest + 1) % 20 == 0 {
                println!(
                    "scale: pods: {} of {count} Deployments are ready",
                    oldest + 1
                );
            }
        }
        fleet.check()?;
        if number < count {
            let replicas = REPLICAS.min(pods - number * REPLICAS);
            create(api, "Deployment", &format!("load-{number}"), Some(replicas))?;
        }
    }
    Ok(())
}

/// Kills the leader, and waits until a new Deployment runs and every node has renewed its Lease.
fn fail_over(cluster: &Cluster, api: &mut Client<'_>, nodes: u32) -> Result<()> {
    let revision = |object: &Value| {
        object["metadata"]["resourceVersion"]
            .as_str()?
            .parse::<u64>()
            .ok()
    };
    cluster.kill_leader()?;
    let started = Instant::now();
    let elected =
        revision(&api.get(&format!("{LEASES}?limit=1"))?).context("no resourceVersion")?;
    create(api, "Deployment", "failover", Some(1))?;
    wait_ready(api, "failover")?;
    println!(
        "scale: failover: a new Deployment is ready after {:.1?}",
        started.elapsed()
    );
    wait(api, LEASES, |list| {
        let leases = list["items"].as_array().into_iter().flatten();
        let hollow = leases.filter(|it| {
            it["metadata"]["name"]
                .as_str()
                .is_some_and(|it| it.starts_with("hollow-"))
        });
        hollow.filter(|it| revision(it) > Some(elected)).count() == nodes as usize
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

fn create(api: &mut Client<'_>, kind: &str, name: &str, replicas: Option<u32>) -> Result<()> {
    let requests = json!({"cpu": "100m", "memory": "400Mi"});
    let mut object = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": {
            "automountServiceAccountToken": false,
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
        let ready = &it["status"]["readyReplicas"];
        ready.is_number() && *ready == it["spec"]["replicas"]
    })
}

fn wait_daemons(api: &mut Client<'_>, nodes: u32) -> Result<()> {
    wait(api, &format!("{APPS}/daemonsets/daemon"), |it| {
        it["status"]["numberReady"] == nodes
    })
}

/// Polls an object or a list. Unlike `Wait`, it gives up at the first error.
fn wait(api: &mut Client<'_>, path: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
    let started = Instant::now();
    loop {
        let asked = Instant::now();
        let object = api.get(path)?;
        if holds(&object) {
            return Ok(());
        }
        ensure!(
            started.elapsed() < TIMEOUT,
            "timed out waiting for {path}: {}",
            object.get("status").unwrap_or(&object["metadata"])
        );
        sleep((3 * asked.elapsed()).clamp(POLL, 20 * POLL));
    }
}
