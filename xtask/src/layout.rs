//! `cargo xtask layout`: records which functions a node calls, and writes the linker script that moves the others away.
//!
//! A node runs a fifth of its code, but that is spread over the whole binary. The kernel reads and maps the pages around
//! each fault, and the node locks them, so without the script nearly all code is resident. The script also moves the code
//! that runs only at the start, which the node then releases (`agent/src/node/process.rs`).
//!
//! The script lists unused code, by crate and by the prefixes of symbol names without their hashes. So it outlasts new
//! dependencies, but each listed function that an edit puts to use makes its neighbours resident again. An outdated script
//! only saves less.

mod map;
mod script;
mod trace;

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Cluster, Node, Request, Wait};

use self::script::Called;
use crate::command::{quiet, run as run_command};
use crate::static_build::Arch;
use crate::{cluster, images, peers, target_dir};

const SCRIPT: &str = "agent/cmd/layout.ld";
const CONFIG: &str = "nodeIp: 198.18.0.10\nimageGCHighThresholdPercent: 100\n";
const START_TIMEOUT: Duration = Duration::from_mins(3);
/// The time after which a ready node releases the code of its start.
const END_OF_START: Duration = Duration::from_secs(5);
/// Long enough for the periodic work of an idle node.
const IDLE: Duration = Duration::from_secs(65);

const ROLLOUT: &str = "rollout status deployment/web-api --timeout=3m";
const FIRST_START: [&str; 10] = [
    "get --raw /readyz",
    "create serviceaccount layout",
    "create token layout",
    "apply --dry-run=client -f tests/manifests/web.yaml",
    "apply -f tests/manifests/web.yaml",
    ROLLOUT,
    "delete -f tests/manifests/web.yaml",
    "wait --for=delete pods --all --timeout=3m",
    "apply -f tests/manifests/web.yaml",
    ROLLOUT,
];
const NODE: &str = "/api/v1/nodes/n0";
const READS: [&str; 5] = [
    "/version",
    NODE,
    "/api/v1/pods",
    "/api/v1/namespaces/default/pods",
    "/api/v1/namespaces/default/services/web-api",
];
const WATCH: &str = "/apis/apps/v1/deployments?watch=1&fieldSelector=metadata.name%3Dweb-api";
const RESTART: [&str; 10] = [
    "get nodes",
    "cordon n0",
    "uncordon n0",
    "label node n0 layout=recorded",
    "rollout restart deployment/web-api",
    ROLLOUT,
    "get all",
    "logs deployment/web-api",
    "scale deployment/web-api --replicas=1",
    ROLLOUT,
];

/// Writes the script. `pintle` is a release build with its link map in `FILE.map`.
pub(crate) fn run(workspace: &Path, pintle: Option<PathBuf>) -> Result<()> {
    cluster::need_root()?;
    ensure!(Arch::HOST == Arch::Amd64, "tracing needs an x86-64 host");
    let pintle = pintle.map_or_else(|| build(workspace), Ok)?;
    let map = pintle.with_added_extension("map");
    let map =
        fs::read_to_string(&map).with_context(|| format!("failed to read {}", map.display()))?;
    let functions: Vec<_> = map.lines().filter_map(map::Function::parse).collect();
    let addresses: Vec<_> = functions.iter().map(|it| it.address).collect();
    let called = record(workspace, &pintle.canonicalize()?, &addresses)?;
    ensure!(
        functions
            .iter()
            .any(|function| function.name.contains("Cs???")),
        "invalid link map: expected symbols in Rust's v0 mangling"
    );
    let (text, moved) = script::render(&functions, &called);
    fs::write(workspace.join(SCRIPT), text).with_context(|| format!("failed to write {SCRIPT}"))?;
    println!(
        "layout: {} of {} functions were called after the start; {SCRIPT} moves {:.1} MiB",
        called.later.len(),
        functions.len(),
        moved as f64 / 1_048_576.0
    );
    Ok(())
}

/// Builds a release binary with its link map in `FILE.map`, and without folding identical functions.
pub(crate) fn build(workspace: &Path) -> Result<PathBuf> {
    let binary = target_dir(workspace).join("release/pintle");
    run_command(
        Command::new("cargo")
            .args([
                "build",
                "--release",
                "--package",
                "pintle",
                "--bin",
                "pintle",
            ])
            .env("PINTLE_LINK_MAP", binary.with_added_extension("map"))
            .current_dir(workspace),
    )?;
    Ok(binary)
}

/// The functions that a node calls to start, run web.yaml, restart, roll out and idle.
fn record(workspace: &Path, pintle: &Path, functions: &[u64]) -> Result<Called> {
    peers::kubectl(workspace)?;
    let image = images::nginx(workspace)?;
    let mut cluster = Cluster::builder(pintle)
        .server("n0", 10)
        .config(CONFIG)
        .prepare()?;
    cluster.nodes[0].machine.set_hostname("n0");
    let node = &cluster.nodes[0];
    let kubectl = |line: &str| quiet(node.kubectl_command(line).current_dir(workspace));
    let mut called = Called::default();
    traced(node, functions, &mut called, || {
        node.import(&[&image])?;
        FIRST_START.into_iter().try_for_each(kubectl)?;
        read_by_http1(node)?;
        // The node reports the image in its status. Any other change of a Node runs most of the same code.
        Wait::up_to(START_TIMEOUT).retry("the image in the Node", || {
            let status = node.api()?.get(NODE)?["status"].take();
            ensure!(status["images"][0].is_object(), "{status}");
            Ok(())
        })?;
        std::thread::sleep(END_OF_START);
        Ok(())
    })?;
    called.later.extend(of_helper(node, functions)?);
    traced(node, functions, &mut called, || {
        RESTART.into_iter().try_for_each(kubectl)?;
        std::thread::sleep(IDLE);
        Ok(())
    })?;
    Ok(called)
}

/// What the small processes of a node call on their way from `main` to their own crate. They never release it.
fn of_helper(node: &Node, functions: &[u64]) -> Result<HashSet<u64>> {
    let [pid, output] = ["helper.pid", "helper.log"].map(|name| node.machine.dir().join(name));
    let mut command = Command::new(&node.binary);
    command.arg("keep-sockets").arg(&pid);
    let output = fs::File::create(output)?;
    trace::calls(&command, output, &node.binary, functions, |_recorder| {
        Wait::up_to(START_TIMEOUT).until("the helper's start", || pid.exists())
    })
}

/// Scripts and most client libraries use HTTP/1.1 and plain JSON, unlike kubectl.
fn read_by_http1(node: &Node) -> Result<()> {
    let mut api = node.api()?;
    for path in READS {
        api.get(path)?;
    }
    api.send(&Request::get(WATCH))?;
    api.event().map(drop)
}

/// Starts the node, runs `work` once its start is over, and stops it. Its pods keep running.
fn traced(
    node: &Node,
    functions: &[u64],
    called: &mut Called,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let daemon = node.daemon_command("up")?;
    let output = node.machine.dir().join("output");
    let log = fs::File::create(&output)?;
    let read = || fs::read_to_string(&output).unwrap_or_default();
    let at_end = trace::calls(&daemon, log, &node.binary, functions, |recorder| {
        let is_ready = || read().lines().any(|line| line == "ready");
        Wait::up_to(START_TIMEOUT).until("ready", is_ready)?;
        std::thread::sleep(END_OF_START);
        called.at_start.extend(recorder.restart()?);
        work()?;
        called.later.extend(recorder.restart()?);
        Ok(())
    })
    .with_context(read)?;
    called.at_start.extend(at_end);
    Ok(())
}
