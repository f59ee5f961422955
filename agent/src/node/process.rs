//! The agent's own OOM score and open-file limit. Shims and containers inherit the limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// As the kubelet and containerd: below shims (-998) and Guaranteed pods (-997).
const OOM_SCORE_ADJ: &str = "-999";
/// The kernel's default `fs.nr_open`.
const OPEN_FILES: u64 = 1 << 20;

/// Makes both independent of who started the process, as far as the host allows: without
/// `CAP_SYS_RESOURCE` the score stays, and the hard limit is the most that can be had.
pub fn protect() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "failed to lower the OOM score");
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
