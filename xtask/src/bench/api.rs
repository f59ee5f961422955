//! `cargo xtask bench api`: the CPU time that requests cost Pintle, and kube-apiserver with etcd 3.5.
//!
//! Both run in one network namespace and receive each load of [`loads::ROWS`] in turn, from a service account that
//! RBAC authorizes. Pintle's cost includes its controllers, scheduler and node; the peer runs none of those.
//! CPU time, unlike latency, does not depend on the load generator's speed.

mod http;
mod loads;
mod server;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use super::memory::pss_mib;
use super::place::Place;
use super::{Figure, report_with_details};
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
    idle: Duration::from_secs(15),
};
const QUICK: Size = Size {
    pods: 600,
    writes: 100,
    lists: 3,
    watchers: 10,
    idle: Duration::from_secs(4),
};

/// Measures everything and reports. A missed target is printed and is not an error.
pub(crate) fn run(workspace: &Path, pintle: &Path, quick: bool) -> Result<()> {
    setup::require(&[("ip", "iproute2"), ("openssl", "openssl")])?;
    let kubectl = setup::debian_kubectl(workspace)?;
    let (etcd, apiserver) = (peers::etcd(workspace)?, peers::kube_apiserver(workspace)?);
    let size = if quick { QUICK } else { FULL };
    println!(
        "bench api: {} pods and {} watchers; the peer is {} with etcd {}",
        size.pods,
        size.watchers,
        output(Command::new(&apiserver).arg("--version"))?.trim(),
        peers::etcd_version(&etcd)?
    );
    let place = Place::make(workspace, "api", &std::path::absolute(pintle)?, &kubectl)?;
    // The Nodes of the load send no heartbeats.
    let config = place.dir.join("config.yaml");
    let lines = std::fs::read_to_string(&config)? + "nodeMonitorGracePeriod: 1h\n";
    std::fs::write(&config, lines)?;
    let mut process = place.start_server()?;
    let measured = Server::pintle(&place, &kubectl).and_then(|ours| {
        let peer = Server::peer(&place, &kubectl, &etcd, &apiserver)?;
        measure([ours, peer], process.id(), &size)
    });
    let removed = place.remove(&mut process);
    let (figures, details) = measured?;
    removed?;

    report_with_details(workspace, "api", &figures, &details)?;
    let targets = figures.iter().filter(|figure| figure.aim.is_some()).count();
    let mut met = targets;
    for figure in &figures {
        if let Some(aim) = figure.aim.filter(|aim| figure.median() > *aim) {
            let (name, value, unit) = (&figure.name, figure.median(), figure.unit);
            println!("target missed: {name}: {value:.2} {unit}, expected at most {aim}");
            met -= 1;
        }
    }
    println!("\nbench api: {met} of {targets} targets met");
    Ok(())
}

/// The ratios and idle figures, and the CPU times behind the ratios.
fn measure(
    mut servers: [Server<'_>; 2],
    pintle: u32,
    size: &Size,
) -> Result<(Vec<Figure>, Vec<Figure>)> {
    let figure = |name: &str, unit, value, aim| Figure {
        name: name.to_owned(),
        unit,
        samples: vec![value],
        aim,
        must: None,
    };
    Server::measure_idle(&mut servers, size.idle)?;
    let [ours, peer] = &servers;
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
    for server in &servers {
        loads::fill(server, size).with_context(|| format!("failed to fill {}", server.name))?;
    }

    let mut details = Vec::new();
    println!("\n{:<44} {:>10} {:>10}", "CPU ms per", ours.name, peer.name);
    for row in ROWS {
        let mut cost = |server: &Server<'_>| {
            let name = format!("{}: {}", row.name, server.name);
            let cost = (row.run)(server, size).context(name.clone())?;
            details.push(figure(&name, "ms", cost, None));
            anyhow::Ok(cost)
        };
        let (ours, peer) = (cost(ours)?, cost(peer)?);
        println!("{:<44} {ours:>10.3} {peer:>10.3}", row.name);
        figures.push(figure(row.name, "×", ours / peer, row.target));
    }
    Ok((figures, details))
}
