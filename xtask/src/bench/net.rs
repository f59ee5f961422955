//! `cargo xtask bench net`: Pintle's data path beside kube-proxy on the `bridge` CNI plugin.
//!
//! Each Pintle [`cluster`] has replicas of its network, with the same addresses, whose pods are on a [`bridge`] and
//! whose Services are programmed by kube-proxy from that cluster's API. The [`plan`] builds them, which measures
//! loading and changing Services, and lists the trials. Those then run in interleaved rounds, so that a disturbance
//! hits all contenders, and ratios are taken within a round.

mod big_tcp;
mod bridge;
mod chart;
mod cluster;
mod lab;
mod load;
mod objects;
mod plan;
mod release;
mod site;
mod table;
mod trial;

use std::fs;
use std::iter::once;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::json;

use crate::cluster::need_root;
use crate::released;
use lab::{Lab, Tools};
pub(crate) use load::Load;
use table::Table;
use trial::Work;

/// The options of `bench net`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Compare with the last release instead of kube-proxy
    #[arg(long, conflicts_with_all = ["services", "load_timeout"])]
    last_release: bool,
    /// At most 200 Services and 100 policies, and few rounds
    #[arg(long)]
    quick: bool,
    /// Measure only these
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Cluster sizes for the part `services`, besides 10 [default: 1000,10000,30000]
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(11..=32_000))]
    services: Vec<u16>,
    /// Rounds of every trial [default: 5 to 15, by the trial's length; 15 to 101 with --last-release]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Seconds in which a proxy must load all Services
    #[arg(long, value_name = "N", default_value_t = 60)]
    load_timeout: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Traffic via a ClusterIP, loading Services and changing an endpoint
    Services,
    /// An external client's connections via a NodePort
    NodePort,
    /// Pod to pod, on one node and over a direct route
    Pods,
    /// Pod to pod over VXLAN
    Vxlan,
    /// Pod to pod under NetworkPolicies
    Policies,
    /// Queries for Service names
    Dns,
}

impl Options {
    fn wants(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    /// The numbers of Services of the larger clusters, in ascending order.
    fn sizes(&self) -> Vec<u16> {
        let mut sizes = match (self.services.is_empty(), self.quick) {
            (false, _) => self.services.clone(),
            (true, true) => vec![200],
            (true, false) => vec![1_000, 10_000, 30_000],
        };
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }

    fn policies(&self) -> u16 {
        if self.quick { 100 } else { 1_000 }
    }

    fn endpoint_changes(&self) -> usize {
        if self.quick { 3 } else { 9 }
    }

    fn rounds(&self, work: Work) -> u16 {
        let full = if self.last_release {
            release::rounds(work)
        } else {
            work.rounds()
        };
        self.rounds
            .unwrap_or(if self.quick { full.div_ceil(8) } else { full })
    }
}

/// Measures and reports. A missed target is printed and is not an error.
pub(crate) fn run(workspace: &Path, options: &Options) -> Result<()> {
    need_root()?;
    let tools = Tools::install(workspace)?;
    let baseline = options
        .last_release
        .then(|| released::binary(workspace, &released::LAST));
    let baseline = baseline.transpose()?;
    let results = crate::target_dir(workspace).join("bench");
    let dir = results.join("net");
    let Some(lab) = Lab::entered(&dir, tools)? else {
        return lab::enter(&dir, &crate::binary(workspace, options.pintle.clone())?);
    };
    let started = Instant::now();
    let setting = format!(
        "{}; load timeout {} s",
        lab.describe()?,
        options.load_timeout
    );
    println!("bench net: {setting}");
    let mut tables = match &baseline {
        Some(baseline) => vec![release::build(&lab, options, baseline)?],
        None => plan::build(&lab, options)?,
    };
    lab.keep_awake()?;
    for work in Work::ALL {
        measure(&lab, &mut tables, work, options.rounds(work))?;
    }
    for table in &tables {
        println!("\n{table}");
    }
    for verdict in tables.iter().flat_map(Table::verdicts) {
        println!("{verdict}");
    }
    let samples: Vec<_> = tables.iter().map(Table::to_json).collect();
    let samples = json!({"setting": setting, "tables": samples});
    let chart = baseline
        .is_none()
        .then(|| ("net.svg", chart::draw(&tables)));
    for (name, text) in once(("net.json", format!("{samples:#}\n"))).chain(chart) {
        let path = results.join(name);
        fs::write(&path, text).with_context(|| format!("failed to write {}", path.display()))?;
        println!("bench net: wrote {}", path.display());
    }
    println!("bench net: took {:.0?}", started.elapsed());
    Ok(())
}

/// Runs every trial of one kind once per round, in alternating order.
fn measure(lab: &Lab, tables: &mut [Table], work: Work, rounds: u16) -> Result<()> {
    let rows = tables.iter_mut().flat_map(|table| &mut table.rows);
    let mut trials: Vec<_> = rows
        .flat_map(|row| &mut row.cells)
        .filter_map(|cell| Some((cell.trial.as_ref()?, &mut cell.samples)))
        .filter(|(trial, _)| trial.work == work)
        .collect();
    if trials.is_empty() {
        return Ok(());
    }
    let started = Instant::now();
    for _ in 0..rounds {
        for (trial, samples) in &mut trials {
            samples.push(trial.run(lab)?);
        }
        trials.reverse();
    }
    println!(
        "bench net: {}: {rounds} rounds of {} trials in {:.0?}",
        work.figure(),
        trials.len(),
        started.elapsed()
    );
    Ok(())
}
