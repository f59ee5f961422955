//! Three servers and a machine for the load, which are killed before the host runs out of memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context, Result, bail};
use pintle_lab::{Instance, Lan, Machine, Nic, SHARED_DISK, Wait};
use serde_json::Value;

use super::{POLL, STALL_TIMEOUT};
use crate::bench::fleet::Names;
use crate::bench::http;
use crate::bench::memory::{cpu_ticks, peak_rss_mib, reset_peak_rss, rss_mib};
use crate::command::output;

pub(super) const SERVERS: u8 = 3;
const MIN_AVAILABLE_MIB: u64 = 1536;

pub(super) fn address(server: u8) -> String {
    format!("198.18.0.{}:6443", server + 1)
}

struct Server {
    machine: Machine,
    instance: Instance,
    config: String,
    process: Mutex<Process>,
}

#[derive(Default)]
struct Process {
    /// `None` once it was killed.
    child: Option<Child>,
    /// The CPU time of the processes that were killed.
    earlier_ticks: u64,
}

impl Server {
    fn daemon(&self) -> Result<Command> {
        self.instance.daemon(&["server"], &self.config)
    }

    fn process(&self) -> MutexGuard<'_, Process> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn kill(&self) -> Result<()> {
        let mut process = self.process();
        if let Some(mut child) = process.child.take() {
            process.earlier_ticks += cpu_ticks(child.id())?;
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// `None` if it was killed. Fails if it has exited by itself.
    fn measure<T>(&self, measure: impl Fn(u32) -> Result<T>) -> Result<Option<T>> {
        let mut process = self.process();
        let Some(child) = &mut process.child else {
            return Ok(None);
        };
        if let Some(status) = child.try_wait()? {
            bail!("{} has exited with {status}", self.machine.name());
        }
        measure(child.id()).map(Some)
    }
}

pub(super) struct Cluster {
    servers: Vec<Server>,
    pub(super) load: Machine,
    /// The nodes that were stopped on purpose.
    pub(super) stopped: Names,
    /// Why the run was stopped.
    failure: OnceLock<String>,
    _lan: Lan,
}

impl Cluster {
    pub(super) fn start(pintle: &Path) -> Result<Self> {
        let lan = Lan::new()?;
        let mut servers: Vec<Server> = Vec::new();
        for host in 1..=SERVERS {
            let name = format!("server{host}");
            let machine = Machine::on(&lan, &name, [Nic::new(0, host)])?;
            let instance = machine.pintle(pintle);
            let config = format!(
                "{SHARED_DISK}nodeName: {name}\nbind: 198.18.0.{host}\npodCidr: 10.128.0.0/9"
            );
            let server = Server {
                machine,
                instance,
                config,
                process: Mutex::default(),
            };
            let mut daemon = server.daemon()?;
            if let Some(first) = servers.first() {
                first.instance.invite(&mut daemon, "server", &address(0))?;
            }
            server.process().child = Some(server.instance.start(daemon)?);
            servers.push(server);
        }
        let load = Machine::on(&lan, "load", [Nic::new(0, 9)])?;
        let cluster = Self {
            servers,
            load,
            stopped: Names::default(),
            failure: OnceLock::new(),
            _lan: lan,
        };
        let first = &cluster.servers[0].instance;
        first.wait_voters(SERVERS.into())?;
        fs::write(cluster.identity(), http::identity(&first.kubeconfig())?)?;
        Ok(cluster)
    }

    pub(super) fn identity(&self) -> PathBuf {
        self.load.dir().join("admin.pem")
    }

    /// Runs a command on the first server.
    pub(super) fn pintle(&self, args: &[&str]) -> Result<String> {
        output(&mut self.servers[0].instance.command(args))
    }

