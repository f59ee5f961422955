//! Where the measured server runs: a network namespace, a cgroup and folders of its own.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::Result;
use nix::sys::signal::Signal;
use pintle_lab::{Machine, Netns, Node};

use crate::cluster::need_root;

/// The server, for those in the namespace. The nodes' addresses are on the same link.
pub(super) const API: &str = "198.18.0.1:6443";
const CONFIG: &str =
    "bind: 198.18.0.1\nnodeIp: 198.18.0.1\npodCidr: 10.128.0.0/9\nserviceCidr: 10.96.0.0/16\n";

/// Dropping it removes the server and its files.
pub(super) struct Place {
    node: Mutex<Node>,
    /// The machine's directory, which is on the workspace's disk.
    pub(super) dir: PathBuf,
}

impl Place {
    /// A running server with these further settings.
    pub(super) fn start(
        workspace: &Path,
        bench: &str,
        pintle: &Path,
        config: &str,
    ) -> Result<Self> {
        crate::peers::kubectl(workspace)?;
        let place = Self::make(workspace, bench, &std::path::absolute(pintle)?)?;
        place.node().add_config(config);
        place.node().start(None)?;
        Ok(place)
    }

    /// The machine, on which nothing runs yet.
    pub(super) fn make(workspace: &Path, bench: &str, pintle: &Path) -> Result<Self> {
        need_root()?;
        let name = format!("pintle-{bench}");
        let dir = crate::target_dir(workspace).join("bench").join(bench);
        let mut machine = Machine::at("server", Netns::named(&name), &name, dir.clone())?;
        // A run that was killed has left its machine.
        machine.remove()?;
        machine.create()?;
        machine.netns().ip("link add up0 up type bridge
             address add 198.18.0.1/15 dev up0
             route add default via 198.19.255.254 dev up0")?;
        let node = Mutex::new(Node::new(machine, pintle, CONFIG));
        Ok(Self { node, dir })
    }

    pub(super) fn node(&self) -> MutexGuard<'_, Node> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn pid(&self) -> Result<u32> {
        Ok(self.node().pid()?.as_raw().try_into()?)
    }

    /// Restarts the server, and returns the time at which the new process was started.
    pub(super) fn restart(&self) -> Result<Instant> {
        self.node().stop(Signal::SIGTERM)?;
        let started = Instant::now();
        self.node().start(None).map(|()| started)
    }

    pub(super) fn netns(&self) -> Netns {
        self.node().machine.netns().clone()
    }

    /// A cgroup beside the server's `host`, which is removed with it.
    pub(super) fn cgroup(&self, name: &str) -> PathBuf {
        self.node().machine.cgroup().join(name)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Err(error) = self.node().machine.remove() {
            eprintln!("failed to remove {}: {error:#}", self.dir.display());
        }
    }
}
