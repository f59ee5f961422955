//! Settings of the processes that already run in a cgroup.

use std::fs;
use std::path::Path;

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use pintle_util::sort::Order as _;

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

/// Lowers the `oom_score_adj` of a container's first process, and of those that have inherited it.
pub(crate) fn lower_oom_score(cgroup: &Path, first: i32, score: i32) {
    let file = |pid: i32| format!("/proc/{pid}/oom_score_adj");
    let read = |pid| {
        fs::read_to_string(file(pid))
            .ok()?
            .trim()
            .parse::<i32>()
            .ok()
    };
    let Some(old) = read(first).filter(|old| *old > score) else {
        return;
    };
    let mut members = files::members(cgroup, "cgroup.procs");
    // The first process comes last, so that the next agent completes an interrupted pass.
    members.order_by_key(|pid| *pid == first);
    for pid in members.into_iter().filter(|pid| read(*pid) == Some(old)) {
        // It may have exited, and the host may withhold CAP_SYS_RESOURCE.
        if let Err(error) = fs::write(file(pid), score.to_string()) {
            tracing::debug!(pid, %error, "failed to lower an OOM score");
        }
    }
}
