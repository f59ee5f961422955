//! `cargo xtask bench journey`: one node of Pintle beside one of stock Kubernetes, from an empty machine to 100 pods.
//!
//! Each runs on a new machine with an ext4 disk. They take each timed step in turn, while the other is idle, and share
//! the idle periods. Pintle goes first, so that the larger node starts beside the smaller one.

pub(crate) mod alone;
pub(super) mod footprint;
pub(super) mod maps;
pub(super) mod paired;
mod summary;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use pintle_lab::{Api, Request, Wait};
use serde_json::{Value, json};

use self::footprint::{Footprint, Meter};
use self::summary::{Group, Row};
use super::figure::save;
use super::report;
use crate::command::quiet;
use crate::images;
use crate::single::{Contender, Single, TIMEOUT};

const DISK_MIB: u32 = 4096;
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// The replicas of web.yaml.
const WEB_PODS: u8 = 3;
/// Pintle is not idle until its store has taken the checkpoint that follows a step by 30 s.
const SETTLE: Duration = Duration::from_secs(35);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Repetitions, each on new machines
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Pods of the rollout
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=100))]
    pods: u8,
    /// Length of each idle measurement, which follows a pause of a quarter of that
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Instead: Pintle alone, with each step of web.yaml and a restart
    #[arg(long, conflicts_with_all = ["rounds", "pods", "seconds"])]
    alone: bool,
}

/// One contender's figures of one round.
struct Sample {
    /// In seconds, like the next two.
    ready: f64,
    page: f64,
    rollout: f64,
    empty: Footprint,
    loaded: Footprint,
}

/// Measures and reports. A missed target is not an error.
pub(crate) fn run(workspace: &Path, mut options: Options) -> Result<()> {
    let pintle = crate::binary(workspace, options.pintle.take())?;
    if options.alone {
        return alone::run(workspace, &pintle);
    }
    let contenders = Contender::both(workspace, &pintle)?;
    let image = images::nginx(workspace)?;
    let mut meter = Meter::new(workspace, Duration::from_secs(options.seconds))?;
    let mut rounds = Vec::new();
    for number in 1..=options.rounds {
        println!("bench journey: round {number} of {}", options.rounds);
        rounds.push(round(
            workspace,
            &contenders,
            &image,
            &mut meter,
            options.pods,
        )?);
    }
    let groups = groups(&rounds, options.pods);
    save(workspace, "journey.svg", &summary::chart(&groups))?;
    let table = summary::table(&groups);
    save(workspace, "journey.md", &table)?;
    let rows = groups.into_iter().flat_map(|it| it.rows);
    let figures: Vec<_> = rows.flat_map(|it| it.figures).collect();
    report(workspace, "journey", &figures)?;
    println!("\n{table}");
    meter.warn()
}

/// The rows of the table.
fn groups(rounds: &[[Sample; 2]], pods: u8) -> [Group; 3] {
    let row = |state: &str, label: &str, unit, pick: &dyn Fn(&Sample) -> f64| {
        let samples = [0, 1].map(|at| rounds.iter().map(|it| pick(&it[at])).collect());
        Row::new(state, label, unit, samples)
    };
    let idle = |state: &str, of: fn(&Sample) -> &Footprint| Group {
        title: format!("Idle {state}"),
        rows: vec![
            row(state, "memory", "MiB", &|it| of(it).memory),
            row(state, "CPU", "% of a core", &|it| of(it).cpu),
            row(state, "disk writes", "KiB/s", &|it| of(it).writes),
        ],
    };
    let times = Group {
        title: "Time".to_owned(),
        rows: vec![
            row("", "empty machine to Ready", "s", &|it| it.ready),
            row("", "kubectl apply to the first page", "s", &|it| it.page),
            row("", &format!("rollout of {pods} pods"), "s", &|it| {
                it.rollout
            }),
        ],
    };
    let state = format!("with {pods} pods");
    let mut loaded = idle(&state, |it| &it.loaded);
    let overhead = |it: &Sample| it.loaded.memory - it.loaded.workload;
    let overhead = row(&state, "memory other than nginx's", "MiB", &overhead);
    loaded.rows.push(overhead);
    [times, idle("without pods", |it| &it.empty), loaded]
}

