//! The part `loaded`: a node that holds many connections, under churn and a flood, and up to its limit.
//!
//! The held connections and the flood are [packets](pintle_lab::Flows). The timed clients and servers use sockets.

mod verdict;

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use pintle_lab::{CLIENT_CIDR, Flood, Flows};

use super::Options;
use super::bridge::{Bridge, Mode};
use super::cluster::Cluster;
use super::lab::{Lab, TIMEOUT, confine};
use super::load::{self, Probe};
use super::meter::Meter;
use super::objects::{self, ECHO_PORT, LOCAL_NODE_PORT, REMOTE_NODE_PORT};
use super::plan::SMALL;
use super::site::{EXTERNAL_IP, NEAR_IP, Role, Site};
use super::table::{Bound, Cell, Row, Table};
use super::trial::Work;
use crate::bench::stats::{grouped, turns};
use crate::command::{output, quiet};
pub(super) use verdict::Verdict;

pub(super) const TITLE: &str = "under load";
pub(super) const MEMORY: &str = "kernel memory per connection (bytes)";
pub(super) const CONNECTION_P99: &str = "p99 of a connection (µs)";

/// The Services of the held connections. Each has its own backend port, and so its own SNAT ports.
const HELD: Range<u16> = 0..32;
/// The Services whose backends respond to a SYN, and accept datagrams.
const FLOODED: Range<u16> = 32..40;
/// The Services of the echo server, on the node and on the other one.
const ECHO: Range<u16> = 40..42;
const NAMESPACES: u16 = 3;
const FIRST_PORT: u16 = 9000;
const FIRST_NODE_PORT: u16 = 31_000;
/// Packets per second while clients are timed.
const FLOOD_RATE: u32 = 10_000;
/// Connections that other clients open and close while clients are timed: per second, and at a time.
const CHURN_RATE: u32 = 2_000;
const CHURN_BATCH: u32 = 200;
/// Connections that are added at a time on the way to the limit.
const STEP: u32 = 20_000;
/// For RCU and the agent to free what they have replaced.
const MEMORY_SETTLES: Duration = Duration::from_secs(2);

/// Numbers of connections.
struct Sizes {
    held: u32,
    churn: u32,
    /// Sent at once, before the timed part of the flood. Each packet is a connection attempt.
    flood: u32,
    most: u32,
}

const FULL: Sizes = Sizes {
    held: 100_000,
    churn: 200_000,
    flood: 300_000,
    most: 1_000_000,
};
const QUICK: Sizes = Sizes {
    held: 20_000,
    churn: 40_000,
    flood: 60_000,
    most: 60_000,
};

/// The traffic of other clients while one is timed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Background {
    Churn,
    Flood,
}

pub(super) struct Report {
    pub(super) table: Table,
    pub(super) verdicts: Vec<Verdict>,
}

/// Pintle, then kube-proxy.
type Pair<'a> = [Contender<'a>; 2];

struct Contender<'a> {
    site: &'a Site,
    flows: Flows,
    flood: Flood,
    /// The connections that were established and have not been found lost.
    held: u32,
    _listeners: Vec<(TcpListener, UdpSocket)>,
}

