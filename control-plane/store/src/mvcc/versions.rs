//! Every kept version of a range of keys, in the order they were written.
//!
//! Watches and changes nothing; the etcd API makes its snapshots of it. That is the order the
//! table of versions is in, so it takes no memory however much there is.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redb::Range;

use super::Machine;
use super::base::Base;
use super::read::contains;
use super::tables::VersionRow;
use crate::error::StoreError;
use crate::key_value::{LeaseId, Revision};

/// One kept version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Whose version it is.
    pub key: Bytes,
    /// When it was written.
    pub mod_revision: Revision,
    /// Its place among the writes of that revision; compaction leaves gaps.
    pub nth: u32,
    /// When the key was created.
    pub create_revision: Revision,
    /// Writes since the creation.
    pub version: u64,
    /// The lease it is bound to, or 0.
    pub lease: LeaseId,
    /// What was written.
    pub value: Bytes,
    /// The key was deleted then; there is no more to it.
    pub deleted: bool,
}

/// The kept versions of a range, as of one revision.
#[derive(Debug)]
pub struct Versions {
    base: Arc<Base>,
    start: Bytes,
    end: Bytes,
    leases: Vec<(LeaseId, Duration)>,
}

impl Machine {
    /// The versions of `start..end`.
    pub(crate) fn versions(&self, start: &[u8], end: &[u8]) -> Result<Versions, StoreError> {
        let base = self.flushed()?;
        Ok(Versions {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end),
            leases: base.leases()?,
            base,
        })
    }
}

fn failed(error: redb::Error) -> StoreError {
    StoreError::database("read versions", error)
}

impl Versions {
    /// The newest revision when they were looked up.
    pub fn revision(&self) -> Revision {
        self.base.state().revision
    }

    /// The oldest readable revision then.
    pub fn compacted(&self) -> Revision {
        self.base.state().compacted
    }

    /// Index and term of the log's last entry in it.
    pub fn applied(&self) -> (u64, u64) {
        let applied = self.base.state().applied;
        applied.map_or((0, 0), |at| (at.index, at.term))
    }

    /// All leases and their time to live, in order.
    pub fn leases(&self) -> &[(LeaseId, Duration)] {
        &self.leases
    }

    /// Goes through them in the order they were written. May be called again.
    pub fn in_order(&self) -> Result<VersionIter<'_>, StoreError> {
        Ok(VersionIter {
            versions: self,
            rows: self.base.versions(0).map_err(failed)?,
        })
    }
}

/// Goes through [`Versions`].
pub struct VersionIter<'a> {
    versions: &'a Versions,
    rows: Range<'a, (u64, u32), &'static [u8]>,
}

impl VersionIter<'_> {
    fn advance(&mut self) -> Result<Option<Version>, redb::Error> {
        for row in &mut self.rows {
            let (at, row) = row?;
            let (revision, nth) = at.value();
            let row = VersionRow::decode(revision, row.value())?;
            if contains(&self.versions.start, &self.versions.end, row.key) {
                return Ok(Some(Version {
                    key: Bytes::copy_from_slice(row.key),
                    mod_revision: revision,
                    nth,
                    create_revision: row.head.create_revision,
                    version: row.head.version,
                    lease: row.head.lease,
                    value: Bytes::copy_from_slice(row.value),
                    deleted: row.deleted,
                }));
            }
        }
        Ok(None)
    }
}

impl Iterator for VersionIter<'_> {
    type Item = Result<Version, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().map_err(failed).transpose()
    }
}

impl std::fmt::Debug for VersionIter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VersionIter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::key_value::{Op, Txn};
    use crate::mvcc::apply::Command;
    use crate::request::Request;
    use crate::wal::frame::Position;
    use crate::watch::hub::{Hub, HubLimits};

    fn machine(dir: &Path) -> Machine {
        let limits = HubLimits {
            ring_events: 1,
            ring_bytes: 1,
            buffer: 1,
        };
        Machine::open(&dir.join("state.redb"), 1 << 20, Arc::new(Hub::new(limits))).unwrap()
    }

    fn apply(machine: &Machine, index: u64, success: Vec<Op>) {
        let txn = Txn {
            success,
            ..Txn::default()
        };
        let position = Position { term: 3, index };
        let requests = Command::Requests(vec![Request::Txn(txn)].into());
        machine.apply(vec![(position, requests)]).unwrap();
    }

    #[test]
    fn versions_come_in_the_order_they_were_written() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        let mut written = Vec::new();
        for index in 1..=300_u64 {
            // In an order that is not the keys'.
            let key = format!("k/{:03}", index * 37 % 101);
            let value = "x".repeat(usize::try_from(index).unwrap());
            let ops = if index % 7 == 0 {
                vec![Op::delete(key.clone().into_bytes())]
            } else {
                vec![
                    Op::put(key.clone().into_bytes(), value.clone().into_bytes()),
                    Op::put(format!("other/{index}").into_bytes(), "not of the range"),
                ]
            };
            let before = machine.revision();
            let deleted = index % 7 == 0;
            apply(&machine, index, ops);
            if machine.revision() > before {
                written.push((
                    machine.revision(),
                    key,
                    if deleted { String::new() } else { value },
                ));
            }
        }
        {
            let versions = machine.versions(b"k/", b"k0").unwrap();
            assert_eq!(versions.revision(), machine.revision());
            assert_eq!(versions.applied(), (300, 3));
            // Twice, as a snapshot does.
            for _ in 0..2 {
                let found: Vec<_> = versions
                    .in_order()
                    .unwrap()
                    .map(|version| {
                        let version = version.unwrap();
                        assert_eq!(version.deleted, version.value.is_empty());
                        (
                            version.mod_revision,
                            String::from_utf8(version.key.to_vec()).unwrap(),
                            String::from_utf8(version.value.to_vec()).unwrap(),
                        )
                    })
                    .collect();
                assert_eq!(found, written);
            }
        }
    }
}
