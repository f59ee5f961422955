//! Injecting and healing each kind of fault.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::{PressureGuard, Request, Wait};
use serde_json::json;

use super::client::{NAMES, SERVERS, Site, api_address};
use super::cluster::{self, Cluster, member};
use super::etcd;
use super::schedule::{Fault, Kind, Target};

/// A fault with the machines that it hits.
pub(crate) struct Active {
    pub(crate) fault: Fault,
    pub(crate) victims: Vec<usize>,
    /// Another server than the first victim: the far end of a partial partition, and the operator's.
    pub(crate) peer: usize,
}

impl Active {
    pub(crate) fn new(fault: Fault, leader: usize) -> Self {
        let follower = (leader + 1 + fault.pick) % SERVERS;
        let victims = match fault.target {
            Target::Leader => vec![leader],
            Target::Follower => vec![follower],
            Target::Worker => vec![SERVERS + fault.pick],
            Target::Majority => vec![leader, follower],
            Target::Servers => (0..SERVERS).collect(),
        };
        let peer = (victims[0] + 1 + fault.pick) % SERVERS;
        Self {
            fault,
            victims,
            peer,
        }
    }

    /// Machines that are merely slow heal when the guard is dropped.
    pub(crate) fn inject(&self, cluster: &mut Cluster, site: &Site) -> Result<PressureGuard> {
        if let Some(pressure) = self.fault.pressure {
            let victims = self.victims.iter().map(|at| &cluster.nodes[*at].machine);
            return pressure.apply(&cluster.lan, &victims.collect::<Vec<_>>(), &NAMES);
        }
        if self.fault.kind == Kind::PowerLoss {
            // All lose power at the same instant.
            for at in &self.victims {
                cluster.nodes[*at].machine.pause(true)?;
            }
        }
        for &at in &self.victims {
            let (node, lan, name) = (&mut cluster.nodes[at], &cluster.lan, NAMES[at]);
            let mut others: Vec<_> = NAMES.into_iter().filter(|it| *it != name).collect();
            others.extend(cluster.etcd.is_some().then_some(etcd::NAME));
            match self.fault.kind {
                Kind::Kill | Kind::Replace | Kind::Restore => node.stop(Signal::SIGKILL)?,
                Kind::Pause => node.machine.pause(true)?,
                Kind::Partition => lan.partition(&[name], &others)?,
                Kind::OneWay if self.fault.offset < 0 => others
                    .iter()
                    .try_for_each(|it| lan.drop_packets(it, name))?,
                Kind::OneWay => others
                    .iter()
                    .try_for_each(|it| lan.drop_packets(name, it))?,
                Kind::PartialPartition => lan.partition(&[name], &[NAMES[self.peer]])?,
                Kind::ClosedPort => others
                    .iter()
                    .try_for_each(|other| lan.close_port(other, name, self.fault.closed_port()))?,
                Kind::PowerLoss => {
                    node.machine.power_off()?;
                    node.stop(Signal::SIGKILL)?;
                }
                Kind::FullDisk if at < SERVERS && cluster.etcd.is_none() => {
                    self.exhaust(cluster, site)?;
                }
                Kind::FullDisk => node.machine.disk().fill()?,
                Kind::StalledDisk => node.machine.disk().stall(true)?,
                Kind::ClockJump => node.machine.set_clock(self.fault.offset)?,
                Kind::Upgrade => {
                    let mut daemon = node.daemon.take().context("no daemon")?;
                    kill(Pid::from_raw(daemon.id().try_into()?), Signal::SIGTERM)?;
                    Wait::default()
                        .retry("the daemon's exit", || daemon.try_wait()?.context(name))?;
                }
                Kind::SlowDisk | Kind::Delay | Kind::NarrowLink | Kind::CpuPauses => {}
            }
        }
        Ok(PressureGuard::default())
    }

