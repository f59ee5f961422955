//! What this machine can hold: its memory within the process's cgroups, and the disk of the data directory.

use std::fs;
use std::path::{Path, PathBuf};

use pintle_util::mountinfo::{self, Mount};
use pintle_util::procfs;

const MIB: u64 = 1 << 20;
/// The memory of a server without objects, and of its buffers.
const BASE_MEMORY: u64 = 128 * MIB;
const MIN_MEMORY_QUOTA: u64 = 32 * MIB;
/// A disk that is too small for this fills up, which the store survives.
const MIN_DISK_QUOTA: u64 = 256 * MIB;
/// The size of a ZFS dataset drifts with every write, and each new limit costs a write and restarts the reserve.
const DISK_QUOTA_STEP: u64 = 64 * MIB;

/// The other half is for requests, the reserve past the quota, and pods.
pub(super) fn memory_quota(memory: u64) -> u64 {
    (memory.saturating_sub(BASE_MEMORY) / 2).max(MIN_MEMORY_QUOTA)
}

/// Pages may be half empty, and history, a received snapshot, backups and images need space too.
pub(super) fn disk_quota(data_dir: &Path) -> u64 {
    let size =
        rustix::fs::statvfs(data_dir).map_or(0, |it| it.f_blocks.saturating_mul(it.f_frsize));
    (size / 4 / DISK_QUOTA_STEP * DISK_QUOTA_STEP).max(MIN_DISK_QUOTA)
}

/// The memory of this process that the kernel cannot drop.
pub(super) fn resident() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    procfs::kib_field(&status, "RssAnon").unwrap_or(0)
}

/// Reads the memory limit. The process may change its cgroup, and the cgroup its limit.
#[derive(Debug, Default)]
pub(super) struct Memory {
    cgroups: String,
    limits: Vec<PathBuf>,
}

impl Memory {
    pub(super) fn limit(&mut self) -> u64 {
        let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        if cgroups != self.cgroups
            && let Ok(mounts) = mountinfo::read()
        {
            self.limits = limit_files(&cgroups, &mounts);
            self.cgroups = cgroups;
        }
        // In a system container, `/proc/meminfo` shows a limit that is outside the cgroup namespace.
        let machine = procfs::meminfo().map(|memory| memory.mem_total);
        let machine = machine.unwrap_or_else(|_| {
            let info = rustix::system::sysinfo();
            info.totalram.saturating_mul(info.mem_unit.into())
        });
        lowest(&self.limits).map_or(machine, |it| it.min(machine))
    }
}

fn lowest(files: &[PathBuf]) -> Option<u64> {
    let read = |file: &PathBuf| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
    files.iter().filter_map(read).min()
}

/// The files that may limit the memory of a process with this `/proc/PID/cgroup`.
fn limit_files(cgroups: &str, mounts: &[Mount]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in cgroups.lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|it| it.1.split_once(':'))
        else {
            continue;
        };
        let (fs_type, names): (_, &[&str]) = if controllers.is_empty() {
            ("cgroup2", &["memory.max", "memory.high"])
        } else if controllers.split(',').any(|it| it == "memory") {
            ("cgroup", &["memory.limit_in_bytes"])
        } else {
            continue;
        };
        let is_v2 = controllers.is_empty();
        for mount in mounts.iter().filter(|it| it.fs_type == fs_type) {
            if let Ok(own) = Path::new(path).strip_prefix(&mount.root)
                && (is_v2 || mount.point.join(names[0]).exists())
            {
                for cgroup in own.ancestors() {
                    files.extend(names.iter().map(|name| mount.point.join(cgroup).join(name)));
                }
            }
        }
    }
    files
}

/// Lowers the memory quota to the current use while the process nears its limit, since that use is only an estimate.
/// Freed memory may stay resident, so it is the estimate that has to fall before growth is accepted again.
#[derive(Debug, Default)]
pub(super) struct Backstop(Option<u64>);

impl Backstop {
    pub(super) fn quota(&mut self, memory: u64, resident: u64, used: u64) -> u64 {
        let quota = memory_quota(memory);
        if resident >= memory / 10 * 7 {
            // Few objects are not the cause.
            self.0.get_or_insert(used.max(quota / 4));
        } else if resident < memory / 10 * 6 {
            self.0 = None;
        }
        self.0.map_or(quota, |it| it.min(quota))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_any_ancestor_applies_in_both_cgroup_versions() {
        let dir = tempfile::tempdir().unwrap();
        for (file, value) in [
            ("v2/a/b/memory.max", "max"),
            ("v2/a/memory.max", "900"),
            ("v2/a/memory.high", "800"),
            ("v2/other/memory.max", "1"),
            ("v1/memory.limit_in_bytes", "700"),
            ("v1/c/memory.limit_in_bytes", "9223372036854771712"),
        ] {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        let table = format!(
            "1 0 0:1 / {0}/v2 rw - cgroup2 cgroup2 rw\n2 0 0:2 /docker/x {0}/v1 rw - cgroup cgroup rw,memory\n",
            dir.path().display()
        );
        let mounts = mountinfo::parse(table.as_bytes());
        let limit = |cgroups| lowest(&limit_files(cgroups, &mounts));
        assert_eq!(limit("0::/a/b\n"), Some(800));
        assert_eq!(limit("4:memory:/docker/x/c\n1:cpu:/\n0::/\n"), Some(700));
        assert_eq!(limit("0::/\n"), None);
        assert!(resident() > 0 && resident() < Memory::default().limit());
    }

    #[test]
    fn objects_that_cost_more_than_their_estimate_stop_before_the_memory_limit() {
        let mut backstop = Backstop::default();
        let mut quota =
            |resident, used| backstop.quota(1152 * MIB, resident * MIB, used * MIB) / MIB;
        assert_eq!(quota(600, 200), 512);
        assert_eq!(quota(850, 300), 300);
        assert_eq!(quota(860, 100), 300, "deletions make space");
        assert_eq!(quota(700, 100), 300);
        assert_eq!(quota(300, 100), 512);
        assert_eq!(
            quota(900, 5),
            128,
            "a large response is no reason to refuse"
        );
    }
}
