//! Network namespaces.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns, unshare};

use crate::command::{output, quiet};

/// A handle of a network namespace.
#[derive(Clone)]
pub struct Netns(Handle);

#[derive(Clone)]
enum Handle {
    Open(Arc<File>),
    Named(String),
}

impl Netns {
    /// A new namespace with only loopback. The kernel removes it after its last handle, socket and process.
    pub fn new() -> Result<Self> {
        let netns = Self::bare()?;
        netns.ip("link set lo up")?;
        Ok(netns)
    }

    /// The same with loopback down, as a container runtime creates it.
    pub fn bare() -> Result<Self> {
        on_thread(|| unshare(CloneFlags::CLONE_NEWNET).map(|()| Self::current()))
            .context("failed to create a network namespace")
    }

    /// The calling thread's namespace.
    ///
    /// # Panics
    /// If /proc is not mounted.
    pub fn current() -> Self {
        Self::of_process("thread-self").expect("/proc is mounted")
    }

    /// The namespace of a running process.
    pub fn of_process(pid: &str) -> Result<Self> {
        let file = File::open(format!("/proc/{pid}/ns/net"))?;
        Ok(Self(Handle::Open(Arc::new(file))))
    }

    /// A namespace of `ip netns`, which may not exist yet and outlives this process.
    pub fn named(name: &str) -> Self {
        Self(Handle::Named(name.to_owned()))
    }

    /// A new namespace with this one's name, if it has one.
    pub fn create(&self) -> Result<Self> {
        let Handle::Named(name) = &self.0 else {
            return Self::new();
        };
        quiet(Command::new("ip").args(["netns", "add", name]))?;
        self.ip("link set lo up")?;
        Ok(self.clone())
    }

    /// Removes its name, if that exists.
    pub fn delete(&self) -> Result<()> {
        match &self.0 {
            Handle::Named(name) if self.exists() => {
                quiet(Command::new("ip").args(["netns", "delete", name]))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn name(&self) -> Option<&str> {
        match &self.0 {
            Handle::Open(_) => None,
            Handle::Named(name) => Some(name),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        Path::new(&self.path()).exists()
    }

    /// Where other processes can open it.
    pub fn path(&self) -> String {
        match &self.0 {
            Handle::Open(file) => format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()),
            Handle::Named(name) => format!("/run/netns/{name}"),
        }
    }

    /// Moves the calling thread there. Its new sockets, threads and children follow.
    pub fn enter(&self) -> Result<()> {
        setns(File::open(self.path())?, CloneFlags::CLONE_NEWNET)
            .context("failed to enter a network namespace")
    }

    /// Runs `work` there. Sockets that it returns stay in the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_thread(|| self.enter_for(work))
    }

    /// Starts a thread there.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let netns = self.clone();
        thread::spawn(move || netns.enter_for(work))
    }

    fn enter_for<T>(&self, work: impl FnOnce() -> T) -> T {
        self.enter().expect("the namespace exists");
        work()
    }

    /// A command that runs there. Unlike `ip netns exec`, it keeps the cgroup and BPF mounts of /sys.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args([&format!("--net={}", self.path()), "--"])
            .arg(program);
        command
    }

    /// Runs `ip` with each line, and returns the output.
    pub fn ip(&self, lines: &str) -> Result<String> {
        let ip = |line: &str| output(Command::new("ip").args(line.split_whitespace()));
        self.run(|| lines.lines().map(ip).collect())
    }

    /// Writes a file below its /proc/sys/net.
    pub fn sysctl(&self, name: &str, value: &str) -> Result<()> {
        self.run(|| fs::write(Path::new("/proc/sys/net").join(name), value))
            .with_context(|| format!("failed to set {name} to {value}"))
    }

    /// Connects two namespaces with a veth pair that is up.
    pub fn veth(&self, name: &str, other: &Self, peer: &str) -> Result<()> {
        let netns = other.path();
        self.ip(&format!(
            "link add name {name} up type veth peer name {peer} netns {netns}"
        ))?;
        other.ip(&format!("link set dev {peer} up")).map(drop)
    }
}

pub(crate) fn on_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
