//! A cluster of one node, of Pintle or of stock Kubernetes, on a lab machine of its own.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use pintle_lab::{Instance, Lan, Machine, Nic, SHARED_DISK, Wait};
use serde_json::Value;

use crate::bench::http::{self, Connection, JSON, Request};
use crate::command::quiet;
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

enum Running {
    Pintle(Instance),
    Stock(Stock),
}

/// The cluster. Dropping it removes the machine.
pub(crate) struct Single {
    pub(crate) machine: Machine,
    kubectl: PathBuf,
    running: Option<(Running, Child)>,
}

impl Single {
    /// The empty machine, which has no route out.
    pub(crate) fn new(workspace: &Path) -> Result<Self> {
        let mut machine = Machine::on(&Lan::new()?, "n0", [Nic::new(0, ADDRESS.octets()[3])])?;
        machine.set_hostname("n0");
        let run = machine.dir().join("run");
        fs::create_dir(&run)?;
        quiet(
            Command::new("mount")
                .args(["-t", "tmpfs", "tmpfs"])
                .arg(run),
        )?;
        Ok(Self {
            machine,
            kubectl: peers::kubectl(workspace)?,
            running: None,
        })
    }

    /// Starts the node, and waits until it is Ready.
    pub(crate) fn start(&mut self, contender: &Contender) -> Result<()> {
        self.running = Some(match contender {
            Contender::Pintle(binary) => {
                let instance = self.machine.pintle(binary);
                let config = format!(
                    "bind: {ADDRESS}\nnodeIp: {ADDRESS}\nimageGCHighThresholdPercent: 100\n{SHARED_DISK}"
                );
                let child = instance.start(instance.daemon(&["up"], &config)?)?;
                (Running::Pintle(instance), child)
            }
            Contender::Stock(programs) => {
                let stock = Stock::new(programs, &[(&self.machine, ADDRESS)])?;
                let child = stock.start(&self.machine)?;
                (Running::Stock(stock), child)
            }
        });
        fs::write(self.identity(), http::identity(&self.kubeconfig()?)?)?;
        let mut open = None;
        let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(50));
        let ready = wait.retry("a Ready node", || {
            if open.is_none() {
                // Starting openssl for each attempt would take CPU time from the node.
                let netns = self.machine.netns();
                netns.run(|| TcpStream::connect((ADDRESS, 6443)))?;
            }
            let mut api = open.take().map_or_else(|| self.connect(), Ok)?;
            let (_, body) = api.exchange(&Request::get(NODE, JSON))?;
            open = Some(api);
            let node: Value = serde_json::from_slice(&body)?;
            let mut conditions = node["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            ensure!(
                conditions.any(|it| it["type"] == "Ready" && it["status"] == "True"),
                "{node}"
            );
            Ok(())
        });
        ready.with_context(|| Stock::log(&self.machine))
    }

    /// Imports images, and completes the cluster with its DNS.
    pub(crate) fn equip(&self, archives: &[PathBuf]) -> Result<()> {
        match self.running()? {
            Running::Pintle(instance) => {
                quiet(instance.command(&["image", "import"]).args(archives))
            }
            Running::Stock(stock) => {
                stock.import(&self.machine, archives)?;
                stock.wait_ready(&self.machine)?;
                stock.deploy_dns(&self.machine)
            }
        }
    }

    /// Fails if one of the node's daemons has exited.
    pub(crate) fn check(&mut self) -> Result<()> {
        let (running, child) = self.running.as_mut().context("the node is not started")?;
        if let Some(status) = child.try_wait()? {
            bail!("the node ended ({status}):\n{}", Stock::log(&self.machine));
        }
        match running {
            Running::Pintle(_) => Ok(()),
            Running::Stock(_) => Stock::check(&self.machine),
        }
    }

    /// The administrator's connection to the API. Like kubectl, it is not in the machine's cgroup.
    pub(crate) fn connect(&self) -> Result<Connection> {
        let (openssl, address) = (
            self.machine.netns().command("openssl"),
            format!("{ADDRESS}:6443"),
        );
        Connection::start(openssl, &address, Some(&self.identity()), Some(TIMEOUT))
    }

    pub(crate) fn kubectl(&self) -> Result<Command> {
        let mut kubectl = self.machine.netns().command(&self.kubectl);
        kubectl.arg("--kubeconfig").arg(self.kubeconfig()?);
        kubectl
            .arg("--cache-dir")
            .arg(self.machine.dir().join("kubectl"));
        kubectl.env("NO_PROXY", "*");
        Ok(kubectl)
    }

    fn running(&self) -> Result<&Running> {
        Ok(&self.running.as_ref().context("the node is not started")?.0)
    }

    fn kubeconfig(&self) -> Result<PathBuf> {
        Ok(match self.running()? {
            Running::Pintle(instance) => instance.kubeconfig(),
            Running::Stock(stock) => stock.kubeconfig(),
        })
    }

    fn identity(&self) -> PathBuf {
        self.machine.dir().join("admin.pem")
    }
}

impl Drop for Single {
    fn drop(&mut self) {
        // The machine's removal ends whatever is left.
        if let Some((_, child)) = &mut self.running {
            drop(child.kill().and_then(|()| child.wait()));
        }
    }
}

/// The object at a path of the API.
pub(crate) fn get(api: &mut Connection, path: &str) -> Result<Value> {
    Ok(serde_json::from_slice(
        &api.call(&Request::get(path, JSON))?,
    )?)
}
