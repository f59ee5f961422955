//! What a host must have before a node may start: asked before anything is changed.
//!
//! Watches nothing, and changes nothing except that probes load kernel modules. `pintle up` prints the error and stops.

use std::path::{Path, PathBuf};

use aya::programs::ProgramType;
use aya::sys::BpfHelper;
use pintle_datapath::netlink;
use pintle_datapath::service::{has_tcx, lacks_context_types};
use pintle_host::kernel;
use pintle_util::mountinfo::{self, Mount};
use rustix::mount::{FsOpenFlags, fsopen};

/// Files in /proc/self/ns, and what provides them.
const NAMESPACES: [(&str, &str); 4] = [
    ("ipc", "IPC namespaces (CONFIG_IPC_NS)"),
    ("net", "network namespaces (CONFIG_NET_NS)"),
    ("pid", "PID namespaces (CONFIG_PID_NS)"),
    ("uts", "UTS namespaces (CONFIG_UTS_NS)"),
];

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
    /// The instance has this cgroup, which [`require_rebooted`] looks for. `pintle upgrade` shows only one line of an error.
    #[error(
        "reboot this node first: the cgroup {0} shows that it may still run pods and BPF programs of \
         Pintle 0.4.0 or earlier, which this release can neither adopt nor remove"
    )]
    NeedsReboot(PathBuf),
    /// It is unknown whether that cgroup exists.
    #[error("failed to look for the cgroup {0}")]
    Lookup(PathBuf, #[source] std::io::Error),
    /// The kernel refuses BPF.
    #[error(
        "cgroup BPF is unavailable, and the Service data path requires it: the kernel must have \
         CONFIG_BPF_SYSCALL and CONFIG_CGROUP_BPF (Linux 6.1 or newer), and no lockdown or \
         seccomp filter may forbid bpf(2)"
    )]
    NoBpf(#[source] aya::programs::ProgramError),
    /// The kernel of this release has BPF, but not the program types or helpers that are needed.
    #[error(
        "Linux {0} is too old or lacks CONFIG_CGROUP_BPF; hint: use Linux 6.1 or newer with that option"
    )]
    TooOld(String),
    /// The kernel of this release has neither BTF nor its substitute.
    #[error(
        "Linux {0} lacks BTF (CONFIG_DEBUG_INFO_BTF), which Pintle requires before Linux 6.8; hint: upgrade the kernel"
    )]
    NoBtf(String),
    /// The kernel lacks features without which no pod starts.
    #[error("Linux {release} lacks {}; hint: check that /lib/modules/{release} is installed, or reboot if the kernel was upgraded", features.join(", "))]
    Missing {
        /// `uname -r`.
        release: String,
        /// Their names and options.
        features: Vec<&'static str>,
    },
}

/// Probes the kernel. `connects_pods`: the pod network is Pintle's, and not that of CNI plugins.
pub fn check(
    cgroup_parent: Option<&Path>,
    instance_id: &str,
    connects_pods: bool,
) -> Result<Host, PreflightError> {
    let cgroup_root = cgroup_root(cgroup_parent)?;
    require_rebooted(Some(&cgroup_root), instance_id)?;
    check_kernel(Some(&cgroup_root), connects_pods)?;
    Ok(Host { cgroup_root })
}

/// Refuses an instance that may still have shims, BPF maps or addresses of 0.4.0 or earlier.
///
/// Those releases create the cgroup `pintle-ID` before anything else. 0.5.0 and 0.6.0 go on using it, and only a reboot
/// or their `pintle down` removes it. Otherwise they name it `pintle-ID-kubepods`, as this release does.
pub fn require_rebooted(
    cgroup_parent: Option<&Path>,
    instance_id: &str,
) -> Result<(), PreflightError> {
    let parent = match cgroup_parent {
        // It need not exist: after a reboot, something else may have yet to create it.
        Some(parent) => parent.to_owned(),
        None => match cgroup_root(None) {
            Err(PreflightError::NoCgroupV2) => return Ok(()),
            root => root?,
        },
    };
    let cgroup = parent.join(format!("pintle-{instance_id}"));
    match cgroup.try_exists() {
        Ok(false) => Ok(()),
        Ok(true) => Err(PreflightError::NeedsReboot(cgroup)),
        Err(source) => Err(PreflightError::Lookup(cgroup, source)),
    }
}

/// The kernel's release appears in the errors, and decides nothing.
pub(crate) fn check_kernel(
    cgroup_root: Option<&Path>,
    connects_pods: bool,
) -> Result<(), PreflightError> {
    let release = kernel::release();
    // This helper is the newest of the features that the programs use.
    let helper = BpfHelper::BPF_FUNC_set_retval;
    let has_helper = aya::sys::is_helper_supported(ProgramType::CgroupSockAddr, helper);
    if !has_helper.map_err(PreflightError::NoBpf)? {
        return Err(PreflightError::TooOld(release));
    }
    if lacks_context_types() {
        return Err(PreflightError::NoBtf(release));
    }
    let absent = NAMESPACES
        .iter()
        .filter(|it| !Path::new("/proc/self/ns").join(it.0).exists());
    let mut features: Vec<_> = absent.map(|it| it.1).collect();
    if fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC).err() == Some(rustix::io::Errno::NODEV) {
        features.push("overlay (CONFIG_OVERLAY_FS)");
    }
    if cgroup_root.is_some_and(lacks_cpu_quotas) {
        features.push("CPU quotas (CONFIG_CFS_BANDWIDTH)");
    }
    features.extend(netlink::missing_modules(connects_pods, has_tcx()));
    if features.is_empty() {
        Ok(())
    } else {
        Err(PreflightError::Missing { release, features })
    }
}

/// Whether there is a cpu controller without `cpu.max`, which the root cgroup never shows.
fn lacks_cpu_quotas(cgroup: &Path) -> bool {
    let has = |file, word: &str| {
        let text = std::fs::read_to_string(cgroup.join(file)).unwrap_or_default();
        text.split_whitespace().any(|it| it == word)
    };
    !Path::new("/proc/sys/kernel/sched_cfs_bandwidth_slice_us").exists()
        && has("cgroup.controllers", "cpu")
        && !has("cpu.stat", "nr_periods")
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
    fn only_the_instances_own_old_cgroup_or_a_failed_lookup_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let check = || require_rebooted(Some(parent.path()), "a");
        for name in ["pintle-a-kubepods", "pintle-a-shims", "pintle-b"] {
            std::fs::create_dir(parent.path().join(name)).unwrap();
        }
        check().unwrap();
        require_rebooted(Some(&parent.path().join("absent")), "a").unwrap();

        let cgroup = parent.path().join("pintle-a");
        std::os::unix::fs::symlink(&cgroup, &cgroup).unwrap();
        assert!(matches!(check(), Err(PreflightError::Lookup(..))));
        std::fs::remove_file(&cgroup).unwrap();
        std::fs::create_dir(&cgroup).unwrap();
        assert!(matches!(check(), Err(PreflightError::NeedsReboot(_))));
    }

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
