//! `cargo xtask bench bgp`: from the start of `kubectl drain` until the node's route has left the router's kernel.
//!
//! The figures include kubectl's own start, and one poll of the routing table.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pintle_lab::{Cluster, Daemon, Lan, Machine, Nic, Router, RouterConfig, Wait};

use super::{Figure, report};
use crate::{cluster, setup};

const ROUNDS: usize = 10;
const PREFIX: &str = "198.19.0.1/32";
const NEIGHBOR: &str = "apiVersion: config.pintle.io/v1alpha1
kind: BGPNeighbor
metadata: {name: tor}
spec: {address: 198.18.0.254, peerASN: 64512, localASN: 64513}";

pub(crate) fn run(workspace: &Path, pintle: &Path) -> Result<()> {
    cluster::need_root()?;
    setup::run_setup(workspace)?;
    crate::peers::kubectl(workspace)?;
    let tools = setup::routers(workspace)?;
    let mut figures = Vec::new();
    for (daemon, name) in [(Daemon::Bird, "BIRD"), (Daemon::Frr, "FRR")] {
        let [withdrawn, announced] = measure(pintle, &tools, daemon)?;
        figures.push(Figure {
            aim: Some(1000.0),
            must: Some(1000.0),
            ..Figure::new(&format!("drain → route gone, {name}"), "ms", withdrawn)
        });
        figures.push(Figure::new(
            &format!("uncordon → route back, {name}"),
            "ms",
            announced,
        ));
    }
    report(workspace, "bgp", &figures)
}

fn measure(pintle: &Path, tools: &Path, daemon: Daemon) -> Result<[Vec<f64>; 2]> {
    let lan = Lan::new()?;
    let gateway = Machine::on(
        &lan,
        "router",
        [Nic {
            gateways: Vec::new(),
            ..Nic::new(0, 254)
        }],
    )?;
    let nodes = [1, 2].map(|host| IpAddr::from([198, 18, 0, host]));
    let config = RouterConfig {
        asn: 64512,
        peer_asn: 64513,
        peers: nodes.into(),
        password: None,
    };
    let router = Router::start(&gateway, daemon, tools, &config)?;

    let builder = Cluster::builder(pintle)
        .lan(&lan)
        .server("server", 1)
        .worker("agent", 2);
    let cluster = builder
        .server_config(&format!("loadBalancerRanges: [{PREFIX}]"))
        .start()?;
    let server = &cluster.nodes[0];
    server.apply(NEIGHBOR)?;
    server.kubectl("create service loadbalancer front --tcp=80")?;
    router.wait_next_hops(PREFIX, &nodes)?;
    Wait::default().until("two sessions", || {
        server
            .kubectl("get bgpneighbor/tor -o jsonpath={.status.established}")
            .is_ok_and(|it| it == "2")
    })?;

    let time = |line: &str, expected: &[IpAddr]| -> Result<f64> {
        let started = Instant::now();
        let mut child = server
            .kubectl_command(line)
            .stdout(std::process::Stdio::null())
            .spawn()?;
        let wait = Wait::default().every(Duration::from_millis(2));
        let waited = wait.until(line, || {
            router.next_hops(PREFIX).is_ok_and(|it| it == expected)
        });
        let elapsed = started.elapsed();
        ensure!(child.wait()?.success(), "kubectl {line} failed");
        waited.map(|()| elapsed.as_secs_f64() * 1000.0)
    };
    let (mut withdrawn, mut announced) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        withdrawn.push(time("drain agent", &nodes[..1])?);
        announced.push(time("uncordon agent", &nodes)?);
    }
    Ok([withdrawn, announced])
}
