//! openraft's log storage over the write-ahead log.
//!
//! Watches what the core appends; changes the log; the core reacts when the sync is done, but at once
//! to what it proposed to others (see [`super::unsynced`]). The sync runs right here while nothing else
//! could (a thread hop costs as much as the rest of a put), and on its own thread while entries wait to
//! be applied, so that syncing the next batch and applying the last one overlap. In a group no sync runs right here,
//! because heartbeats must not wait for the disk.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogId, LogState, OptionalSend, RaftLogReader, StorageIOError, Vote};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::group::Group;
use super::types::{
    RaftEntry, RaftStorageError, TypeConfig, decode_entry, decode_vote, encode_entry, encode_vote,
    log_id, position, storage_error,
};
#[cfg(test)]
use crate::background::Background;
use crate::error::StoreError;
use crate::failure::Failure;
use crate::health::{SyncHistogram, SyncRecorder};
use crate::keeper::Wake;
use crate::mvcc::Machine;
use crate::signal::Signal;
use crate::wal::frame::Position;
use crate::wal::{SyncTarget, Wal, frame};

/// Bytes of applied entries kept in memory for followers that are only a little behind.
const CACHED_BYTES: usize = 256 << 10;
/// The same without followers. Each entry of a past burst would keep one of the allocator's slabs in use.
const CACHED_BYTES_ALONE: usize = 16 << 10;
/// Bytes of committed entries that may wait to be applied.
const UNAPPLIED_BYTES: usize = 64 << 20;
/// Bytes read from the log at once, and sent to a follower in one message.
const READ_BYTES: usize = 1 << 20;

/// The log of this member, for openraft. Clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
}

struct Shared {
    wal: Mutex<Wal>,
    /// Held while another thread holds `wal` for a sync. Readers wait here, which does not block the store's thread.
    syncing: tokio::sync::Mutex<()>,
    /// The log's last entry and its size, readable while a stalled write holds `wal`.
    extent: Mutex<(Option<Position>, u64)>,
    /// The newest entries, consecutive; at least all that are not applied.
    cache: Mutex<Cache>,
    machine: Arc<Machine>,
    failure: Arc<Failure>,
    syncs: Arc<SyncRecorder>,
    syncer: mpsc::Sender<SyncJob>,
    wake: Arc<Wake>,
    group: Arc<Group>,
    /// Bytes since a checkpoint from which on the keeper wants the next one.
    checkpoint_after: AtomicU64,
    /// Index after the last entry known to be committed.
    committed_next: AtomicU64,
    /// Index after the last entry, for who waits for one.
    next: Signal<u64>,
    /// The bytes that had been written when the last checkpoint began.
    checkpointed: AtomicU64,
}

#[derive(Default)]
struct Cache {
    /// Each with its size in the log.
    entries: VecDeque<(RaftEntry, usize)>,
    bytes: usize,
}

