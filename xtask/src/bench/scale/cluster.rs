//! Three servers and a machine for the load, which are killed before the host runs out of memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::{Instance, Lan, Machine, Nic, SHARED_DISK};
use serde_json::Value;

use crate::bench::http;
use crate::bench::memory::{cpu_ticks, peak_rss_mib, reset_peak_rss};
use crate::command::output;

pub(super) const SERVERS: u8 = 3;
const MIN_AVAILABLE_MIB: u64 = 1536;

pub(super) fn address(server: u8) -> String {
    format!("198.18.0.{}:6443", server + 1)
}

struct Server {
    machine: Machine,
    instance: Instance,
    /// Never reaped, so a dead server's CPU time can still be read.
    pid: u32,
}

pub(super) struct Cluster {
    servers: Vec<Server>,
    pub(super) load: Machine,
    killed: OnceLock<u32>,
    /// The available MiB when the run was stopped.
    shortage: OnceLock<u64>,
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
            let mut daemon = instance.daemon(&["server"], &config)?;
            if let Some(first) = servers.first() {
                first.instance.invite(&mut daemon, "server", &address(0))?;
            }
            let pid = instance.start(daemon)?.id();
            servers.push(Server {
                machine,
                instance,
                pid,
            });
        }
        let load = Machine::on(&lan, "load", [Nic::new(0, 9)])?;
        let cluster = Self {
            servers,
            load,
            killed: OnceLock::new(),
            shortage: OnceLock::new(),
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
        let members: Vec<Value> =
            serde_json::from_str(&self.pintle(&["member", "list", "-o", "json"])?)?;
        let leads = |host| {
            members
                .iter()
                .any(|it| it["leader"] == true && it["address"] == format!("198.18.0.{host}:2380"))
        };
        let pid = self.servers[(1..=SERVERS).position(leads).context("no leader")?].pid;
        self.killed.get_or_init(|| pid);
        Ok(kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?)
    }

    /// Of all servers together.
    pub(super) fn cpu_ticks(&self) -> Result<u64> {
        self.servers.iter().map(|it| cpu_ticks(it.pid)).sum()
    }

    /// The peak RSS of each running server since the last call, in MiB.
    pub(super) fn take_peaks(&self) -> Result<Vec<f64>> {
        let running = self
            .servers
            .iter()
            .filter(|it| self.killed.get() != Some(&it.pid));
        running
            .map(|it| {
                let peak = peak_rss_mib(it.pid)
                    .with_context(|| format!("{} has exited", it.machine.name()))?;
                reset_peak_rss(it.pid).map(|()| peak)
            })
            .collect()
    }

    /// Kills every machine if memory is short. Returns the available MiB.
    pub(super) fn guard_memory(&self) -> Result<u64> {
        let text = fs::read_to_string("/proc/meminfo")?;
        let mut words = text
            .split_whitespace()
            .skip_while(|it| *it != "MemAvailable:");
        let available = words
            .nth(1)
            .context("/proc/meminfo has no MemAvailable")?
            .parse::<u64>()?
            / 1024;
        if available < MIN_AVAILABLE_MIB && self.shortage.set(available).is_ok() {
            self.load.kill()?;
            self.servers.iter().try_for_each(|it| it.machine.kill())?;
        }
        self.check_memory().map(|()| available)
    }

    pub(super) fn check_memory(&self) -> Result<()> {
        if let Some(left) = self.shortage.get() {
            bail!("stopped because only {left} MiB of memory were available; use fewer --nodes");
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
