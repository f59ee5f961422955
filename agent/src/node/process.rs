//! The agent's own OOM score, resident code, page size and open-file limit. Shims and containers inherit the limit.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// As the kubelet and containerd: below shims (-998) and Guaranteed pods (-997).
const OOM_SCORE_ADJ: &str = "-999";
/// The kernel's default `fs.nr_open`.
const OPEN_FILES: u64 = 1 << 20;
/// The code that a running node rarely calls, which includes most of its start, and its constants.
/// `cargo xtask layout` chooses them.
const RARE_SECTIONS: [&str; 2] = [".text.rare", ".rodata.rare"];
/// The time after a node is ready in which its controllers still start.
const END_OF_START: Duration = Duration::from_secs(5);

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

/// For a node that has become ready: once its start is over, gives back the memory of the code that ran only then.
pub async fn release_start_up_code() {
    tokio::time::sleep(END_OF_START).await;
    drop(tokio::task::spawn_blocking(|| {
        for section in RARE_SECTIONS {
            if let Err(error) = crate::sys::unmap_code(section) {
                tracing::warn!(section, %error, "failed to release the code of the start");
            }
        }
    }));
}
