//! The ledger of a backup: for every claim, whether its data is saved, excluded, or failed and why.
//!
//! The control plane derives it from the backup's own objects. A copy in `CLUSTER/ledgers/NAME`, encrypted like the
//! backup, spares its readers the download.

use std::fmt;
use std::io::{self, ErrorKind, Read};

use jiff::Timestamp;
use pintle_store::StoreError;
use pintle_util::formats::BACKUP_LEDGER;
use serde::{Deserialize, Serialize};

use crate::catalog::Backup;
use crate::error::BackupError;
use crate::reason::Reason;
use crate::repository::Repository;

/// The limit of a ledger or a record of checks.
const MAX_RECORD_BYTES: u64 = 256 << 20;

/// A volume's last good backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// The name of the restic repository.
    pub repository: String,
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// When it began, by the server's clock.
    pub time: Timestamp,
}

/// What a backup did with a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// The backup has its data.
    Saved,
    /// It has no data, is annotated, or is [left out](Entry::is_left_out).
    Excluded,
    /// The backup lacks its data, or has only an earlier state of it.
    Failed,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Saved => "saved",
            Self::Excluded => "excluded",
            Self::Failed => "failed",
        })
    }
}

/// A claim, or a built-in volume that has outlived its claim. It displays as that and its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// `namespace/name`.
    pub claim: Option<String>,
    /// The name of the PersistentVolume.
    pub volume: Option<String>,
    /// The node of a built-in volume.
    pub node: Option<String>,
    /// The verdict.
    pub state: State,
    /// Why it is excluded or failed.
    pub reason: Option<Reason>,
    /// The snapshot that a restore would use. Unless the entry is saved, it is of an earlier backup.
    pub saved: Option<Saved>,
}

impl Entry {
    /// Whether it has data, and is excluded although its owner did not ask for that.
    pub fn is_left_out(&self) -> bool {
        self.state == State::Excluded
            && matches!(self.reason, Some(Reason::VolumesOff | Reason::LeftOut(_)))
    }

    /// The message of its reason, which is empty for a saved entry.
    pub fn why(&self) -> &str {
        self.reason.as_ref().map_or("", Reason::as_str)
    }

    /// Changes the verdict to [`State::Failed`].
    pub fn fail(&mut self, reason: Reason) {
        (self.state, self.reason) = (State::Failed, Some(reason));
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.claim {
            Some(claim) => write!(f, "claim {claim}")?,
            None => write!(f, "volume {}", self.volume.as_deref().unwrap_or_default())?,
        }
        match &self.node {
            Some(node) => write!(f, " on node {}", node.escape_debug()),
            None => Ok(()),
        }
    }
}

/// All claims of a backup. It displays as their numbers by state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Sorted by claim.
    pub claims: Vec<Entry>,
}

impl Ledger {
    /// The entries in a state.
    pub fn with(&self, state: State) -> impl Iterator<Item = &Entry> {
        self.claims.iter().filter(move |it| it.state == state)
    }

    /// The number of entries that are [left out](Entry::is_left_out).
    pub fn left_out(&self) -> usize {
        self.claims.iter().filter(|it| it.is_left_out()).count()
    }

    /// Turns the failed entries whose reason is `selected` into ones that are left out.
    pub fn leave_out(&mut self, selected: fn(&Reason) -> bool) {
        for entry in self
            .claims
            .iter_mut()
            .filter(|it| it.state == State::Failed)
        {
            if let Some(reason) = entry.reason.take_if(|it| selected(it)) {
                (entry.state, entry.reason) = (State::Excluded, Some(reason.left_out()));
            }
        }
    }

    /// A message about the failed entries, if there are any.
    pub fn failure(&self) -> Option<String> {
        let mut failed = self.with(State::Failed);
        let first = failed.next()?;
        let reason = first.why();
        let message = format!("failed to back up {first}: {reason}");
        Some(match failed.count() {
            0 => message,
            more => format!("{message} (and {more} more: see `pintle backup list -o json`)"),
        })
    }
}

/// `{:#}` leaves out "0 failed", so that a search of a list for that word finds only the failed backups.
impl fmt::Display for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [saved, excluded, failed] =
            [State::Saved, State::Excluded, State::Failed].map(|it| self.with(it).count());
        let left_out = self.left_out();
        if left_out > 0 {
            write!(f, "{left_out} not backed up, ")?;
        }
        let excluded = excluded - left_out;
        write!(f, "{saved} saved, {excluded} excluded")?;
        if failed > 0 || !f.alternate() {
            write!(f, ", {failed} failed")?;
        }
        Ok(())
    }
}

