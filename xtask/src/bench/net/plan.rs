//! Builds the clusters and their peers, and lays out the tables.

use std::iter::once;
use std::net::SocketAddrV4;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::big_tcp;
use super::bridge::{Bridge, Mode};
use super::cluster::Cluster;
use super::lab::{Lab, TIMEOUT};
use super::objects::{
    self, ANSWER_PORT, BATCH_ANSWER_PORT, BATCH_IP, BATCH_LOCAL_NODE_PORT, BATCH_REMOTE_NODE_PORT,
    BATCH_SINK_PORT, DISCARD_PORT, DNS_IP, ECHO_PORT, FLOWS_IP, HTTP_PORT, IPERF_PORT,
    LOCAL_NODE_PORT, REMOTE_NODE_PORT, SINK_PORT, UDP_ECHO_PORT,
};
use super::site::{EXTERNAL_IP, Limit, NEAR_IP, Role, Site, Underlay};
use super::table::{Bound, Cell, Row, Table, Target};
use super::trial::{QUERIES, Trial, Work};
use super::{Options, Part};
use crate::bench::stats::{Average, grouped};

pub(super) const CLUSTER_IP: &str = "via a ClusterIP";
pub(super) const NODE_PORT: &str = "via a NodePort";
pub(super) const EGRESS: &str = "out of the cluster";
pub(super) const PROGRAMMING: &str = "programming";
pub(super) const POD_TO_POD: &str = "pod to pod";
pub(super) const ENDPOINT_CHANGE: &str = "endpoint change (ms)";

/// The Services of every cluster that is not about their number.
pub(super) const SMALL: u16 = 10;
/// Above this size, endpoint changes and wrk are left out: they would take minutes.
const DETAILED: u16 = 10_000;
pub(super) const POD_WORKS: [(Work, u16); 3] = [
    (Work::Throughput, IPERF_PORT),
    (Work::RoundTrip, ECHO_PORT),
    (Work::Connections, ANSWER_PORT),
];

/// The ratios to kube-proxy's modes, in a table that has them.
const MODES: Range<usize> = 0..Mode::ALL.len();

/// The tables, with the samples of loading and changing Services, and trials for all others.
pub(super) fn build(lab: &Lab, options: &Options) -> Result<Vec<Table>> {
    let proxies: Vec<_> = once("Pintle").chain(Mode::ALL.map(Mode::name)).collect();
    let mut plan = Plan {
        lab,
        options,
        cluster_ip: Table::new(CLUSTER_IP, &proxies),
        programming: Table::new(PROGRAMMING, &proxies),
        node_port: Table::new(NODE_PORT, &proxies),
        pods: Table::new(
            POD_TO_POD,
            &[
                "Pintle",
                "bridge",
                "Pintle with BIG TCP",
                "bridge with BIG TCP",
            ],
        ),
        too_slow: Vec::new(),
    };
    plan.programming.ratios.clear();
    plan.pods.ratios = vec![(0, 1), (2, 1), (2, 3)];
    let mut others = Vec::new();
    let mut small = Cluster::start(lab, "small", Underlay::default())?;
    let took = small.load_services(SMALL, TIMEOUT)?;
    if options.wants(Part::Services) {
        plan.services(&small, took)?;
        for size in options.sizes() {
            let started = Instant::now();
            let mut cluster = Cluster::start(lab, &format!("s{size}"), Underlay::default())?;
            let took = cluster.load_services(size, TIMEOUT)?;
            println!(
                "bench net: created {size} Services in {:.0?}",
                started.elapsed()
            );
            plan.services(&cluster, took)?;
        }
    }
    let limits = Limit::both(lab)?;
    if [Part::NodePort, Part::Batched, Part::Udp]
        .into_iter()
        .any(|it| options.wants(it))
    {
        let peers = peers(lab, &small)?;
        let sites: Vec<_> = once(&small.site).chain(&peers).collect();
        if options.wants(Part::NodePort) {
            plan.node_port.rows.extend(node_ports(
                Work::Connections,
                &sites,
                [LOCAL_NODE_PORT, REMOTE_NODE_PORT],
            ));
            others.push(behind_firewall(lab, &proxies, &peers)?);
        }
        if options.wants(Part::Batched) {
            others.push(batched(&proxies, &sites, &limits));
        }
        if options.wants(Part::Udp) {
            others.push(udp(lab, &proxies, &sites)?);
        }
    }
    if options.wants(Part::Egress) || options.wants(Part::Masquerade) {
        others.extend(egress(lab, options, &proxies, &small)?);
    }
    if options.wants(Part::Xdp) {
        others.push(xdp(lab, &proxies)?);
    }
    if options.wants(Part::Pods) {
        let cases = [
            (Role::Server, "one node"),
            (Role::Remote, "two nodes, direct route"),
        ];
        plan.pods(&small, &cases)?;
    }
    if options.wants(Part::Vxlan) {
        let underlay = Underlay {
            routed: true,
            ..Underlay::default()
        };
        let mut routed = Cluster::start(lab, "routed", underlay)?;
        routed.load_services(SMALL, TIMEOUT)?;
        plan.pods(&routed, &[(Role::Remote, "two nodes, VXLAN")])?;
    }
    if options.wants(Part::Loopback) {
        others.push(beside_limits(&limits, &small));
    }
    if options.wants(Part::Policies) {
        others.push(policies(lab, &small, options.policies())?);
        others.push(cluster_policies(lab, &small)?);
    }
    if options.wants(Part::Tenants) {
        others.extend(super::tenants::tables(lab, &small, options.tenants())?);
    }
    if options.wants(Part::Dns) {
        others.push(dns(lab, &small)?);
    }
    let tables = [plan.cluster_ip, plan.programming, plan.node_port, plan.pods];
    let mut tables: Vec<_> = tables.into_iter().chain(others).collect();
    tables.retain(|table| !table.rows.is_empty());
    for table in &mut tables {
        let figures: Vec<_> = table.rows.iter().map(|row| row.figure).collect();
        let first = |row: &Row| figures.iter().position(|figure| *figure == row.figure);
        table.rows.sort_by_key(first);
    }
    Ok(tables)
}

