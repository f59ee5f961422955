//! The benchmark's sandbox, and the hosts in it.
//!
//! The benchmark runs in its own PID, mount and network namespaces, so the kernel removes its processes, links and
//! BPF pins however it ends. Only a directory and empty cgroups can remain, and the next run removes them.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use pintle_lab::{Netns, Wait, cgroup};
use sha2::{Digest as _, Sha256};

use crate::bench::memory::cgroup_cpu;
use crate::command::{output, quiet};
use crate::{images, peers, setup};

/// Set inside the sandbox, to the path of `pintle`.
const INSIDE: &str = "PINTLE_BENCH_NET";
/// The sandbox's first process. It stays, because PID 1 must reap orphans and would ignore Ctrl-C.
const INIT: &str = r#"mount -t tmpfs none /run
while umount --lazy /sys/fs/bpf 2>/dev/null; do :; done
mount -t bpf none /sys/fs/bpf
"$@"
exit"#;
/// The sandbox is idle if it uses less than a tenth of this interval.
const IDLE_FOR: Duration = Duration::from_millis(100);
/// The default of Linux. A machine's own may be BBR, whose pacing limits throughput on virtual links.
pub(super) const CONGESTION_CONTROL: &str = "cubic";
pub(super) const TIMEOUT: Duration = Duration::from_mins(2);

pub(super) struct Tools {
    pub(super) kube_proxy: PathBuf,
    pub(super) coredns: PathBuf,
    pub(super) cni_plugins: PathBuf,
    pub(super) nginx: PathBuf,
    pub(super) busybox_image: PathBuf,
    pub(super) xtask: PathBuf,
}

impl Tools {
    pub(super) fn install(workspace: &Path) -> Result<Self> {
        setup::require(&[
            ("dnsperf", "dnsperf"),
            ("ethtool", "ethtool"),
            ("ip", "iproute2"),
            ("iperf3", "iperf3"),
            ("iptables", "iptables"),
            ("nft", "nftables"),
            ("wrk", "wrk"),
        ])?;
        let mut images = images::run(workspace)?.into_iter();
        let busybox = images.find(|image| image.ends_with("busybox-1.36.tar"));
        Ok(Self {
            kube_proxy: peers::kube_proxy(workspace)?,
            coredns: peers::coredns(workspace)?,
            cni_plugins: setup::cni_plugins(workspace)?,
            nginx: peers::unpacked(workspace, "nginx", "usr/sbin/nginx")?,
            busybox_image: busybox.context("no busybox image")?,
            xtask: std::env::current_exe()?,
        })
    }
}

