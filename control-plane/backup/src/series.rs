//! Series: the backups that one cluster writes from its creation or restore on.
//!
//! A restore keeps the cluster's ID, and the original may still run. So each restore draws a series, whose ID ends the
//! name of every file and repository that the restored cluster creates. A cluster prunes only its own series. Releases
//! before 0.7.0 ignore such names.
//!
//! A copy of a server's disk comes to life without a restore. Whichever of the two then finds the other's backup at the
//! end of its series draws a new one.

use std::fmt;
use std::str::FromStr;

use pintle_store::{Compare, Op, Priority, Revision, Store, StoreError, Txn};
use pintle_util::formats::BACKUP_SERIES;
use serde::{Deserialize, Serialize};

use crate::error::BackupError;

const KEY: &str = "/pintle/backup-series";
const ORIGINAL: &str = "original";

/// One of a cluster's series. The default is that of a cluster that was never restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series(Option<u32>);

#[derive(Serialize, Deserialize)]
struct Stored {
    id: String,
    /// The ID of the cluster's last backup. `None` while an attempt may have left a later one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last: Option<String>,
}

impl Stored {
    /// With the revision at which it was written.
    fn read(store: &Store) -> Result<(Self, Revision), BackupError> {
        let Some(stored) = store.get(KEY.as_bytes())? else {
            return Ok((Self::new(Series::default()), 0));
        };
        let decoded = BACKUP_SERIES.decode(&stored.value);
        Ok((
            decoded.map_err(BackupError::io("decode", KEY))?,
            stored.mod_revision,
        ))
    }

    fn new(series: Series) -> Self {
        Self {
            id: series.to_string(),
            last: None,
        }
    }

    /// It is small, and a full disk is no reason to stop backups or a restore.
    async fn write(&self, store: &Store, compares: Vec<Compare>) -> Result<Revision, StoreError> {
        let txn = Txn {
            compares,
            success: vec![Op::put(KEY, serde_json::json!(self).to_string())],
            ..Txn::default()
        };
        Ok(store.txn_with(txn, Priority::Cleanup).await?.revision)
    }
}

/// The ID of the cluster's last backup, if it is certain that the cluster has written no later one.
pub(crate) fn last_backup(store: &Store) -> Result<Option<String>, BackupError> {
    Ok(Stored::read(store)?.0.last)
}

/// Sets what [`last_backup`] returns, unless another server writes the key at the same time.
pub(crate) async fn set_last_backup(
    store: &Store,
    last: Option<String>,
) -> Result<(), BackupError> {
    let (stored, revision) = Stored::read(store)?;
    let unchanged = vec![Compare::mod_revision(KEY, revision)];
    Stored { last, ..stored }.write(store, unchanged).await?;
    Ok(())
}

impl Series {
    /// The series to which the cluster of `store` writes.
    pub fn of(store: &Store) -> Result<Self, BackupError> {
        Stored::read(store)?.0.id.parse()
    }

    /// Gives the cluster a new series, and returns the revision of that write.
    pub async fn begin(store: &Store) -> Result<Revision, StoreError> {
        let stored = Stored::new(Self(Some(rand::random())));
        stored.write(store, Vec::new()).await
    }

    /// The name that `base` has in this series.
    pub(crate) fn name(self, base: &str) -> String {
        match self.0 {
            Some(_) => format!("{base}-{self}"),
            None => base.to_owned(),
        }
    }

    /// The inverse of [`Self::name`].
    pub(crate) fn split(name: &str) -> (&str, Self) {
        let split = name.rsplit_once('-');
        let restored = split.and_then(|(base, id)| Some((base, Self::restored(id)?)));
        restored.unwrap_or((name, Self::default()))
    }

    fn restored(id: &str) -> Option<Self> {
        let series = Self(Some(u32::from_str_radix(id, 16).ok()?));
        (series.to_string() == id).then_some(series)
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(id) => write!(f, "{id:08x}"),
            None => f.write_str(ORIGINAL),
        }
    }
}

impl FromStr for Series {
    type Err = BackupError;

    fn from_str(text: &str) -> Result<Self, BackupError> {
        if text == ORIGINAL {
            return Ok(Self::default());
        }
        Self::restored(text)
            .ok_or_else(|| BackupError::invalid("series", "`original` or eight hexadecimal digits"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_backup_series() {
        let samples = pintle_samples::of(BACKUP_SERIES, "json");
        for Stored { id, .. } in samples.open(|json| BACKUP_SERIES.decode(json)) {
            assert_eq!(id.parse::<Series>().unwrap(), Series(Some(0x1a2b_3c4d)));
        }
    }

    #[test]
    fn a_name_tells_its_series() {
        for base in ["000001-19700101T000000Z-1a2b", "pv-0123abcd.0123abcd"] {
            for series in [None, Some(0), Some(u32::MAX)].map(Series) {
                assert_eq!(Series::split(&series.name(base)), (base, series));
                assert_eq!(series.to_string().parse::<Series>().unwrap(), series);
            }
        }
        for text in ["", "1", "+0000001", "1A2B3C4D", "123456789"] {
            text.parse::<Series>().unwrap_err();
        }
    }
}
