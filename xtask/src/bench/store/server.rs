//! A server under load: one process, its folder, and its log.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use pintle_lab::{Node, Wait};

use super::Load;
use crate::command::quiet;

/// A server under load.
pub(super) struct Server {
    pub(super) name: &'static str,
    /// Where it serves etcd's API.
    pub(super) url: String,
    /// Its binary is Pintle or etcd.
    pub(super) node: Node,
    /// The flags of etcd. Pintle has none.
    pub(super) etcd_flags: Option<String>,
}

impl Server {
    pub(super) fn spawn(&mut self, via: Option<&Node>) -> Result<()> {
        let machine = &self.node.machine;
        let mut command;
        if let Some(flags) = &self.etcd_flags {
            command = machine
                .netns()
                .command(std::path::absolute(&self.node.binary)?);
            command.args(flags.split(' ')).current_dir(machine.dir());
            command
                .stdin(Stdio::null())
                .stderr(std::fs::File::create(machine.dir().join("log"))?);
        } else {
            command = self.node.command(via)?;
            command.args([
                "--etcd-listen",
                &self.url,
                "--node-ip",
                &self.node.address.to_string(),
            ]);
        }
        self.node.spawn(command)
    }

    pub(super) fn pid(&self) -> Result<u32> {
        Ok(self.node.pid()?.as_raw().try_into()?)
    }

    /// Kills it and starts it again; answers how long until it serves.
    pub(super) fn restart(&mut self, load: &Load) -> Result<Duration> {
        self.stop()?;
        let started = Instant::now();
        self.spawn(None)?;
        self.wait(load)?;
        Ok(started.elapsed())
    }

    /// Kills it.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.node.stop(Signal::SIGKILL)
    }

    /// Waits until the first read succeeds, which is linearizable.
    pub(super) fn wait(&self, load: &Load) -> Result<()> {
        let get = || quiet(load.command().args([&self.url, "get", "1", "1", "x1"]));
        Wait::default()
            .every(Duration::from_millis(20))
            .retry(self.name, get)
            .with_context(|| self.node.instance().log())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The network namespace stays, so Pintle has to remove its links from it.
        let down = self
            .etcd_flags
            .as_ref()
            .map_or_else(|| self.node.instance().down(), |_| Ok(()));
        if let Err(error) = down.and(self.node.machine.remove()) {
            println!("{}: {error:#}", self.name);
        }
    }
}