impl Cache {
    fn first(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.log_id.index)
    }

    fn last(&self) -> Option<u64> {
        self.entries.back().map(|(entry, _)| entry.log_id.index)
    }

    /// The entries with `start <= index < end` that exist, up to about `max_bytes`; `None` when the first one has
    /// left the memory.
    fn range(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<RaftEntry>> {
        let skip = start.checked_sub(self.first()?)?;
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        let mut left = max_bytes;
        let wanted = self.entries.iter().skip(skip).take_while(|(entry, bytes)| {
            let wanted = entry.log_id.index < end && left > 0;
            left = left.saturating_sub(*bytes);
            wanted
        });
        Some(wanted.map(|(entry, _)| entry.clone()).collect())
    }

    fn push(&mut self, entry: RaftEntry, bytes: usize) {
        if self
            .last()
            .is_some_and(|last| last + 1 != entry.log_id.index)
        {
            self.entries.clear();
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
    }

    fn pop_first(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_front() {
            self.bytes -= bytes;
        }
    }

    /// Frees the entries that are applied, except for some that followers may still need.
    fn trim(&mut self, applied: u64, has_peers: bool) {
        let kept = if has_peers {
            CACHED_BYTES
        } else {
            CACHED_BYTES_ALONE
        };
        while self.bytes > kept && self.first().is_some_and(|first| first < applied) {
            self.pop_first();
        }
    }

    fn pop_last(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_back() {
            self.bytes -= bytes;
        }
    }
}

struct SyncJob {
    target: SyncTarget,
    then: Then,
}

/// Who waits for a sync.
enum Then {
    /// openraft.
    Tell(LogFlushed<TypeConfig>),
    /// Who holds back what is not on disk.
    Release,
}

impl LogStore {
    /// Takes over the recovered log.
    pub(crate) fn new(
        wal: Wal,
        machine: Arc<Machine>,
        failure: Arc<Failure>,
        wake: Arc<Wake>,
        group: Arc<Group>,
    ) -> Result<Self, StoreError> {
        group.enter_term(wal.vote().map_or(0, |vote| vote.term));
        let next = wal.last().map_or(0, |last| last.index + 1);
        let (syncer, jobs) = mpsc::channel::<SyncJob>();
        let syncs = Arc::new(SyncRecorder::default());
        let context = (Arc::clone(&failure), Arc::clone(&syncs), Arc::clone(&group));
        thread::Builder::new()
            .name("pintle-sync".to_owned())
            .spawn(move || {
                let (failure, syncs, group) = context;
                // Ends when the log, and with it the sender, is dropped.
                for job in jobs {
                    finish(job, &failure, &syncs, &group);
                }
            })
            .map_err(|source| StoreError::io("start thread", "pintle-sync", source))?;
        Ok(Self {
            shared: Arc::new(Shared {
                extent: Mutex::new((wal.last(), wal.bytes())),
                wal: Mutex::new(wal),
                syncing: tokio::sync::Mutex::new(()),
                cache: Mutex::default(),
                machine,
                failure,
                syncs,
                syncer,
                wake,
                group,
                checkpoint_after: AtomicU64::new(u64::MAX),
                committed_next: AtomicU64::new(0),
                next: Signal::new(next),
                checkpointed: AtomicU64::new(0),
            }),
        })
    }

    /// Last entry in the log.
    pub(crate) fn last_index(&self) -> u64 {
        self.last_position().map_or(0, |last| last.index)
    }

    /// The last entry, or the last one purged when there is none.
    pub(crate) fn last_position(&self) -> Option<Position> {
        self.shared.extent.lock().0
    }

    /// Waits until the log has the entry at `index`, or had it. Cancel safe.
    pub(crate) async fn reaches(&self, index: u64) {
        let mut next = self.shared.next.listen();
        next.wait_for(|next| *next > index).await;
    }

    fn announce_end(&self) {
        let last = self.last_position();
        self.shared.next.set(last.map_or(0, |last| last.index + 1));
    }

    /// The entries from `start` on, if they are in memory: as many as are sent at once.
    pub(crate) fn recent(&self, start: u64) -> Vec<RaftEntry> {
        let cache = self.shared.cache.lock();
        cache.range(start, u64::MAX, READ_BYTES).unwrap_or_default()
    }

    /// The first entry to be kept so that about `bytes` of log are.
    pub(crate) async fn keep_from(&self, bytes: u64) -> u64 {
        let _idle = self.shared.syncing.lock().await;
        self.shared.wal.lock().keep_from(bytes)
    }

    /// How long syncs took.
    pub(crate) fn syncs(&self) -> SyncHistogram {
        self.shared.syncs.snapshot()
    }

    /// Bytes on disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.shared.extent.lock().1
    }

    /// Wakes the keeper when this many bytes were written since a checkpoint was last asked for.
    pub(crate) fn set_checkpoint_after(&self, bytes: u64) {
        self.shared.checkpoint_after.store(bytes, Ordering::Relaxed);
    }

    /// Whether that many were written.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.since_checkpoint() >= self.shared.checkpoint_after.load(Ordering::Relaxed)
    }

    /// The bytes written since the last checkpoint began, or since the log was opened.
    pub(crate) fn since_checkpoint(&self) -> u64 {
        let written = self.shared.machine.space().logged();
        written.saturating_sub(self.shared.checkpointed.load(Ordering::Relaxed))
    }

    /// A checkpoint is being asked for.
    pub(crate) fn checkpointing(&self) {
        let written = self.shared.machine.space().logged();
        self.shared.checkpointed.store(written, Ordering::Relaxed);
    }

    /// Whether so much waits to be applied that no more entries should be taken. Those that are not
    /// committed do not count: that may need further ones.
    pub(crate) fn is_behind(&self) -> bool {
        let applied = self.shared.machine.applied_next();
        let committed = self.shared.committed_next.load(Ordering::Acquire);
        let mut cache = self.shared.cache.lock();
        cache.trim(applied, self.shared.group.has_peers());
        let waiting = |(entry, _): &&(RaftEntry, usize)| entry.log_id.index < committed;
        cache.bytes > UNAPPLIED_BYTES && {
            let waiting = cache.entries.iter().take_while(waiting);
            waiting.map(|(_, bytes)| bytes).sum::<usize>() > UNAPPLIED_BYTES
        }
    }

    /// Writes to the log; on a full disk, as soon as there is space.
    async fn insist<T>(
        &self,
        mut write: impl FnMut(&mut Wal) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.retry(|is_first| std::future::ready(self.shared.attempt(&mut write, is_first)))
            .await
    }

    /// The same for a write that includes this many syncs.
    async fn insist_synced(
        &self,
        syncs: u32,
        write: impl Fn(&mut Wal) -> Result<(), StoreError> + Copy + Send + Sync + 'static,
    ) -> Result<(), StoreError> {
        let group = &self.shared.group;
        self.retry(|is_first| async move {
            let _syncing = self.shared.syncing.lock().await;
            let shared = Arc::clone(&self.shared);
            group.timings.begin_sync(syncs);
            let written = self.blocking(move || shared.attempt(write, is_first)).await;
            group.timings.end_sync();
            written
        })
        .await
    }

    /// Runs `work` where it delays no heartbeat.
    async fn blocking(
        &self,
        work: impl FnOnce() -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        let group = &self.shared.group;
        if group.has_peers() {
            group.off_thread("sync log", work).await
        } else {
            work()
        }
    }

    /// Repeats an attempt, which is told whether it is the first, until the disk has space.
    async fn retry<T, F: Future<Output = Result<T, StoreError>>>(
        &self,
        mut attempt: impl FnMut(bool) -> F,
    ) -> Result<T, StoreError> {
        // Whoever opens the log takes a frame for proof that those before it were synced. After a failure
        // the log takes no more by itself.
        self.shared.group.unsynced.wait_all().await;
        let space = self.shared.machine.space();
        let mut is_first = true;
        loop {
            let written = attempt(std::mem::take(&mut is_first)).await;
            let Err(error) = written else {
                space.set_stuck(false);
                return written;
            };
            let waited = space.wait(error).await;
            self.shared.wake.now();
            waited?;
        }
    }

    /// Whether a sync takes so long that the disk must be taken for stalled.
    pub(crate) fn is_stalled(&self) -> bool {
        self.shared.group.timings.is_stalled()
    }

    fn fail(
        &self,
        wrap: impl FnOnce(openraft::AnyError) -> StorageIOError<u64>,
        error: &StoreError,
    ) -> RaftStorageError {
        self.shared.failure.report(error);
        storage_error(wrap, error)
    }

    /// The entries with `start <= index < end` that exist, consecutive even while they leave the
    /// memory.
    fn read(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<RaftEntry>, StoreError> {
        let mut entries = Vec::new();
        let mut next = start;
        while next < end {
            let cached = {
                let cache = self.shared.cache.lock();
                if let Some(cached) = cache.range(next, end, max_bytes) {
                    entries.extend(cached);
                    break;
                }
                cache.first().unwrap_or(u64::MAX).min(end)
            };
            let read = self.shared.wal.lock().read(next, cached, max_bytes)?;
            next = match read.last() {
                Some(last) => last.position.index + 1,
                None if entries.is_empty() => cached,
                None => break,
            };
            for entry in read {
                entries.push(decode_entry(entry)?);
            }
            if max_bytes < usize::MAX && !entries.is_empty() {
                break;
            }
        }
        Ok(entries)
    }
}

