//! `cargo xtask bench failover`: what a client on the LAN sees when a machine goes away.
//!
//! Each sample has new machines. For the holder of an address, the same client measures a Service's address, the API's
//! and one of keepalived.

mod backends;
mod client;
mod cluster;
mod evictions;
mod fenced;
mod keepalived;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use pintle_lab::{Cluster, Machine, Nic};

use super::web::Tools;
use super::{Figure, report};
use crate::setup;
use crate::stock::Programs;
use client::Outcome;

const API: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 100);
const SERVICE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 240);
const OUTAGE_TARGET_MS: f64 = 3_000.0;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Samples of each fault
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Only these parts
    #[arg(long, value_name = "PART,…", value_delimiter = ',')]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The machine holds announced addresses
    Addresses,
    /// It runs one of a Service's backends
    Backends,
    /// It runs a StatefulSet's pod, and is fenced
    Fenced,
    /// It runs a Deployment's pods, which are evicted after the grace period
    Evictions,
}

/// What happens to the holder.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    PowerLoss,
    LeaderPowerLoss,
    Drain,
    Stop,
}

/// Three servers, a worker and the client, on one link.
struct Site {
    cluster: Cluster,
    client: Machine,
}

impl Site {
    /// The machines, without any program.
    fn new(tools: &Tools) -> Result<Self> {
        let cluster = Cluster::builder(&tools.pintle)
            .servers(3)
            .worker("worker", 11)
            .server_config(&format!(
                "apiAddress: {API}\nloadBalancerRanges: [{SERVICE}/32]"
            ))
            .prepare()?;
        let client = Machine::on(&cluster.lan, "client", [Nic::new(0, 9)])?;
        Ok(Self { cluster, client })
    }

    /// The server that the client's ARP cache has for an address.
    fn holder(&self, address: Ipv4Addr) -> Result<usize> {
        let entry = self
            .client
            .netns()
            .ip(&format!("neighbour show {address}"))?;
        let mac = entry.split_whitespace().find(|word| word.contains(':'));
        let mac = mac.with_context(|| format!("{address} is not resolved"))?;
        let has_mac = |server: &Machine| {
            server
                .netns()
                .ip("link show dev up0")
                .is_ok_and(|it| it.contains(mac))
        };
        self.cluster
            .servers()
            .position(|it| has_mac(&it.machine))
            .with_context(|| format!("no server has {mac}"))
    }
}

/// Returns the time of the loss. The cable goes first, so that peers get no FIN or RST.
fn cut_power(cluster: &Cluster, at: usize) -> Result<Instant> {
    cluster.lan.plug(cluster.nodes[at].name(), false)?;
    let cut = Instant::now();
    cluster.nodes[at].machine.kill().map(|()| cut)
}

/// Measures and reports.
pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    crate::cluster::need_root()?;
    setup::require(&[("ip", "iproute2")])?;
    crate::peers::kubectl(workspace)?;
    let tools = Tools::new(workspace, &crate::binary(workspace, options.pintle)?)?;
    let has = |part| options.parts.is_empty() || options.parts.contains(&part);
    let mut all = Vec::new();
    if has(Part::Addresses) {
        setup::require(&[("busybox", "busybox-static"), ("keepalived", "keepalived")])?;
        all.extend(addresses(&tools, options.rounds)?);
    }
    if has(Part::Backends) {
        let stock = Programs::install(workspace)?;
        all.extend(backends::figures(&tools, &stock, options.rounds)?);
    }
    if has(Part::Fenced) {
        all.extend(fenced::figures(&tools, options.rounds)?);
    }
    if has(Part::Evictions) {
        all.extend(evictions::figures(&tools)?);
    }
    report(workspace, "failover", &all)
}

fn addresses(tools: &Tools, rounds: u8) -> Result<Vec<Figure>> {
    let mut all = Vec::new();
    for (name, fault) in [
        ("power loss", Fault::PowerLoss),
        ("leader's power loss", Fault::LeaderPowerLoss),
        ("drain", Fault::Drain),
        ("stop", Fault::Stop),
    ] {
        let (mut service, mut api, mut peer) = (Vec::new(), Vec::new(), Vec::new());
        for round in 1..=rounds {
            println!("failover: {name}, round {round}");
            let outcomes = cluster::measure(&mut Site::new(tools)?, tools, fault)?;
            service.push(outcomes[0]);
            api.push(outcomes[1]);
            if matches!(fault, Fault::PowerLoss | Fault::Stop) {
                peer.push(keepalived::measure(&mut Site::new(tools)?, fault)?);
            }
        }
        let aims = match fault {
            Fault::PowerLoss | Fault::LeaderPowerLoss => [Some(OUTAGE_TARGET_MS), None],
            Fault::Drain | Fault::Stop => [None, Some(0.0)],
        };
        all.extend(figures(&format!("{name}, Service"), &service, aims));
        all.extend(figures(&format!("{name}, API"), &api, aims));
        all.extend(figures(&format!("{name}, keepalived"), &peer, [None; 2]));
    }
    all.retain(|figure| !figure.samples.is_empty());
    Ok(all)
}

fn figures(subject: &str, outcomes: &[Outcome], aims: [Option<f64>; 2]) -> [Figure; 2] {
    let figure = |name: &str, unit, aim, value: fn(&Outcome) -> f64| Figure {
        aim,
        ..Figure::new(
            &format!("{subject}: {name}"),
            unit,
            outcomes.iter().map(value).collect(),
        )
    };
    [
        figure("outage", "ms", aims[0], |it| {
            it.outage.as_secs_f64() * 1000.0
        }),
        figure("lost", "requests", aims[1], |it| it.lost.into()),
    ]
}
