//! The memory and process IDs that pods hold, read from their cgroups.
//!
//! Memory is what the kernel cannot reclaim, which corresponds to `MemAvailable`. The kubelet uses the working set,
//! and so evicts pods for active page cache (kubernetes#43916).

use std::fs;
use std::path::Path;

use pintle_util::sort::CollectTree as _;

use super::rank::Usage;
use super::threshold::Resource;
use crate::runtime::stats;

/// What is left of the memory limit of all pods; `None` without the memory controller.
pub(super) fn available_memory(root: &Path, limit: u64) -> Option<u64> {
    Some(limit.saturating_sub(stats::unreclaimable_memory(root)?))
}

/// The usage of a pod, given the names and IDs of its running containers.
pub(super) fn usage<'a>(
    resource: Resource,
    pod: &Path,
    containers: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Usage {
    // A pod's cgroup also has the tmpfs files of containers that have exited.
    let of = |cgroup: &Path| match resource {
        Resource::Memory => stats::unreclaimable_memory(cgroup).unwrap_or_else(|| resident(cgroup)),
        _ => stats::tasks(cgroup).threads,
    };
    let container = |(name, id): (&str, &str)| (name.to_owned(), of(&pod.join(id)));
    Usage {
        total: of(pod),
        containers: containers.into_iter().map(container).collect_tree(),
        ..Usage::default()
    }
}

/// An estimate for a host without the memory controller. Shared memory counts once. Unlike `smaps_rollup`, a
/// process's `status` can be read while it is stalled in a page fault.
fn resident(cgroup: &Path) -> u64 {
    let (mut anonymous, mut shared) = (0, 0);
    for pid in stats::tasks(cgroup).pids {
        let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let field = |name| pintle_util::procfs::kib_field(&status, name).unwrap_or_default();
        anonymous += field("RssAnon");
        shared = field("RssShmem").max(shared);
    }
    anonymous + shared
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::eviction::rank;

    const MIB: u64 = 1 << 20;
    /// The gauges in the `memory.stat` of Linux 6.1 and 6.12, and counters with similar names.
    const KEYS: &str = "anon file kernel kernel_stack pagetables sec_pagetables percpu sock vmalloc shmem zswap \
        zswapped file_mapped file_dirty file_writeback swapcached anon_thp file_thp shmem_thp inactive_anon \
        active_anon inactive_file active_file unevictable slab_reclaimable slab_unreclaimable slab \
        workingset_refault_file workingset_activate_file pgfault pgmajfault pglazyfree";

    fn write(cgroup: &Path, name: &str, text: &str) {
        fs::create_dir_all(cgroup).unwrap();
        fs::write(cgroup.join(name), text).unwrap();
    }

    /// `stat` lists `KEY=MIB`; other keys are 0.
    fn charge(cgroup: &Path, current: u64, stat: &str) {
        let line = |key| {
            let mut pairs = stat.split(' ').filter_map(|it| it.split_once('='));
            let mib = pairs.find(|it| it.0 == key).map_or("0", |it| it.1);
            format!("{key} {}\n", mib.parse::<u64>().unwrap() * MIB)
        };
        let lines: Vec<_> = KEYS.split(' ').map(line).collect();
        write(cgroup, "memory.stat", &lines.concat());
        write(cgroup, "memory.current", &format!("{}\n", current * MIB));
    }

    #[test]
    fn only_memory_that_the_kernel_can_reclaim_is_available() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(available_memory(root.path(), MIB), None);
        write(root.path(), "memory.swap.current", "524288000\n");
        #[rustfmt::skip]
        let cases = [
            ("a file read once", "file=160 inactive_file=160", 190),
            ("a file read again", "file=160 active_file=150 inactive_file=10", 190),
            ("a mapped file", "file=160 file_mapped=160 active_file=160", 190),
            ("dirty pages", "file=160 file_dirty=90 file_writeback=30 active_file=160", 190),
            ("dentries", "kernel=165 slab=165 slab_reclaimable=160 slab_unreclaimable=5", 190),
            ("MADV_FREE", "anon=160 inactive_file=160", 190),
            ("a heap", "anon=160 anon_thp=128 inactive_anon=160", 30),
            ("tmpfs", "file=160 shmem=160 inactive_anon=160", 30),
            ("a locked file", "file=160 file_mapped=160 unevictable=160", 30),
            ("socket buffers", "sock=160", 30),
            ("zswap", "kernel=160 zswap=160 zswapped=500", 30),
            ("huge pages with memory_hugetlb_accounting", "anon=10", 30),
            ("statistics that lag", "file=180 active_file=180", 200),
        ];
        for (name, stat, available) in cases {
            charge(root.path(), 170, stat);
            let found = available_memory(root.path(), 200 * MIB);
            assert_eq!(found, Some(available * MIB), "{name}");
        }
        // All memory must not count as used because a read failed.
        fs::remove_file(root.path().join("memory.stat")).unwrap();
        assert_eq!(available_memory(root.path(), MIB), None);
    }

    #[test]
    fn a_pod_is_ranked_by_its_tmpfs_but_not_its_cache_also_of_exited_containers() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        charge(&path("reader"), 905, "anon=5 file=900 active_file=900");
        charge(&path("reader/c"), 405, "anon=5 file=400 active_file=400");
        charge(&path("tmpfs"), 52, "anon=2 file=50 shmem=50");
        charge(&path("tmpfs/c"), 2, "anon=2");
        let pods = ["reader", "tmpfs"].map(|it| usage(Resource::Memory, &path(it), [("app", "c")]));
        let mib = |it: &Usage| (it.total / MIB, it.containers["app"] / MIB);
        assert_eq!(pods.each_ref().map(mib), [(5, 5), (52, 2)]);
        let pod = Pod::default();
        let candidates = pods.map(|usage| (&pod, Some(usage)));
        assert_eq!(rank::victim(Resource::Memory, &candidates), Some(1));
    }

    #[test]
    fn nested_cgroups_and_zombies_count() {
        let pod = tempfile::tempdir().unwrap();
        let nested = pod.path().join("c/docker/a");
        write(&nested, "cgroup.procs", &std::process::id().to_string());
        write(&nested, "cgroup.threads", "7\n8\n9\n");
        let total = |resource| usage(resource, pod.path(), [("app", "c")]).total;
        let held = std::hint::black_box(vec![1_u8; 32 << 20]);
        assert!(total(Resource::Memory) > held.len() as u64 / 2);
        assert_eq!(total(Resource::Pids), 3);
        write(pod.path(), "pids.current", "4000\n");
        assert_eq!(total(Resource::Pids), 4000);
    }
}