struct Plan<'a> {
    lab: &'a Lab,
    options: &'a Options,
    cluster_ip: Table,
    programming: Table,
    node_port: Table,
    pods: Table,
    /// The modes that did not load a size, and are not tried with a larger one.
    too_slow: Vec<Mode>,
}

/// A proxy that has loaded a cluster's Services.
struct Loaded<'a> {
    site: &'a Site,
    took: Duration,
    changes: Vec<Duration>,
    order: Vec<SocketAddrV4>,
}

impl Loaded<'_> {
    /// A trial of the Service with this port that is in the middle of the proxy's list, or last in it.
    fn trial(&self, work: Work, port: u16, last: bool) -> Option<Trial> {
        let end = if last {
            self.order.len()
        } else {
            self.order.len().div_ceil(2)
        };
        let (before, after) = self.order.split_at(end);
        let mut nearest = before.iter().rev().chain(after);
        let target = nearest.find(|address| address.port() == port)?;
        Some(trial(work, self.site, *target))
    }
}

impl Plan<'_> {
    /// Has each kube-proxy load the cluster's Services, one at a time. Pintle's agent took `took` for it.
    fn services(&mut self, cluster: &Cluster<'_>, took: Duration) -> Result<()> {
        let size = cluster.services;
        let changes = |site| match size {
            ..=DETAILED => cluster.time_endpoint_changes(site, self.options.endpoint_changes()),
            _ => Ok(Vec::new()),
        };
        let bridges = Mode::ALL.map(|mode| Bridge::new(self.lab, cluster, mode.name(), mode));
        let bridges = bridges.into_iter().collect::<Result<Vec<_>>>()?;
        let mut proxies = vec![Some(Loaded {
            site: &cluster.site,
            took,
            changes: changes(&cluster.site)?,
            order: (0..size).map(objects::numbered).collect(),
        })];
        let timeout = Duration::from_secs(self.options.load_timeout.into());
        for (mode, bridge) in Mode::ALL.into_iter().zip(&bridges) {
            let (name, started) = (mode.name(), Instant::now());
            let took = if self.too_slow.contains(&mode) {
                None
            } else {
                bridge.load_services(cluster, timeout)?
            };
            let Some(took) = took else {
                bridge.stop_proxies()?;
                ensure!(size > SMALL, "{name} did not load {size} Services");
                println!("bench net: {name} does not load {size} Services in {timeout:?}");
                self.too_slow.push(mode);
                proxies.push(None);
                continue;
            };
            let changes = changes(&bridge.site)?;
            bridge.stop_proxies()?;
            let order = bridge.service_order(size)?;
            ensure!(
                order.len() == usize::from(size),
                "{name} has {} of {size} Services",
                order.len()
            );
            println!(
                "bench net: {name} loaded {size} Services in {took:.1?}; done after {:.0?}",
                started.elapsed()
            );
            proxies.push(Some(Loaded {
                site: &bridge.site,
                took,
                changes,
                order,
            }));
        }
        self.add_service_rows(size, &proxies);
        Ok(())
    }

    fn add_service_rows(&mut self, size: u16, proxies: &[Option<Loaded<'_>>]) {
        let case = format!("{} Services", grouped(&size.to_string()));
        let timed = |figure, samples: fn(&Loaded<'_>) -> Vec<f64>| {
            let cells = proxies.iter().map(|proxy| Cell {
                average: Average::Median,
                samples: proxy.as_ref().map_or_default(samples),
                ..Cell::default()
            });
            Row::new(figure, &case, cells.collect())
        };
        let load = timed("start until loaded (s)", |proxy| {
            vec![proxy.took.as_secs_f64()]
        });
        self.programming.rows.push(load);
        if size <= DETAILED {
            let mut row = timed(ENDPOINT_CHANGE, |proxy| {
                let times = proxy.changes.iter();
                times.map(|time| time.as_secs_f64() * 1e3).collect()
            });
            row.worst = Some(("slowest", f64::max));
            self.programming.rows.push(row);
        }
        let mut add = |work, case: &str, pick: &dyn Fn(&Loaded<'_>) -> Option<Trial>| {
            let trials = proxies.iter().map(|proxy| pick(proxy.as_ref()?));
            self.cluster_ip
                .rows
                .push(Row::of_trials(work, case, trials));
        };
        let mut listed = |work, case: &str, port, last| {
            add(work, case, &|proxy| proxy.trial(work, port, last));
        };
        if size > SMALL {
            let (middle, last) = (format!("{case}, middle"), format!("{case}, last"));
            listed(Work::Connections, &middle, ANSWER_PORT, false);
            listed(Work::Connections, &last, ANSWER_PORT, true);
            if Some(size)
                == self
                    .options
                    .sizes()
                    .into_iter()
                    .rfind(|size| *size <= DETAILED)
            {
                listed(Work::HttpClose, &middle, HTTP_PORT, false);
            }
            return;
        }
        listed(Work::Connections, &case, ANSWER_PORT, false);
        listed(Work::HttpClose, &case, HTTP_PORT, false);
        listed(Work::HttpKeepAlive, &case, HTTP_PORT, false);
        for (work, port) in [
            (Work::Throughput, IPERF_PORT),
            (Work::RoundTrip, ECHO_PORT),
            (Work::Datagrams, SINK_PORT),
        ] {
            let target = SocketAddrV4::new(FLOWS_IP, port);
            add(work, &case, &|proxy| Some(trial(work, proxy.site, target)));
        }
    }

    fn pods(&mut self, cluster: &Cluster<'_>, cases: &[(Role, &str)]) -> Result<()> {
        let underlay = Underlay {
            big_tcp: true,
            ..cluster.underlay
        };
        let mut big = Cluster::start(self.lab, &format!("{}-big", cluster.name), underlay)?;
        big.load_services(SMALL, TIMEOUT)?;
        let bridge = |cluster: &Cluster<'_>| {
            let bridge = Bridge::new(self.lab, cluster, "bridge", Mode::Iptables)?;
            bridge.load_both_nodes()?;
            anyhow::Ok(bridge.site)
        };
        let (plain, tuned) = (bridge(cluster)?, bridge(&big)?);
        let mut sites = vec![Some(&cluster.site), Some(&plain)];
        for site in [&big.site, &tuned] {
            sites.push(big_tcp::is_enabled(site.client(), "eth0")?.then_some(site));
        }
        for (work, port) in POD_WORKS {
            for &(role, case) in cases {
                let mut row = pod_row(work, case, &sites, role, port);
                let bound = match (work, role) {
                    (Work::Throughput, Role::Server) => Some(Bound::AtLeast(1.5)),
                    (Work::Throughput, _) => Some(Bound::AtLeast(1.3)),
                    _ => None,
                };
                if let Some(bound) = bound {
                    row.targets = vec![(bound, 0..1), (bound, 1..2)];
                }
                self.pods.rows.push(row);
            }
        }
        Ok(())
    }
}

