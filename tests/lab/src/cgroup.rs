//! Directories of cgroup v2.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result};

use crate::wait::Wait;

/// Where this process was before its first [`enter`].
static ORIGINAL: OnceLock<PathBuf> = OnceLock::new();

/// The mount point of cgroup v2.
pub fn root() -> Result<PathBuf> {
    let mounts = pintle_util::mountinfo::read().context("failed to list mounts")?;
    mounts
        .into_iter()
        .find_map(|it| (it.fs_type == "cgroup2").then_some(it.point))
        .context("cgroup v2 is not mounted")
}

/// Every directory below `root`, parents before children.
pub fn walk(root: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .flat_map(|entry| [entry.path()].into_iter().chain(walk(&entry.path())))
        .collect()
}

/// Creates a cgroup and its parents.
pub fn create(cgroup: &Path) -> Result<()> {
    fs::create_dir_all(cgroup).with_context(|| format!("failed to create {}", cgroup.display()))
}

/// Kills all other processes of a cgroup and removes it, if it exists.
pub fn remove(cgroup: &Path) -> Result<()> {
    if !cgroup.exists() {
        return Ok(());
    }
    kill(cgroup)?;
    Wait::default().retry(&format!("the removal of {}", cgroup.display()), || {
        walk(cgroup).iter().rev().try_for_each(fs::remove_dir)?;
        Ok(fs::remove_dir(cgroup)?)
    })
}

pub(crate) fn kill(cgroup: &Path) -> Result<()> {
    control(cgroup, "cgroup.kill", "1", "populated 0")
}

pub(crate) fn freeze(cgroup: &Path, is_frozen: bool) -> Result<()> {
    let value = if is_frozen { "1" } else { "0" };
    control(cgroup, "cgroup.freeze", value, &format!("frozen {value}"))
}

/// Moves this process into a cgroup.
pub(crate) fn enter(cgroup: &Path) -> Result<()> {
    let current = current()?;
    if current == cgroup {
        return Ok(());
    }
    ORIGINAL.get_or_init(|| current);
    write(&cgroup.join("cgroup.procs"), "0")
}

/// The cgroup of this process.
pub fn current() -> Result<PathBuf> {
    let all = fs::read_to_string("/proc/self/cgroup")?;
    let own = all.lines().find_map(|line| line.strip_prefix("0::/"));
    Ok(root()?.join(own.context("this process is in no cgroup v2")?))
}

/// Leaves the cgroup, writes one of its files and waits for the event that follows.
fn control(cgroup: &Path, file: &str, value: &str, event: &str) -> Result<()> {
    if let Some(original) = ORIGINAL.get()
        && current()?.starts_with(cgroup)
    {
        enter(original)?;
    }
    write(&cgroup.join(file), value)?;
    let events = cgroup.join("cgroup.events");
    Wait::default().until(&format!("{event} in {}", events.display()), || {
        fs::read_to_string(&events).is_ok_and(|events| events.contains(event))
    })
}

pub(crate) fn write(file: &Path, value: &str) -> Result<()> {
    fs::write(file, value).with_context(|| format!("failed to write {}", file.display()))
}
