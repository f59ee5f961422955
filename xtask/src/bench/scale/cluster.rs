//! Three servers and a machine for the load, which are killed before the host runs out of memory.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use pintle_lab::{Api, Machine, Nic, Wait};

use super::{POLL, STALL_TIMEOUT};
use crate::bench::fleet::Names;
use crate::bench::memory::{cpu_ticks, peak_rss_mib, reset_peak_rss, rss_mib};

pub(super) const SERVERS: u8 = 3;
const MIN_AVAILABLE_MIB: u64 = 1536;

pub(super) fn address(server: u8) -> String {
    format!("198.18.0.{}:6443", server + 1)
}

pub(super) struct Cluster {
    servers: RwLock<pintle_lab::Cluster>,
    /// The CPU time of the servers that were killed.
    earlier_ticks: AtomicU64,
    admin: Api,
    pub(super) load: Machine,
    /// The nodes that were stopped on purpose.
    pub(super) stopped: Names,
    /// Why the run was stopped.
    failure: OnceLock<String>,
}

impl Cluster {
    pub(super) fn start(pintle: &Path) -> Result<Self> {
        let builder = pintle_lab::Cluster::builder(pintle).servers(SERVERS);
        let servers = builder.config("podCidr: 10.128.0.0/9").start()?;
        let load = Machine::on(&servers.lan, "load", [Nic::new(0, 9)])?;
        Ok(Self {
            admin: servers.nodes[0].api()?.within(load.netns()),
            servers: RwLock::new(servers),
            earlier_ticks: AtomicU64::new(0),
            load,
            stopped: Names::default(),
            failure: OnceLock::new(),
        })
    }

    pub(super) fn servers(&self) -> RwLockReadGuard<'_, pintle_lab::Cluster> {
        self.servers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn servers_mut(&self) -> RwLockWriteGuard<'_, pintle_lab::Cluster> {
        self.servers.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn api(&self, server: u8) -> Api {
        let api = self.admin.at(([198, 18, 0, server + 1], 6443));
        api.timeout(Duration::from_mins(2))
    }

    /// Runs a command on the first server.
    pub(super) fn pintle(&self, args: &[&str]) -> Result<String> {
        self.servers().nodes[0].pintle(args)
    }

    fn kill(&self, server: usize) -> Result<()> {
        let node = &mut self.servers_mut().nodes[server];
        let ticks = node
            .daemon
            .as_ref()
            .map_or(Ok(0), |it| cpu_ticks(it.id()))?;
        self.earlier_ticks.fetch_add(ticks, Ordering::Relaxed);
        node.stop(Signal::SIGKILL)
    }

    pub(super) fn kill_leader(&self) -> Result<()> {
        let wait = Wait::up_to(STALL_TIMEOUT).every(10 * POLL);
        let leader = wait.retry("a leader", || self.servers().leader())?;
        self.stopped.add(self.servers().nodes[leader].name());
        self.kill(leader)
    }

    /// Kills all servers, and then starts them. Does not wait until they serve.
    pub(super) fn restart(&self) -> Result<()> {
        (0..SERVERS).try_for_each(|it| self.kill(it.into()))?;
        let nodes = &mut self.servers_mut().nodes;
        nodes
            .iter_mut()
            .try_for_each(|it| it.spawn(it.command(None)?))
    }

    fn measure<T>(&self, measure: impl Fn(u32) -> Result<T>) -> Result<Vec<T>> {
        let servers = self.servers();
        let running = servers.nodes.iter().flat_map(|it| &it.daemon);
        running.map(|it| measure(it.id())).collect()
    }

    /// Of all servers together.
    pub(super) fn cpu_ticks(&self) -> Result<u64> {
        let running: u64 = self.measure(cpu_ticks)?.iter().sum();
        Ok(running + self.earlier_ticks.load(Ordering::Relaxed))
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
        for server in &self.servers().nodes {
            let log = server.instance().log();
            let nodes = log.lines().filter_map(marked_node);
            for node in nodes.filter(|it| !stopped.contains(*it)) {
                marked.add(node);
            }
        }
    }

    /// Kills every machine if memory is short or a server has exited. Returns the available MiB.
    pub(super) fn guard(&self) -> Result<u64> {
        let available = pintle_util::procfs::meminfo()?.mem_available;
        let available = available.context("/proc/meminfo has no MemAvailable")? >> 20;
        let failure = if available < MIN_AVAILABLE_MIB {
            Some(format!(
                "only {available} MiB of memory were available; use fewer --nodes"
            ))
        } else {
            // The guard must not wait for a command that holds the lock.
            let mut servers = self.servers.try_write();
            let mut nodes = servers.iter_mut().flat_map(|it| &mut it.nodes);
            nodes.find_map(|it| {
                it.check()
                    .err()
                    .map(|_| format!("{} has exited", it.name()))
            })
        };
        if let Some(failure) = failure
            && self.failure.set(failure).is_ok()
        {
            self.load.kill()?;
            self.servers()
                .servers()
                .try_for_each(|it| it.machine.kill())?;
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
}

/// The node that a line of a server's log marks as unreachable.
fn marked_node(line: &str) -> Option<&str> {
    let (_, fields) = line.split_once("node stopped sending heartbeats")?;
    let (_, rest) = fields.split_once("node=")?;
    Some(rest.split_whitespace().next()?.trim_matches('"'))
}