/// A Service for each kind of traffic. Its backends listen on the same port.
pub(super) fn service_works() -> [(Work, SocketAddrV4); 6] {
    let flows = |port| SocketAddrV4::new(FLOWS_IP, port);
    [
        (Work::Connections, objects::numbered(0)),
        (Work::HttpClose, objects::numbered(1)),
        (Work::HttpKeepAlive, objects::numbered(1)),
        (Work::Throughput, flows(IPERF_PORT)),
        (Work::RoundTrip, flows(ECHO_PORT)),
        (Work::Datagrams, flows(SINK_PORT)),
    ]
}

/// The targets of traffic via a ClusterIP, in a table whose ratios to the [`Limit`]s start at `loopback`.
fn limit_targets(work: Work, loopback: usize) -> Vec<Target> {
    let of_loopback = match work {
        Work::Throughput | Work::BatchedStream => Some(Bound::PerCpuSecond(0.9)),
        Work::Datagrams => Some(Bound::AtLeast(0.8)),
        _ => None,
    };
    let of_pair = match work {
        Work::RoundTrip => Bound::AtMost(1.1),
        _ => Bound::AtLeast(0.9),
    };
    let bounds = (loopback..).zip([of_loopback, Some(of_pair)]);
    bounds
        .filter_map(|(ratio, bound)| Some((bound?, ratio..ratio + 1)))
        .collect()
}

