//! `cargo xtask bench net`: what pods and Services cost on the way of a packet, by Pintle and by
//! kube-proxy's rules on a bridge, side by side.
//!
//! Each contender is a small cluster of network namespaces ([`place`]) with its own number of Services;
//! all of them are there at the same time. One trial after the other runs for a moment on each
//! (`tests/bench/net`), round by round, so that what else the machine does meets all, and ratios are
//! taken within a round. The last Service is the one that is asked.
//!
//! The clusters live in a mount namespace of the bench, and go with it however it ends.

mod chart;
mod limits;
mod place;
mod trial;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{Figure, report_with_details};
use crate::cluster::need_root;
use crate::command::{find, output};
use crate::{build_ebpf, setup};
use place::{Cluster, Kind, Place};
use trial::{Results, Subject, WORKS, Way, Work, count};

/// Programs that connect clusters and load kube-proxy's rules, and the Debian packages that bring them.
const NEEDS: [(&str, &str); 5] = [
    ("ethtool", "ethtool"),
    ("iptables-legacy-restore", "iptables"),
    ("iptables-nft-restore", "iptables"),
    ("nft", "nftables"),
    ("nsenter", "util-linux"),
];

/// How much is measured.
struct Extent {
    /// Numbers of Services.
    services: &'static [u32],
    /// More of them, with which only connections are opened: that is when kube-proxy's rules are gone through.
    connected: &'static [u32],
    rounds: usize,
    /// More of them with Pintle alone: what its Services may cost is so little that it takes many to see.
    own_rounds: usize,
    /// Of a trial.
    milliseconds: u32,
    /// Services at which loading and changing them is measured.
    programmed: u32,
}

const WHOLE: Extent = Extent {
    services: &[10, 1_000, 10_000, 30_000],
    connected: &[1, 100],
    rounds: 21,
    own_rounds: 40,
    milliseconds: 80,
    programmed: 10_000,
};
const QUICK: Extent = Extent {
    services: &[10, 1_000],
    connected: &[],
    rounds: 5,
    own_rounds: 0,
    milliseconds: 80,
    programmed: 10_000,
};
/// The kernel takes minutes for more in a table of nftables: each rule is checked against each map.
const MOST_NFTABLES: u32 = 10_000;

/// Builds the BPF programs, and the nodes and the load with them inside.
pub(crate) fn build_net(workspace: &Path) -> Result<PathBuf> {
    build_ebpf::run_bench(workspace)?;
    crate::build::example(workspace, "pintle-agent", "net")
}

/// Measures everything and reports.
pub(crate) fn run_net(workspace: &Path, program: &Path, quick: bool) -> Result<()> {
    need_root()?;
    let mut packages: Vec<&str> = NEEDS
        .iter()
        .filter(|(program, _)| find(program).is_none())
        .map(|(_, package)| *package)
        .collect();
    packages.dedup();
    setup::install(&packages)?;
    place::own_mounts(program, quick)?;
    let extent = if quick { &QUICK } else { &WHOLE };
    let place = Place::make(workspace, program)?;
    let measured = measure(&place, extent);
    let removed = place.remove();
    let (results, mut figures, mut details) = measured?;
    removed?;
    limits::compare(&results, extent.services, &mut figures);
    details.extend(results.figures());
    let dir = crate::target_dir(workspace).join("bench");
    let chart = dir.join("net.svg");
    std::fs::create_dir_all(&dir)?;
    std::fs::write(&chart, chart::draw(&results, extent.services))
        .with_context(|| format!("writing {}", chart.display()))?;
    println!("\nthe chart is {}", chart.display());
    report_with_details(workspace, "net", &figures, &details)
}

fn measure(place: &Place, extent: &Extent) -> Result<(Results, Vec<Figure>, Vec<Figure>)> {
    let mut details = Vec::new();
    let mut programming = Programming::default();
    programming.measure(place, extent.programmed)?;
    let mut clusters = vec![
        place.cluster(Kind::Bare, 0)?,
        place.cluster(Kind::Bridge, 0)?,
    ];
    for services in extent.services.iter().chain(extent.connected) {
        for kind in [Kind::Pintle, Kind::Legacy, Kind::Nft, Kind::Nftables] {
            if kind == Kind::Nftables && *services > MOST_NFTABLES {
                continue;
            }
            let cluster = place.cluster(kind, *services)?;
            details.extend(rules_figures(place, &cluster, extent.programmed)?);
            clusters.push(cluster);
        }
    }
    let mut cards = Vec::new();
    for kind in [Kind::Pintle, Kind::Legacy, Kind::Nft, Kind::Nftables] {
        cards.push(place.cluster_of_cards(kind, extent.services[0])?);
    }
    let overlays = [
        place.cluster_with_router(Kind::Bridge, 0)?,
        place.cluster_with_router(Kind::Pintle, extent.services[0])?,
    ];
    let mut results = Results::default();
    let mut subjects = subjects(&clusters, extent);
    subjects.extend(cards.iter().map(|cluster| Subject {
        cluster,
        way: Way::Onward,
        works: &[Work::Datagram],
    }));
    subjects.extend(overlays.iter().map(|cluster| Subject {
        cluster,
        way: Way::Overlay,
        works: &WORKS,
    }));
    let awake = place.keep_awake()?;
    for work in WORKS {
        for round in 0..extent.rounds + extent.own_rounds {
            let mut order: Vec<&Subject<'_>> = subjects
                .iter()
                .filter(|subject| subject.works.contains(&work))
                .filter(|subject| round < extent.rounds || subject.is_close(work))
                .collect();
            // Each is before and behind its neighbours in turn.
            if round % 2 == 1 {
                order.reverse();
            }
            for subject in order {
                let measured = place.trial(subject, work, extent.milliseconds)?;
                results.add(subject.who(), work, measured);
            }
        }
        results.show(work);
        programming.measure(place, extent.programmed)?;
    }
    drop(awake);
    let others = cards.into_iter().chain(overlays);
    for cluster in clusters.into_iter().chain(others) {
        cluster.end()?;
    }
    let figures = programming.figures(extent.programmed).into();
    Ok((results, figures, details))
}

