//! The version markers of the node state whose readers discard what they cannot parse, as the remains of a crash.
//!
//! [`check`] runs before any of those readers. Each sandbox has its own marker, because shims of several releases run
//! side by side after an upgrade. What a shim can do within one format is its [`pintle_shim::protocol::REVISION`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pintle_shim::protocol::SANDBOX_FILE;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::{ALL, FENCING, Format, NODE_MARKER, Newer, SHIM};

const FILE: &str = "formats.json";
/// The file in the run directory that holds the fencing assignment.
pub const FENCING_FILE: &str = "fencing.json";

/// The formats whose versions are in [`FILE`].
fn marked() -> impl Iterator<Item = &'static Format> {
    ALL.iter().filter(|it| it.marker == NODE_MARKER)
}

/// Why the node's state must not be used.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// A later release wrote the state.
    #[error(transparent)]
    Newer(#[from] Newer),
    /// The versions are unknown.
    #[error("failed to read format versions from {path}")]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The versions were not recorded.
    #[error("failed to write format versions to {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// Refuses a node with any state in a format newer than this build's. Changes nothing.
pub fn check(agent_dir: &Path, run_dir: &Path) -> Result<(), FormatError> {
    check_data(agent_dir)?;
    let path = run_dir.join(FENCING_FILE);
    FENCING.check_json(&if_present(&path, fs::read(&path))?.unwrap_or_default())?;
    check_shims(&run_dir.join("pods"))
}

/// Like [`check`] for the data directory alone. Returns the recorded versions.
pub fn check_data(agent_dir: &Path) -> Result<BTreeMap<String, u64>, FormatError> {
    let path = agent_dir.join(FILE);
    let parsed = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let recorded: BTreeMap<String, u64> = if_present(&path, parsed)?.unwrap_or_default();
    for format in marked() {
        format.check(recorded.get(format.name).copied().unwrap_or(1))?;
    }
    Ok(recorded)
}

/// Durably records this build's versions, before it writes any state. Keeps the entries of
/// formats that it does not know.
pub fn record(agent_dir: &Path) -> Result<(), FormatError> {
    let mut versions = check_data(agent_dir)?;
    // The disk may be full, so a file is not replaced only to list version 1.
    let is_current = |it: &Format| *versions.get(it.name).unwrap_or(&1) == u64::from(it.version);
    if !versions.is_empty() && marked().all(is_current) {
        return Ok(());
    }
    versions.extend(marked().map(|it| (it.name.to_owned(), it.version.into())));
    let path = agent_dir.join(FILE);
    serde_json::to_vec(&versions)
        .map_err(io::Error::from)
        .and_then(|bytes| atomic::write(&path, &bytes, 0o600, Durability::Full))
        .map_err(|source| FormatError::Write { path, source })
}

fn check_shims(sandboxes: &Path) -> Result<(), FormatError> {
    let entries = fs::read_dir(sandboxes).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in if_present(sandboxes, entries)?.unwrap_or_default() {
        let path = entry.path().join(SANDBOX_FILE);
        // A missing or torn file belongs to a shim that never started; adoption removes it.
        SHIM.check_json(&if_present(&path, fs::read(&path))?.unwrap_or_default())?;
    }
    Ok(())
}

fn if_present<T>(path: &Path, read: io::Result<T>) -> Result<Option<T>, FormatError> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        Err(source) => Err(FormatError::Read {
            path: path.to_owned(),
            source,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_recorded_and_unknown_entries_kept() {
        let dir = tempfile::tempdir().unwrap();
        let recorded = || {
            record(dir.path()).unwrap();
            fs::read_to_string(dir.path().join(FILE)).unwrap()
        };
        assert!(recorded().starts_with(r#"{"checkpoint":1,"#));
        let released = r#"{"checkpoint":1,"ipam":1,"podRecords":1}"#;
        fs::write(dir.path().join(FILE), released).unwrap();
        assert_eq!(recorded(), released);
        fs::write(dir.path().join(FILE), r#"{"ipam":0,"volumes":4}"#).unwrap();
        assert!(recorded().contains(r#""ipam":1,"podRecords":1,"volumes":4"#));
    }

    #[test]
    fn newer_and_unreadable_versions_are_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        for (content, message) in [
            (r#"{"checkpoint":2}"#, "checkpoint format version 2 in"),
            (r#"{"ipam":2}"#, "ipam format version 2 in"),
            (r#"{"podRecords":2}"#, "podRecords format version 2 in"),
            (r#"{"cniAttachments":2}"#, "cniAttachments format version 2"),
            (r#"{"imageIndex":2}"#, "imageIndex format version 2 in"),
            (r#"{"wireGuardKeys":2}"#, "wireGuardKeys format version 2"),
            (r#"{"ipam":"two"}"#, "failed to read format versions"),
            ("", "failed to read format versions"),
        ] {
            fs::write(&path, content).unwrap();
            for result in [check(dir.path(), dir.path()), record(dir.path())] {
                let error = result.unwrap_err().to_string();
                assert!(error.contains(message), "{error}");
            }
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
        }
    }
}