/// A replica for each of kube-proxy's modes, with its rules on both nodes.
fn peers(lab: &Lab, cluster: &Cluster<'_>) -> Result<Vec<Site>> {
    let peer = |mode: Mode| {
        let bridge = Bridge::new(lab, cluster, &format!("ports-{}", mode.name()), mode)?;
        bridge.load_both_nodes()?;
        Ok(bridge.site)
    };
    Mode::ALL.into_iter().map(peer).collect()
}

fn node_ports(work: Work, sites: &[&Site], [local, remote]: [u16; 2]) -> [Row; 2] {
    let cases = [
        (local, "backend on the node"),
        (remote, "backend on another node"),
    ];
    cases.map(|(port, case)| {
        let trials = sites.iter().map(|site| Trial {
            work,
            client: site.machines.external.clone(),
            target: SocketAddrV4::new(NEAR_IP, port),
        });
        let mut row = Row::of_trials(work, case, trials.map(Some));
        row.targets.push((Bound::AtLeast(1.4), MODES));
        row
    })
}

/// The other clusters' hosts have no rules, so their first packets bypass netfilter.
fn behind_firewall(lab: &Lab, proxies: &[&str], peers: &[Site]) -> Result<Table> {
    let mut cluster = Cluster::start(lab, "firewall", Underlay::default())?;
    cluster.load_services(SMALL, TIMEOUT)?;
    cluster.add_firewall_rule()?;
    let sites: Vec<_> = once(&cluster.site).chain(peers).collect();
    let mut table = Table::new("via a NodePort and the host's firewall", proxies);
    let ports = [LOCAL_NODE_PORT, REMOTE_NODE_PORT];
    table
        .rows
        .extend(node_ports(Work::Connections, &sites, ports));
    Ok(table)
}

