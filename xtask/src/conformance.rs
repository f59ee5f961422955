//! `cargo xtask conformance`: Kubernetes' own conformance suite against a cluster of two nodes.
//!
//! The suite and its images are built once from Debian 12's packages, under `target/conformance`.
//! The cluster and the suite run in network namespaces that have no route out of the machine.

mod images;
mod runner;
mod suite;
mod tokens;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, unshare};

use crate::command::quiet;
use crate::{cluster, target_dir};
use runner::{Outcome, Runner, Verdict};
use suite::Suite;

/// Tests that Kubernetes v1.36 fails too, with the reason. They run only with `--all`.
const OBSOLETE: [(&str, &str); 2] = [
    (
        "Daemon set [Serial] should update pod when spec was updated",
        "obsolete: expects `creationTimestamp: null` in a ControllerRevision, which 1.34 no longer writes",
    ),
    (
        "Events API should ensure that an event can be fetched, patched",
        "obsolete: patches an Event's immutable note, which 1.20 allowed by mistake",
    ),
];

/// Nothing listens there, so queries for external names fail at once.
const NODE_SETTINGS: &str = "dns: {upstreams: [\"198.19.0.1:53\"]}\n";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only the tests whose names match this regular expression
    focus: Option<String>,
    /// Also run the tests that are obsolete
    #[arg(long)]
    all: bool,
    /// Let the expression match tests outside [Conformance]. Those of storage mount file systems and create loop
    /// devices in the mount namespace of PID 1, so use a disposable machine
    #[arg(long, requires = "focus")]
    extended: bool,
    /// Nodes of the cluster
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=9))]
    nodes: u8,
    /// Tests to run at a time; those marked [Serial] run alone afterwards
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Time limit of one test, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u64,
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
}

/// Builds what is missing, runs the selected tests and prints the score. Fails if a test fails.
pub(crate) fn run(workspace: &Path, options: &Options) -> Result<()> {
    cluster::need_root()?;
    let dir = std::path::absolute(target_dir(workspace))?.join("conformance");
    let suite = Suite::build(workspace, &dir)?;
    let archives = images::build(workspace, &suite, &dir.join("images"))?;
    let tests = runner::list(&suite, options.focus.as_deref(), options.extended)?;
    let pintle = crate::binary(workspace, options.pintle.clone())?;

    cluster::ensure_absent(workspace)?;
    let results = dir.join("results");
    if results.exists() {
        fs::remove_dir_all(&results).context("failed to remove the last results")?;
    }
    fs::create_dir_all(&results)?;
    let (mut outcomes, mut selected) = (Vec::new(), Vec::new());
    for name in tests {
        match reason_not_to_run(&name).filter(|_| !options.all) {
            Some(reason) => outcomes.push(Outcome::not_run(name, reason)),
            None => selected.push(name),
        }
    }

    let test = || {
        let settings = cluster::Settings {
            servers: "",
            all: NODE_SETTINGS,
        };
        cluster::up(workspace, &pintle, 1, options.nodes - 1, settings)?;
        cluster::import(workspace, &archives)?;
        let kubectl = cluster::kubectl(workspace)?;
        let runner = Runner {
            suite: &suite,
            kubeconfig: &kubectl.kubeconfig,
            logs: &results,
            timeout: Duration::from_secs(options.timeout),
        };
        let outcomes = tokens::while_providing(&kubectl, || runner.run(&selected, options.jobs));
        cluster::save_logs(workspace, &results)?;
        outcomes?
    };
    outcomes.extend(isolated(|| {
        let outcomes = test();
        let down = cluster::down(workspace);
        outcomes.and_then(|outcomes| down.map(|()| outcomes))
    })?);
    report(&mut outcomes, &results)
}

fn reason_not_to_run(test: &str) -> Option<String> {
    let obsolete = OBSOLETE.iter().find(|(part, _)| test.contains(part));
    obsolete.map(|(_, reason)| (*reason).to_owned())
}

/// Runs `work` on a thread in a new network namespace, which its threads and children inherit.
fn isolated<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("failed to create a network namespace")?;
            quiet(Command::new("ip").args(["link", "set", "lo", "up"]))?;
            work()
        });
        thread.join()
    })
    .unwrap_or_else(|_| Err(anyhow!("the test runner panicked")))
}

/// Writes `results.tsv` and prints the score by SIG.
fn report(outcomes: &mut [Outcome], results: &Path) -> Result<()> {
    outcomes.sort_by(|a, b| (a.sig(), &a.name).cmp(&(b.sig(), &b.name)));
    let table = results.join("results.tsv");
    let rows: Vec<_> = outcomes.iter().map(Outcome::row).collect();
    fs::write(&table, rows.join("\n") + "\n")
        .with_context(|| format!("failed to write {}", table.display()))?;

    let count = |of: &[Outcome]| {
        [Verdict::Passed, Verdict::Failed, Verdict::NotRun]
            .map(|verdict| of.iter().filter(|it| it.verdict == verdict).count())
    };
    println!("\n{:<16} passed  failed  not run", "SIG");
    for group in outcomes.chunk_by(|a, b| a.sig() == b.sig()) {
        let [passed, failed, not_run] = count(group);
        println!(
            "{:<16} {passed:>6} {failed:>7} {not_run:>8}",
            group[0].sig()
        );
    }
    for outcome in outcomes.iter().filter(|it| it.verdict == Verdict::Failed) {
        println!("\nfailed: {}\n  {}", outcome.name, outcome.detail);
    }
    let [passed, failed, not_run] = count(outcomes);
    println!(
        "\nconformance: {passed} of {} passed, {failed} failed, {not_run} not run; see {}",
        outcomes.len(),
        table.display()
    );
    ensure!(failed == 0, "{failed} conformance tests failed");
    Ok(())
}
