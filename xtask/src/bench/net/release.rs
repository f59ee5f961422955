//! The plan of `--last-release`: each kind of traffic through this build and through the last release.

use std::net::SocketAddrV4;
use std::path::Path;

use anyhow::Result;

use super::cluster::Cluster;
use super::lab::{Lab, TIMEOUT};
use super::objects::{
    self, DNS_IP, ECHO_PORT, FLOWS_IP, IPERF_PORT, LOCAL_NODE_PORT, REMOTE_NODE_PORT, SINK_PORT,
};
use super::plan::{POD_WORKS, SMALL, pod_row, trial, write_queries};
use super::site::{NEAR_IP, Role, Underlay};
use super::table::{Row, Table, Target};
use super::trial::{Trial, Work};
use super::{Options, Part};

/// The share of a figure that may be lost.
const TOLERANCE: f64 = 0.05;

/// This build and the last release.
type Pair<'a> = [Cluster<'a>; 2];

/// Connection rates vary between rounds by twice the tolerance, so their median needs many.
pub(super) fn rounds(work: Work) -> u16 {
    match work {
        Work::Connections => 101,
        Work::RoundTrip | Work::Datagrams => 31,
        _ => 15,
    }
}

pub(super) fn build(lab: &Lab, options: &Options, baseline: &Path) -> Result<Table> {
    let pair = |name: &str, routed| {
        let underlay = Underlay {
            routed,
            big_tcp: false,
        };
        let mut pair = [
            Cluster::start(lab, name, underlay)?,
            Cluster::of_binary(lab, baseline, &format!("{name}-old"), underlay)?,
        ];
        for cluster in &mut pair {
            cluster.load_services(SMALL, TIMEOUT)?;
        }
        anyhow::Ok(pair)
    };
    let mut table = Table::new("beside the last release", &["this build", "last release"]);
    let (rows, small) = (&mut table.rows, pair("small", false)?);
    if options.wants(Part::Services) {
        let flows = |port| SocketAddrV4::new(FLOWS_IP, port);
        let targets = [
            (Work::Connections, objects::numbered(0)),
            (Work::HttpClose, objects::numbered(1)),
            (Work::HttpKeepAlive, objects::numbered(1)),
            (Work::Throughput, flows(IPERF_PORT)),
            (Work::RoundTrip, flows(ECHO_PORT)),
            (Work::Datagrams, flows(SINK_PORT)),
        ];
        rows.extend(targets.map(|(work, target)| from_pod(&small, work, "ClusterIP", target)));
    }
    if options.wants(Part::NodePort) {
        rows.push(node_port(
            &small,
            "NodePort, local backend",
            LOCAL_NODE_PORT,
        ));
        rows.push(node_port(
            &small,
            "NodePort, remote backend",
            REMOTE_NODE_PORT,
        ));
    }
    if options.wants(Part::Pods) {
        rows.extend(to_pod(&small, "one node", Role::Server));
        rows.extend(to_pod(&small, "direct route", Role::Remote));
    }
    if options.wants(Part::Vxlan) {
        rows.extend(to_pod(&pair("routed", true)?, "VXLAN", Role::Remote));
    }
    if options.wants(Part::Policies) {
        let isolated = pair("isolated", false)?;
        for cluster in &isolated {
            cluster.isolate(options.policies())?;
        }
        rows.extend(to_pod(&isolated, "NetworkPolicy", Role::Server));
    }
    if options.wants(Part::Dns) {
        write_queries(lab, &small[0])?;
        rows.push(from_pod(
            &small,
            Work::Dns,
            "Service names",
            SocketAddrV4::new(DNS_IP, 53),
        ));
    }
    for row in rows {
        let is_latency = row.figure == Work::RoundTrip.figure();
        let bound = if is_latency {
            1.0 + TOLERANCE
        } else {
            1.0 - TOLERANCE
        };
        (row.target, row.worst) = (Some(Target { bound, ratios: 1 }), None);
    }
    Ok(table)
}

fn from_pod(pair: &Pair<'_>, work: Work, case: &str, target: SocketAddrV4) -> Row {
    Row::of_trials(
        work,
        case,
        pair.iter().map(|it| Some(trial(work, &it.site, target))),
    )
}

fn node_port(pair: &Pair<'_>, case: &str, port: u16) -> Row {
    let (work, target) = (Work::Connections, SocketAddrV4::new(NEAR_IP, port));
    let clients = pair.iter().map(|it| it.site.machines.external.clone());
    Row::of_trials(
        work,
        case,
        clients.map(|client| {
            Some(Trial {
                work,
                client,
                target,
            })
        }),
    )
}

fn to_pod(pair: &Pair<'_>, case: &str, role: Role) -> [Row; 3] {
    let sites = pair.each_ref().map(|it| Some(&it.site));
    POD_WORKS.map(|(work, port)| pod_row(work, case, &sites, role, port))
}
