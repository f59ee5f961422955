//! Settings of the processes that already run in a cgroup.

use std::path::Path;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::files;

/// The CPU affinities of the threads in a cgroup and below. Linux 6.1 resets them when the cgroup gains the cpuset
/// controller.
pub(super) struct Affinities(Vec<(Pid, CpuSet)>);

impl Affinities {
    pub(super) fn save(cgroup: &Path) -> Self {
        let threads = files::members(cgroup, "cgroup.threads")
            .into_iter()
            .map(Pid::from_raw);
        Self(
            threads
                .filter_map(|id| Some((id, sched_getaffinity(id).ok()?)))
                .collect(),
        )
    }

    pub(super) fn restore(self) {
        for (thread, cpus) in self.0 {
            if sched_getaffinity(thread).is_ok_and(|now| now != cpus)
                && let Err(error) = sched_setaffinity(thread, &cpus)
            {
                tracing::warn!(%thread, %error, "failed to restore a thread's CPU affinity");
            }
        }
    }
}