/// Runs xtask with these arguments in the sandbox. After a failure `dir` is kept for its logs.
pub(super) fn enter(
    dir: &Path,
    pintle: &Path,
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<()> {
    let pintle = pintle
        .canonicalize()
        .with_context(|| format!("failed to find {}", pintle.display()))?;
    fs::create_dir_all(dir)?;
    let lock = File::create(dir.with_extension("lock"))?;
    lock.try_lock().context("another `bench net` is running")?;
    let cgroup = root_cgroup(dir)?;
    cgroup::remove(&cgroup)?;
    fs::remove_dir_all(dir)?;
    fs::create_dir(dir)?;
    crate::stock::network::load_bridge_netfilter()?;
    let status = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare", "--net", "--pid"])
        .args(["--kill-child", "--mount-proc", "sh", "-ec", INIT, "sh"])
        .arg(std::env::current_exe()?)
        .args(arguments)
        .env(INSIDE, pintle)
        .status()
        .context("failed to start setpriv")?;
    cgroup::remove(&cgroup)?;
    ensure!(status.success(), "the logs are in {}", dir.display());
    Ok(fs::remove_dir_all(dir)?)
}

/// Named after the directory, so that checkouts do not remove each other's.
fn root_cgroup(dir: &Path) -> Result<PathBuf> {
    let digest = Sha256::digest(dir.as_os_str().as_encoded_bytes());
    let name = format!("pintle-bench-net-{}", hex::encode(&digest[..4]));
    Ok(cgroup::root()?.join(name))
}

pub(super) struct Lab {
    pub(super) tools: Tools,
    pub(super) pintle: PathBuf,
    pub(super) dir: PathBuf,
    pub(super) client_cpu: usize,
    pub(super) server_cpu: usize,
    cgroup: PathBuf,
}

impl Lab {
    /// None outside the sandbox.
    pub(super) fn entered(dir: &Path, tools: Tools) -> Result<Option<Self>> {
        let Some(pintle) = std::env::var_os(INSIDE) else {
            return Ok(None);
        };
        let allowed = sched_getaffinity(Pid::this())?;
        let mut cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true));
        let cpus = cpus.next().zip(cpus.next());
        let (client_cpu, server_cpu) = cpus.context("the benchmark needs two CPUs")?;
        // Only these are metered, and DNS servers are not pinned.
        confine(&[client_cpu, server_cpu])?;
        Ok(Some(Self {
            tools,
            pintle: pintle.into(),
            dir: dir.to_owned(),
            client_cpu,
            server_cpu,
            cgroup: root_cgroup(dir)?,
        }))
    }

    /// The versions and settings that the results depend on.
    pub(super) fn describe(&self) -> Result<String> {
        let version = |program: &Path, flag: &str| {
            let text = output(Command::new(program).arg(flag))?;
            anyhow::Ok(text.lines().next().unwrap_or_default().to_owned())
        };
        Ok(format!(
            "{}; kube-proxy of {}; {}; {}; {}; Linux {}; congestion control {CONGESTION_CONTROL}",
            version(&self.pintle, "version")?,
            version(&self.tools.kube_proxy, "--version")?,
            version(Path::new("iptables"), "--version")?,
            version(Path::new("nft"), "--version")?,
            version(&self.tools.coredns, "-version")?,
            version(Path::new("uname"), "-r")?,
        ))
    }

    pub(super) fn cgroup(&self, name: &str) -> Result<PathBuf> {
        let cgroup = self.cgroup.join(name);
        cgroup::create(&cgroup)?;
        Ok(cgroup)
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.dir.join(name);
        fs::write(&path, text).with_context(|| format!("failed to write {}", path.display()))?;
        Ok(path)
    }

    /// A new network namespace. Its processes run in the cgroup `NAME/host`.
    pub(super) fn host(&self, name: &str) -> Result<Host> {
        Netns::named(name).create()?;
        Host::configure(name, self.cgroup(&format!("{name}/host"))?)
    }

    /// Starts a process that writes to `NAME.log`. It ends with the sandbox at the latest.
    pub(super) fn spawn(&self, name: &str, command: &mut Command) -> Result<Child> {
        let path = self.dir.join(format!("{name}.log"));
        let log = File::options().create(true).append(true).open(path)?;
        command.stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log);
        command
            .spawn()
            .with_context(|| format!("failed to start {name}"))
    }

    /// Waits until no process of the benchmark is busy.
    pub(super) fn settle(&self) -> Result<()> {
        let used = || cgroup_cpu(&self.cgroup).map(Duration::from_secs_f64);
        wait_for("the clusters to become idle", || {
            let before = used()?;
            sleep(IDLE_FOR);
            ensure!(used()? < before + IDLE_FOR / 10, "they are busy");
            Ok(())
        })
    }
}

/// Restricts this thread and its later children to these CPUs.
pub(super) fn confine(cpus: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    cpus.iter().try_for_each(|cpu| set.set(*cpu))?;
    sched_setaffinity(Pid::from_raw(0), &set).context("failed to set the CPU affinity")
}

/// Retries `attempt` until it succeeds.
pub(super) fn wait_for<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    Wait::up_to(TIMEOUT)
        .every(Duration::from_millis(50))
        .retry(what, attempt)
}

/// A node, a pod or an external machine: a named network namespace and a cgroup.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) cgroup: PathBuf,
}

impl Host {
    /// The network namespace and cgroup of a running process.
    pub(super) fn attach(name: &str, pid: &str, cgroup: PathBuf) -> Result<Self> {
        quiet(Command::new("ip").args(["netns", "attach", name, pid]))?;
        Self::configure(name, cgroup)
    }

    fn configure(name: &str, cgroup: PathBuf) -> Result<Self> {
        let name = name.to_owned();
        let host = Self { name, cgroup };
        // Otherwise a trial's closed connections would slow down the next one.
        host.netns().sysctl("ipv4/tcp_max_tw_buckets", "0")?;
        Ok(host)
    }

    pub(super) fn netns(&self) -> Netns {
        Netns::named(&self.name)
    }

    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        pintle_lab::Host::new(self.netns(), self.cgroup.clone()).command(program)
    }

    /// A command that runs on one CPU, ahead of the machine's other work.
    pub(super) fn pinned(&self, cpu: usize) -> Command {
        let mut command = self.command("nice");
        command.args(["-n", "-20", "taskset", "-c", &cpu.to_string()]);
        command
    }

    /// Runs `ip` with each line.
    pub(super) fn ip(&self, lines: &str) -> Result<()> {
        self.netns().ip(lines).map(drop)
    }

    /// Sets the congestion control on all routes. The sysctl accepts only what the machine allows to any user.
    pub(super) fn set_congestion_control(&self) -> Result<()> {
        let routes = output(Command::new("ip").args(["-n", &self.name, "-4", "route"]))?;
        routes.lines().try_for_each(|route| {
            self.ip(&format!(
                "route change {route} congctl {CONGESTION_CONTROL}"
            ))
        })
    }
}