impl Shared {
    /// Writes to the log. On a full disk it continues in a spare or reserve file, if it `may_rotate`.
    fn attempt<T>(
        &self,
        mut write: impl FnMut(&mut Wal) -> Result<T, StoreError>,
        may_rotate: bool,
    ) -> Result<T, StoreError> {
        let space = self.machine.space();
        let mut wal = self.wal.lock();
        let mut written = write(&mut wal);
        if let Err(StoreError::DiskFull { path }) = &written
            && may_rotate
        {
            space.report(path);
            self.wake.now();
            let rotated = wal.use_spare();
            if let Some(rotated) = rotated.or_else(|| space.spend(|it| wal.use_file(it))) {
                written = rotated.and_then(|()| write(&mut wal));
            }
        }
        *self.extent.lock() = (wal.last(), wal.bytes());
        written
    }
}

fn finish(job: SyncJob, failure: &Failure, syncs: &SyncRecorder, group: &Group) {
    let synced = sync(&job.target, failure, syncs);
    group.timings.end_sync();
    match (job.then, synced) {
        (Then::Tell(callback), synced) => callback.log_io_completed(synced),
        (Then::Release, Ok(())) => group.unsynced.synced(),
        // openraft learns of it when it applies one of the entries, or appends another.
        (Then::Release, Err(_)) => group.unsynced.failed(),
    }
}