fn batched(proxies: &[&str], sites: &[&Site], limits: &[Limit; 2]) -> Table {
    let mut table = Table::new("batched on one core", &[proxies, &Limit::NAMES].concat());
    for (work, port) in [
        (Work::BatchedStream, DISCARD_PORT),
        (Work::BatchedDatagrams, BATCH_SINK_PORT),
        (Work::BatchedConnections, BATCH_ANSWER_PORT),
    ] {
        let target = SocketAddrV4::new(BATCH_IP, port);
        let trials = sites.iter().map(|site| trial(work, site, target));
        let trials = trials.chain(via_limits(work, limits, port));
        let mut row = Row::of_trials(work, CLUSTER_IP, trials.map(Some));
        row.targets = limit_targets(work, MODES.end);
        table.rows.push(row);
    }
    let ports = [BATCH_LOCAL_NODE_PORT, BATCH_REMOTE_NODE_PORT];
    for mut row in node_ports(Work::BatchedConnections, sites, ports) {
        row.case = format!("{NODE_PORT}, {}", row.case);
        row.cells.extend(Limit::NAMES.map(|_| Cell::default()));
        table.rows.push(row);
    }
    table
}

fn egress(
    lab: &Lab,
    options: &Options,
    proxies: &[&str],
    cluster: &Cluster<'_>,
) -> Result<Vec<Table>> {
    let mut peers = Vec::new();
    for mode in Mode::ALL {
        let bridge = Bridge::new(lab, cluster, &format!("egress-{}", mode.name()), mode)?;
        bridge.load_both_nodes()?;
        bridge.masquerade()?;
        peers.push(bridge.site);
    }
    let sites = || once(&cluster.site).chain(&peers);
    sites().try_for_each(|site| site.serve_externally(lab))?;
    let fill = |mut table: Table, first: Option<&Site>| {
        for (work, port) in POD_WORKS {
            let to_server =
                |site: &Site| Some(trial(work, site, SocketAddrV4::new(EXTERNAL_IP, port)));
            let trials = first
                .map(to_server)
                .into_iter()
                .chain(sites().map(to_server));
            table.rows.push(Row::of_trials(work, "masqueraded", trials));
        }
        table
    };
    let mut tables = Vec::new();
    if options.wants(Part::Egress) {
        tables.push(fill(Table::new(EGRESS, proxies), None));
    }
    if options.wants(Part::Masquerade) {
        let mut ebpf = Cluster::masquerading(lab, "ebpf")?;
        ebpf.load_services(SMALL, TIMEOUT)?;
        ebpf.site.serve_externally(lab)?;
        let table = Table::new("masquerade: ebpf", &[&["eBPF"], proxies].concat());
        tables.push(fill(table, Some(&ebpf.site)));
    }
    Ok(tables)
}

fn udp(lab: &Lab, proxies: &[&str], sites: &[&Site]) -> Result<Table> {
    let mut annotated = Cluster::at_socket(lab, "socket")?;
    annotated.load_services(SMALL, TIMEOUT)?;
    write_queries(lab, &annotated)?;
    let sites = [sites, &[&annotated.site]].concat();
    let mut table = Table::new("UDP", &[proxies, &["at the socket"]].concat());
    for (work, case, ip, port) in [
        (Work::Datagrams, CLUSTER_IP, FLOWS_IP, SINK_PORT),
        (Work::Exchanges, CLUSTER_IP, FLOWS_IP, UDP_ECHO_PORT),
        (Work::Dns, "cluster DNS", DNS_IP, 53),
    ] {
        let trials = sites.iter().enumerate().map(|(column, site)| {
            let is_served = work != Work::Dns || column == 0 || column == proxies.len();
            is_served.then(|| trial(work, site, SocketAddrV4::new(ip, port)))
        });
        table.rows.push(Row::of_trials(work, case, trials));
    }
    Ok(table)
}

fn xdp(lab: &Lab, proxies: &[&str]) -> Result<Table> {
    let underlay = Underlay {
        switched: true,
        ..Underlay::default()
    };
    let mut cluster = Cluster::start(lab, "switched", underlay)?;
    cluster.load_services(SMALL, TIMEOUT)?;
    let mut table = Table::new("forwarded by XDP", proxies);
    let link = cluster.site.machines.near.netns().ip("link show eth0")?;
    if !link.contains("prog/xdp") {
        println!("bench net: skipping xdp: the node has no XDP program; a veth needs Linux 6.3");
        return Ok(table);
    }
    let peers = peers(lab, &cluster)?;
    let trials = once(&cluster.site).chain(&peers).map(|site| {
        Some(Trial {
            work: Work::Frames,
            client: site.machines.switch.clone()?,
            target: SocketAddrV4::new(site.pod(Role::Remote).ip, SINK_PORT),
        })
    });
    let mut row = Row::of_trials(Work::Frames, NODE_PORT, trials);
    row.targets.push((Bound::Cost(0.25), MODES));
    table.rows.push(row);
    Ok(table)
}

