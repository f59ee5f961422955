//! The state directory of an import: what it has changed, how far it has come, and the old cluster's objects.
//!
//! A change is recorded before it is made, and every step may be repeated, so a crash at any instant can be resumed or undone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pintle_kube_types::Object;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::IMPORT;
use serde::{Deserialize, Serialize};

use crate::choices::Choices;
use crate::cluster::Access;
use crate::error::{ImportError, Result};
use crate::k3s::Files;
use crate::report::Report;
use crate::stop::Change;

const JOURNAL: &str = "journal.json";
const OBJECTS: &str = "objects.json";
const IGNORE: &str = ".gitignore";

/// What is complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Phase {
    #[default]
    Planned,
    /// The old cluster's writers were seen gone, and its objects are saved.
    Stopped,
    /// The data is in the new cluster or the export.
    Copied,
    /// The old cluster has given up its addresses, and is no longer needed.
    Released,
    /// The data is in the new cluster.
    Filled,
    /// The objects are there too, and their pods may start.
    Created,
    Started,
    /// An undo has begun.
    Undoing,
    /// It has stopped the new cluster's workloads.
    Withdrawn,
    Undone,
}

/// A namespace whose Pod Security level is lifted while a copy pod is created.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Lifted {
    pub(crate) is_old: bool,
    pub(crate) namespace: String,
    pub(crate) level: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Journal {
    pub(crate) format: u8,
    /// It marks all that this import creates.
    pub(crate) id: String,
    pub(crate) phase: Phase,
    pub(crate) choices: Choices,
    pub(crate) from: Access,
    /// The identities of the clusters; the new one's once the import may have written to it.
    pub(crate) old: String,
    pub(crate) new: Option<String>,
    pub(crate) is_export: bool,
    /// The writes to the old cluster.
    pub(crate) changes: Vec<Change>,
    /// The cluster settings that it has made in the new cluster, each before and after.
    pub(crate) settings: BTreeMap<String, [serde_json::Value; 2]>,
    pub(crate) lifted: Option<Lifted>,
    /// The claims of static volumes whose new directory was empty, so that all its files are the import's.
    pub(crate) vacant: BTreeSet<String>,
    /// In an export, the claims of static volumes whose old directory had files.
    pub(crate) occupied: BTreeSet<String>,
    /// When pods were allowed to start in the new cluster.
    pub(crate) switched: Option<String>,
    /// The files of `--k3s`, so that a later run has the same plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) k3s: Option<Files>,
    /// Their directory, so that a later run without the flag notices a change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) k3s_directory: Option<String>,
    /// Whether the move began with the checks that 0.5.0 lacks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_vetted: bool,
}

impl Journal {
    /// Whether the old cluster's workloads are stopping or stopped.
    pub(crate) fn has_begun(&self) -> bool {
        !self.changes.is_empty() || self.phase > Phase::Planned
    }
}

/// The directory, locked for this process.
pub(crate) struct State {
    pub(crate) path: PathBuf,
    _lock: File,
}

impl State {
    /// `None` if the directory does not exist.
    pub(crate) fn open(path: &Path) -> Result<Option<Self>> {
        let lock = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(ImportError::file(path))?,
        };
        match lock.try_lock() {
            Ok(()) => Ok(Some(Self {
                path: path.to_owned(),
                _lock: lock,
            })),
            Err(fs::TryLockError::WouldBlock) => Err(ImportError::Locked(path.to_owned())),
            Err(fs::TryLockError::Error(error)) => Err(ImportError::file(path)(error)),
        }
    }

    /// Makes an empty directory private, since it will hold Secrets, and keeps it out of Git.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(ImportError::file(path))?;
        let state = Self::open(path)?.ok_or_else(|| ImportError::NoJournal(path.to_owned()))?;
        // A first run that was killed leaves these, and temporary files that begin with a dot.
        let is_own = |it: &fs::DirEntry| {
            matches!(
                it.file_name().to_str(),
                Some(IGNORE | "..gitignore.new" | ".journal.json.new")
            )
        };
        if !fs::read_dir(path)
            .map_err(ImportError::file(path))?
            .flatten()
            .all(|it| is_own(&it))
        {
            return Err(ImportError::NotEmpty(path.to_owned()));
        }
        let parent = path
            .parent()
            .filter(|it| !it.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let private = fs::set_permissions(path, fs::Permissions::from_mode(0o700));
        private
            .and_then(|()| File::open(parent)?.sync_all())
            .map_err(ImportError::file(path))?;
        state.write(IGNORE, Ok(b"*\n".to_vec()))?;
        Ok(state)
    }

    fn write(&self, name: &str, content: serde_json::Result<Vec<u8>>) -> Result<()> {
        let path = self.path.join(name);
        let written = content
            .map_err(io::Error::from)
            .and_then(|it| atomic::write(&path, &it, 0o600, Durability::Full));
        written.map_err(ImportError::file(&path))
    }

    fn read<T>(
        &self,
        name: &str,
        decode: impl FnOnce(&[u8]) -> io::Result<T>,
    ) -> Result<Option<T>> {
        let path = self.path.join(name);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read
                .and_then(|it| decode(&it))
                .map(Some)
                .map_err(ImportError::file(&path)),
        }
    }

    pub(crate) fn journal(&self) -> Result<Option<Journal>> {
        self.read(JOURNAL, |it| IMPORT.decode(it))
    }

    pub(crate) fn save(&self, journal: &Journal) -> Result<()> {
        self.write(JOURNAL, serde_json::to_vec(journal))
    }

    pub(crate) fn objects(&self) -> Result<Option<Vec<Object>>> {
        self.read(OBJECTS, |it| Ok(serde_json::from_slice(it)?))
    }

    pub(crate) fn save_objects(&self, objects: &[&Object]) -> Result<()> {
        self.write(OBJECTS, serde_json::to_vec(objects))
    }

    /// For the owner; no run reads it.
    pub(crate) fn save_report(&self, report: &Report) -> Result<()> {
        self.write("report.json", serde_json::to_vec_pretty(report))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_import_journal() {
        pintle_samples::of(IMPORT, "json").open(|json| IMPORT.decode::<Journal>(json));
    }

    #[test]
    fn a_state_directory_is_private_locked_and_never_somebody_elses() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let state = State::create(&path).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o700
        );
        assert!(matches!(State::open(&path), Err(ImportError::Locked(_))));
        assert!(state.journal().unwrap().is_none());
        assert!(matches!(
            State::create(dir.path()),
            Err(ImportError::NotEmpty(_))
        ));
    }
}
