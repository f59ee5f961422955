//! `cargo xtask judge`: plays seeded histories against Pintle and against kube-proxy with the `bridge` and `portmap`
//! plugins, and compares who receives what, from which address, and each errno. xtask's README has the design.

mod accepted;
mod addresses;
mod burst;
mod case;
mod choice;
mod clusters;
mod cpus;
mod event;
mod firewall;
mod game;
mod generate;
mod history;
mod objects;
mod packets;
mod player;
mod reference;
mod schedule;
mod shrink;
mod site;
mod trace;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use self::history::{History, Step};
use self::reference::Tools;
use self::trace::Trace;
use crate::{command, images, peers, setup, sim, target_dir};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The binary to judge [default: a release build]
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// The seeds of the histories
    #[arg(long, value_name = "A..B", default_value = "0..1000")]
    seeds: String,
    /// Play these saved histories instead
    #[arg(long, value_name = "FILE", num_args = 1.., conflicts_with = "seeds")]
    replay: Vec<PathBuf>,
    /// Compare the effect of the host's firewall rules instead
    #[arg(long, conflicts_with_all = ["seeds", "replay"])]
    firewall: bool,
    /// Leave out the waits that are longer than this
    #[arg(long, value_name = "SECONDS")]
    max_idle: Option<u64>,
    /// How many kinds of difference to shrink
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    shrink: usize,
    /// Fail on every difference, without a replay to confirm it
    #[arg(long)]
    no_confirm: bool,
    /// A line for the configuration file of both nodes, such as "xdp: off"
    #[arg(long, value_name = "LINE")]
    config: Vec<String>,
    /// The directory for logs, traces and failing histories [default: target/judge]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

impl Options {
    fn histories(&self) -> Result<Vec<History>> {
        let read = |file: &PathBuf| {
            let parsed = fs::read(file).and_then(|it| Ok(serde_json::from_slice(&it)?));
            parsed.with_context(|| format!("failed to read {}", file.display()))
        };
        let mut histories: Vec<History> = self.replay.iter().map(read).collect::<Result<_>>()?;
        if histories.is_empty() {
            histories.extend(sim::seeds(&self.seeds)?.map(generate::history));
        }
        let longest = self.max_idle.unwrap_or(u64::MAX);
        for history in &mut histories {
            history
                .steps
                .retain(|it| !matches!(it, Step::Idle(seconds) if *seconds > longest));
        }
        Ok(histories)
    }
}

pub(crate) fn run(workspace: &Path, options: &Options) -> Result<()> {
    ensure!(command::is_root(), "the judge needs root");
    let histories = options.histories()?;
    setup::require(&[("ip", "iproute2"), ("iptables", "iptables")])?;
    let pintle = crate::binary(workspace, options.pintle.clone())?;
    let tools = Tools {
        pintle: pintle
            .canonicalize()
            .with_context(|| format!("failed to find {}", pintle.display()))?,
        kube_proxy: peers::kube_proxy(workspace)?,
        cni_plugins: setup::cni_plugins(workspace)?,
        busybox_image: images::busybox(workspace)?,
        out: options
            .out
            .clone()
            .unwrap_or_else(|| target_dir(workspace).join("judge")),
    };
    fs::create_dir_all(&tools.out)?;
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;

    let config = options.config.join("\n");
    if options.firewall {
        return firewall::run(&tools, &config);
    }
    let save = |trace: &Trace| {
        let file = tools.out.join(trace.history.seed.to_string());
        fs::write(file.with_extension("txt"), trace.to_string())?;
        anyhow::Ok(fs::write(
            file.with_extension("json"),
            serde_json::to_vec(&trace.played())?,
        )?)
    };
    let play = |histories: &[History]| schedule::play(&tools, &config, histories, &|_| Ok(()));
    let began = Instant::now();
    let mut traces = schedule::play(&tools, &config, &histories, &save)?;
    let all: Vec<_> = traces.iter().map(Trace::to_string).collect();
    fs::write(tools.out.join("traces.txt"), all.join("\n"))?;
    summarize(&traces);
    traces.retain(|it| it.differs);
    println!(
        "judge: {} of {} histories differ after {:.0?}",
        traces.len(),
        histories.len(),
        began.elapsed()
    );

    if !options.no_confirm {
        let [confirmed, others] = shrink::confirm(&play, traces)?;
        for trace in others {
            println!(
                "not confirmed by replay: seed {}, {}",
                trace.history.seed,
                trace.kind().unwrap_or_default()
            );
        }
        traces = confirmed;
    }
    let count = traces.len();
    let mut examples = examples(traces);
    examples.truncate(options.shrink);
    shrink::shrink(&play, &mut examples)?;
    for trace in &examples {
        println!("\n{trace}");
        save(trace)?;
    }
    ensure!(
        count == 0,
        "{count} histories have an unexplained difference; see SEED.txt in {}, and --replay SEED.json",
        tools.out.display()
    );
    println!(
        "judge: no unexplained difference in {} histories",
        histories.len()
    );
    Ok(())
}

/// Prints how much was compared, and how often each accepted difference occurred.
fn summarize(traces: &[Trace]) {
    let records = || traces.iter().flat_map(|it| &it.records);
    let mut counts = BTreeMap::<_, usize>::new();
    for name in records().flat_map(|it| &it.accepted) {
        *counts.entry(name).or_default() += 1;
    }
    for (name, count) in counts {
        println!("{count:6} accepted as {name}: {}", accepted::reason(name));
    }
    let steps: usize = traces.iter().map(|it| it.history.steps.len()).sum();
    let served = records()
        .filter(|it| it.server(0).is_some() && it.server(0) == it.server(1))
        .count();
    println!(
        "judge: compared {} of {steps} steps; in {served}, a request reached the same server",
        records().count()
    );
}

/// Prints the seeds of each kind of difference, and returns the quickest trace of each.
fn examples(mut traces: Vec<Trace>) -> Vec<Trace> {
    traces.sort_by_cached_key(|it| (it.kind(), it.played().idle_seconds(), it.records.len()));
    let mut examples = Vec::new();
    for group in traces.chunk_by(|one, other| one.kind() == other.kind()) {
        let seeds: Vec<_> = group.iter().map(|it| it.history.seed).collect();
        println!("{}; seeds {seeds:?}", group[0].kind().unwrap_or_default());
        examples.push(group[0].clone());
    }
    examples
}