fn round(
    workspace: &Path,
    contenders: &[Contender; 2],
    image: &Path,
    meter: &mut Meter,
    pods: u8,
) -> Result<[Sample; 2]> {
    let names = contenders.each_ref().map(Contender::name);
    let failed = |at: usize| format!("failed to measure {}", names[at]);
    let launch = |at: usize| start(workspace, &contenders[at], image).with_context(|| failed(at));
    let (own, own_ready) = launch(0)?;
    let (peer, peer_ready) = launch(1)?;
    let mut nodes = [own, peer];
    let mut idle = |nodes: &mut [Single; 2], pods: u8, settled| {
        let machines = [0, 1].map(|at| (names[at], nodes[at].machine()));
        let footprints = meter.measure(machines, pods.into(), settled);
        // A failed node explains a failed measurement.
        for (at, node) in nodes.iter_mut().enumerate() {
            check(node, pods).with_context(|| failed(at))?;
        }
        footprints
    };
    // Each contender's time for a step, and the instant at which Pintle has settled after it.
    let in_turn = |step: &dyn Fn(usize) -> Result<Duration>| {
        let step = |at| {
            footprint::wait_quiet()
                .and_then(|()| step(at))
                .with_context(|| failed(at))
        };
        let own = step(0)?;
        let settled = Instant::now() + SETTLE;
        anyhow::Ok(([own, step(1)?], settled))
    };
    let (page, settled) = in_turn(&|at| {
        let page = first_page(workspace, &nodes[at])?;
        delete_web(workspace, &nodes[at]).map(|()| page)
    })?;
    let empty = idle(&mut nodes, 0, settled)?;
    let (rollout, settled) = in_turn(&|at| {
        quiet(&mut on_web(workspace, &nodes[at], "apply")?)?;
        roll_out(&nodes[at], pods)
    })?;
    let loaded = idle(&mut nodes, WEB_PODS + pods, settled)?;
    let ready = [own_ready, peer_ready];
    Ok([0, 1].map(|at| Sample {
        ready: ready[at].as_secs_f64(),
        page: page[at].as_secs_f64(),
        rollout: rollout[at].as_secs_f64(),
        empty: empty[at],
        loaded: loaded[at],
    }))
}

/// A node with its DNS and the image, and the time that it took to become Ready, which includes neither.
fn start(workspace: &Path, contender: &Contender, image: &Path) -> Result<(Single, Duration)> {
    let (node, ready) = boot(workspace, contender)?;
    node.equip(&[image.to_owned()])?;
    Ok((node, ready))
}

/// A node on a new machine, and the time that it took to become Ready.
fn boot(workspace: &Path, contender: &Contender) -> Result<(Single, Duration)> {
    let mut node = Single::new(workspace)?;
    node.machine().disk().use_ext4(DISK_MIB)?;
    if matches!(contender, Contender::Pintle(_)) {
        // Its log counts as disk writes, as those of Kubernetes do.
        std::os::unix::fs::symlink("data/node.log", node.machine().dir().join("log"))?;
    }
    footprint::wait_quiet()?;
    contender.preload()?;
    let started = Instant::now();
    node.start(contender)?;
    Ok((node, started.elapsed()))
}

/// Fails unless the daemons, the pods of the add-ons and `expected` others run, all without a restart.
fn check(node: &mut Single, expected: u8) -> Result<()> {
    node.check()?;
    let list = node.connect()?.get("/api/v1/pods")?;
    let mut found = 0;
    for pod in list["items"].as_array().into_iter().flatten() {
        let status = &pod["status"]["containerStatuses"][0];
        ensure!(
            status["ready"] == true && status["restartCount"] == 0,
            "pod {} is not ready or has restarted: {status}",
            pod["metadata"]["name"]
        );
        found += u8::from(pod["metadata"]["namespace"] == "default");
    }
    ensure!(found == expected, "expected {expected} pods, found {found}");
    Ok(())
}