impl<'a> Contender<'a> {
    fn new(lab: &Lab, site: &'a Site) -> Result<Self> {
        let machines = &site.machines;
        let route = format!("route add {CLIENT_CIDR} via {EXTERNAL_IP}");
        machines.near.ip(&route)?;
        let timed = [LOCAL_NODE_PORT, REMOTE_NODE_PORT].map(|it| SocketAddrV4::new(NEAR_IP, it));
        Probe::reach(lab, &machines.external, &timed)?;
        let pod = |role| site.pod(role).host.netns();
        let listeners = FLOODED.map(|index| {
            let address = (Ipv4Addr::UNSPECIFIED, FIRST_PORT + index);
            let bind = || anyhow::Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?));
            pod(backend(index)).run(bind)
        });
        let (clients, backends) = (
            machines.external.netns(),
            [Role::Server, Role::Remote].map(pod),
        );
        Ok(Self {
            site,
            flows: Flows::new(&clients, &backends, FIRST_PORT..=FIRST_PORT + HELD.end - 1)?,
            flood: Flood::new(&clients)?,
            held: 0,
            _listeners: listeners.collect::<Result<_>>()?,
        })
    }

    fn open(&mut self, count: u32) -> Result<u32> {
        let opened = self.flows.open(&node_ports(HELD), count)?;
        self.held += opened;
        Ok(opened)
    }

    fn count_lost(&mut self) -> Result<u32> {
        let lost = self.flows.count_lost()?;
        self.held -= lost;
        Ok(lost)
    }

    /// Runs `work` beside other traffic, and also returns the connections or packets per second of that.
    fn beside<T>(
        &mut self,
        lab: &Lab,
        background: Background,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(T, f64)> {
        let (stop, flood, flows) = (AtomicBool::new(false), &mut self.flood, &mut self.flows);
        let (held, flooded) = (node_ports(HELD), node_ports(FLOODED));
        thread::scope(|scope| {
            let sender = scope.spawn(|| {
                confine(&[lab.client_cpu])?;
                let (started, before) = (Instant::now(), flood.sent());
                let mut count = 0;
                for (held, flooded) in held.chunks(1).zip(flooded.chunks(1).cycle()).cycle() {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let rate = if background == Background::Flood {
                        send_mix(flood, held, flooded)?;
                        count = flood.sent() - before;
                        FLOOD_RATE
                    } else {
                        count += flows.churn(&node_ports(HELD), CHURN_BATCH)?;
                        CHURN_RATE
                    };
                    while Duration::from_secs(1) * count / rate > started.elapsed() {
                        sleep(Duration::from_millis(1));
                    }
                }
                anyhow::Ok(f64::from(count) / started.elapsed().as_secs_f64())
            });
            let result = work();
            stop.store(true, Ordering::Relaxed);
            let rate = sender
                .join()
                .unwrap_or_else(|_| Err(anyhow!("the background traffic panicked")));
            Ok((result?, rate?))
        })
    }
}

/// Half are datagrams, a quarter SYNs that get a response, and a quarter SYNs that get none.
fn send_mix(flood: &mut Flood, held: &[SocketAddrV4], flooded: &[SocketAddrV4]) -> Result<()> {
    flood.syn(held)?;
    flood.udp(flooded)?;
    flood.syn(flooded)?;
    flood.udp(flooded)
}

fn backend(index: u16) -> Role {
    [Role::Server, Role::Remote][usize::from(index % 2)]
}

fn node_port(index: u16) -> SocketAddrV4 {
    SocketAddrV4::new(NEAR_IP, FIRST_NODE_PORT + index)
}

fn node_ports(indexes: Range<u16>) -> Vec<SocketAddrV4> {
    indexes.map(node_port).collect()
}

