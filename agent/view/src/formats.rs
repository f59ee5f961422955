//! Format versions of the state that one agent leaves for the next.
//!
//! | state | files | version marker |
//! |---|---|---|
//! | pod records | `agent/pods/UID/{pod,state}.json` | `podRecords` in `agent/formats.json` |
//! | IPAM | `agent/ipam/` | `ipam` in `agent/formats.json` |
//! | checkpoint | `agent/state.log` | `checkpoint` in `agent/formats.json` |
//! | volume records | `agent/mounts/` | `version` in each file |
//! | shim state and protocol | `RUN_DIR/pods/ID/` | `format` in each `sandbox.json` |
//! | device allocations | `agent/devices.json` | `version` in the file |
//!
//! A missing marker means version 1, which Pintle 0.1.0 wrote. Each sandbox has its own marker
//! because shims of several releases run side by side after an upgrade. What a shim can do within
//! one format is its [`protocol::REVISION`].
//!
//! The readers of this state discard what they cannot parse, as the remains of a crash. [`check`]
//! therefore runs before any of them. When a change would make the previous release misread a
//! format, raise its version, keep reading the older ones, and add fixtures beside `agent/src/formats/v1`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use pintle_shim::protocol::{self, SANDBOX_FILE};
use pintle_util::atomic::{self, Durability};
use serde::Deserialize;

const FILE: &str = "formats.json";

/// The versions that this build writes, by their key in `formats.json`.
pub const CURRENT: [(&str, u64); 3] = [("checkpoint", 1), ("ipam", 1), ("podRecords", 1)];

/// Why the node's state must not be used.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// A later release wrote the state.
    #[error(
        "unsupported {name} format version {found} in {path}: expected at most {supported}; \
         hint: run the newer Pintle release that wrote it"
    )]
    Newer {
        /// The format.
        name: &'static str,
        /// The file with the marker.
        path: PathBuf,
        /// The version on disk.
        found: u64,
        /// The latest version that this build reads.
        supported: u64,
    },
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
    check_shims(&run_dir.join("pods"))
}

/// Like [`check`] for the data directory alone. Returns the recorded versions.
pub fn check_data(agent_dir: &Path) -> Result<BTreeMap<String, u64>, FormatError> {
    let path = agent_dir.join(FILE);
    let parsed = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let recorded: BTreeMap<String, u64> = if_present(&path, parsed)?.unwrap_or_default();
    for (name, supported) in CURRENT {
        if let Some(&found) = recorded.get(name) {
            refuse_newer(name, &path, found, supported)?;
        }
    }
    Ok(recorded)
}

/// Durably records this build's versions, before it writes any state. Keeps the entries of
/// formats that it does not know.
pub fn record(agent_dir: &Path) -> Result<(), FormatError> {
    let recorded = check_data(agent_dir)?;
    let mut versions = recorded.clone();
    versions.extend(CURRENT.map(|(name, version)| (name.to_owned(), version)));
    if versions == recorded {
        return Ok(());
    }
    let path = agent_dir.join(FILE);
    serde_json::to_vec(&versions)
        .map_err(io::Error::from)
        .and_then(|bytes| atomic::write(&path, &bytes, 0o600, Durability::Full))
        .map_err(|source| FormatError::Write { path, source })
}

fn check_shims(sandboxes: &Path) -> Result<(), FormatError> {
    /// The one field that every later version of the file keeps.
    #[derive(Deserialize)]
    struct Marker {
        format: u64,
    }

    let entries = fs::read_dir(sandboxes).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in if_present(sandboxes, entries)?.unwrap_or_default() {
        let path = entry.path().join(SANDBOX_FILE);
        // A missing or torn file belongs to a shim that never started; adoption removes it.
        if let Some(bytes) = if_present(&path, fs::read(&path))?
            && let Ok(Marker { format }) = serde_json::from_slice(&bytes)
        {
            refuse_newer("shim", &path, format, protocol::FORMAT)?;
        }
    }
    Ok(())
}

fn refuse_newer(
    name: &'static str,
    path: &Path,
    found: u64,
    supported: u64,
) -> Result<(), FormatError> {
    if found <= supported {
        return Ok(());
    }
    Err(FormatError::Newer {
        name,
        path: path.to_owned(),
        found,
        supported,
    })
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
        assert_eq!(recorded(), r#"{"checkpoint":1,"ipam":1,"podRecords":1}"#);
        fs::write(dir.path().join(FILE), r#"{"volumes":4}"#).unwrap();
        assert!(recorded().ends_with(r#""podRecords":1,"volumes":4}"#));
    }

    #[test]
    fn newer_and_unreadable_versions_are_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        for (content, message) in [
            (r#"{"checkpoint":2}"#, "checkpoint format version 2 in"),
            (r#"{"ipam":2}"#, "ipam format version 2 in"),
            (r#"{"podRecords":2}"#, "podRecords format version 2 in"),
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
