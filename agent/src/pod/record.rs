//! The machine's facts on disk.
//!
//! Owns `agent/pods/<uid>/{pod,state}.json`. Written before the actions that follow from a
//! change are begun, so that a new agent knows what may be under way. Not synced: a crash of
//! the agent loses nothing of the page cache, and a crash of the machine ends all containers.
//! It may leave an older record or none; what ran is then known from the pod's status, which
//! the machine looks at (`machine/resume.rs`), so that nothing runs again that must not.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_kube_codec::Codec;
use pintle_util::atomic::{self, Durability};
use pintle_view::static_pod::is_static;

use super::machine::{Facts, terminal_phase};

/// Why a record cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The directory cannot be made, listed or removed.
    #[error("failed to {operation} {path}")]
    Directory {
        /// What was tried.
        operation: &'static str,
        /// Where.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error("failed to write {path}")]
    Write {
        /// Which.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// The record cannot be encoded.
    #[error("failed to encode {path}")]
    Encode {
        /// Which.
        path: PathBuf,
        /// Why.
        source: serde_json::Error,
    },
}

/// The record of one pod.
#[derive(Debug)]
pub struct Record {
    directory: PathBuf,
    written: Option<Facts>,
    /// The newest version that `pod.json` stands for.
    pod: Option<Arc<Pod>>,
}

impl Record {
    /// The record in `directory`, which the first write creates: on a full disk a pod still needs a worker, to report
    /// why it waits and to be deleted.
    pub fn open(directory: PathBuf) -> Self {
        Self {
            directory,
            written: None,
            pod: None,
        }
    }

    /// Whether these facts are on disk.
    pub fn holds(&self, facts: &Facts) -> bool {
        self.written.as_ref() == Some(facts)
    }

    /// Writes what changed.
    pub fn keep(&mut self, pod: &Arc<Pod>, facts: &Facts) -> Result<(), RecordError> {
        if self.written.is_none() {
            std::fs::create_dir_all(&self.directory).map_err(|source| RecordError::Directory {
                operation: "create",
                path: self.directory.clone(),
                source,
            })?;
        }
        if !self.pod.as_ref().is_some_and(|old| is_equivalent(old, pod)) {
            write(&self.directory.join("pod.json"), &**pod)?;
        }
        self.pod = Some(pod.clone());
        if !self.holds(facts) {
            write(&self.directory.join("state.json"), facts)?;
            self.written = Some(facts.clone());
        }
        Ok(())
    }
}

/// Only a static pod is resumed from `pod.json`. Any other is read from it to be removed, which needs no current status.
fn is_equivalent(old: &Arc<Pod>, new: &Arc<Pod>) -> bool {
    let metadata = |pod: &Pod| ObjectMeta {
        resource_version: None,
        ..pod.metadata.clone()
    };
    Arc::ptr_eq(old, new)
        || (!is_static(new)
            && terminal_phase(old) == terminal_phase(new)
            && old.spec == new.spec
            && metadata(old) == metadata(new))
}

/// What was kept of a pod. Records that cannot be read count as absent: what the runtime has is
/// adopted all the same.
pub fn read(directory: &Path) -> (Option<Pod>, Option<Facts>) {
    (
        load(&directory.join("pod.json")),
        load(&directory.join("state.json")),
    )
}

/// The UIDs of all pods with a record.
pub fn list(pods_dir: &Path) -> Result<Vec<String>, RecordError> {
    let failed = |source| RecordError::Directory {
        operation: "list",
        path: pods_dir.to_path_buf(),
        source,
    };
    let mut uids = Vec::new();
    let entries = match std::fs::read_dir(pods_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(uids),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if let Ok(name) = entry.file_name().into_string() {
            uids.push(name);
        }
    }
    Ok(uids)
}

/// Removes a directory and all in it; one that is not there is removed already.
pub fn remove(directory: &Path) -> Result<(), RecordError> {
    pintle_host::remove::tree(directory).map_err(|source| RecordError::Directory {
        operation: "remove",
        path: directory.to_path_buf(),
        source,
    })
}

impl Codec for Facts {
    fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }
}

fn load<T: Codec>(path: &Path) -> Option<T> {
    let content = match std::fs::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "failed to read file");
            return None;
        }
    };
    match T::from_json(&content) {
        Ok(value) => Some(value),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "malformed record");
            None
        }
    }
}

fn write<T: Codec>(path: &Path, value: &T) -> Result<(), RecordError> {
    let content = value.to_json().map_err(|source| RecordError::Encode {
        path: path.to_path_buf(),
        source,
    })?;
    atomic::write(path, &content, 0o666, Durability::NoWriteback).map_err(|source| {
        RecordError::Write {
            path: path.to_path_buf(),
            source,
        }
    })
}