/// `kubectl VERB -f web.yaml`.
fn on_web(workspace: &Path, node: &Single, verb: &str) -> Result<Command> {
    let mut kubectl = node.kubectl()?;
    kubectl
        .args([verb, "-f"])
        .arg(workspace.join("tests/manifests/web.yaml"));
    Ok(kubectl)
}

/// Deletes web.yaml once all its pods run, and waits until they are gone.
fn delete_web(workspace: &Path, node: &Single) -> Result<()> {
    wait_available(&mut watch(node, "web-api")?, WEB_PODS)?;
    quiet(&mut on_web(workspace, node, "delete")?)?;
    let mut api = node.connect()?;
    Wait::up_to(TIMEOUT).retry("the end of the pods", || {
        let list = api.get("/api/v1/namespaces/default/pods")?;
        ensure!(list["items"] == json!([]), "{list}");
        Ok(())
    })
}

/// From the start of `kubectl apply` of web.yaml until its ClusterIP serves a client on the node.
fn first_page(workspace: &Path, node: &Single) -> Result<Duration> {
    let apply = |more: &[&str]| quiet(on_web(workspace, node, "apply")?.args(more));
    // Fills kubectl's caches.
    apply(&["--dry-run=client"])?;
    let mut api = node.connect()?;
    api.get("/version")?;
    let client = || {
        node.machine().enter()?;
        let started = Instant::now();
        apply(&[])?;
        let service = api.get("/api/v1/namespaces/default/services/web-api")?;
        let address = SocketAddr::new(
            service["spec"]["clusterIP"]
                .as_str()
                .unwrap_or_default()
                .parse()?,
            80,
        );
        Wait::up_to(TIMEOUT)
            .every(Duration::from_millis(2))
            .retry("the first page", || {
                // Until kube-proxy has a rule, a SYN is lost. Waiting for its retransmission would add a second.
                let page = Api::plain(address).connect_timeout(Duration::from_millis(20));
                page.timeout(TIMEOUT).text("/")?;
                Ok(started.elapsed())
            })
    };
    let time = std::thread::scope(|scope| scope.spawn(client).join());
    // This process leaves the machine's cgroup, where it would be measured.
    node.machine().pause(false)?;
    time.map_err(|_panic| anyhow!("the client panicked"))?
}

/// From the creation of a Deployment of nginx until all its pods are available.
fn roll_out(node: &Single, pods: u8) -> Result<Duration> {
    let labels = json!({"app": "many"});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "many"}, "spec": {
        "replicas": pods, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "nginx:1.27"}]}},
    }});
    let mut api = node.connect()?;
    let mut web = watch(node, "web-api")?;
    wait_available(&mut web, WEB_PODS)?;
    let mut many = watch(node, "many")?;
    api.get("/version")?;
    let started = Instant::now();
    api.call(&Request::post(DEPLOYMENTS, &deployment))?;
    wait_available(&mut many, pods)?;
    Ok(started.elapsed())
}

/// Watches a Deployment. Polling would take CPU time from the node.
fn watch(node: &Single, name: &str) -> Result<Api> {
    let mut api = node.connect()?;
    let path = format!("{DEPLOYMENTS}?watch=1&fieldSelector=metadata.name%3D{name}");
    api.send(&Request::get(path))?;
    Ok(api)
}

fn wait_available(watch: &mut Api, pods: u8) -> Result<()> {
    let mut status = Value::Null;
    while status["availableReplicas"] != pods {
        let stalled = || format!("expected {pods} available pods: {status}");
        let mut event = watch.event().with_context(stalled)?.with_context(stalled)?;
        ensure!(event["type"] != "ERROR", "the watch failed: {event}");
        status = event["object"]["status"].take();
    }
    Ok(())
}
