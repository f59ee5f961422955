//! `cargo xtask conformance`: Kubernetes' own conformance suite against a cluster of two nodes.
//!
//! The suite is one that upstream publishes, or else 1.20's, which is built with its images from Debian 12's packages.
//! The cluster and the suite run in network namespaces that have no route out of the machine.

mod images;
mod network;
mod published;
mod runner;
mod submission;
mod suite;
mod tokens;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::Netns;

use crate::journey::Kubectl;
use crate::{cluster, peers, target_dir};
use published::{Published, Selection};
use runner::{Outcome, Runner, Verdict};
use suite::Suite;

/// Tests of behaviour that Kubernetes v1.36 no longer has or requires, with the reason. They run only with `--all`.
const OBSOLETE: [(&str, &str); 7] = [
    (
        "Daemon set [Serial] should update pod when spec was updated",
        "obsolete: expects `creationTimestamp: null` in a ControllerRevision, which 1.34 no longer writes",
    ),
    (
        "Events API should ensure that an event can be fetched, patched",
        "obsolete: patches an Event's immutable note, which 1.20 allowed by mistake",
    ),
    (
        "[sig-network] EndpointSlice",
        "obsolete: uses discovery.k8s.io/v1beta1, which 1.25 removed",
    ),
    (
        "Services should implement service.kubernetes.io/headless",
        "obsolete: labels a Service, and since 1.35 kube-proxy reads this label only on EndpointSlices",
    ),
    (
        "ESIPP [Slow] should work for type=NodePort",
        "obsolete: expects no masquerading from a pod to another node's address, as on GCE; kubernetes#125203 dropped that",
    ),
    ("should create service with ipv4,v6 cluster ip", NO_POLICY),
    ("should create service with ipv6,v4 cluster ip", NO_POLICY),
];
const NO_POLICY: &str =
    "obsolete: sets two ipFamilies without ipFamilyPolicy, which Kubernetes now refuses";

/// Nothing listens there, so queries for external names fail at once.
const NODE_SETTINGS: &str = "dns: {upstreams: [\"198.19.0.1:53\"]}\n";
/// Unused addresses on the nodes' link.
const SERVER_SETTINGS: &str = "loadBalancerRanges: [198.19.0.128/26]\n";
const DUAL_STACK_SETTINGS: &str =
    "podCidr: 10.244.0.0/16,fd00:244::/48\nserviceCidr: 10.96.0.0/16,fd00:96::/108\n";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only the tests whose names match this regular expression
    focus: Option<String>,
    /// A directory with a prebuilt e2e.test and ginkgo of Kubernetes 1.25 or later, instead of Debian's 1.20
    #[arg(long, value_name = "DIR", conflicts_with_all = ["all", "network", "timeout"])]
    suite: Option<PathBuf>,
    /// Also run the tests that are obsolete
    #[arg(long)]
    all: bool,
    /// Let the expression match tests outside [Conformance]. Those of storage mount file systems and create loop
    /// devices in the mount namespace of PID 1, so use a disposable machine
    #[arg(long, requires = "focus")]
    extended: bool,
    /// Run the tests of Services, NetworkPolicy and pod networking outside [Conformance] instead
    #[arg(long, conflicts_with = "extended")]
    network: bool,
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
    cluster::ensure_absent(workspace)?;
    let dir = std::path::absolute(target_dir(workspace))?.join("conformance");
    match &options.suite {
        Some(suite) => run_published(workspace, &dir, &Published::open(suite)?, options),
        None => run_debians(workspace, &dir, options),
    }
}

fn run_published(workspace: &Path, dir: &Path, suite: &Published, options: &Options) -> Result<()> {
    let kubectl = suite
        .kubectl()
        .map_or_else(|| peers::stock_kubectl(workspace), Ok)?;
    let kubectl = std::path::absolute(kubectl)?;
    let lab = Lab::new(
        workspace,
        dir,
        suite.images(&dir.join("downloads"))?,
        options,
    )?;
    let selection = Selection {
        focus: options.focus.as_deref(),
        extended: options.extended,
        jobs: options.jobs,
    };
    let mut outcomes = lab.run(false, |admin| {
        let kubeconfig = std::path::absolute(&admin.kubeconfig)?;
        suite.run(&selection, (&kubectl, &kubeconfig), &lab.results)
    })?;
    report(&mut outcomes, &lab.results)?;
    if options.focus.is_none() {
        submission::write(&lab.results, suite, &lab.pintle, options)?;
    }
    Ok(())
}