pub(super) fn measure(lab: &Lab, options: &Options) -> Result<Report> {
    let sizes = if options.quick { QUICK } else { FULL };
    let mut cluster = Cluster::with_defaults(lab, "loaded")?;
    create_services(&cluster)?;
    cluster.load_services(SMALL, TIMEOUT)?;
    let peer = Bridge::new(lab, &cluster, "nftables", Mode::Nftables)?;
    peer.load_both_nodes()?;
    untrack_far_node(&peer.site)?;
    let mut pair = [
        Contender::new(lab, &cluster.site)?,
        Contender::new(lab, &peer.site)?,
    ];
    let mut table = Table::new(TITLE, &["Pintle", Mode::Nftables.name()]);
    let held = format!("{} held", grouped(&sizes.held.to_string()));
    let rounds = options.rounds(Work::Connections.rounds());

    lab.settle()?;
    let memory = each(&mut pair, "opened connections", |it| {
        sleep(MEMORY_SETTLES);
        let before = kernel_memory()?;
        let opened = it.open(sizes.held)?;
        ensure!(opened > 0, "no connection was established");
        sleep(MEMORY_SETTLES);
        Ok((kernel_memory()? - before) / f64::from(opened))
    })?;
    let opened = pair.each_ref().map(|it| it.held);
    let mut row = single(MEMORY, &held, memory);
    row.targets.push((Bound::AtMost(0.5), 0..1));
    table.rows.push(row);

    let mut rows = time_clients(lab, &mut pair, rounds, &held, None)?;
    let mut verdicts = vec![verdict::opened(opened, sizes.held)];
    let is_new = |row: &&mut Row| row.figure == Work::Connections.figure();
    for row in rows.iter_mut().filter(is_new) {
        row.targets.push((Bound::AtLeast(1.5), 0..1));
        verdicts.push(verdict::rate(row));
    }
    table.rows.extend(rows);

    let case = format!("{held}, churn");
    let rows = time_clients(lab, &mut pair, rounds, &case, Some(Background::Churn))?;
    table.rows.extend(rows);

    let to_churn = each(&mut pair, "churned", |it| {
        let closed = it.flows.churn(&node_ports(HELD), sizes.churn)?;
        ensure!(closed > 0, "no connection was opened and closed");
        Ok([closed, it.count_lost()?])
    })?;
    let closed = to_churn.map(|it| f64::from(it[0]));
    let case = format!("of {}", grouped(&sizes.churn.to_string()));
    let row = single("connections opened and closed", &case, closed);
    table.rows.push(row);

    each(&mut pair, "flooded", |it| {
        let (held, flooded) = (node_ports(HELD), node_ports(FLOODED));
        let mut targets = held.chunks(flooded.len()).cycle();
        while let Some(held) = targets.next().filter(|_| it.flood.sent() < sizes.flood) {
            send_mix(&mut it.flood, held, &flooded)?;
        }
        Ok(())
    })?;
    let case = format!("{held}, flood");
    let rows = time_clients(lab, &mut pair, rounds, &case, Some(Background::Flood))?;
    table.rows.extend(rows);
    let to_flood = each(&mut pair, "checked connections", Contender::count_lost)?;

    let to_filling = each(&mut pair, "filled", |it| {
        while it.held < sizes.most {
            let count = STEP.min(sizes.most - it.held);
            if it.open(count)? <= count / 10 {
                break;
            }
        }
        it.count_lost()
    })?;
    for (case, lost) in [
        ("to churn", to_churn.map(|it| it[1])),
        ("to the flood", to_flood),
        ("while filling the node", to_filling),
    ] {
        let row = single("established connections lost", case, lost.map(f64::from));
        table.rows.push(row);
        verdicts.push(verdict::lost(case, lost));
    }
    let held = pair.each_ref().map(|it| it.held);
    let case = format!("of {}", grouped(&sizes.most.to_string()));
    let row = single("connections held", &case, held.map(f64::from));
    table.rows.push(row);
    verdicts.extend(verdict::held(
        held,
        sizes.most,
        &Conntrack::read(&peer.site)?,
    ));
    Ok(Report { table, verdicts })
}

fn create_services(cluster: &Cluster<'_>) -> Result<()> {
    let name = |index: u16| format!("loaded-{}", index % NAMESPACES);
    let namespaces: Vec<_> = (0..NAMESPACES)
        .map(|index| objects::namespace(&name(index)))
        .collect();
    cluster.write(&namespaces)?;
    let services = (0..ECHO.end).flat_map(|index| {
        let port = if ECHO.contains(&index) {
            ECHO_PORT
        } else {
            FIRST_PORT + index
        };
        let (node_port, backend) = (node_port(index).port(), cluster.backend(backend(index)));
        objects::loaded_service(&name(index), index, [node_port, port], backend)
    });
    cluster.write(&services.collect::<Vec<_>>())
}

/// Both nodes share one kernel here. The far node's entries would count as the near one's memory, and lengthen its
/// hash chains.
fn untrack_far_node(site: &Site) -> Result<()> {
    let ports = format!("{FIRST_PORT}-{}", FIRST_PORT + FLOODED.end - 1);
    quiet(site.machines.far.command("nft").arg(format!(
        "add table ip bench; \
         add chain ip bench raw {{ type filter hook prerouting priority raw; }}; \
         add rule ip bench raw th dport {ports} notrack; \
         add rule ip bench raw ip saddr {} th sport {ports} notrack",
        site.pod(Role::Remote).ip
    )))
}

/// Runs a step for each contender.
fn each<'a, T>(
    pair: &mut Pair<'a>,
    name: &str,
    step: impl Fn(&mut Contender<'a>) -> Result<T>,
) -> Result<[T; 2]> {
    let [own, peer] = pair.each_mut().map(|it| {
        let (node, started) = (it.site.machines.near.name.clone(), Instant::now());
        let result = step(it).with_context(|| format!("through {node}"))?;
        println!("bench net: {node}: {name} in {:.0?}", started.elapsed());
        anyhow::Ok(result)
    });
    Ok([own?, peer?])
}

