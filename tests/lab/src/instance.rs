//! The node launcher.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::command::{output, quiet};
use crate::host::Host;
use crate::tools;
use crate::wait::Wait;

/// A setting that keeps a node from evicting because others have filled the disk.
pub const SHARED_DISK: &str = "evictionHard: {nodefs.available: 64Mi, nodefs.inodesFree: 0%}\n";

/// How long a node may take to become Ready, or to vote.
const START_TIMEOUT: Duration = Duration::from_mins(2);

/// An installation of `pintle`. The caller owns its processes.
#[derive(Clone)]
pub struct Instance {
    /// The program.
    pub binary: PathBuf,
    /// Holds `data`, `config.yaml`, `kubeconfig`, `log` and `stdout`.
    pub dir: PathBuf,
    /// By default `run` in [`Self::dir`].
    pub run_dir: PathBuf,
    host: Option<Host>,
}

impl Instance {
    /// Without a `host` it runs in the caller's network namespace and cgroup.
    pub fn new(binary: &Path, dir: &Path, host: Option<Host>) -> Self {
        Self {
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            run_dir: dir.join("run"),
            host,
        }
    }

    /// Where the instance with this run directory pins its BPF maps and links.
    pub fn pins(run_dir: &Path) -> PathBuf {
        format!("/sys/fs/bpf/pintle-{}", Self::id(run_dir)).into()
    }

    /// The network namespaces that the instance with this run directory has in /run/netns.
    pub fn pod_namespaces(run_dir: &Path) -> Vec<String> {
        let prefix = format!("cni-pintle-{}-", Self::id(run_dir));
        let entries = fs::read_dir("/run/netns").into_iter().flatten().flatten();
        let names = entries.filter_map(|it| it.file_name().into_string().ok());
        names.filter(|it| it.starts_with(&prefix)).collect()
    }

    fn id(run_dir: &Path) -> String {
        let hash = Sha256::digest(run_dir.as_os_str().as_encoded_bytes());
        let id = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
        format!("{id:08x}")
    }

    /// The administrator's kubeconfig, which a server writes.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    /// What all its daemons have logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Points a kubectl command at the server in `dir`, and appends `line`, split at spaces.
    pub fn kubectl(mut command: Command, dir: &Path, line: &str) -> Command {
        // Garbage collection is a third of the CPU time of a short run.
        command.env("GOGC", "1000").env("NO_PROXY", "*");
        command.arg("--kubeconfig").arg(dir.join("kubeconfig"));
        command.arg("--cache-dir").arg(dir.join("kube-cache"));
        command.args(line.split(' ').filter(|word| !word.is_empty()));
        command
    }

    /// A `PATH` in which the kubectl and the restic of [`tools`] come first.
    pub fn search_path() -> String {
        format!(
            "{}:{}",
            tools::restic_dir().display(),
            tools::path().display()
        )
    }

    /// Any `pintle` command.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = match &self.host {
            Some(host) => host.command(&self.binary),
            None => Command::new(&self.binary),
        };
        command.args(args).env("PATH", Self::search_path());
        // No machine has a route to the host's proxy.
        for name in ["http_proxy", "https_proxy", "all_proxy"] {
            command.env_remove(name).env_remove(name.to_uppercase());
        }
        command.arg("--data-dir").arg(self.dir.join("data"));
        command.arg("--run-dir").arg(&self.run_dir);
        command
    }

    /// An `up`, `server`, `agent` or `cri` command. Writes the config file: the instance's paths, and `config`.
    /// In a cluster, `config` needs a `nodeName`, because machines share the host's name, and on a server a `bind`.
    pub fn daemon(&self, args: &[&str], config: &str) -> Result<Command> {
        // Only the default run directory has a default watchdog.
        ensure!(
            !config.contains("/dev/watchdog"),
            "a lab node must not open the host's watchdog: use Machine::watchdog"
        );
        let mut lines = Vec::new();
        if let Some(parent) = self.host.as_ref().and_then(|host| host.cgroup.parent()) {
            lines.push(format!("cgroupParent: {}\n", parent.display()));
        }
        if let ["up" | "server", ..] = args {
            lines.push(format!("kubeconfig: {}\n", self.kubeconfig().display()));
        }
        let file = self.dir.join("config.yaml");
        fs::create_dir_all(&self.dir)
            .and_then(|()| fs::write(&file, lines.concat() + config + "\n"))
            .with_context(|| format!("failed to write {}", file.display()))?;
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.join("log"))?;
        let mut command = self.command(args);
        command
            .arg("--config")
            .arg(file)
            .stdin(Stdio::null())
            .stderr(log);
        Ok(command)
    }

    /// Makes another instance's `daemon` join this server, whose API is at `address` (`HOST:PORT`). The `role`
    /// is `server` for a `server` command and `agent` for an `agent` command.
    pub fn invite(&self, daemon: &mut Command, role: &str, address: &str) -> Result<()> {
        let token =
            output(&mut self.command(&["token", "create", "--role", role, "--ttl", "10m"]))?;
        // An argument would show in the process list.
        daemon
            .args(["--join", address])
            .env("PINTLE_TOKEN", token.trim());
        Ok(())
    }

    /// Starts a [`daemon`](Self::daemon), which may outlive this process.
    pub fn spawn(&self, mut daemon: Command) -> Result<Child> {
        daemon.stdout(File::create(self.dir.join("stdout"))?);
        let syncs = self.host.as_ref().map(|host| host.syncs.clone());
        let child = syncs.unwrap_or_default().spawn(&mut daemon);
        child.context("failed to start pintle")
    }

    /// Waits until the daemon prints `ready`, and kills it if it does not. The error holds its log.
    pub fn wait_ready(&self, daemon: &mut Child) -> Result<()> {
        let is_ready = || {
            fs::read_to_string(self.dir.join("stdout"))
                .is_ok_and(|text| text.lines().any(|line| line == "ready"))
        };
        // Benchmarks time this.
        let wait = Wait::up_to(START_TIMEOUT).every(Duration::from_millis(2));
        let waited = wait.until("ready", || {
            is_ready() || !matches!(daemon.try_wait(), Ok(None))
        });
        if is_ready() {
            return Ok(());
        }
        daemon.kill()?;
        let status = daemon.wait()?;
        let cause = waited.map_or_else(|timeout| timeout.to_string(), |()| status.to_string());
        bail!(
            "pintle in {} is not ready ({cause}):\n{}",
            self.dir.display(),
            self.log()
        )
    }

    /// [`Self::spawn`] and [`Self::wait_ready`].
    pub fn start(&self, daemon: Command) -> Result<Child> {
        let mut child = self.spawn(daemon)?;
        self.wait_ready(&mut child)?;
        Ok(child)
    }

    /// The output of `pintle member list` on this server.
    pub fn members(&self) -> Result<Vec<Value>> {
        let list = output(&mut self.command(&["member", "list", "-o", "json"]))?;
        Ok(serde_json::from_str(&list)?)
    }

    /// Waits until this server lists `count` members, all of them voters, and a leader.
    pub fn wait_voters(&self, count: usize) -> Result<()> {
        Wait::up_to(START_TIMEOUT).retry(&format!("{count} voters"), || {
            let members = self.members()?;
            let all_vote = members.len() == count && members.iter().all(|it| it["voter"] == true);
            let has_leader = members.iter().any(|it| it["leader"] == true);
            ensure!(all_vote && has_leader, Value::from(members));
            Ok(())
        })
    }

    /// Stops the daemon and its pods, and removes all but its data from the host.
    pub fn down(&self) -> Result<()> {
        quiet(&mut self.command(&["down"]))
    }
}