fn run_debians(workspace: &Path, dir: &Path, options: &Options) -> Result<()> {
    let suite = Suite::build(workspace, dir)?;
    let archives = images::build(workspace, &suite, &dir.join("images"))?;
    let tests = select(&suite, options)?;
    let lab = Lab::new(workspace, dir, archives, options)?;
    let (mut outcomes, mut selected) = (Vec::new(), Vec::new());
    for name in tests {
        match reason_not_to_run(&name, options) {
            Some(reason) => outcomes.push(Outcome::not_run(name, reason.to_owned())),
            None => selected.push(name),
        }
    }
    let (dual_stack, single_stack): (Vec<_>, Vec<_>) = selected
        .into_iter()
        .partition(|name| name.contains(network::DUAL_STACK));
    for (tests, ipv6) in [(single_stack, false), (dual_stack, true)] {
        if tests.is_empty() {
            continue;
        }
        outcomes.extend(lab.run(ipv6, |kubectl| {
            let runner = Runner {
                suite: &suite,
                kubeconfig: &kubectl.kubeconfig,
                logs: &lab.results,
                timeout: Duration::from_secs(options.timeout),
            };
            tokens::while_providing(kubectl, || runner.run(&tests, options.jobs))?
        })?);
    }
    report(&mut outcomes, &lab.results)
}

/// The cluster that a suite runs against.
struct Lab<'a> {
    workspace: &'a Path,
    pintle: PathBuf,
    archives: Vec<PathBuf>,
    nodes: u8,
    results: PathBuf,
}

impl<'a> Lab<'a> {
    /// Builds Pintle, and empties the directory of the results.
    fn new(
        workspace: &'a Path,
        dir: &Path,
        archives: Vec<PathBuf>,
        options: &Options,
    ) -> Result<Self> {
        let pintle = crate::binary(workspace, options.pintle.clone())?;
        let results = dir.join("results");
        if results.exists() {
            fs::remove_dir_all(&results).context("failed to remove the last results")?;
        }
        fs::create_dir_all(&results)?;
        Ok(Self {
            workspace,
            pintle,
            archives,
            nodes: options.nodes,
            results,
        })
    }

    /// Runs `tests` beside a new cluster, in a network namespace that reaches nothing else.
    fn run(
        &self,
        ipv6: bool,
        tests: impl FnOnce(&Kubectl) -> Result<Vec<Outcome>> + Send,
    ) -> Result<Vec<Outcome>> {
        let workspace = self.workspace;
        let (servers, node_logs) = if ipv6 {
            (DUAL_STACK_SETTINGS, self.results.join("dual-stack"))
        } else {
            (SERVER_SETTINGS, self.results.clone())
        };
        let settings = cluster::Settings {
            servers,
            all: NODE_SETTINGS,
            ipv6,
        };
        let test = || {
            cluster::up(workspace, &self.pintle, 1, self.nodes - 1, settings)?;
            cluster::import(workspace, &self.archives)?;
            let outcomes = tests(&cluster::kubectl(workspace)?);
            fs::create_dir_all(&node_logs)?;
            cluster::save_logs(workspace, &node_logs)?;
            outcomes
        };
        Netns::new()?.run(|| {
            let outcomes = test();
            let down = cluster::down(workspace);
            outcomes.and_then(|outcomes| down.map(|()| outcomes))
        })
    }
}

/// The names of the tests that the options select.
fn select(suite: &Suite, options: &Options) -> Result<Vec<String>> {
    let is_conformance = |name: &String| name.contains("[Conformance]");
    let focus = options.focus.as_deref().unwrap_or(r"\[Conformance\]");
    let mut tests;
    if options.network {
        tests = runner::list(suite, network::GROUPS)?;
        tests.retain(|name| !is_conformance(name));
        if options.focus.is_some() {
            let matching = runner::list(suite, focus)?;
            tests.retain(|name| matching.contains(name));
        }
    } else {
        tests = runner::list(suite, focus)?;
        tests.retain(|name| options.extended || is_conformance(name));
    }
    ensure!(!tests.is_empty(), "no test matches {focus:?}");
    Ok(tests)
}

fn reason_not_to_run(test: &str, options: &Options) -> Option<&'static str> {
    let obsolete = OBSOLETE.iter().find(|(part, _)| test.contains(part));
    let obsolete = obsolete.filter(|_| !options.all).map(|(_, reason)| *reason);
    obsolete.or_else(|| network::reason_not_to_run(test).filter(|_| options.network))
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
