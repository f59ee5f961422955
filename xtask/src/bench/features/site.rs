//! The cluster that a row runs on, and its CPU time, which is that of all its machines with their pods.

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pintle_lab::{Api, Cluster, Daemon, Lan, Machine, Nic, Router, RouterConfig};
use tempfile::TempDir;

use super::table::{RouterKind, Row};
use crate::bench::memory::cgroup_cpu;
use crate::single::{Contender, Single, TIMEOUT};

/// A cluster has settled once it uses less than [`SETTLED_CORES`] more than when idle, for this long.
const SETTLED_FOR: Duration = Duration::from_millis(100);
const SETTLED_CORES: f64 = 0.05;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long the stock cluster's idle use is observed.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// More pods than these raise the stock cluster's idle use noticeably.
const REUSABLE_PODS: usize = 10;

/// Dropping it removes the machines.
pub(super) struct Site {
    kind: Kind,
    /// The cores that it uses without load. Pintle's thousandth of a core is not subtracted.
    idle: f64,
}

enum Kind {
    Pintle {
        cluster: Cluster,
        gateway: Option<Box<Gateway>>,
        _backups: TempDir,
    },
    Stock(Box<Single>),
}

struct Gateway {
    _router: Router,
    machine: Machine,
}

impl Gateway {
    fn start(workspace: &Path, lan: &Lan, kind: RouterKind, peers: Vec<IpAddr>) -> Result<Self> {
        let nic = Nic {
            gateways: Vec::new(),
            ..Nic::new(0, 254)
        };
        let machine = Machine::on(lan, "router", [nic])?;
        let config = RouterConfig {
            asn: 64512,
            peer_asn: 64513,
            peers,
            password: None,
        };
        let daemon = match kind {
            RouterKind::Bird => Daemon::Bird,
            RouterKind::Frr => Daemon::Frr,
        };
        let tools = crate::setup::routers(workspace)?;
        Ok(Self {
            _router: Router::start(&machine, daemon, &tools, &config)?,
            machine,
        })
    }
}

impl Site {
    /// A new cluster as the row describes it, with a backup destination.
    pub(super) fn pintle(workspace: &Path, binary: &Path, image: &Path, row: &Row) -> Result<Self> {
        let backups = tempfile::tempdir()?;
        let mut cluster = Cluster::builder(binary)
            .servers(1)
            .workers(row.workers)
            .config("maxPods: 250")
            .server_config(&crate::cluster::backup_settings(backups.path())?)
            .server_config(&row.config)
            .images([image])
            .prepare()?;
        let peers = cluster.nodes.iter().map(|node| node.address).collect();
        let gateway = (row.router).map(|kind| Gateway::start(workspace, &cluster.lan, kind, peers));
        let gateway = gateway.transpose()?.map(Box::new);
        cluster.start()?;
        if row.workers > 0 {
            cluster.nodes[0].kubectl("taint node server1 server:NoSchedule")?;
        }
        let kind = Kind::Pintle {
            cluster,
            gateway,
            _backups: backups,
        };
        Ok(Self { kind, idle: 0.0 })
    }

    /// A new stock cluster of one node.
    pub(super) fn stock(workspace: &Path, stock: &Contender, image: &Path) -> Result<Self> {
        let mut node = Single::new(workspace)?;
        node.start(stock)?;
        node.equip(&[image.to_owned()])?;
        let mut site = Self {
            kind: Kind::Stock(Box::new(node)),
            idle: 0.0,
        };
        site.settle()?;
        let before = site.cpu()?;
        sleep(IDLE_TIME);
        site.idle = (site.cpu()? - before) / IDLE_TIME.as_secs_f64();
        Ok(site)
    }

    /// Whether what a row has left would not disturb the next.
    pub(super) fn is_reusable(&self) -> Result<bool> {
        let running = "/api/v1/pods?fieldSelector=status.phase%3DRunning";
        Ok(self.connect()?.list(running)?.len() <= REUSABLE_PODS)
    }

    pub(super) fn server(&self) -> &Machine {
        match &self.kind {
            Kind::Pintle { cluster, .. } => &cluster.nodes[0].machine,
            Kind::Stock(node) => node.machine(),
        }
    }

    /// The administrator's client.
    pub(super) fn connect(&self) -> Result<Api> {
        match &self.kind {
            Kind::Pintle { cluster, .. } => cluster.nodes[0].api()?.timeout(TIMEOUT).connected(),
            Kind::Stock(node) => node.connect()?.connected(),
        }
    }

    /// The variables that `prelude.sh` describes, as far as they depend on the cluster.
    pub(super) fn variables(&self) -> Result<Vec<(&'static str, OsString)>> {
        let (cluster, gateway) = match &self.kind {
            Kind::Stock(node) => return Ok(vec![("KUBECONFIG", node.kubeconfig()?.into())]),
            Kind::Pintle {
                cluster, gateway, ..
            } => (cluster, gateway),
        };
        let server = &cluster.nodes[0];
        let last = cluster.nodes.last().context("no nodes")?;
        let directories = cluster.nodes.iter().map(|node| node.machine.dir());
        let mut variables = vec![
            ("KUBECONFIG", server.instance().kubeconfig().into()),
            ("BINARY", server.binary.clone().into()),
            ("SERVER", server.machine.dir().into()),
            ("SERVER_CGROUP", server.machine.cgroup().join("host").into()),
            ("MACHINES", std::env::join_paths(directories)?),
            ("NODE_PID", last.pid()?.to_string().into()),
        ];
        if let Some(gateway) = gateway {
            variables.push(("ROUTER_NETNS", gateway.machine.netns().path().into()));
        }
        Ok(variables)
    }

    fn cgroups(&self) -> Vec<PathBuf> {
        let cgroup = |machine: &Machine| machine.cgroup().to_owned();
        match &self.kind {
            Kind::Pintle { cluster, .. } => (cluster.nodes.iter())
                .map(|node| cgroup(&node.machine))
                .collect(),
            Kind::Stock(node) => vec![cgroup(node.machine())],
        }
    }

    fn cpu(&self) -> Result<f64> {
        self.cgroups().iter().map(|path| cgroup_cpu(path)).sum()
    }

    /// Waits for the end of background work.
    pub(super) fn settle(&self) -> Result<()> {
        let started = Instant::now();
        let allowed = (self.idle + SETTLED_CORES) * SETTLED_FOR.as_secs_f64();
        loop {
            let before = self.cpu()?;
            sleep(SETTLED_FOR);
            if self.cpu()? - before < allowed || started.elapsed() > SETTLE_TIMEOUT {
                return Ok(());
            }
        }
    }

    /// Runs `work` on a cluster that has settled, and leaves it so.
    pub(super) fn cost(&self, work: impl FnOnce() -> Result<()>) -> Result<Cost> {
        let before = self.cpu()?;
        let started = Instant::now();
        work()?;
        let seconds = started.elapsed().as_secs_f64();
        self.settle()?;
        let cpu = self.cpu()? - before - self.idle * started.elapsed().as_secs_f64();
        Ok(Cost { cpu, seconds })
    }
}

/// In seconds.
pub(super) struct Cost {
    /// With the background work that followed.
    pub(super) cpu: f64,
    pub(super) seconds: f64,
}
