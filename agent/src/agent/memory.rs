//! Keeps sandboxes' files in their pods' own file systems, and names the pods whose Secrets could reach swap.

use std::io;
use std::path::{Path, PathBuf};

use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;
use pintle_util::sort::Order as _;
use pintle_view::health::check;
use pintle_volumes::memory::{self, Fallback};

use crate::runtime::{Owner, Runtime, SandboxSpec, SandboxStorage};

/// No volume's name has a dot.
const SANDBOX: &str = ".sandbox";

/// The file systems below a memory directory.
#[derive(Debug)]
pub(super) struct PodMemory(pub(super) PathBuf);

impl SandboxStorage for PodMemory {
    fn path(&self, id: &str) -> PathBuf {
        self.0.join(id).join(SANDBOX)
    }

    fn create(&self, spec: &SandboxSpec) -> io::Result<()> {
        // After a rollback, 0.6.0 removes only the link to these files.
        self.remove(&spec.id)?;
        let fallback = match spec.owner {
            Owner::PodWorker => Fallback::of_pod(spec.user_namespace.is_some()),
            // Its containers can write to their /etc/hosts, which is among these files.
            Owner::Cri => Fallback::Tmpfs,
        };
        memory::join(&self.0.join(&spec.id), SANDBOX, fallback).map_err(io::Error::other)
    }

    fn remove(&self, id: &str) -> io::Result<()> {
        memory::leave(&self.0.join(id), SANDBOX).map_err(io::Error::other)
    }
}

/// The line of `pintle status`; `None` unless the host has swap that Secrets can reach.
pub(super) fn swap_check(memory_dir: &Path, runtime: &Runtime) -> Option<Check> {
    if pintle_util::procfs::meminfo().is_ok_and(|memory| memory.swap_total == 0) {
        return None;
    }
    let detail = match memory::swappable(memory_dir) {
        Ok(ids) => {
            let sandboxes = ids.iter().filter_map(|id| runtime.sandbox(id));
            let mut pods: Vec<String> = sandboxes
                .map(|it| format!("{}/{}", it.spec.namespace, it.spec.name))
                .collect();
            if pods.is_empty() {
                return None;
            }
            pods.order();
            format!("pods whose Secrets can be swapped out: {}", pods.join(", "))
        }
        Err(error) => format!("failed to examine the pods' volumes: {}", chain(&error)),
    };
    let hint = "recreate the pods that an earlier release started; pods with a user namespace, SELinux or a CRI client also need Linux 6.4";
    Some(check("node", "swap", Health::Degraded, detail, hint))
}
