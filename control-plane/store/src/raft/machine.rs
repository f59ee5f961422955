//! openraft's state machine over the versioned state.
//!
//! Watches committed entries and snapshots; changes the state; the watch hub and the keeper
//! react. A snapshot is the state database as it is, so building one costs a checkpoint and
//! copies nothing; it is what lets openraft purge the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::{
    EntryPayload, LogId, OptionalSend, Snapshot, SnapshotMeta, StorageIOError, StoredMembership,
};

use super::group::Group;
use super::runtime;
use super::types::{
    Applied, RaftEntry, RaftMembership, RaftStorageError, SnapshotData, TypeConfig,
    decode_membership, encode_membership, log_id, position, storage_error,
};
#[cfg(test)]
use crate::background::Background;
use crate::error::StoreError;
use crate::failure::Failure;
use crate::keeper::Wake;
use crate::mvcc::{self, Machine, apply::Command, base::Base};
use crate::wal::frame::Position;

type Members = StoredMembership<u64, openraft::BasicNode>;

/// How long the log has the disk for itself after each piece of a checkpoint, in times of what that took, while nobody
/// waits for the checkpoint.
const REST: u32 = 2;
/// How often that is done: what came during a round is written in the next one, which is shorter.
const ROUNDS: usize = 2;

/// Applies committed entries.
#[derive(Clone)]
pub(crate) struct Applier {
    machine: Arc<Machine>,
    wake: Arc<Wake>,
    failure: Arc<Failure>,
    group: Arc<Group>,
}

impl Applier {
    /// Over this state.
    pub(crate) fn new(
        machine: Arc<Machine>,
        wake: Arc<Wake>,
        failure: Arc<Failure>,
        group: Arc<Group>,
    ) -> Self {
        Self {
            machine,
            wake,
            failure,
            group,
        }
    }

    fn fail(
        &self,
        wrap: impl FnOnce(openraft::AnyError) -> StorageIOError<u64>,
        error: &StoreError,
    ) -> RaftStorageError {
        self.failure.report(error);
        storage_error(wrap, error)
    }

    /// What is in the database, as a snapshot.
    fn snapshot(base: Arc<Base>) -> Result<Snapshot<TypeConfig>, StoreError> {
        let last = base.state().applied.map(log_id);
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: members(base.membership()?)?,
            snapshot_id: last.map_or_else(|| "empty".to_owned(), |last| last.to_string()),
        };
        Ok(Snapshot {
            meta,
            snapshot: Box::new(SnapshotData::View(base)),
        })
    }

    /// Has what is in memory written to the database while entries go on being applied.
    fn start_flush(&self) {
        if self.machine.flush_started.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        runtime::spawn(async move {
            let flushed = this.write("write state", Machine::flush).await;
            if let Err(error) = flushed
                && !matches!(error, StoreError::Closed)
            {
                this.failure.report(&error);
            }
            this.machine.flush_started.store(false, Ordering::Release);
            this.machine.room.notify_waiters();
        });
    }

    /// Puts everything applied so far on disk, and answers what is there. Entries go on being written to the
    /// database until most of it is.
    async fn checkpoint(&self) -> Result<Arc<Base>, StoreError> {
        self.write("write state", Machine::flush).await?;
        let machine = Arc::clone(&self.machine);
        let write_out = move || {
            // A full disk is waited for by everybody.
            let rest = if machine.space().is_full() { 0 } else { REST };
            for _ in 0..ROUNDS {
                machine.write_out(rest);
            }
            Ok(())
        };
        self.group.off_thread("write out state", write_out).await?;
        self.write("checkpoint", Machine::settle).await
    }

    /// Has the state write to the database, which only one can at a time.
    async fn write<T: Send + 'static>(
        &self,
        what: &'static str,
        write: fn(&Machine) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _writer = self.machine.writer().lock().await;
        let machine = Arc::clone(&self.machine);
        self.group.off_thread(what, move || write(&machine)).await
    }

    /// What may be in memory alone.
    fn recent_bytes(&self) -> usize {
        // Simulated members write little, and are to come to all of this.
        #[cfg(test)]
        if matches!(self.group.background, Background::Simulated(_)) {
            return 8 << 10;
        }
        if self.group.has_peers() {
            mvcc::RECENT_BYTES_IN_GROUP
        } else {
            mvcc::RECENT_BYTES
        }
    }

    /// Waits until there is memory for the next entries. On a full disk they take what they need:
    /// the log, which has them, cannot grow, and its last space is not for the state.
    async fn room(&self) {
        let space = self.machine.space();
        loop {
            let room = self.machine.room.notified();
            if !self.machine.is_full(self.recent_bytes())
                || self.failure.text().is_some()
                || space.is_full()
            {
                return;
            }
            self.start_flush();
            tokio::select! {
                () = room => {}
                () = space.filled() => {}
            }
        }
    }
}

