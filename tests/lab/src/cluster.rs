//! The cluster builder of the tests, the chaos runs and the benchmarks.

mod node;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

pub use self::node::Node;
use crate::lan::{Lan, Nic};
use crate::machine::Machine;

/// Servers and workers on a LAN. Dropping it kills the daemons and removes the temporary machines.
pub struct Cluster {
    /// The nodes, in the order in which the builder was given them.
    pub nodes: Vec<Node>,
    /// The network of the machines that the builder made.
    pub lan: Lan,
    images: Vec<PathBuf>,
}

impl Cluster {
    /// Describes a cluster of this binary. Its first node must be a server.
    pub fn builder<'a>(binary: &Path) -> Builder<'a> {
        Builder {
            binary: binary.to_owned(),
            lan: None,
            nic: Nic::new,
            nodes: Vec::new(),
            steps: Vec::new(),
            images: Vec::new(),
        }
    }

    /// Starts the nodes in order, imports the images and waits until all servers vote.
    pub fn start(&mut self) -> Result<()> {
        let (first, others) = self.nodes.split_first_mut().context("no nodes")?;
        ensure!(first.is_server, "invalid first node: expected a server");
        first.start(None)?;
        others.iter_mut().try_for_each(|it| it.start(Some(first)))?;
        let voters = self.servers().count();
        for node in &self.nodes {
            if !self.images.is_empty() {
                node.import(&self.images)?;
            }
            if node.is_server && voters > 1 {
                node.instance().wait_voters(voters)?;
            }
        }
        Ok(())
    }

    /// The nodes that are servers.
    pub fn servers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|it| it.is_server)
    }

    /// The index of the Raft leader, according to the first running server that names one.
    pub fn leader(&self) -> Result<usize> {
        let running = self.servers().filter(|it| it.daemon.is_some());
        let mut members = running.flat_map(|it| it.instance().members()).flatten();
        let leader = members.find(|it| it["leader"] == true);
        let leader = leader.context("no server names a leader")?;
        let leads = |it: &Node| leader["address"] == *SocketAddr::new(it.address, 2380).to_string();
        let index = self.nodes.iter().position(leads);
        index.with_context(|| format!("unknown leader {leader}"))
    }

    /// Writes each node's log to `NAME.log` in a directory.
    pub fn save_logs(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir)?;
        self.nodes.iter().try_for_each(|node| {
            let file = dir.join(format!("{}.log", node.name()));
            fs::write(&file, node.instance().log())
                .with_context(|| format!("failed to write {}", file.display()))
        })
    }
}

enum Placement {
    Numbered,
    Named(String, u8),
    Given(Box<Machine>),
}

type Step<'a> = Box<dyn FnMut(&mut Node) -> Result<()> + 'a>;

/// The description of a [`Cluster`]. By default, the Nth node is `serverN` or `nodeN` at 198.18.0.N.
#[must_use]
pub struct Builder<'a> {
    binary: PathBuf,
    lan: Option<Lan>,
    nic: fn(u8, u8) -> Nic,
    /// Whether each node is a server, and where it runs.
    nodes: Vec<(bool, Placement)>,
    steps: Vec<Step<'a>>,
    images: Vec<PathBuf>,
}

impl<'a> Builder<'a> {
    /// Adds servers. Each binds its address unless its settings have a `bind`.
    pub fn servers(self, count: u8) -> Self {
        (0..count).fold(self, |it, _| it.node(true, Placement::Numbered))
    }

    /// Adds workers.
    pub fn workers(self, count: u8) -> Self {
        (0..count).fold(self, |it, _| it.node(false, Placement::Numbered))
    }

    /// Adds a server at 198.18.0.`host`.
    pub fn server(self, name: &str, host: u8) -> Self {
        self.node(true, Placement::Named(name.to_owned(), host))
    }

    /// Adds a worker at 198.18.0.`host`.
    pub fn worker(self, name: &str, host: u8) -> Self {
        self.node(false, Placement::Named(name.to_owned(), host))
    }

    /// Adds a server on the caller's machine.
    pub fn server_on(self, machine: Machine) -> Self {
        self.node(true, Placement::Given(Box::new(machine)))
    }

    /// Adds a worker on the caller's machine.
    pub fn worker_on(self, machine: Machine) -> Self {
        self.node(false, Placement::Given(Box::new(machine)))
    }

    fn node(mut self, is_server: bool, placement: Placement) -> Self {
        self.nodes.push((is_server, placement));
        self
    }

    /// Uses an existing LAN.
    pub fn lan(mut self, lan: &Lan) -> Self {
        self.lan = Some(lan.clone());
        self
    }

    /// Gives the machines IPv6 addresses too.
    pub fn dual_stack(mut self) -> Self {
        self.nic = Nic::dual_stack;
        self
    }

    /// Adds lines to every config file.
    pub fn config(self, lines: &str) -> Self {
        self.server_config(lines).worker_config(lines)
    }

    /// Adds lines to the servers' config files.
    pub fn server_config(self, lines: &str) -> Self {
        self.role_config(true, lines.to_owned())
    }

    /// Adds lines to the workers' config files.
    pub fn worker_config(self, lines: &str) -> Self {
        self.role_config(false, lines.to_owned())
    }

    fn role_config(self, is_server: bool, lines: String) -> Self {
        self.each(move |node| {
            if node.is_server == is_server {
                node.add_config(&lines);
            }
            Ok(())
        })
    }

    /// Changes each node or its machine before any starts.
    pub fn each(mut self, step: impl FnMut(&mut Node) -> Result<()> + 'a) -> Self {
        self.steps.push(Box::new(step));
        self
    }

    /// Imports these archives on every node.
    pub fn images(mut self, archives: impl IntoIterator<Item = impl Into<PathBuf>>) -> Self {
        self.images.extend(archives.into_iter().map(Into::into));
        self
    }

    /// Makes the machines, and starts nothing.
    pub fn prepare(mut self) -> Result<Cluster> {
        let lan = self.lan.map_or_else(Lan::new, Ok)?;
        let create = |name: &str, host| Machine::on(&lan, name, [(self.nic)(0, host)]);
        let mut nodes = Vec::new();
        for ((is_server, placement), number) in self.nodes.into_iter().zip(1_u8..) {
            let machine = match placement {
                Placement::Numbered if is_server => create(&format!("server{number}"), number)?,
                Placement::Numbered => create(&format!("node{number}"), number)?,
                Placement::Named(name, host) => create(&name, host)?,
                Placement::Given(machine) => *machine,
            };
            let mut node = Node::new(machine, &self.binary, "");
            node.is_server = is_server;
            self.steps.iter_mut().try_for_each(|step| step(&mut node))?;
            if is_server && !node.config.lines().any(|it| it.starts_with("bind:")) {
                node.add_config(&format!("bind: {}", node.address));
            }
            nodes.push(node);
        }
        let images = self.images;
        Ok(Cluster { nodes, lan, images })
    }

    /// Makes the machines and [starts](Cluster::start) the cluster.
    pub fn start(self) -> Result<Cluster> {
        let mut cluster = self.prepare()?;
        cluster.start()?;
        Ok(cluster)
    }
}
