//! A cluster of one node, of Pintle or of stock Kubernetes, on a lab machine of its own.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use pintle_lab::{Api, Cluster, Machine, Node, Wait};

use crate::command::quiet;
use crate::objects::ready;
use crate::peers;
use crate::stock::{Programs, Stock};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 10);
/// The path of the Node object.
pub(crate) const NODE: &str = "/api/v1/nodes/n0";
/// How long a node or a pod may take on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(3);

/// What runs on the machine.
pub(crate) enum Contender {
    Pintle(PathBuf),
    Stock(Box<Programs>),
}

impl Contender {
    /// Pintle, then Kubernetes. Installs what is missing.
    pub(crate) fn both(workspace: &Path, pintle: &Path) -> Result<[Self; 2]> {
        let stock = Box::new(Programs::install(workspace)?);
        Ok([
            Self::Pintle(std::path::absolute(pintle)?),
            Self::Stock(stock),
        ])
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Pintle(_) => "Pintle",
            Self::Stock(_) => "Kubernetes",
        }
    }

    /// Reads its programs into the page cache.
    pub(crate) fn preload(&self) -> Result<()> {
        let files = match self {
            Self::Pintle(binary) => std::slice::from_ref(binary),
            Self::Stock(programs) => &programs.files,
        };
        for path in files {
            fs::File::open(path)
                .and_then(|mut file| std::io::copy(&mut file, &mut std::io::sink()))
                .with_context(|| format!("failed to read {}", path.display()))?;
        }
        Ok(())
    }
}

/// The cluster. Dropping it removes the machine.
pub(crate) struct Single {
    /// With stock Kubernetes, its daemon is the script that runs the others.
    node: Node,
    stock: Option<Stock>,
    kubectl: PathBuf,
}

impl Single {
    /// The empty machine, which has no route out.
    pub(crate) fn new(workspace: &Path) -> Result<Self> {
        let config = format!("nodeIp: {ADDRESS}\nimageGCHighThresholdPercent: 100");
        let builder = Cluster::builder(Path::new("pintle")).server("n0", ADDRESS.octets()[3]);
        let mut node = builder.config(&config).prepare()?.nodes.remove(0);
        node.machine.set_hostname("n0");
        let run = &node.run_dir;
        fs::create_dir(run)?;
        quiet(
            Command::new("mount")
                .args(["-t", "tmpfs", "tmpfs"])
                .arg(run),
        )?;
        Ok(Self {
            node,
            stock: None,
            kubectl: peers::stock_kubectl(workspace)?,
        })
    }

    pub(crate) fn machine(&self) -> &Machine {
        &self.node.machine
    }

    /// Starts the node, and waits until it is Ready.
    pub(crate) fn start(&mut self, contender: &Contender) -> Result<()> {
        match contender {
            Contender::Pintle(binary) => {
                self.node.binary.clone_from(binary);
                self.node.start(None)?;
            }
            Contender::Stock(programs) => {
                let stock = Stock::new(programs, &[(self.machine(), ADDRESS)])?;
                self.node.daemon = Some(stock.start(self.machine())?);
                self.stock = Some(stock);
            }
        }
        let mut api = self.connect()?;
        let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(50));
        let waited = wait.retry("a Ready node", || {
            let node = api.get(NODE)?;
            ensure!(ready(&node).is_some(), "{node}");
            Ok(())
        });
        waited.with_context(|| Stock::log(self.machine()))
    }

    /// Restarts Pintle, and returns the time from the new process's start to its `ready`.
    pub(crate) fn restart(&mut self) -> Result<Duration> {
        self.node.stop(Signal::SIGTERM)?;
        let started = Instant::now();
        self.node.start(None)?;
        Ok(started.elapsed())
    }

    /// Imports images, and completes the cluster with its DNS.
    pub(crate) fn equip(&self, archives: &[PathBuf]) -> Result<()> {
        let Some(stock) = &self.stock else {
            return self.node.import(archives);
        };
        stock.import(self.machine(), archives)?;
        stock.wait_ready(self.machine())?;
        stock.deploy_dns(self.machine())
    }

    /// Fails if one of the node's daemons has exited.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.node
            .check()
            .with_context(|| Stock::log(self.machine()))?;
        self.stock
            .as_ref()
            .map_or(Ok(()), |_| Stock::check(self.machine()))
    }

    /// The administrator's connection to the API. Like kubectl, it is not in the machine's cgroup.
    pub(crate) fn connect(&self) -> Result<Api> {
        let api = Api::new(&self.kubeconfig()?, self.node.api_address())?;
        Ok(api.within(self.machine().netns()).timeout(TIMEOUT))
    }

    pub(crate) fn kubectl(&self) -> Result<Command> {
        let mut kubectl = self.machine().netns().command(&self.kubectl);
        kubectl.arg("--kubeconfig").arg(self.kubeconfig()?);
        kubectl
            .arg("--cache-dir")
            .arg(self.machine().dir().join("kubectl"));
        kubectl.env("NO_PROXY", "*");
        Ok(kubectl)
    }

    /// The administrator's kubeconfig.
    pub(crate) fn kubeconfig(&self) -> Result<PathBuf> {
        ensure!(self.node.daemon.is_some(), "the node is not started");
        Ok(self
            .stock
            .as_ref()
            .map_or_else(|| self.node.instance().kubeconfig(), Stock::kubeconfig))
    }
}
