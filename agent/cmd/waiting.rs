//! `RUN_DIR/waiting`: why a start waits, for `pintle status` until the admin socket is open.
//!
//! Its lines are the PID and the detail, name and hint of a failed check.

use std::path::{Path, PathBuf};

use pintle_proto::admin::{Check, Health};
use pintle_util::atomic::{self, Durability};

const FILE: &str = "waiting";

/// Removes the file when it is dropped.
pub(crate) struct Waiting(PathBuf);

impl Waiting {
    /// The caller holds the run directory.
    pub(crate) fn new(run_dir: &Path) -> Self {
        Self(run_dir.join(FILE))
    }

    pub(crate) fn report(&self, check: &Check) {
        let pid = std::process::id().to_string();
        let lines = [&pid, &check.detail, &check.name, &check.hint].map(|it| it.replace('\n', " "));
        let text = lines.join("\n");
        if let Err(error) = atomic::write(&self.0, text.as_bytes(), 0o644, Durability::Unsynced) {
            tracing::warn!(%error, "failed to record the cause for `pintle status`");
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let _absent = std::fs::remove_file(&self.0);
    }
}

/// The check of the process `pid`, if that waits.
pub(crate) fn check(run_dir: &Path, pid: u32) -> Option<Check> {
    let text = std::fs::read_to_string(run_dir.join(FILE)).ok()?;
    let mut lines = text.strip_prefix(&format!("{pid}\n"))?.split('\n');
    let (detail, name, hint) = (lines.next()?.to_owned(), lines.next()?, lines.next()?);
    Some(pintle_view::health::check(
        "node",
        name,
        Health::Failed,
        detail,
        hint,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_check_is_read_back_with_or_without_a_hint() {
        let (dir, pid) = (tempfile::tempdir().unwrap(), std::process::id());
        let waiting = Waiting::new(dir.path());
        for hint in ["mount its disk", ""] {
            let detail = "the directory is missing".to_owned();
            let failed = pintle_view::health::check("node", "state", Health::Failed, detail, hint);
            waiting.report(&failed);
            assert_eq!(check(dir.path(), pid), Some(failed));
            assert_eq!(check(dir.path(), pid + 1), None);
        }
    }
}