/// Turns entries into commands for this state. A member that a new membership does not have any
/// more is removed.
pub(crate) fn commands<I>(
    machine: &Machine,
    entries: I,
) -> Result<Vec<(Position, Command)>, StoreError>
where
    I: IntoIterator<Item = RaftEntry>,
{
    let mut commands = Vec::new();
    let mut before: Option<RaftMembership> = None;
    for entry in entries {
        let command = match entry.payload {
            EntryPayload::Blank => Command::Blank,
            EntryPayload::Normal(proposal) => Command::Requests(proposal.requests),
            EntryPayload::Membership(membership) => {
                let before = match before.replace(membership.clone()) {
                    Some(before) => before,
                    None => members(machine.applied_state()?.1)?.membership().clone(),
                };
                let gone = before.nodes().map(|(id, _)| *id);
                Command::Membership {
                    removed: gone
                        .filter(|id| membership.get_node(id).is_none())
                        .collect(),
                    body: encode_membership(&membership)?,
                }
            }
        };
        commands.push((position(entry.log_id), command));
    }
    Ok(commands)
}

fn members(stored: Option<mvcc::StoredMembership>) -> Result<Members, StoreError> {
    stored.map_or_else(
        || Ok(Members::default()),
        |stored| {
            let membership = decode_membership(&stored.body)?;
            Ok(Members::new(stored.position.map(log_id), membership))
        },
    )
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId<u64>>, Members), RaftStorageError> {
        let state = || {
            let (applied, stored) = self.machine.applied_state()?;
            Ok((applied.map(log_id), members(stored)?))
        };
        state().map_err(|error| self.fail(StorageIOError::read_state_machine, &error))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, RaftStorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.room().await;
        let commands = commands(&self.machine, entries)
            .map_err(|error| self.fail(StorageIOError::write_state_machine, &error))?;
        if let Some((last, _)) = commands.last() {
            let is_synced = self.group.unsynced.wait(last.index).await;
            if !is_synced {
                let error = self.failure.error();
                return Err(storage_error(StorageIOError::write_logs, &error));
            }
        }
        let is_membership = |(_, command): &_| matches!(command, Command::Membership { .. });
        let has_new_members = commands.iter().any(is_membership);
        let outcomes = self
            .machine
            .apply(commands)
            .map_err(|error| self.fail(StorageIOError::write_state_machine, &error))?;
        if self.machine.wants_flush(self.recent_bytes()) && !self.machine.space().is_full() {
            self.start_flush();
        }
        if has_new_members || self.machine.leases().lock().take_news() {
            self.wake.now();
        } else {
            self.wake.changed();
        }
        Ok(outcomes.into_iter().map(Applied).collect())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, RaftStorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, openraft::BasicNode>,
        snapshot: Box<SnapshotData>,
    ) -> Result<(), RaftStorageError> {
        let installed = {
            let _writer = self.machine.writer().lock().await;
            match &*snapshot {
                SnapshotData::View(base) => self.machine.install(base),
                SnapshotData::Received(path) => self.machine.install_received(path),
                SnapshotData::Empty => Err(StoreError::Failed {
                    cause: format!("snapshot {} was not received", meta.snapshot_id),
                }),
            }
        };
        let installed = installed.map_err(|error| {
            self.fail(
                |source| StorageIOError::write_snapshot(Some(meta.signature()), source),
                &error,
            )
        });
        // The log waits for this before it lets go of what the snapshot replaces.
        self.machine.expect_install(0);
        installed?;
        self.group
            .set_replaced(meta.last_log_id.map_or(0, |last| last.index + 1));
        self.wake.now();
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<Snapshot<TypeConfig>>, RaftStorageError> {
        if self.machine.durable_next() == 0 {
            return Ok(None);
        }
        let snapshot = self.machine.base().and_then(Self::snapshot);
        snapshot.map(Some).map_err(|error| {
            self.fail(|source| StorageIOError::read_snapshot(None, source), &error)
        })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Applier {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, RaftStorageError> {
        let built = self.checkpoint().await.and_then(Self::snapshot);
        built.map_err(|error| {
            self.fail(
                |source| StorageIOError::write_snapshot(None, source),
                &error,
            )
        })
    }
}
