//! `cargo xtask oracle`: runs the pods of `tests/oracle` on Pintle and on a stock node, and compares their statuses,
//! their Events, what their containers see, and the Node objects.

mod differences;
mod facts;
mod table;
mod trial;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use pintle_lab::Wait;
use serde_json::json;

use self::differences::{Accepted, Verdict};
use self::table::{Case, Table};
use self::trial::Trial;
use crate::command::quiet;
use crate::single::{Contender, Single, TIMEOUT};
use crate::{images, target_dir};

/// Pods that run at once on each node.
const CONCURRENCY: usize = 8;
/// The same for the pods that are compared again.
const REPEAT_CONCURRENCY: usize = 2;
/// Differences in more pods than this are not put down to load.
const MAX_REPEATED: usize = 2 * CONCURRENCY;
/// How long Events and logs may trail a status, before they are first read.
const SETTLING: Duration = Duration::from_secs(3);
/// How long a difference must last. One of Events has [`TIMEOUT`]: the kubelet writes them one at a time, so on a slow
/// disk they fall behind the statuses.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// The name that stands for the Node among those of the pods.
const NODE: &str = "node";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pub(crate) pintle: Option<PathBuf>,
    /// Only these pods, or `node`; by default all
    #[arg(value_name = "NAME")]
    pub(crate) only: Vec<String>,
}

/// Fails on a difference that is not accepted and, in a run of all pods, on an accepted one that does not occur.
///
/// Some facts depend on timing, and a kubelet may drop Events. So pods that differ are compared once more, on new nodes.
pub(crate) fn run(workspace: &Path, pintle: &Path, only: &[String]) -> Result<()> {
    let dir = workspace.join("tests/oracle");
    let (table, accepted) = (Table::read(&dir)?, Accepted::read(&dir)?);
    for name in only {
        let is_known = name == NODE || table.cases.contains_key(name);
        ensure!(
            is_known,
            "invalid name {name}: expected {NODE} or a pod of {}",
            dir.display()
        );
    }
    let is_wanted = |name: &str| only.is_empty() || only.iter().any(|it| it == name);
    let [own, stock] = Contender::both(workspace, pintle)?;
    let archives = archives(workspace)?;
    let start = |contender: &Contender| {
        println!("oracle: starting {}", contender.name());
        let mut node = Single::new(workspace)?;
        node.start(contender)?;
        node.equip(&archives)?;
        quiet(
            node.kubectl()?
                .args(["create", "--validate=false", "-f"])
                .arg(dir.join("objects.yaml")),
        )?;
        anyhow::Ok(node)
    };
    let nodes = [start(&own)?, start(&stock)?];

    let mut names: Vec<&str> = table.cases.keys().map(String::as_str).collect();
    names.retain(|it| is_wanted(it));
    let mut verdicts = compare_pods(&nodes, &table, &accepted, &names, CONCURRENCY)?;
    let differing = verdicts.iter().filter(|(_, it)| !it.faults.is_empty());
    let differing: Vec<&str> = differing.map(|(name, _)| *name).collect();
    if is_wanted(NODE) {
        let [own, stock] = nodes.each_ref().map(trial::node_facts);
        verdicts.insert(NODE, accepted.judge(NODE, &own?, &stock?));
    }
    drop(nodes);
    if (1..=MAX_REPEATED).contains(&differing.len()) {
        for fault in differing.iter().flat_map(|it| &verdicts[it].faults) {
            println!("oracle: first attempt: {fault}");
        }
        let nodes = [start(&own)?, start(&stock)?];
        verdicts.extend(compare_pods(
            &nodes,
            &table,
            &accepted,
            &differing,
            REPEAT_CONCURRENCY,
        )?);
    }
    let verdicts: Vec<Verdict> = verdicts.into_values().collect();
    report(workspace, &accepted, &verdicts, only.is_empty())
}

