//! Reads and writes the run directory.

use std::fs;
use std::io;
use std::path::Path;

use pintle_util::atomic::{self, Durability};

use super::types::RuntimeError;

pub(super) fn directory(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> RuntimeError {
    let path = path.to_owned();
    move |source| RuntimeError::Directory {
        operation,
        path,
        source,
    }
}

/// Replaces a file atomically. The run directory does not outlive the kernel, so nothing is synced.
pub(super) fn write_json(file: &Path, value: &impl serde::Serialize) -> Result<(), RuntimeError> {
    serde_json::to_vec(value)
        .map_err(io::Error::from)
        .and_then(|text| atomic::write(file, &text, 0o666, Durability::Unsynced))
        .map_err(directory("write", file))
}

pub(super) fn read_json<T: serde::de::DeserializeOwned>(file: &Path) -> Result<T, RuntimeError> {
    let text = fs::read(file).map_err(directory("read", file))?;
    serde_json::from_slice(&text)
        .map_err(io::Error::from)
        .map_err(directory("parse", file))
}

/// Removes a sandbox's directory.
pub(super) fn remove_dir(dir: &Path) -> Result<(), RuntimeError> {
    pintle_host::remove::tree(dir).map_err(directory("remove", dir))
}

/// Names of the sandboxes' directories.
pub(super) fn list_dirs(pods: &Path) -> Result<Vec<String>, RuntimeError> {
    let entries = match fs::read_dir(pods) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(directory("read", pods))?,
    };
    Ok(entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect())
}
