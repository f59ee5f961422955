//! The agent's own OOM score, resident code, page size and open-file limit. Shims and containers inherit the limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// As the kubelet and containerd: below shims (-998) and Guaranteed pods (-997).
const OOM_SCORE_ADJ: &str = "-999";
/// The kernel's default `fs.nr_open`.
const OPEN_FILES: u64 = 1 << 20;

/// Makes these independent of who started the process, as far as the host allows: without
/// `CAP_SYS_RESOURCE` the score stays, and the hard limit is the most that can be had.
pub fn protect() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "failed to lower the OOM score");
    }
    if let Err(error) = crate::sys::lock_code() {
        tracing::debug!(%error, "failed to lock the program's code in memory");
    }
    // With `always`, each thread's stack and each sparse table would take 2 MiB. Shims inherit this, so it holds from
    // their first instruction, and undo it for containers.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "failed to disable transparent huge pages");
    }
    let set = |files| {
        let limit = Rlimit {
            current: files,
            maximum: files,
        };
        setrlimit(Resource::Nofile, limit)
    };
    let hard = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = set(Some(OPEN_FILES)).or_else(|_| set(hard)) {
        tracing::warn!(%error, "failed to raise the open-file limit");
    }
}
