//! The durable record of each volume that may be staged or published: `agent/mounts/HASH.json`.
//!
//! A record names Secrets but holds none. Each file has its format's version.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use pintle_util::atomic::{self, Durability};
use pintle_util::formats::VOLUME_RECORDS;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::VolumeError;
use crate::plugin::{Publication, Volume};

/// How far the staging or a publication has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Progress {
    /// Not begun, and not recorded.
    New,
    /// Failed without effect. Only the manager's own directories may exist.
    Absent,
    /// May have taken effect, wholly or in part.
    Uncertain,
    Done,
}

impl Progress {
    /// Whether the plugin has something to undo.
    pub(super) fn is_dirty(self) -> bool {
        matches!(self, Self::Uncertain | Self::Done)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RecordedUse {
    pub(super) publication: Publication,
    /// The pod's names for the volume.
    pub(super) names: BTreeSet<String>,
    pub(super) progress: Progress,
    /// Whether the target was a mount point when it was published.
    pub(super) is_mount_point: bool,
    pub(super) republish_after: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) volume: Volume,
    pub(super) staged: Progress,
    pub(super) uses: Vec<RecordedUse>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    version: u8,
    boot_id: String,
    record: Record,
}

/// The directory of the records.
#[derive(Clone, Debug)]
pub(super) struct Records {
    pub(super) directory: PathBuf,
    pub(super) boot_id: String,
}

impl Records {
    /// All records, each with whether it was written since the last boot.
    pub(super) fn load(&self) -> Result<Vec<(Record, bool)>, VolumeError> {
        let entries = fs::read_dir(&self.directory).and_then(Iterator::collect);
        let entries: Vec<fs::DirEntry> = match entries {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(VolumeError::file("list", &self.directory))?,
        };
        let mut records = Vec::new();
        for path in entries.iter().map(fs::DirEntry::path) {
            if path.extension().is_some_and(|it| it == "json")
                && let Some(file) = read(&path)?
            {
                records.push((file.record, file.boot_id == self.boot_id));
            }
        }
        Ok(records)
    }

    /// Replaces or removes the record of a volume, durably.
    pub(super) fn store(&self, unique_name: &str, record: Option<Record>) -> io::Result<()> {
        let name = format!("{}.json", hex::encode(Sha256::digest(unique_name)));
        let path = self.directory.join(name);
        let Some(record) = record else {
            // Not synced: a record that returns is undone again.
            return pintle_host::remove::tree(&path);
        };
        if !self.directory.is_dir() {
            fs::create_dir_all(&self.directory)?;
            fs::File::open(self.directory.join(".."))?.sync_all()?;
        }
        let file = File {
            version: VOLUME_RECORDS.version,
            boot_id: self.boot_id.clone(),
            record,
        };
        atomic::write(&path, &serde_json::to_vec(&file)?, 0o600, Durability::Full)
    }
}

/// A damaged record is skipped: its mounts stay, and a pod that needs them publishes them again.
fn read(path: &Path) -> Result<Option<File>, VolumeError> {
    let bytes = fs::read(path).map_err(VolumeError::file("read", path))?;
    VOLUME_RECORDS
        .check_json(&bytes)
        .map_err(VolumeError::Format)?;
    let file = serde_json::from_slice(&bytes).inspect_err(|error| {
        tracing::error!(path = %path.display(), %error, "ignored a malformed volume record");
    });
    Ok(file.ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_a_volume_record() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records {
            directory: dir.path().to_owned(),
            boot_id: "boot".to_owned(),
        };
        let write = |name: &str, json: &[u8]| fs::write(dir.path().join(name), json).unwrap();
        write("torn.json", b"{");
        let open = |json: &[u8]| {
            write("a.json", json);
            write("a.new", json);
            records.load()
        };
        let samples = pintle_samples::of(VOLUME_RECORDS, "json");
        samples.assert_later_is_refused(open);
        for (json, file) in samples.read().into_iter().zip(samples.decode::<File>()) {
            assert_eq!(file.record.uses[0].progress, Progress::Uncertain);
            assert_eq!(open(&json).unwrap(), [(file.record, true)]);
        }
    }
}
