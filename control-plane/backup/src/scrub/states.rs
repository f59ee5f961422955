//! Reads the kept backups of the state back, in the same rotation as the packs of a repository.

use std::io::ErrorKind;

use aws_lc_rs::digest::{SHA256, digest};
use jiff::Timestamp;

use super::{File, due, record_path};
use crate::catalog::Backup;
use crate::error::BackupError;
use crate::priority;
use crate::repository::Repository;

/// The name of their record. That of a repository has a dot.
const RECORD: &str = "states";

fn states_path(backup: &Backup) -> String {
    record_path(&backup.cluster, &backup.series.name(RECORD))
}

fn file(backup: &Backup) -> File {
    File {
        path: backup.name.clone(),
        id: hex::encode(digest(&SHA256, backup.name.as_bytes())),
        bytes: backup.bytes,
    }
}

impl Repository {
    /// Whether an error of [`Self::verify`] proves that the file is damaged.
    pub fn is_damage(&self, backup: &Backup, error: &BackupError) -> bool {
        match error {
            BackupError::Corrupt { .. } => true,
            // If the key opens the ledger, it is the right one, and the backup's header is damaged.
            BackupError::WrongKey(_) => matches!(self.stored_ledger(backup), Ok(Some(_))),
            _ => false,
        }
    }

    /// Deletes the record of the series of `backup`, which costs only repeated reads.
    pub(crate) fn forget_states(&self, backup: &Backup) -> Result<(), BackupError> {
        self.delete_file(&states_path(backup))
    }

    /// Verifies those of `kept` whose turn it is; the last one has just been verified. It calls `report` once for each
    /// backup that is damaged, and fails if any could not be read. The calling thread stays niced.
    pub(crate) fn scrub_states(
        &self,
        kept: &[Backup],
        now: Timestamp,
        report: &mut dyn FnMut(&Backup),
    ) -> Result<(), BackupError> {
        let Some((newest, older)) = kept.split_last().filter(|it| !it.1.is_empty()) else {
            return Ok(());
        };
        priority::lower();
        let (path, now) = (states_path(newest), now.as_millisecond());
        let mut record = self.load_checks(&path)?;
        (record.damaged).retain(|name| older.iter().any(|it| it.name == *name));
        let intact = older.iter().filter(|it| !record.damaged.contains(&it.name));
        let files: Vec<_> = intact.map(file).collect();
        (record.read).retain(|key, _| files.iter().any(|it| it.key() == key));
        record.read.insert(file(newest).key().to_owned(), now);

        let due = due(&files, &record, Some((now, self.config.interval)));
        let mut result = Ok(());
        for backup in (older.iter()).filter(|backup| due.iter().any(|it| it.path == backup.name)) {
            match self.verify(backup) {
                Err(error) if self.is_damage(backup, &error) => {
                    // Without it, every reader of the ledger meets the damage.
                    self.delete_ledger(backup)?;
                    record.damaged.insert(backup.name.clone());
                    report(backup);
                }
                // `keyFile` may lack the key of an older backup.
                Ok(_) | Err(BackupError::WrongKey(_)) => {
                    record.read.insert(file(backup).key().to_owned(), now);
                }
                // Another server has pruned it.
                Err(BackupError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                Err(error) => result = Err(error),
            }
        }
        self.checkpoint(&path, &record);
        result
    }
}
