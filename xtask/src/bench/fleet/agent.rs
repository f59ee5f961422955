//! `cargo xtask bench fleet --agent`: the CPU time of a real agent when another node joins or leaves.
//!
//! The other nodes are Node objects on the agent's link, and one machine responds to the probes of all of them. Those go on
//! at a fixed rate, so each sample is the agent's CPU time after a change less that of the time just before.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use pintle_lab::{Api, Cluster, Machine, Nic, Request, Wait};
use serde_json::json;

use super::PATIENCE;
use crate::bench::memory::cgroup_cpu;
use crate::bench::{Figure, report};
use crate::cluster::need_root;

const SIZES: [u32; 3] = [100, 1_000, 5_000];
/// Joins, and as many leaves, for each size.
const SAMPLES: u32 = 7;
/// Outlasts the agent's delay before a repair. Two outlast the server's pause between changes of nodes.
const WINDOW: Duration = Duration::from_millis(520);
const SLICE: Duration = Duration::from_millis(100);
/// The cores above which the agent is still at work.
const BUSY: f64 = 0.2;
const WRITERS: u32 = 8;

struct Bench<'a> {
    agent: &'a Machine,
    api: Api,
}

/// Measures and reports.
pub(crate) fn run(workspace: &Path, pintle: &Path) -> Result<()> {
    need_root()?;
    let mut cluster = Cluster::builder(pintle)
        .server("server", 1)
        .server_config("podCidr: 10.128.0.0/9")
        .worker("agent", 2)
        .worker_config("nodeIp: 198.18.0.2")
        .prepare()?;
    let nodes = Machine::on(&cluster.lan, "nodes", [Nic::new(0, 3)])?;
    let agent = &cluster.nodes[1].machine;
    agent.netns().ip("address add 198.19.255.1/16 dev up0")?;
    nodes.netns().ip("route add local 198.19.0.0/17 dev lo
        route add local 10.192.0.0/10 dev lo
        route add 198.19.255.1 dev up0
        route add 10.128.0.0/10 via 198.18.0.2")?;
    cluster.start()?;
    let bench = Bench {
        agent: &cluster.nodes[1].machine,
        api: cluster.nodes[0].api()?.timeout(PATIENCE),
    };
    let (mut figures, mut present) = (Vec::new(), 0);
    for size in SIZES {
        bench.create(present..size)?;
        present = size;
        let mut api = bench.api.clone();
        let (mut joins, mut leaves) = (Vec::new(), Vec::new());
        for number in size..size + SAMPLES {
            joins.push(bench.cost(&mut api, &join(number), (number, true))?);
            let leave = Request::delete(&format!("/api/v1/nodes/other-{number}"));
            leaves.push(bench.cost(&mut api, &leave, (number, false))?);
        }
        for (change, samples) in [("joins", joins), ("leaves", leaves)] {
            let name = format!("an agent's CPU when one of {size} nodes {change}");
            figures.push(Figure::new(&name, "ms", samples));
        }
    }
    report(workspace, "fleet-agent", &figures)
}

fn pod_cidr(number: u32) -> String {
    let first = Ipv4Addr::new(10, 192, 0, 0).to_bits();
    format!("{}/24", Ipv4Addr::from_bits(first + (number << 8)))
}

fn join(number: u32) -> Request {
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 19, 0, 1).to_bits() + number);
    let node = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": format!("other-{number}")},
        "spec": {"podCIDR": pod_cidr(number), "podCIDRs": [pod_cidr(number)]},
        "status": {"addresses": [{"type": "InternalIP", "address": address.to_string()}]},
    });
    Request::post("/api/v1/nodes", &node)
}

impl Bench<'_> {
    /// Returns when the agent has routed these nodes.
    fn create(&self, numbers: Range<u32>) -> Result<()> {
        let last = numbers.end - 1;
        std::thread::scope(|scope| {
            let mut writers = Vec::new();
            for writer in 0..WRITERS {
                let mut api = self.api.clone();
                let mut own = (numbers.start..last).filter(move |it| it % WRITERS == writer);
                writers.push(
                    scope.spawn(move || own.try_for_each(|it| api.call(&join(it)).map(drop))),
                );
            }
            let mut writers = writers.into_iter();
            writers.try_for_each(|it| {
                it.join()
                    .unwrap_or_else(|_| Err(anyhow!("a writer panicked")))
            })
        })?;
        self.api.clone().call(&join(last))?;
        self.settle((last, true))?;
        // The server's pause has grown with the burst.
        sleep(Duration::from_millis(numbers.end.into()));
        Ok(())
    }

    /// Waits until the agent has or lacks the route to a node, and is idle.
    fn settle(&self, (number, is_routed): (u32, bool)) -> Result<()> {
        let show = format!("route show {}", pod_cidr(number));
        let wait = Wait::up_to(PATIENCE).every(SLICE);
        wait.retry(&format!("the route to node {number}"), || {
            let is_shown = !self.agent.netns().ip(&show)?.trim().is_empty();
            (is_shown == is_routed).then_some(()).context("unchanged")
        })?;
        wait.retry("an idle agent", || {
            let is_idle = self.cores(SLICE)? < BUSY;
            is_idle.then_some(()).context("still busy")
        })
    }

    fn cores(&self, time: Duration) -> Result<f64> {
        let (before, began) = (cgroup_cpu(self.agent.cgroup())?, Instant::now());
        sleep(time);
        Ok((cgroup_cpu(self.agent.cgroup())? - before) / began.elapsed().as_secs_f64())
    }

    /// In milliseconds.
    fn cost(&self, api: &mut Api, request: &Request, route: (u32, bool)) -> Result<f64> {
        let idle = self.cores(WINDOW)?;
        let (before, began) = (cgroup_cpu(self.agent.cgroup())?, Instant::now());
        api.call(request)?;
        sleep(WINDOW.saturating_sub(SLICE));
        self.settle(route)?;
        let used = cgroup_cpu(self.agent.cgroup())? - before;
        Ok((used - idle * began.elapsed().as_secs_f64()) * 1_000.0)
    }
}
