//! The record of a container that is created and started in two steps.
//!
//! The shim learns of a container only when it starts. Until then, and for what the shim does not
//! keep, there is `container-ID.json` in the sandbox's directory.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pintle_shim::protocol::Exit;
use pintle_shim::spec::ContainerSpec;
use serde::{Deserialize, Serialize};

use super::files::{self, directory};
use super::types::{ContainerState, ContainerStatus, RuntimeError};

const PREFIX: &str = "container-";
const SUFFIX: &str = ".json";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) spec: ContainerSpec,
    pub(super) created_at: i64,
    /// Set when it failed to start, or was stopped before its start.
    pub(super) exit: Option<Exit>,
    pub(super) start_error: Option<String>,
    /// Held during a start, and by calls that must not overlap one.
    #[serde(skip)]
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
}

impl Record {
    pub(super) fn write(&self, dir: &Path) -> Result<(), RuntimeError> {
        files::write_json(&path(dir, &self.spec.id), self)
    }

    /// The status while the shim does not know the container.
    pub(super) fn status(&self) -> ContainerStatus {
        let exit = self.exit.clone();
        exit.map_or(ContainerStatus::Created, ContainerStatus::Exited)
    }

    /// Adds to the shim's view of the container, if there is one.
    pub(super) fn state(&self, started: Option<ContainerState>) -> ContainerState {
        let spec = &self.spec;
        let state = started.unwrap_or_else(|| ContainerState {
            id: spec.id.clone(),
            name: spec.name.clone(),
            attempt: spec.attempt,
            image: spec.image.clone(),
            state: self.status(),
            log_path: spec.log_path.clone(),
            start_error: self.start_error.clone(),
            ..ContainerState::default()
        });
        ContainerState {
            created_at: self.created_at,
            labels: spec.labels.clone(),
            annotations: spec.annotations.clone(),
            metadata: spec.metadata.clone(),
            stop_signal: spec.stop_signal.clone(),
            resources: Some(spec.resources.clone()),
            ..state
        }
    }
}

fn path(dir: &Path, id: &str) -> PathBuf {
    dir.join(format!("{PREFIX}{id}{SUFFIX}"))
}

pub(super) fn remove(dir: &Path, id: &str) -> Result<(), RuntimeError> {
    let file = path(dir, id);
    match fs::remove_file(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(directory("remove", &file)),
    }
}

/// The records in a sandbox's directory. A damaged one must not cost the sandbox its life.
pub(super) fn read_all(dir: &Path) -> Result<BTreeMap<String, Record>, RuntimeError> {
    let mut records = BTreeMap::new();
    for name in files::list_dirs(dir)? {
        let Some(id) = name
            .strip_prefix(PREFIX)
            .and_then(|it| it.strip_suffix(SUFFIX))
        else {
            continue;
        };
        match files::read_json(&dir.join(&name)) {
            Ok(record) => drop(records.insert(id.to_owned(), record)),
            Err(error) => tracing::warn!(%error, "ignoring a container's record"),
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_a_container_record() {
        let samples = pintle_samples::of(pintle_util::formats::SHIM, "container.json");
        for record in samples.decode::<Record>() {
            assert_eq!((record.spec.name.as_str(), record.exit), ("main", None));
        }
    }
}