    /// Fills a server's disk, and then the space that its store has preallocated, until it refuses writes.
    fn exhaust(&self, cluster: &Cluster, site: &Site) -> Result<()> {
        let at = self.victims[0];
        // A timeout would pass for a refusal.
        let mut client = site.client(at).patient();
        let mut refusals = 0;
        Wait::default().retry("the full server to refuse writes", || {
            cluster.nodes[at].machine.disk().fill()?;
            let data = format!("{:08}", site.number()).repeat(100_000);
            let patch = Request::patch(
                "/api/v1/namespaces/default/configmaps/bulk",
                &json!({"data": {"bulk": data}}),
            );
            refusals = if client.call(&patch).is_ok() {
                0
            } else {
                refusals + 1
            };
            (refusals > 1).then_some(()).context("it accepts them")
        })
    }

    /// A restore reads `snapshot`.
    pub(crate) fn heal(&self, cluster: &mut Cluster, snapshot: &Path) -> Result<()> {
        for &at in &self.victims {
            let machine = &mut cluster.nodes[at].machine;
            match self.fault.kind {
                Kind::Kill | Kind::Upgrade => cluster.start(at, None)?,
                Kind::Pause => machine.pause(false)?,
                Kind::Partition | Kind::OneWay | Kind::PartialPartition | Kind::ClosedPort => {
                    cluster.lan.heal()?;
                }
                Kind::PowerLoss => {
                    machine.power_on()?;
                    cluster.start(at, None)?;
                }
                Kind::FullDisk => machine.disk().free()?,
                Kind::StalledDisk => machine.disk().stall(false)?,
                Kind::ClockJump => machine.set_clock(0)?,
                Kind::Replace => replace(cluster, at, self.peer)?,
                Kind::Restore => return restore(cluster, self.peer, snapshot),
                Kind::SlowDisk | Kind::Delay | Kind::NarrowLink | Kind::CpuPauses => {}
            }
        }
        Ok(())
    }
}

/// The steps of docs/clusters.md, for a stopped server.
pub(super) fn replace(cluster: &mut Cluster, at: usize, via: usize) -> Result<()> {
    remove_member(cluster, at, via)?;
    rejoin(cluster, at, via)
}

pub(super) fn remove_member(cluster: &Cluster, at: usize, via: usize) -> Result<()> {
    let operator = &cluster.nodes[via];
    Wait::default().retry("the member's removal", || {
        match member(&cluster::members(operator)?, at) {
            Some(it) => {
                cluster::pintle(operator, &["member", "remove", &it["id"].to_string()]).map(drop)
            }
            None => Ok(()),
        }
    })
}

/// The steps of docs/backup.md, for stopped servers.
pub(super) fn restore(cluster: &mut Cluster, first: usize, snapshot: &Path) -> Result<()> {
    fs::remove_dir_all(
        cluster.nodes[first]
            .machine
            .dir()
            .join("data/control-plane"),
    )?;
    cluster::pintle(
        &cluster.nodes[first],
        &["snapshot", "restore", &snapshot.to_string_lossy()],
    )?;
    regroup(cluster, first)
}

/// Starts the only member of a restored or recovered store, and rejoins the other servers.
pub(super) fn regroup(cluster: &mut Cluster, first: usize) -> Result<()> {
    cluster.start(first, None)?;
    cluster::wait_ready(&mut cluster.nodes[first])?;
    (0..SERVERS)
        .filter(|at| *at != first)
        .try_for_each(|at| rejoin(cluster, at, first))
}

fn rejoin(cluster: &mut Cluster, at: usize, via: usize) -> Result<()> {
    let token = cluster.nodes[via].pintle(&["token", "create", "--role", "server"])?;
    cluster::pintle(
        &cluster.nodes[at],
        &[
            "member",
            "rejoin",
            "--join",
            &api_address(via),
            "--token",
            token.trim(),
        ],
    )?;
    cluster.start(at, None)?;
    cluster::wait_ready(&mut cluster.nodes[at])
}
