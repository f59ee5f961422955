//! The data path's part of `bench compare`: each kind of traffic through two builds. A round has its own sandbox.

use std::fs;
use std::net::SocketAddrV4;
use std::path::Path;

use anyhow::{Context, Result};

use super::cluster::Cluster;
use super::lab::{self, Lab, TIMEOUT, Tools};
use super::meter::Meter;
use super::objects::{DNS_IP, LOCAL_NODE_PORT, REMOTE_NODE_PORT};
use super::plan::{POD_WORKS, SMALL, service_works, trial, write_queries};
use super::site::{NEAR_IP, Role, Site, Underlay};
use super::trial::{Trial, Work};
use crate::bench::round::{Better, Round};

type Pair<'a> = [Cluster<'a>; 2];

/// Has [`run`] measure the round in a new sandbox.
pub(in crate::bench) fn measure(workspace: &Path, round: &mut Round) -> Result<()> {
    Tools::install(workspace)?;
    let file = tempfile::NamedTempFile::new_in(crate::target_dir(workspace))?;
    fs::write(&file, serde_json::to_vec(round)?)?;
    let arguments = ["bench".into(), "net-round".into(), file.path().into()];
    lab::enter(&super::dir(workspace), &round.binaries[0], arguments)?;
    *round = serde_json::from_slice(&fs::read(&file)?)?;
    Ok(())
}

/// `bench net-round`: adds samples to the [`Round`] in this file.
pub(crate) fn run(workspace: &Path, file: &Path) -> Result<()> {
    let lab = Lab::entered(&super::dir(workspace), Tools::install(workspace)?)?;
    let lab = &lab.context("only `bench compare` runs this command")?;
    let mut round: Round = serde_json::from_slice(&fs::read(file)?)?;
    let binaries = round.binaries.clone();
    let pair = |name: &str, routed| {
        let underlay = Underlay {
            routed,
            ..Underlay::default()
        };
        let start =
            |at: usize| Cluster::of_binary(lab, &binaries[at], &format!("{name}{at}"), underlay);
        anyhow::Ok([start(0)?, start(1)?])
    };
    let (mut direct, routed) = (pair("direct", false)?, pair("routed", true)?);
    for cluster in &mut direct {
        cluster.load_services(SMALL, TIMEOUT)?;
    }
    write_queries(lab, &direct[0])?;

    let mut cases = Vec::new();
    for (work, target) in service_works()
        .into_iter()
        .chain([(Work::Dns, SocketAddrV4::new(DNS_IP, 53))])
    {
        cases.push(case("ClusterIP", &direct, |site| trial(work, site, target)));
    }
    for (path, port) in [
        ("NodePort, local backend", LOCAL_NODE_PORT),
        ("NodePort, remote backend", REMOTE_NODE_PORT),
    ] {
        cases.push(case(path, &direct, |site| Trial {
            work: Work::Connections,
            client: site.machines.external.clone(),
            target: SocketAddrV4::new(NEAR_IP, port),
        }));
    }
    // The ClusterIP's backends are on the client's node, which covers that path.
    cases.extend(to_pod("direct route", &direct, Role::Remote));
    cases.extend(to_pod("VXLAN", &routed, Role::Remote));
    sample(lab, &mut round, &cases)?;
    for cluster in &direct {
        cluster.isolate(100)?;
    }
    sample(
        lab,
        &mut round,
        &to_pod("NetworkPolicy", &direct, Role::Server),
    )?;
    Ok(fs::write(file, serde_json::to_vec(&round)?)?)
}

/// A name, and a trial for each build.
type Case = (String, [Trial; 2]);

fn case(path: &str, pair: &Pair<'_>, trial: impl Fn(&Site) -> Trial) -> Case {
    let trials = pair.each_ref().map(|cluster| trial(&cluster.site));
    (format!("{path}, {}", trials[0].work.name()), trials)
}

fn to_pod(path: &str, pair: &Pair<'_>, role: Role) -> [Case; 3] {
    POD_WORKS.map(|(work, port)| {
        case(path, pair, |site| {
            trial(work, site, SocketAddrV4::new(site.pod(role).ip, port))
        })
    })
}

fn sample(lab: &Lab, round: &mut Round, cases: &[Case]) -> Result<()> {
    let mut meter = Meter::start(lab)?;
    for (name, trials) in cases {
        if !round.needs(name) {
            continue;
        }
        let work = trials[0].work;
        let better = if work == Work::RoundTrip {
            Better::Lower
        } else {
            Better::Higher
        };
        let metrics = [(work.figure(), better), (work.cost(), Better::Lower)];
        let repetitions = if work.is_short() { 5 } else { 1 };
        round.measure(name, metrics, repetitions, |at, _| {
            trials[at].run(lab, &mut meter)
        })?;
    }
    Ok(())
}