fn sync(target: &SyncTarget, failure: &Failure, syncs: &SyncRecorder) -> io::Result<()> {
    let started = Instant::now();
    let result = target.sync();
    syncs.record(started.elapsed());
    result.map_err(|error| {
        failure.report(&error);
        io::Error::other(error)
    })
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, RaftStorageError> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let _idle = self.shared.syncing.lock().await;
        self.read(start, end, usize::MAX)
            .map_err(|error| self.fail(StorageIOError::read_logs, &error))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<RaftEntry>, RaftStorageError> {
        let _idle = self.shared.syncing.lock().await;
        let mut entries = self
            .read(start, end, READ_BYTES)
            .map_err(|error| self.fail(StorageIOError::read_logs, &error))?;
        // They are sent as what follows the entry before `start`, which purged ones would have.
        if entries
            .first()
            .is_some_and(|first| first.log_id.index != start)
        {
            entries.clear();
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, RaftStorageError> {
        let wal = self.shared.wal.lock();
        Ok(LogState {
            last_purged_log_id: wal.purged().map(log_id),
            last_log_id: wal.last().map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), RaftStorageError> {
        // Before the log changes for the leader of another term.
        self.shared.group.enter_term(vote.leader_id().term);
        let mut vote = encode_vote(vote);
        // On disk only who leads alone was elected. Who leads others is to be elected again after a
        // crash: its log may lack what they have of this term (see `unsynced.rs`).
        vote.committed &= !self.shared.group.has_peers();
        if self.shared.wal.lock().vote() == Some(vote) {
            // So the result of an election costs no sync.
            return Ok(());
        }
        let saved = self.insist_synced(1, move |wal| wal.save_vote(vote)).await;
        saved.map_err(|error| self.fail(StorageIOError::write_vote, &error))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, RaftStorageError> {
        Ok(self.shared.wal.lock().vote().map(decode_vote))
    }

    async fn save_committed(
        &mut self,
        committed: Option<LogId<u64>>,
    ) -> Result<(), RaftStorageError> {
        let index = committed.map(|committed| committed.index);
        self.shared.wal.lock().set_committed(index);
        let next = index.map_or(0, |index| index + 1);
        self.shared
            .committed_next
            .fetch_max(next, Ordering::Release);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>, RaftStorageError> {
        Ok(self.shared.wal.lock().committed().map(log_id))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), RaftStorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let shared = &self.shared;
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        let gains_peers = entries.iter().any(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => membership.nodes().count() > 1,
            _ => false,
        });
        let has_peers = shared.group.has_peers();
        if has_peers && shared.wal.lock().is_segment_full() {
            let rotated = self.insist_synced(3, Wal::rotate_if_full).await;
            rotated.map_err(|error| self.fail(StorageIOError::write_logs, &error))?;
        }
        let append = |wal: &mut Wal| {
            let encoded: Vec<_> = entries.iter().map(encode_entry).collect::<Result<_, _>>()?;
            let sizes: Vec<usize> = encoded.iter().map(frame::Entry::bytes).collect();
            let before = wal.bytes();
            if gains_peers || has_peers {
                // See `unsynced.rs`. A version before this one may have left it there.
                wal.withdraw_election()?;
            }
            wal.append(encoded)?;
            let written = wal.bytes().saturating_sub(before);
            shared.machine.space().add_logged(written);
            Ok((wal.sync_target(), sizes))
        };
        let wanted_one = self.wants_checkpoint();
        let (target, sizes) = self
            .insist(append)
            .await
            .map_err(|error| self.fail(StorageIOError::write_logs, &error))?;
        // Once: while one is taken, the keeper can do nothing about it.
        if !wanted_one && self.wants_checkpoint() {
            shared.wake.now();
        }
        let applied = shared.machine.applied_next();
        // See `unsynced.rs`.
        let is_own = |entry: &RaftEntry| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.is_own(),
            _ => false,
        };
        let first = entries.first().map(|entry| entry.log_id.index);
        let ahead = first.filter(|_| has_peers && entries.iter().all(is_own));
        {
            let mut cache = shared.cache.lock();
            for (entry, bytes) in entries.into_iter().zip(sizes) {
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    proposal.appended(entry.log_id.index);
                }
                cache.push(entry, bytes);
            }
            cache.trim(applied, has_peers);
        }
        self.announce_end();
        shared.group.progress.advance();
        shared.group.timings.begin_sync(1);
        // Among others, heartbeats must not wait for the disk.
        let apart = applied < shared.committed_next.load(Ordering::Acquire) || has_peers;
        let then = match ahead {
            Some(first) => {
                shared.group.unsynced.written(first);
                callback.log_io_completed(Ok(()));
                Then::Release
            }
            None => Then::Tell(callback),
        };
        let job = SyncJob { target, then };
        #[cfg(test)]
        let apart = match &shared.group.background {
            Background::Threads => apart,
            Background::Simulated(queue) if apart => {
                let shared = Arc::clone(shared);
                queue.push(move || finish(job, &shared.failure, &shared.syncs, &shared.group));
                return Ok(());
            }
            Background::Here | Background::Simulated(_) => false,
        };
        let here = if apart {
            shared
                .syncer
                .send(job)
                .err()
                .map(|mpsc::SendError(job)| job)
        } else {
            Some(job)
        };
        if let Some(job) = here {
            finish(job, &shared.failure, &shared.syncs, &shared.group);
        }
        Ok(())
    }

    async fn truncate(&mut self, since: LogId<u64>) -> Result<(), RaftStorageError> {
        let truncated = self
            .insist_synced(1, move |wal| wal.truncate(since.index))
            .await;
        truncated.map_err(|error| self.fail(StorageIOError::write_logs, &error))?;
        let mut cache = self.shared.cache.lock();
        while cache.last().is_some_and(|last| last >= since.index) {
            cache.pop_last();
        }
        self.announce_end();
        Ok(())
    }

    async fn purge(&mut self, upto: LogId<u64>) -> Result<(), RaftStorageError> {
        let shared = &self.shared;
        let machine = &shared.machine;
        if machine.installing() > upto.index {
            // openraft purges what a snapshot replaces while that is being installed. A crash
            // must not find the log gone and the old state.
            let mut progress = machine.progress();
            let installed = progress
                .wait_for(|applied| *applied > upto.index || machine.installing() <= upto.index);
            installed.await;
            if machine.applied_next() <= upto.index {
                return Err(storage_error(
                    StorageIOError::write_logs,
                    &shared.failure.error(),
                ));
            }
        }
        // The log may go only where the state on disk takes its place.
        if machine.durable_next() <= upto.index && machine.durable_next() < machine.applied_next() {
            let _writer = machine.writer().lock().await;
            let machine = Arc::clone(machine);
            self.blocking(move || machine.checkpoint())
                .await
                .map_err(|error| self.fail(StorageIOError::write_state_machine, &error))?;
        }
        let purged = self
            .insist_synced(2, move |wal| wal.purge(position(upto)))
            .await;
        purged.map_err(|error| self.fail(StorageIOError::write_logs, &error))?;
        {
            let mut cache = shared.cache.lock();
            while cache.first().is_some_and(|first| first <= upto.index) {
                cache.pop_first();
            }
        }
        self.announce_end();
        Ok(())
    }
}
