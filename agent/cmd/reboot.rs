//! Refuses an instance that needs a reboot, before a command changes anything; see [`preflight::require_rebooted`].

use std::path::PathBuf;

use anyhow::{Context, Result};
use pintle_agent::preflight;
use pintle_upgrade::staged::Slot;

use crate::config::{self, InstanceRecord};
use crate::flags::Instance;

/// For the commands that start the node or take it off the host.
pub(crate) fn require(instance: &Instance) -> Result<()> {
    // The command reports an unreadable record itself, and a start also checks the `cgroupParent` that it is given.
    let last = InstanceRecord::load(instance).ok().flatten();
    let parent = last.and_then(|record| record.cgroup_parent);
    let id = config::instance_id(&std::path::absolute(&instance.run_dir)?);
    Ok(preflight::require_rebooted(parent.as_deref(), &id)?)
}

/// For the node that has staged this binary, if one has. `pintle upgrade` has every machine run its staged binary
/// before any restarts, but passes no instance. So the binary's own path names the data directory.
pub(crate) fn require_of_staging_node() -> Result<()> {
    let binary = std::env::current_exe().context("failed to locate the executable")?;
    let mut ancestors = binary.ancestors();
    let Some(data_dir) = ancestors.find(|dir| Slot::of(dir).binary() == binary) else {
        return Ok(());
    };
    // The record names the run directory.
    let instance = Instance {
        data_dir: data_dir.to_owned(),
        run_dir: PathBuf::new(),
    };
    if let Some(record) = InstanceRecord::load(&instance)? {
        preflight::require_rebooted(record.cgroup_parent.as_deref(), &record.instance_id())?;
    }
    Ok(())
}
