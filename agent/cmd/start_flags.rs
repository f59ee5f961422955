//! The flags that `--systemd` passes to one start of its unit.
//!
//! They may hold a join token, so only root can read the file, and it is deleted once the node is Ready. Later starts
//! need none of them: the machine's identity and the ClusterConfig have stored their values.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::START_FLAGS;

const FILE: &str = "start-flags.json";

pub(crate) fn write(run_dir: &Path, unit: &str, flags: &[String]) -> Result<()> {
    let (path, json) = (run_dir.join(FILE), serde_json::to_vec(&(unit, flags))?);
    atomic::write(&path, &json, 0o600, Durability::FileOnly)
        .with_context(|| format!("failed to write {}", path.display()))
}

/// Whether `--systemd` has requested the present start.
pub(crate) fn are_pending(run_dir: &Path) -> bool {
    run_dir.join(FILE).exists()
}

/// The flags for `unit`, if there are any.
pub(crate) fn read(run_dir: &Path, unit: &str) -> Result<Vec<String>> {
    let path = run_dir.join(FILE);
    let failed = || format!("failed to read {}", path.display());
    let json = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.with_context(failed)?,
    };
    let (owner, flags): (String, Vec<String>) = START_FLAGS.decode(&json).with_context(failed)?;
    Ok(if owner == unit { flags } else { Vec::new() })
}

pub(crate) fn remove(run_dir: &Path) -> Result<()> {
    let path = run_dir.join(FILE);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("failed to remove {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_start_flags() {
        let (dir, flags) = (tempfile::tempdir().unwrap(), ["--bind", "192.0.2.1"]);
        let (path, samples) = (
            dir.path().join(FILE),
            pintle_samples::of(START_FLAGS, "json"),
        );
        write(dir.path(), "pintle", &flags.map(str::to_owned)).unwrap();
        samples.assert_written_json(&std::fs::read(&path).unwrap());
        let open = |json: &[u8]| {
            std::fs::write(&path, json).unwrap();
            read(dir.path(), "pintle")
        };
        samples.assert_later_is_refused(open);
        for sample in samples.read() {
            assert_eq!(open(&sample).unwrap(), flags);
        }
    }
}
