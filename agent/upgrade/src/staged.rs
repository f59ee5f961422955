//! The binary of an unfinished upgrade, and its record, in `DATA_DIR/upgrade`.
//!
//! ```text
//! Staged ─▶ Trial ─▶ Healthy ─▶ Installed
//!             └─▶ Failed ◀─┘
//! ```
//!
//! The installed binary is untouched until the last step, and it decides at every start which of the two runs.
//! Going back is the deletion of the staged one, which also works on a full disk.

pub mod build;
pub(crate) mod installed;
pub mod protocol;
pub mod restart;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pintle_control_plane::upgrade::minor;
use pintle_proto::admin::{Check, Health};
use pintle_util::atomic::{self, Durability};
use pintle_util::error::chain;
use pintle_util::formats::UPGRADE_RECORD;

use self::protocol::{Phase, Record};
use crate::error::{Error, Result, ensure};

const RECORD: &str = "record.json";
const STOPPING: &str = "stopping";

/// The directory, which exists only during an upgrade.
#[derive(Clone, Debug)]
pub struct Slot {
    pub(crate) dir: PathBuf,
}

impl Slot {
    /// The slot of the node with this data directory.
    pub fn of(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join("upgrade"),
        }
    }

    /// The path of the staged binary.
    pub fn binary(&self) -> PathBuf {
        self.dir.join("pintle")
    }

    pub(crate) fn load(&self) -> Result<Option<Record>> {
        let path = self.dir.join(RECORD);
        let read = fs::read(&path).and_then(|json| UPGRADE_RECORD.decode::<Record>(&json));
        let record = if_present(read).map_err(Error::file("read", &path));
        Ok(record?.map(|mut record| {
            let needs_binary = !matches!(record.phase, Phase::Failed(_) | Phase::Installed);
            if needs_binary && !self.binary().exists() {
                record.phase = Phase::Failed("its binary was deleted; see the log".to_owned());
            }
            record
        }))
    }

    pub(crate) fn save(&self, record: &Record, phase: Phase) -> Result<()> {
        let path = self.dir.join(RECORD);
        let json = serde_json::to_vec(&Record {
            phase,
            ..record.clone()
        })?;
        atomic::write(&path, &json, 0o600, Durability::Full).map_err(Error::file("write", &path))
    }

    /// Makes the installed binary the one to run, and records why.
    pub(crate) fn fail(&self, record: &Record, reason: String) -> Result<()> {
        if_present(fs::remove_file(self.binary()))
            .map_err(|it| Error::System("delete the new binary", it))?;
        self.save(record, Phase::Failed(reason))
    }

    /// Ends the upgrade on this machine. A watchdog then restarts the node from the installed binary.
    pub(crate) fn clear(&self) -> Result<()> {
        // Any order of deletions is safe: without either file, the installed binary runs.
        if_present(fs::remove_dir_all(&self.dir))
            .and_then(|_| self.sync_parent())
            .map_err(Error::file("remove", &self.dir))
    }

    /// `pintle upgrade --rollback --local`, which needs no running node.
    pub fn roll_back(&self) -> Result<()> {
        ensure(self.dir.exists(), Error::NoLocalUpgrade)?;
        match self.load() {
            Ok(Some(it)) if it.phase == Phase::Installed => Err(Error::Installed(it.to_string())),
            _ => self.clear(),
        }
    }

    pub(crate) fn sync_parent(&self) -> io::Result<()> {
        File::open(self.dir.with_file_name("."))?.sync_all()
    }

    /// Lets the watchdog tell `pintle down` from a failure.
    pub fn set_stopping(&self, is_stopping: bool) {
        let path = self.dir.join(STOPPING);
        let changed = if is_stopping {
            fs::write(&path, "")
        } else {
            fs::remove_file(&path)
        };
        if let Err(error) = if_present(changed) {
            eprintln!("failed to update {}: {error}", path.display());
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.dir.join(STOPPING).exists()
    }

    /// The directory, unless its record shows that a rollback would lead to the major and minor version `release` or a later one.
    fn dir_if_from_before(&self, release: (u32, u32)) -> Option<PathBuf> {
        let from = self.load().transpose()?.ok();
        let from = from.and_then(|record| minor(&record.from.version));
        from.is_none_or(|from| from < release)
            .then(|| self.dir.clone())
    }

    /// A directory that exists for as long as a release before `release` may follow a process that runs in `mode`.
    ///
    /// A rollback deletes the slot while the staged binary still runs. A finalization restarts that binary, so for it
    /// the answer must never change.
    pub fn rollback_marker(
        &self,
        release: (u32, u32),
        mode: Option<restart::Mode>,
    ) -> Option<PathBuf> {
        let dir = self.dir_if_from_before(release)?;
        Some(match mode {
            Some(restart::Mode::Watched) => dir.with_file_name("."),
            _ => dir,
        })
    }

    /// The line of `pintle status`.
    pub fn check(&self) -> Option<Check> {
        let record = self.load().transpose()?;
        Some(Check {
            component: "node".to_owned(),
            name: "upgrade".to_owned(),
            health: Health::Degraded.into(),
            detail: record.map_or_else(|error| chain(&error), |it| it.to_string()),
            hint: "run `pintle upgrade --status` on a server".to_owned(),
        })
    }
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_upgrade_record() {
        let dir = tempfile::tempdir().unwrap();
        let slot = Slot::of(dir.path());
        fs::create_dir(&slot.dir).unwrap();
        for record in pintle_samples::of(UPGRADE_RECORD, "json").open(|json| {
            fs::write(slot.dir.join(RECORD), json).unwrap();
            slot.load()
        }) {
            let shown = record.unwrap().to_string();
            assert_eq!(
                shown,
                "went back to 0.3.0 (04eba27) because 0.3.1 failed: it crashed"
            );
        }
    }

    #[test]
    fn the_staged_binary_does_not_take_a_rollback_for_a_finalization() {
        let dir = tempfile::tempdir().unwrap();
        let slot = Slot::of(dir.path());
        fs::create_dir(&slot.dir).unwrap();
        fs::write(slot.dir.join(RECORD), "{").unwrap();
        let modes = [Some(restart::Mode::Watched), None];
        let markers = modes.map(|mode| slot.rollback_marker((0, 7), mode).unwrap());
        slot.clear().unwrap();
        assert_eq!(markers.map(|it| it.exists()), [true, false]);
    }

    #[test]
    fn only_an_upgrade_from_an_older_release_holds_a_release_back() {
        let dir = tempfile::tempdir().unwrap();
        let slot = Slot::of(dir.path());
        let held_back = || slot.dir_if_from_before((0, 6));
        assert_eq!(held_back(), None);
        fs::create_dir(&slot.dir).unwrap();
        fs::write(slot.dir.join(RECORD), "{").unwrap();
        assert_eq!(held_back().as_ref(), Some(&slot.dir));
        let own = build::Build::own("").unwrap();
        for (from, is_older) in [("0.5.9", true), ("0.6.0", false), ("0.10.0", false)] {
            let record = Record {
                phase: Phase::Healthy,
                installed: PathBuf::new(),
                from: build::Build {
                    version: from.to_owned(),
                    ..own.clone()
                },
                to: own.clone(),
                sha256: String::new(),
                timeout: std::time::Duration::ZERO,
                tolerated: Vec::new(),
            };
            slot.save(&record, Phase::Healthy).unwrap();
            assert_eq!(held_back().is_some(), is_older, "{from}");
        }
    }
}