    pub(super) fn kill_leader(&self) -> Result<()> {
        let wait = Wait::up_to(STALL_TIMEOUT).every(10 * POLL);
        let leader = wait.retry("a leader", || {
            let members: Vec<Value> =
                serde_json::from_str(&self.pintle(&["member", "list", "-o", "json"])?)?;
            let leads = |host| {
                let address = format!("198.18.0.{host}:2380");
                members
                    .iter()
                    .any(|it| it["leader"] == true && it["address"] == address)
            };
            (1..=SERVERS).position(leads).context("no leader")
        })?;
        self.stopped.add(self.servers[leader].machine.name());
        self.servers[leader].kill()
    }

    /// Kills all servers, and then starts them. Does not wait until they serve.
    pub(super) fn restart(&self) -> Result<()> {
        self.servers.iter().try_for_each(Server::kill)?;
        for server in &self.servers {
            server.process().child = Some(server.instance.spawn(server.daemon()?)?);
        }
        Ok(())
    }

    fn measure<T>(&self, measure: impl Fn(u32) -> Result<T>) -> Result<Vec<T>> {
        let all = self.servers.iter().map(|it| it.measure(&measure));
        all.filter_map(Result::transpose).collect()
    }

    /// Of all servers together.
    pub(super) fn cpu_ticks(&self) -> Result<u64> {
        let earlier = self.servers.iter().map(|it| it.process().earlier_ticks);
        Ok(self.measure(cpu_ticks)?.into_iter().chain(earlier).sum())
    }

    /// The RSS of each running server, in MiB.
    pub(super) fn rss(&self) -> Result<Vec<f64>> {
        self.measure(rss_mib)
    }

    /// The peak RSS of each running server since the last call, in MiB.
    pub(super) fn take_peaks(&self) -> Result<Vec<f64>> {
        self.measure(|pid| {
            let peak = peak_rss_mib(pid)?;
            reset_peak_rss(pid).map(|()| peak)
        })
    }

    /// Adds the running nodes that the node controller has marked. A node without a session may never learn of that.
    pub(super) fn find_marked(&self, marked: &Names) {
        let stopped = self.stopped.all();
        for server in &self.servers {
            let log = server.instance.log();
            let nodes = log.lines().filter_map(marked_node);
            for node in nodes.filter(|it| !stopped.contains(*it)) {
                marked.add(node);
            }
        }
    }

    /// Kills every machine if memory is short or a server has exited. Returns the available MiB.
    pub(super) fn guard(&self) -> Result<u64> {
        let text = fs::read_to_string("/proc/meminfo")?;
        let mut words = text
            .split_whitespace()
            .skip_while(|it| *it != "MemAvailable:");
        let available = words
            .nth(1)
            .context("/proc/meminfo has no MemAvailable")?
            .parse::<u64>()?
            / 1024;
        let failure = if available < MIN_AVAILABLE_MIB {
            Some(format!(
                "only {available} MiB of memory were available; use fewer --nodes"
            ))
        } else {
            self.measure(|_| Ok(())).err().map(|it| it.to_string())
        };
        if let Some(failure) = failure
            && self.failure.set(failure).is_ok()
        {
            self.load.kill()?;
            self.servers.iter().try_for_each(|it| it.machine.kill())?;
        }
        self.check().map(|()| available)
    }

    /// Fails once the [guard](Self::guard) has stopped the run.
    pub(super) fn check(&self) -> Result<()> {
        if let Some(failure) = self.failure.get() {
            bail!("stopped because {failure}");
        }
        Ok(())
    }

    pub(super) fn save_logs(&self, dir: &Path) -> Result<()> {
        for server in &self.servers {
            fs::write(
                dir.join(format!("{}.log", server.machine.name())),
                server.instance.log(),
            )?;
        }
        Ok(())
    }
}

/// The node that a line of a server's log marks as unreachable.
fn marked_node(line: &str) -> Option<&str> {
    let (_, fields) = line.split_once("node stopped sending heartbeats")?;
    let (_, rest) = fields.split_once("node=")?;
    Some(rest.split_whitespace().next()?.trim_matches('"'))
}