/// The name and size tie it to one backup.
#[derive(Serialize, Deserialize)]
struct Stored {
    backup: String,
    bytes: u64,
    claims: Vec<Entry>,
}

fn directory(cluster: &str) -> String {
    format!("{cluster}/ledgers")
}

fn path(backup: &Backup) -> String {
    format!("{}/{}", directory(&backup.cluster), backup.name)
}

impl Repository {
    /// The stored copy of a backup's ledger. `None` if it is missing or unusable.
    pub fn stored_ledger(&self, backup: &Backup) -> Result<Option<Ledger>, BackupError> {
        let Some(mut json) = self.read_record(&path(backup))? else {
            return Ok(None);
        };
        if let Some(keys) = &self.keys {
            let input = Box::new(io::Cursor::new(std::mem::take(&mut json)));
            let plaintext = keys.decrypt(&backup.name, input);
            if !plaintext.is_ok_and(|mut it| it.read_to_end(&mut json).is_ok()) {
                return Ok(None);
            }
        }
        BACKUP_LEDGER.check_json(&json).map_err(StoreError::from)?;
        let stored = serde_json::from_slice::<Stored>(&json).ok();
        let own = stored.filter(|it| it.backup == backup.name && it.bytes == backup.bytes);
        Ok(own.map(|it| Ledger { claims: it.claims }))
    }

    /// Stores the copy.
    pub fn store_ledger(&self, backup: &Backup, ledger: &Ledger) -> Result<(), BackupError> {
        let stored = Stored {
            backup: backup.name.clone(),
            bytes: backup.bytes,
            claims: ledger.claims.clone(),
        };
        let (path, json) = (path(backup), serde_json::json!(stored).to_string());
        let written = self.storage.write(&path, &mut |out| {
            let Some(keys) = &self.keys else {
                return out.write_all(json.as_bytes());
            };
            keys.encrypt(out, |it| it.write_all(json.as_bytes()))
        });
        written.map_err(self.failed("write", &path))
    }

    /// Deletes the copy, which must not vouch for a backup that is damaged.
    pub(crate) fn delete_ledger(&self, backup: &Backup) -> Result<(), BackupError> {
        self.delete_file(&path(backup))
    }

    /// Deletes the ledgers of the backups that precede the last of `kept` and are not among them.
    pub(crate) fn prune_ledgers(&self, kept: &[Backup]) -> Result<(), BackupError> {
        let Some(newest) = kept.last() else {
            return Ok(());
        };
        let directory = directory(&newest.cluster);
        for (file, _) in self.entries(&directory)?.files {
            // A crash leaves `.NAME.new`.
            let name = file.trim_start_matches('.').trim_end_matches(".new");
            let owner = Backup::parse(&newest.cluster, name, 0);
            if owner.is_some_and(|it| it.precedes(newest)) && !kept.iter().any(|it| it.name == file)
            {
                self.delete_file(&format!("{directory}/{file}"))?;
            }
        }
        Ok(())
    }

    /// The contents of a small file, if it exists.
    pub(crate) fn read_record(&self, path: &str) -> Result<Option<Vec<u8>>, BackupError> {
        let (input, mut bytes) = (self.storage.read(path), Vec::new());
        match input.and_then(|it| it.take(MAX_RECORD_BYTES).read_to_end(&mut bytes)) {
            Ok(_) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.failed("read", path)(error)),
        }
    }

    /// Succeeds if the file does not exist.
    pub(crate) fn delete_file(&self, path: &str) -> Result<(), BackupError> {
        match self.storage.delete(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.map_err(self.failed("delete", path)),
        }
    }

    pub(crate) fn failed(
        &self,
        operation: &'static str,
        path: &str,
    ) -> impl Fn(io::Error) -> BackupError + use<> {
        BackupError::io(operation, format!("{}/{path}", self.config.destination))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_backup_ledger() {
        let samples = pintle_samples::of(BACKUP_LEDGER, "json");
        for Stored { claims, .. } in samples.open(|json| BACKUP_LEDGER.decode(json)) {
            let ledger = Ledger { claims };
            assert_eq!(ledger.to_string(), "1 saved, 1 excluded, 1 failed");
            let expected = "failed to back up claim shop/media on node two: the node disconnected";
            assert_eq!(ledger.failure().as_deref(), Some(expected));
        }
    }
}
