//! Why a backup lacks a claim's data.
//!
//! Ledgers and annotations store a reason as its message, so the messages here are a stored format. Only this module
//! reads them.

use std::fmt;

use pintle_reason::{LEFT_OUT, NO_BACKUP_YET};
use serde::{Deserialize, Serialize};

/// The message of [`Reason::VolumesOff`].
pub const VOLUMES_OFF: &str = pintle_reason::VOLUMES_OFF.text();
/// The message of [`Reason::Damaged`].
pub const DAMAGED: &str = "its repository is damaged, and has not been repaired yet";
/// The start of the message of [`Reason::AwaitsRestore`].
pub const AWAITS_RESTORE: &str = "it awaits a restore, and its node may have newer data";
const SNAPSHOT_LOST: &str = "its snapshot was lost to damage, or deleted";

/// Why a claim is excluded or has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Reason {
    /// Backups hold only the state.
    VolumesOff,
    /// No backup has met the volume yet.
    NoBackupYet,
    /// The volume's repository is marked as damaged.
    Damaged,
    /// The repository no longer has the snapshot.
    SnapshotLost,
    /// The volume awaits a restore and its node did not respond, with the whole message.
    AwaitsRestore(String),
    /// Nothing requires the volume in backups, and it could not be saved, with the whole message.
    LeftOut(String),
    /// A message on which no decision depends.
    Other(String),
}

impl Reason {
    /// The message.
    pub fn as_str(&self) -> &str {
        match self {
            Self::VolumesOff => VOLUMES_OFF,
            Self::NoBackupYet => NO_BACKUP_YET.text(),
            Self::Damaged => DAMAGED,
            Self::SnapshotLost => SNAPSHOT_LOST,
            Self::AwaitsRestore(text) | Self::LeftOut(text) | Self::Other(text) => text,
        }
    }

    /// The same cause as a [`Self::LeftOut`].
    #[must_use]
    pub fn left_out(self) -> Self {
        match self {
            Self::LeftOut(_) => self,
            cause => Self::LeftOut(LEFT_OUT.with([&cause])),
        }
    }
}

impl From<String> for Reason {
    fn from(stored: String) -> Self {
        let fixed = [
            Self::VolumesOff,
            Self::NoBackupYet,
            Self::Damaged,
            Self::SnapshotLost,
        ];
        match fixed.into_iter().find(|it| it.as_str() == stored) {
            Some(known) => known,
            None if stored.starts_with(AWAITS_RESTORE) => Self::AwaitsRestore(stored),
            None if LEFT_OUT.parse(&stored).is_some() => Self::LeftOut(stored),
            None => Self::Other(stored),
        }
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        reason.as_str().to_owned()
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reasons_of_0_4_keep_their_meaning() {
        let waits = "it awaits a restore, and its node may have newer data: the node disconnected";
        for (stored, reason) in [
            ("backup.volumes is not set", Reason::VolumesOff),
            (
                "its repository is damaged, and has not been repaired yet",
                Reason::Damaged,
            ),
            (waits, Reason::AwaitsRestore(waits.to_owned())),
            ("no space", Reason::Other("no space".to_owned())),
        ] {
            assert_eq!(serde_json::json!(reason), stored);
            assert_eq!(Reason::from(stored.to_owned()), reason);
        }
    }
}