/// Who is reached on which ways.
fn subjects<'a>(clusters: &'a [Cluster], extent: &Extent) -> Vec<Subject<'a>> {
    let mut subjects = Vec::new();
    for cluster in clusters {
        let only_connects = extent.connected.contains(&cluster.services);
        let works: &[Work] = if only_connects {
            &[Work::Connect]
        } else {
            &WORKS
        };
        let mut add = |way| {
            subjects.push(Subject {
                cluster,
                way,
                works,
            });
        };
        let is_small = cluster.services <= extent.services[0] && !only_connects;
        if is_small && matches!(cluster.kind, Kind::Bare | Kind::Bridge | Kind::Pintle) {
            add(Way::Pod);
            add(Way::OtherNode);
        }
        if cluster.services > 0 {
            add(Way::Service);
            if is_small {
                add(Way::NodePort);
                if cluster.kind == Kind::Pintle {
                    add(Way::Packets);
                }
            }
        }
    }
    // Those that are compared run one after the other: pods with Pintle behind the others', and right before its
    // Services of all numbers.
    subjects.sort_by_key(|subject| {
        let is_rival = subject.cluster.kind != Kind::Pintle;
        (subject.way, subject.way != Way::Pod && is_rival)
    });
    subjects
}

/// What it takes to bring Services into Pintle's maps, measured now and then during a run: the machine is not
/// equally fast all the time.
#[derive(Default)]
struct Programming {
    load_ms: Vec<f64>,
    change_p50_us: Vec<f64>,
    change_p99_us: Vec<f64>,
    map_mib: Vec<f64>,
}

impl Programming {
    fn measure(&mut self, place: &Place, services: u32) -> Result<()> {
        let line = output(
            place
                .program()
                .args(["program", &services.to_string()])
                .arg(place.cgroup("programming")?),
        )?;
        println!("{services} Services: {}", line.trim());
        let value: Value = serde_json::from_str(&line).context("reading what programming took")?;
        let number = |name: &str| value.get(name).and_then(Value::as_f64).unwrap_or(f64::NAN);
        let loads = value.get("load_ms").and_then(Value::as_array);
        let loads = loads.into_iter().flatten().filter_map(Value::as_f64);
        self.load_ms.extend(loads);
        self.change_p50_us.push(number("change_p50_us"));
        self.change_p99_us.push(number("change_p99_us"));
        self.map_mib.push(number("map_bytes") / 1_048_576.0);
        Ok(())
    }

    fn figures(self, services: u32) -> [Figure; 4] {
        let figure = |name: &str, unit, samples, limits: Option<(f64, f64)>| Figure {
            name: format!("{services} Services: {name}"),
            unit,
            samples,
            aim: limits.map(|(aim, _)| aim),
            must: limits.map(|(_, must)| must),
        };
        let change = |percentile| format!("an endpoint changes, {percentile}");
        [
            figure("full load", "ms", self.load_ms, Some((60.0, 200.0))),
            figure(
                &change("p99"),
                "µs",
                self.change_p99_us,
                Some((100.0, 1000.0)),
            ),
            figure("BPF maps", "MiB", self.map_mib, Some((8.0, 32.0))),
            figure(&change("p50"), "µs", self.change_p50_us, None),
        ]
    }
}

/// What it took to load kube-proxy's rules, and what it takes to change one endpoint in them.
fn rules_figures(place: &Place, cluster: &Cluster, most: u32) -> Result<Vec<Figure>> {
    let Some(load) = cluster.loaded else {
        return Ok(Vec::new());
    };
    let figure = |name: &str, samples| Figure {
        name: format!(
            "{}: {name}, {}",
            count(cluster.services),
            cluster.kind.name()
        ),
        unit: "ms",
        samples,
        aim: None,
        must: None,
    };
    let mut figures = vec![figure("full load", vec![load])];
    // With more it takes many seconds.
    if cluster.services <= most {
        figures.push(figure("an endpoint changes", place.change(cluster)?));
    }
    for figure in &figures {
        println!("{}: {:.1} ms", figure.name, figure.median());
    }
    Ok(figures)
}
