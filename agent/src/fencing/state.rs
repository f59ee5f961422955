//! `RUN_DIR/fencing.json`: the assignment of this boot.

use std::io;
use std::path::Path;

use pintle_fencing::planning::Assignment;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::FENCING;
use pintle_view::formats::FENCING_FILE as FILE;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u8,
    /// A run directory need not be a tmpfs.
    #[serde(rename = "bootID")]
    boot_id: String,
    assignment: Assignment,
}

/// Without a readable file, the agent reports a new boot, for which the leader makes a new plan. The agent does not
/// start with a file of a newer version: see [`pintle_view::formats::check`].
pub(super) fn load(run_dir: &Path, boot_id: &str) -> Option<Assignment> {
    let stored: Stored = FENCING
        .decode(&std::fs::read(run_dir.join(FILE)).ok()?)
        .ok()?;
    (stored.boot_id == boot_id).then_some(stored.assignment)
}

pub(super) fn save(run_dir: &Path, boot_id: &str, assignment: &Assignment) -> io::Result<()> {
    let json = serde_json::to_vec(&Stored {
        format: FENCING.version,
        boot_id: boot_id.to_owned(),
        assignment: assignment.clone(),
    })?;
    atomic::write(&run_dir.join(FILE), &json, 0o600, Durability::Unsynced)
}

pub(super) fn remove(run_dir: &Path) {
    let _absent = std::fs::remove_file(run_dir.join(FILE));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_fencing_state() {
        let (dir, samples) = (
            tempfile::tempdir().unwrap(),
            pintle_samples::of(FENCING, "json"),
        );
        let path = dir.path().join(FILE);
        for sample in samples.read() {
            std::fs::write(&path, sample).unwrap();
            assert_eq!(load(dir.path(), "another boot"), None);
            let assignment = load(dir.path(), "b").unwrap();
            assert!(assignment.is_enforced);
            save(dir.path(), "b", &assignment).unwrap();
        }
        samples.assert_written_json(&std::fs::read(&path).unwrap());
        samples.assert_later_is_refused(|json| {
            std::fs::write(&path, json).unwrap();
            pintle_view::formats::check(dir.path(), dir.path())
        });
    }
}
