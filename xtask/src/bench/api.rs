//! `cargo xtask bench api`: the CPU time that requests cost Pintle, and kube-apiserver with etcd 3.5.
//!
//! Both run in one network namespace and receive each load of [`loads::ROWS`] in turn, from a service account that
//! RBAC authorizes. Pintle's cost includes its controllers, scheduler and node; the peer runs none of those.
//! CPU time, unlike latency, does not depend on the load generator's speed.

pub(crate) mod config_maps;
mod custom;
mod loads;
pub(super) mod paired;
pub(crate) mod pods;
pub(crate) mod scheduler;
mod server;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::figure::in_rounds;
use super::memory::pss_mib;
use super::place::Place;
use super::stats::turns;
use super::{Figure, report};
use crate::command::output;
use crate::{peers, setup};
use loads::{ROWS, Size};
use server::Server;

const IDLE_MIB: f64 = 80.0;
const IDLE_CPU_PERCENT: f64 = 0.5;

const FULL: Size = Size {
    pods: 10_000,
    writes: 1000,
    lists: 5,
    watchers: 100,
    definitions: 500,
    idle: Duration::from_secs(15),
};
const QUICK: Size = Size {
    pods: 600,
    writes: 100,
    lists: 3,
    watchers: 10,
    definitions: 40,
    idle: Duration::from_secs(4),
};

/// Takes Pintle and the peer, and Pintle's place.
type Measurement<'a> = dyn Fn(&[Server<'_>; 2], &Place) -> Result<Vec<Figure>> + 'a;

/// Measures everything and reports. A missed target is printed and is not an error.
pub(crate) fn run(workspace: &Path, pintle: &Path, quick: bool, rounds: u8) -> Result<()> {
    setup::require(&[("ip", "iproute2"), ("openssl", "openssl")])?;
    let (etcd, apiserver) = (peers::etcd(workspace)?, peers::kube_apiserver(workspace)?);
    let size = if quick { QUICK } else { FULL };
    println!(
        "bench api: {} pods and {} watchers; the peer is {} with etcd {}",
        size.pods,
        size.watchers,
        output(Command::new(&apiserver).arg("--version"))?.trim(),
        peers::etcd_version(&etcd)?
    );
    let on_new_servers = |work: &Measurement<'_>| {
        // The Nodes of the load send no heartbeats.
        let place = Place::start(workspace, "api", pintle, "nodeMonitorGracePeriod: 1h")?;
        let mut servers = [
            Server::pintle(&place)?,
            Server::peer(&place, &etcd, &apiserver)?,
        ];
        Server::measure_idle(&mut servers, size.idle)?;
        work(&servers, &place)
    };
    let figures = in_rounds(rounds, |round| {
        let mut figures =
            on_new_servers(&|servers, place| measure(servers, place.pid()?, &size, round))?;
        figures.extend(on_new_servers(&|servers, place| {
            custom::many(servers, place, &size)
        })?);
        Ok(figures)
    })?;

    report(workspace, "api", &figures)?;
    let targets = figures.iter().filter(|figure| figure.aim.is_some()).count();
    let mut met = targets;
    for figure in &figures {
        if let Some(aim) = figure.aim.filter(|aim| figure.value() > *aim) {
            let (name, value, unit) = (&figure.name, figure.value(), figure.unit);
            println!("target missed: {name}: {value:.2} {unit}, expected at most {aim}");
            met -= 1;
        }
    }
    println!("\nbench api: {met} of {targets} targets met");
    Ok(())
}

/// One round's sample of a figure.
fn figure(name: &str, unit: &'static str, value: f64, aim: Option<f64>) -> Figure {
    Figure {
        aim,
        ..Figure::of_rounds(name, unit, vec![value])
    }
}

/// One round's samples of [`Figure::compared`].
fn pair(name: &str, unit: &'static str, values: [(&str, f64); 2], aim: Option<f64>) -> [Figure; 3] {
    Figure::compared(
        name,
        unit,
        values.map(|(name, value)| (name, vec![value])),
        [aim, None],
    )
}

/// The idle figures, and the CPU time of each load.
fn measure(
    servers: &[Server<'_>; 2],
    pintle: u32,
    size: &Size,
    round: usize,
) -> Result<Vec<Figure>> {
    let [ours, peer] = servers;
    let idle_cpu = ours.idle * 100.0;
    let mut figures = vec![
        figure(
            "idle node: memory (PSS)",
            "MiB",
            pss_mib(pintle)?,
            Some(IDLE_MIB),
        ),
        figure(
            "idle node: CPU",
            "% of a core",
            idle_cpu,
            Some(IDLE_CPU_PERCENT),
        ),
    ];
    for server in servers {
        loads::fill(server, size).with_context(|| format!("failed to fill {}", server.name))?;
    }

    println!("\n{:<44} {:>10} {:>10}", "CPU ms per", ours.name, peer.name);
    for row in ROWS {
        let mut costs = [(ours.name, 0.0), (peer.name, 0.0)];
        for at in turns(round) {
            costs[at].1 = (row.run)(&servers[at], size)
                .with_context(|| format!("{}: {}", row.name, servers[at].name))?;
        }
        println!("{:<44} {:>10.3} {:>10.3}", row.name, costs[0].1, costs[1].1);
        figures.extend(pair(&format!("{}: CPU", row.name), "ms", costs, row.target));
    }
    Ok(figures)
}