fn compare_pods<'a>(
    nodes: &[Single; 2],
    table: &Table,
    accepted: &Accepted,
    names: &[&'a str],
    concurrency: usize,
) -> Result<BTreeMap<&'a str, Verdict>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let queue = std::iter::from_fn(|| names.get(next.fetch_add(1, Ordering::Relaxed)));
        let verdicts = queue.map(|&name| {
            let verdict = compare_pod(nodes, table, accepted, name, &table.cases[name]);
            (
                name,
                verdict.unwrap_or_else(|error| Verdict::failed(format!("{name}: {error:#}"))),
            )
        });
        verdicts.collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..concurrency).map(|_| scope.spawn(work)).collect();
        let mut verdicts = BTreeMap::new();
        for worker in workers {
            verdicts.extend(
                worker
                    .join()
                    .map_err(|_panic| anyhow!("a comparison panicked"))?,
            );
        }
        Ok(verdicts)
    })
}

/// The demo's images, one that sets a user, a directory, variables and a volume, and one for node agents.
fn archives(workspace: &Path) -> Result<Vec<PathBuf>> {
    let recipe = images::Recipe {
        file: "../oracle/configured",
        reference: "docker.io/library/configured:1",
        packages: &["base-files", "base-passwd", "busybox-static"],
        prepare: None,
        config: || json!({"User": "www-data", "WorkingDir": "/srv/app", "Env": ["FROM_IMAGE=1", "PATH=/bin"], "Volumes": {"/v/image": {}}}),
    };
    let agent = images::Recipe {
        file: "../oracle/agent",
        reference: "docker.io/library/agent:1",
        packages: &[
            "base-files",
            "base-passwd",
            "busybox-static",
            "bpftool",
            "libc6",
            "libcap2",
            "libelf1",
            "zlib1g",
        ],
        prepare: None,
        config: || json!({"Env": ["PATH=/bin:/usr/sbin"]}),
    };
    // Not in target/images, all of which the demo and the tests import.
    std::fs::create_dir_all(target_dir(workspace).join("oracle"))?;
    let mut archives = images::run(workspace)?;
    archives.push(images::build_if_missing(workspace, &recipe)?);
    archives.push(images::build_if_missing(workspace, &agent)?);
    Ok(archives)
}

fn compare_pod(
    nodes: &[Single; 2],
    table: &Table,
    accepted: &Accepted,
    name: &str,
    case: &Case,
) -> Result<Verdict> {
    let [own, stock] = nodes
        .each_ref()
        .map(|node| Trial::begin(node, table, name, case));
    let (mut own, mut stock) = (own?, stock?);
    own.follow_steps().context("on Pintle")?;
    stock.follow_steps().context("on Kubernetes")?;
    std::thread::sleep(SETTLING);
    let (mut verdict, began) = (Ok(Verdict::default()), Instant::now());
    let _still_different =
        Wait::up_to(TIMEOUT)
            .every(Duration::from_secs(2))
            .until("agreement", || {
                verdict = own
                    .observe()
                    .and_then(|own| Ok(accepted.judge(name, &own, &stock.observe()?)));
                let is_early = began.elapsed() < CONVERGENCE_TIMEOUT;
                let may_converge =
                    |it: &Verdict| it.events_differ || (is_early && !it.faults.is_empty());
                !verdict.as_ref().is_ok_and(may_converge)
            });
    own.end()?;
    stock.end()?;
    verdict
}

fn report(
    workspace: &Path,
    accepted: &Accepted,
    verdicts: &[Verdict],
    is_complete: bool,
) -> Result<()> {
    let used: BTreeSet<usize> = verdicts.iter().flat_map(|it| &it.used).copied().collect();
    let mut faults: Vec<String> = verdicts.iter().flat_map(|it| &it.faults).cloned().collect();
    faults.sort();
    if is_complete {
        faults.extend(
            accepted
                .unused(&used)
                .map(|it| format!("this accepted difference did not occur: {it}")),
        );
    }
    let file = target_dir(workspace).join("oracle/differences.txt");
    std::fs::write(&file, faults.join("\n"))?;
    for fault in &faults {
        println!("{fault}");
    }
    let facts: usize = verdicts.iter().map(|it| it.compared).sum();
    println!(
        "oracle: compared {facts} facts of {} objects; {} accepted differences occurred",
        verdicts.len(),
        used.len()
    );
    ensure!(
        faults.is_empty(),
        "{} differences from the stock node; see {}",
        faults.len(),
        file.display()
    );
    Ok(())
}