fn via_limits(work: Work, limits: &[Limit; 2], port: u16) -> [Trial; 2] {
    limits.each_ref().map(|limit| Trial {
        work,
        client: limit.client.clone(),
        target: SocketAddrV4::new(limit.server_ip, port),
    })
}

fn beside_limits(limits: &[Limit; 2], cluster: &Cluster<'_>) -> Table {
    let mut table = Table::new(
        "beside loopback",
        &[&["Pintle"][..], &Limit::NAMES].concat(),
    );
    for (work, service) in service_works() {
        let trials = once(trial(work, &cluster.site, service));
        let trials = trials.chain(via_limits(work, limits, service.port()));
        let mut row = Row::of_trials(work, CLUSTER_IP, trials.map(Some));
        row.targets = limit_targets(work, 0);
        table.rows.push(row);
    }
    table
}

fn policies(lab: &Lab, without: &Cluster<'_>, count: u16) -> Result<Table> {
    let isolated = Cluster::start(lab, "isolated", Underlay::default())?;
    isolated.isolate(count)?;
    let with = format!("{} policies", grouped(&count.to_string()));
    Ok(policy_table("NetworkPolicy", (&with, &isolated), without))
}

fn cluster_policies(lab: &Lab, without: &Cluster<'_>) -> Result<Table> {
    let isolated = Cluster::start(lab, "tiers", Underlay::default())?;
    let [denying, allowing] = objects::cluster_policies();
    isolated.isolate_by(&[denying], &allowing)?;
    Ok(policy_table(
        "ClusterNetworkPolicy",
        ("two tiers", &isolated),
        without,
    ))
}

pub(super) fn policy_table(
    title: &'static str,
    (with, isolated): (&str, &Cluster<'_>),
    without: &Cluster<'_>,
) -> Table {
    let mut table = Table::new(title, &[with, "no policy"]);
    let sites = [Some(&isolated.site), Some(&without.site)];
    let rows = POD_WORKS.map(|(work, port)| pod_row(work, "one node", &sites, Role::Server, port));
    for mut row in rows {
        if row.figure == Work::Connections.figure() {
            row.targets.push((Bound::AtLeast(0.95), 0..1));
        }
        table.rows.push(row);
    }
    table
}

pub(super) fn write_queries(lab: &Lab, cluster: &Cluster<'_>) -> Result<()> {
    let names = (0..cluster.services).map(objects::numbered_name);
    let queries: Vec<_> = names
        .map(|name| name + ".default.svc.cluster.local A\n")
        .collect();
    lab.write(QUERIES, &queries.concat()).map(drop)
}

fn dns(lab: &Lab, cluster: &Cluster<'_>) -> Result<Table> {
    write_queries(lab, cluster)?;
    let bridge = Bridge::new(lab, cluster, "dns", Mode::Iptables)?;
    bridge.start_coredns()?;
    let trials = [(&cluster.site, DNS_IP), (&bridge.site, NEAR_IP)]
        .map(|(site, ip)| Some(trial(Work::Dns, site, SocketAddrV4::new(ip, 53))));
    let mut table = Table::new("DNS", &["Pintle", "CoreDNS"]);
    table
        .rows
        .push(Row::of_trials(Work::Dns, "Service names", trials));
    Ok(table)
}

/// Trials from each site's client to one of its pods.
fn pod_row(work: Work, case: &str, sites: &[Option<&Site>], role: Role, port: u16) -> Row {
    let to_pod = |site: &Site| trial(work, site, SocketAddrV4::new(site.pod(role).ip, port));
    Row::of_trials(work, case, sites.iter().map(|site| site.map(to_pod)))
}

pub(super) fn trial(work: Work, site: &Site, target: SocketAddrV4) -> Trial {
    let client = site.client().clone();
    Trial {
        work,
        client,
        target,
    }
}
