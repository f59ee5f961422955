//! Starting processes in a network namespace and a cgroup.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use crate::netns::Netns;
use crate::syncs::SyncDelay;

/// Where a process runs. It needs both parts to reach a node's Services, whose socket programs attach to a cgroup.
#[derive(Clone)]
pub struct Host {
    /// Its network.
    pub netns: Netns,
    /// A leaf cgroup. A node that runs here puts its pods beside it.
    pub cgroup: PathBuf,
    pub(crate) hostname: Option<String>,
    /// The wrapper command for a wrong clock.
    pub(crate) clock: Vec<String>,
    pub(crate) syncs: SyncDelay,
}

impl Host {
    /// With the real hostname and clock.
    pub fn new(netns: Netns, cgroup: PathBuf) -> Self {
        Self {
            netns,
            cgroup,
            hostname: None,
            clock: Vec::new(),
            syncs: SyncDelay::default(),
        }
    }

    /// A command that runs here. Each wrapper execs the next, so the child's ID is the program's.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.netns.command("sh");
        command.args(["-c", "echo $$ >\"$0\" && exec \"$@\""]);
        command.arg(self.cgroup.join("cgroup.procs"));
        if let Some(name) = &self.hostname {
            let rename = "echo \"$0\" >/proc/sys/kernel/hostname && exec \"$@\"";
            command.args(["unshare", "--uts", "sh", "-c", rename, name]);
        }
        command.args(&self.clock).arg(program);
        command
    }
}