fn single(figure: &'static str, case: &str, values: [f64; 2]) -> Row {
    let cells = values.map(|value| Cell {
        samples: vec![value],
        ..Cell::default()
    });
    Row::new(figure, case, cells.into())
}

/// The rate and p99 of new connections and of requests, to a backend on each node, in interleaved rounds.
fn time_clients(
    lab: &Lab,
    pair: &mut Pair<'_>,
    rounds: u16,
    case: &str,
    background: Option<Background>,
) -> Result<Vec<Row>> {
    let new = [Work::Connections.figure(), CONNECTION_P99];
    let requests = ["requests/s", "p99 of a request (µs)"];
    let (local, remote) = ("backend on the node", "backend on another node");
    let trials = [
        (new, local, format!("{NEAR_IP}:{LOCAL_NODE_PORT}")),
        (new, remote, format!("{NEAR_IP}:{REMOTE_NODE_PORT}")),
        (requests, local, format!("--echo {}", node_port(ECHO.start))),
        (
            requests,
            remote,
            format!("--echo {}", node_port(ECHO.start + 1)),
        ),
    ];
    let empty = |figure, case: &str| Row::new(figure, case, vec![Cell::default(), Cell::default()]);
    let mut rows = Vec::new();
    for (figures, path, _) in &trials {
        rows.extend(figures.map(|figure| empty(figure, &format!("{case}, {path}"))));
    }
    let mut other_rate = match background {
        Some(Background::Churn) => empty("other clients' connections/s", case),
        _ => empty("flood packets/s", case),
    };
    // Only to keep the CPUs from idling.
    let _meter = Meter::start(lab)?;
    for round in 0..rounds {
        for (rows, (.., arguments)) in rows.chunks_mut(2).zip(&trials) {
            for at in turns(round.into()) {
                let site = pair[at].site;
                let trial = || time_client(lab, site, arguments);
                let samples = if let Some(background) = background {
                    let (samples, rate) = pair[at].beside(lab, background, trial)?;
                    other_rate.cells[at].samples.push(rate);
                    samples
                } else {
                    trial()?
                };
                for (row, sample) in rows.iter_mut().zip(samples) {
                    row.cells[at].samples.push(sample);
                }
            }
        }
    }
    rows.extend(background.map(|_| other_rate));
    Ok(rows)
}

fn time_client(lab: &Lab, site: &Site, arguments: &str) -> Result<[f64; 2]> {
    let client = &site.machines.external;
    let mut command = client.pinned(lab.client_cpu);
    command.args(["timeout", "--foreground", "30"]);
    command.args(load::arguments(lab, &format!("latency {arguments}")));
    let text = output(&mut command).with_context(|| format!("failed to time {}", client.name))?;
    let last = text.lines().last().and_then(|line| line.split_once(' '));
    let (rate, p99) = last.with_context(|| format!("no valid result in:\n{text}"))?;
    Ok([rate.parse()?, p99.parse()?])
}

/// The bytes that the whole machine's kernel has allocated and cannot reclaim.
fn kernel_memory() -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo")?;
    let bytes = |field: &str| {
        let rest = text.lines().find_map(|line| line.strip_prefix(field));
        let kib = rest.and_then(|it| it.split_whitespace().next()?.parse::<f64>().ok());
        Ok(kib.with_context(|| format!("invalid /proc/meminfo: expected {field}"))? * 1024.0)
    };
    ["SUnreclaim:", "VmallocUsed:", "Percpu:"]
        .into_iter()
        .map(bytes)
        .sum()
}

/// The size of conntrack's table. It belongs to the whole machine, so it is only read.
struct Conntrack {
    max: u32,
    /// What kube-proxy would set it to.
    default: u32,
}

impl Conntrack {
    fn read(site: &Site) -> Result<Self> {
        let mut cat = site.machines.near.command("cat");
        let max = output(cat.arg("/proc/sys/net/netfilter/nf_conntrack_max"))?;
        let cpus = fs::read_to_string("/proc/stat")?.matches("\ncpu").count();
        Ok(Self {
            max: max.trim().parse()?,
            // Its flags `--conntrack-max-per-core` and `--conntrack-min`.
            default: (32_768 * u32::try_from(cpus)?).max(131_072),
        })
    }
}
