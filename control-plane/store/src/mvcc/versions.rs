//! Every kept version of a range of keys, in the order they were written.
//!
//! Watches and changes nothing; the etcd API makes its snapshots of it. That is the order the
//! table of versions is in, so it takes no memory however much there is.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Machine;
use super::base::Base;
use super::read::contains;
use super::tables::VersionRow;
use crate::error::StoreError;
use crate::key_value::{LeaseId, Revision};

/// One kept version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version<'a> {
    /// Whose version it is.
    pub key: &'a [u8],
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
    pub value: &'a [u8],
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

fn failed(error: impl Into<redb::Error>) -> StoreError {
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

    /// Visits those of `revisions` in the order they were written, until `visit` fails.
    pub fn visit<E: From<StoreError>>(
        &self,
        revisions: Range<Revision>,
        mut visit: impl FnMut(Version<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        for row in self.base.versions(revisions.start).map_err(failed)? {
            let (at, row) = row.map_err(failed)?;
            let (revision, nth) = at.value();
            if revision >= revisions.end {
                break;
            }
            let row = VersionRow::decode(revision, row.value()).map_err(failed)?;
            if contains(&self.start, &self.end, row.key) {
                visit(Version {
                    key: row.key,
                    mod_revision: revision,
                    nth,
                    create_revision: row.head.create_revision,
                    version: row.head.version,
                    lease: row.head.lease,
                    value: row.value,
                    deleted: row.deleted,
                })?;
            }
        }
        Ok(())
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
            let mut found = Vec::new();
            for revisions in [0..100, 100..versions.revision() + 1] {
                let visited = versions.visit(revisions, |version| {
                    assert_eq!(version.deleted, version.value.is_empty());
                    found.push((
                        version.mod_revision,
                        String::from_utf8(version.key.to_vec()).unwrap(),
                        String::from_utf8(version.value.to_vec()).unwrap(),
                    ));
                    Ok::<_, StoreError>(())
                });
                visited.unwrap();
            }
            assert_eq!(found, written);
        }
    }
}
