//! `cargo xtask bench net`: Pintle's data path beside kube-proxy on the `bridge` CNI plugin.
//!
//! Each Pintle [`cluster`] has replicas of its network, with the same addresses, whose pods are on a [`bridge`] and
//! whose Services are programmed by kube-proxy from that cluster's API. The [`plan`] builds them, which measures
//! loading and changing Services, and lists the trials. Those then run in interleaved rounds, so that a disturbance
//! hits all contenders, and ratios are taken within a round.

mod batched;
mod big_tcp;
mod bridge;
mod chart;
mod cluster;
mod frames;
mod lab;
mod load;
mod loaded;
mod meter;
mod objects;
pub(crate) mod paired;
mod plan;
mod programs;
mod site;
mod summary;
mod table;
mod tenants;
mod trial;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde_json::json;

use super::figure::save;
use crate::cluster::need_root;
pub(crate) use cluster::find_process;
use lab::{Lab, Tools};
pub(crate) use load::Load;
use meter::Meter;
use table::Table;
use trial::Work;

/// The options of `bench net`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// At most 200 Services, 100 policies and 60 000 connections, and few rounds
    #[arg(long)]
    quick: bool,
    /// Measure only these
    #[arg(long, value_enum, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Cluster sizes for the part `services`, besides 10 [default: 1000,10000,30000]
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(11..=32_000))]
    services: Vec<u16>,
    /// Rounds of every trial [default: 5 or 10, by the trial's length]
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
    /// ClusterIPs and NodePorts without wake-ups across cores or copies
    Batched,
    /// Packets that a NodePort forwards to another node, by XDP
    Xdp,
    /// Pod to pod, on one node and over a direct route
    Pods,
    /// Pod to pod over VXLAN
    Vxlan,
    /// Traffic via a ClusterIP beside the same via loopback and a bare veth pair, which are the limits
    Loopback,
    /// Pod to pod under NetworkPolicies
    Policies,
    /// 10 and 100 namespaces with a ClusterNetworkPolicy each
    Tenants,
    /// Queries for Service names
    Dns,
    /// Up to a million connections, with churn and a flood; fails if a requirement is not met
    Loaded,
    /// Masqueraded traffic from a pod to an external server
    Egress,
    /// The same with `masquerade: ebpf`, beside the default and kube-proxy
    Masquerade,
    /// UDP and DNS, translated per packet and at the socket
    Udp,
    /// `services` with 10 of them, `egress`, `udp` and `loaded` in ten rounds; fails if a required ratio is missed
    Summary,
}

impl Options {
    fn wants(&self, part: Part) -> bool {
        let is_summed_up = matches!(
            part,
            Part::Services | Part::Egress | Part::Udp | Part::Loaded
        );
        self.parts.is_empty() || self.parts.contains(&part) || is_summed_up && self.is_summary()
    }

    fn is_summary(&self) -> bool {
        self.parts.contains(&Part::Summary)
    }

    /// The numbers of Services of the larger clusters, in ascending order.
    fn sizes(&self) -> Vec<u16> {
        let mut sizes = match (self.services.is_empty(), self.quick) {
            (false, _) => self.services.clone(),
            _ if self.is_summary() && !self.parts.contains(&Part::Services) => Vec::new(),
            (true, true) => vec![200],
            (true, false) => vec![1_000, 10_000, 30_000],
        };
        sizes.sort_unstable();
        sizes.dedup();
        sizes
    }

    fn tenants(&self) -> u8 {
        if self.quick { 20 } else { 100 }
    }

    fn policies(&self) -> u16 {
        if self.quick { 100 } else { 1_000 }
    }

    fn endpoint_changes(&self) -> usize {
        if self.quick { 3 } else { 9 }
    }

    fn rounds(&self, full: u16) -> u16 {
        let full = if self.is_summary() { 10 } else { full };
        self.rounds
            .unwrap_or(if self.quick { full.div_ceil(8) } else { full })
    }
}

/// Measures and reports. A missed target is only printed, but a failed requirement of [`loaded`] is an error.
pub(crate) fn run(workspace: &Path, options: &Options) -> Result<()> {
    need_root()?;
    let tools = Tools::install(workspace)?;
    let dir = dir(workspace);
    let Some(lab) = Lab::entered(&dir, tools)? else {
        return lab::enter(
            &dir,
            &crate::binary(workspace, options.pintle.clone())?,
            std::env::args_os().skip(1),
        );
    };
    let started = Instant::now();
    let setting = format!(
        "{}; load timeout {} s",
        lab.describe()?,
        options.load_timeout
    );
    println!("bench net: {setting}");
    let (mut tables, mut verdicts) = (Vec::new(), Vec::new());
    if options.parts != [Part::Loaded] {
        tables = run_trials(&lab, options)?;
        save(workspace, "net.svg", &chart::draw(&tables))?;
    }
    // Last, because its connections stay in the kernel.
    if options.wants(Part::Loaded) {
        let report = loaded::measure(&lab, options)?;
        tables.push(report.table);
        verdicts = report.verdicts;
    }
    for table in &tables {
        println!("\n{table}");
    }
    for verdict in tables.iter().flat_map(Table::verdicts) {
        println!("{verdict}");
    }
    for verdict in &verdicts {
        println!("{verdict}");
    }
    if options.is_summary() {
        println!("\nover kube-proxy's fastest mode:");
        for verdict in summary::verdicts(&tables) {
            println!("{verdict}");
            verdicts.push(verdict);
        }
    }
    let samples: Vec<_> = tables.iter().map(Table::to_json).collect();
    let samples = json!({"setting": setting, "tables": samples});
    save(workspace, "net.json", &format!("{samples:#}\n"))?;
    println!("bench net: took {:.0?}", started.elapsed());
    let failed = verdicts.iter().filter(|it| it.is_failure()).count();
    ensure!(failed == 0, "requirements not met: {failed}");
    Ok(())
}

/// Measures all parts but [`Part::Loaded`].
fn run_trials(lab: &Lab, options: &Options) -> Result<Vec<Table>> {
    let mut tables = plan::build(lab, options)?;
    let mut meter = Meter::start(lab)?;
    for work in Work::ALL {
        let rounds = options.rounds(work.rounds());
        measure(lab, &mut meter, &mut tables, work, rounds)?;
    }
    tables.push(programs::measure(lab, &mut meter, &tables)?);
    Ok(tables)
}

/// The sandbox's directory.
fn dir(workspace: &Path) -> PathBuf {
    crate::target_dir(workspace).join("bench/net")
}

/// Runs every trial of one kind once per round, in alternating order.
fn measure(
    lab: &Lab,
    meter: &mut Meter,
    tables: &mut [Table],
    work: Work,
    rounds: u16,
) -> Result<()> {
    let rows = tables.iter_mut().flat_map(|table| &mut table.rows);
    let mut trials: Vec<_> = rows
        .flat_map(|row| &mut row.cells)
        .filter_map(|cell| Some((cell.trial.as_ref()?, &mut cell.samples, &mut cell.costs)))
        .filter(|(trial, ..)| trial.work == work)
        .collect();
    if trials.is_empty() {
        return Ok(());
    }
    let started = Instant::now();
    for _ in 0..rounds {
        for (trial, samples, costs) in &mut trials {
            let [sample, cost] = trial.run(lab, meter)?;
            samples.push(sample);
            costs.push(cost);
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
