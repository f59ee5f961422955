//! What a host must have before a node may start: asked before anything is changed.
//!
//! Watches nothing, changes nothing. `pintle up` prints the error and stops.

use std::path::{Path, PathBuf};

use pintle_util::mountinfo::{self, Mount};

/// What the checks found.
#[derive(Clone, Debug)]
pub struct Host {
    /// Where pods' cgroups go: the mount point of cgroup v2, or the parent that was asked for.
    pub cgroup_root: PathBuf,
}

/// Why this host cannot be a node.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    /// No cgroup2 file system is mounted.
    #[error(
        "no cgroup v2 is mounted: boot with `systemd.unified_cgroup_hierarchy=1`, or \
         `mount -t cgroup2 none /sys/fs/cgroup`"
    )]
    NoCgroupV2,
    /// The configured parent is no cgroup.
    #[error("cgroupParent {0}: not a cgroup v2 directory")]
    CgroupParent(PathBuf),
    /// The mount table cannot be read.
    #[error("failed to read the mount table: is /proc mounted?")]
    Mounts(#[source] std::io::Error),
    /// The kernel refuses BPF.
    #[error(
        "cgroup BPF is unavailable, and the Service data path requires it: the kernel must have \
         CONFIG_BPF_SYSCALL and CONFIG_CGROUP_BPF (Linux 6.1 or newer), and no lockdown or \
         seccomp filter may forbid bpf(2)"
    )]
    NoBpf(#[source] Option<aya::programs::ProgramError>),
}

/// Looks at cgroups and BPF.
pub fn check(cgroup_parent: Option<&Path>) -> Result<Host, PreflightError> {
    let cgroup_root = cgroup_root(cgroup_parent)?;
    match aya::sys::is_program_supported(aya::programs::ProgramType::CgroupSockAddr) {
        Ok(true) => Ok(Host { cgroup_root }),
        Ok(false) => Err(PreflightError::NoBpf(None)),
        Err(error) => Err(PreflightError::NoBpf(Some(error))),
    }
}

/// Where pods' cgroups go.
pub fn cgroup_root(parent: Option<&Path>) -> Result<PathBuf, PreflightError> {
    if let Some(parent) = parent {
        if parent.join("cgroup.procs").exists() && parent.join("cgroup.controllers").exists() {
            return Ok(parent.to_path_buf());
        }
        return Err(PreflightError::CgroupParent(parent.to_path_buf()));
    }
    let mounts = mountinfo::read().map_err(PreflightError::Mounts)?;
    v2_mount(mounts).ok_or(PreflightError::NoCgroupV2)
}

/// Mount point of the first cgroup2 file system.
fn v2_mount(mounts: Vec<Mount>) -> Option<PathBuf> {
    let found = mounts.into_iter().find(|it| it.fs_type == "cgroup2");
    found.map(|it| it.point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_v2_mount_among_v1_ones() {
        let v2_mount = |table: &str| v2_mount(mountinfo::parse(table.as_bytes()));
        let hybrid = "2 1 0:1 / /sys/fs/cgroup rw - tmpfs tmpfs rw\n\
                      2 1 0:1 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      2 1 0:1 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        assert_eq!(
            v2_mount(hybrid),
            Some(PathBuf::from("/sys/fs/cgroup/unified"))
        );
        assert_eq!(
            v2_mount("2 1 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n"),
            Some(PathBuf::from("/sys/fs/cgroup"))
        );
        assert_eq!(v2_mount("2 1 0:1 / /proc rw - proc proc rw\n"), None);
    }
}
