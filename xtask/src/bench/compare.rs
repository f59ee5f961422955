//! `cargo xtask bench compare`: this build against the last release.
//!
//! Each round restarts both, because two processes of one binary differ too, in memory layout and hash seeds.
//! [`verdict`] decides what is a loss.

mod verdict;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};

use super::api::paired;
use super::figure::save;
use super::{journey, net, store};
use crate::cluster::need_root;
use crate::command::output;
use crate::released;
use verdict::{Row, Verdict};

/// Even, so that each binary goes first equally often.
const ROUNDS: u8 = 6;

/// The options of `bench compare`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// The binary to compare with, instead of a release build of the last release
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// The store's load generator, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    load: Option<PathBuf>,
    /// Measure only these
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// More rounds detect smaller losses [default: 6, or 2 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(2..))]
    rounds: Option<u8>,
    /// Small loads, which only show that the benchmark runs
    #[arg(long)]
    quick: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// From an empty machine, and from a restart, to a Ready node
    Start,
    /// An idle node's memory
    Memory,
    /// From a pod's creation until it is Running
    Pods,
    /// Writes and lists
    Api,
    /// From a Deployment's creation until its pods are bound
    Scheduler,
    /// Puts, reads and watches via the etcd API
    Store,
    /// Each kind of traffic through the data path, and DNS
    Net,
}

/// Measures and reports. Fails on a confirmed loss.
pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    need_root()?;
    let mut parts = Part::value_variants().to_vec();
    parts.retain(|part| options.parts.is_empty() || options.parts.contains(part));
    let results = std::path::absolute(crate::target_dir(workspace))?.join("bench");
    fs::create_dir_all(&results)?;
    let lock = File::create(results.join("compare.lock"))?;
    lock.try_lock()
        .context("another `bench compare` is running")?;
    let pintle = crate::binary(workspace, options.pintle)?;
    let baseline = options
        .baseline
        .map_or_else(|| released::optimized(workspace, &released::LAST), Ok)?;
    let load = match options.load {
        None if parts.contains(&Part::Store) => store::build_load(workspace)?,
        load => load.unwrap_or_default(),
    };
    let copies = tempfile::tempdir_in(&results)?;
    let binaries = ["new", "old"].map(|name| copies.path().join(name).join("pintle"));
    let setting = format!(
        "{} against {}",
        install(&pintle, &binaries[0])?,
        install(&baseline, &binaries[1])?
    );
    println!("bench compare: {setting}");

    let rounds = options
        .rounds
        .unwrap_or(if options.quick { 2 } else { ROUNDS });
    let (started, mut all) = (Instant::now(), Vec::new());
    for part in parts {
        let name = part.to_possible_value().unwrap_or_default();
        let name = name.get_name();
        let rows = verdict::judge(&binaries, rounds, |round| {
            let started = Instant::now();
            round.quick = options.quick;
            match part {
                Part::Start => journey::paired::start(workspace, round),
                Part::Memory => paired::memory(workspace, round),
                Part::Pods => paired::pods(workspace, round),
                Part::Api => paired::requests(workspace, round),
                Part::Scheduler => paired::scheduler(workspace, round),
                Part::Store => paired::store(workspace, round, &load),
                Part::Net => net::paired::measure(workspace, round),
            }?;
            let purpose = if round.cases.is_some() {
                " to confirm a loss"
            } else {
                ""
            };
            println!(
                "bench compare: {name}: a round{purpose} took {:.1?}",
                started.elapsed()
            );
            Ok(())
        })?;
        println!(
            "\n| {name} | this build | baseline | ratio (95 % interval) | verdict |\n|---|---|---|---|---|"
        );
        for row in &rows {
            println!("{row}");
        }
        println!();
        all.extend(rows);
    }
    let rows: Value = all.iter().map(Row::to_json).collect();
    save(
        workspace,
        "compare.json",
        &format!("{:#}\n", json!({"setting": setting, "rows": rows})),
    )?;
    let with = |verdict| all.iter().filter(move |row| row.verdict() == verdict);
    let worse: Vec<_> = with(Verdict::Worse).map(Row::name).collect();
    println!(
        "bench compare: of {} rows, {} are worse, {} unconfirmed and {} too noisy to tell; took {:.0?}",
        all.len(),
        worse.len(),
        with(Verdict::Unconfirmed).count(),
        with(Verdict::Noisy).count(),
        started.elapsed()
    );
    ensure!(
        worse.is_empty(),
        "worse than the baseline: {}",
        worse.join("; ")
    );
    Ok(())
}

/// Copies a binary and describes it. Copies are cached alike, and share no pages with other processes.
fn install(binary: &Path, copy: &Path) -> Result<String> {
    copy.parent().map_or(Ok(()), fs::create_dir_all)?;
    let bytes =
        fs::copy(binary, copy).with_context(|| format!("failed to copy {}", binary.display()))?;
    File::open(copy)?.sync_all()?;
    let version = output(Command::new(copy).arg("version"))?;
    Ok(format!(
        "{} ({} MiB)",
        version.lines().next().unwrap_or_default(),
        bytes >> 20
    ))
}
