//! The store as others see it, and the thread it runs on.
//!
//! Watches calls; hands writes to the proposer and reads to the state machine. Everything that
//! writes - proposer, openraft's tasks, state machine, keeper - runs on one thread of its own:
//! a put crosses threads twice, and a slow disk never blocks the callers' runtime.

#[cfg(test)]
mod backups;
pub(crate) mod condition;
#[cfg(test)]
mod crash;
#[cfg(test)]
mod disks;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod group;
#[cfg(test)]
mod hand_over;
#[cfg(test)]
mod leases;
#[cfg(test)]
mod linearizable;
#[cfg(test)]
mod nested;
#[cfg(test)]
mod quorum;
#[cfg(test)]
mod removed;
#[cfg(test)]
pub(crate) mod simulation;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod timeouts;

use std::hash::Hash;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use pintle_util::error::chain;
use tokio::runtime;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::backup::{self, SnapshotFile, SnapshotInfo};
use crate::config::{KeepMemory, StoreConfig};
use crate::data_dir::{DataDir, create_durably};
use crate::disk::held::HeldDisk;
use crate::disk::{Disk, RealDisk};
use crate::error::{Rejection, StoreError};
use crate::failure::Failure;
use crate::health::StoreHealth;
use crate::keeper::{Keeper, Wake};
use crate::key_value::{
    KeyValue, LeaseId, LeaseState, RangeRequest, RangeResponse, Revision, Txn, TxnResponse,
};
use crate::mvcc::apply::{MAX_TXN_BYTES, validate};
use crate::mvcc::versions::Versions;
use crate::mvcc::{Machine, Settings};
use crate::raft::group::Group;
use crate::raft::inbox::PeerService;
use crate::raft::log::LogStore;
use crate::raft::members::Member;
use crate::raft::message::MemberChange;
use crate::raft::propose::{self, Proposer, Submitter};
use crate::raft::status::MemberStatus;
use crate::raft::transport::{Transport, Unconnected};
use crate::raft::{Engine, Leadership, Start, pulse};
use crate::recovery::{check_agreement, check_alone};
use crate::request::{Reply, Request, size_hint};
use crate::space::{Patience, Priority, Space};
use crate::wal::frame::Vote;
use crate::wal::{Salvage, Wal};
use crate::watch::hub::{Hub, HubLimits};
use crate::watch::{WatchRequest, WatchSet, Watcher};

/// Pause before the group is told this member's address again.
const ADDRESS_RETRY: Duration = Duration::from_secs(2);

/// One open member of the store. Clones share it; the last one to go closes it.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    cluster_id: String,
    engine: Engine,
    machine: Arc<Machine>,
    submitter: Submitter,
    leadership: watch::Receiver<Leadership>,
    leads: watch::Receiver<bool>,
    stop: CancellationToken,
    /// Turns true when the thread has let go of the data directory.
    stopped: watch::Receiver<bool>,
}

impl Store {
    /// Opens the data directory of a member that is alone in its group, as
    /// [`Store::open_with`] without a way to others.
    pub async fn open(config: StoreConfig) -> Result<Self, StoreError> {
        Self::open_with(config, Arc::new(Unconnected)).await
    }

    /// Opens the data directory, recovers, and returns when this member can serve: every
    /// write acknowledged before a crash is readable again. One member of several serves what
    /// it has; [`Store::linearizable`] waits for a leader.
    pub async fn open_with(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StoreError> {
        let (ready, opened) = oneshot::channel();
        let stop = CancellationToken::new();
        let (stopped, is_stopped) = watch::channel(false);
        let thread_stop = stop.clone();
        // If the caller goes away while the store opens, it closes again.
        let guard = stop.clone().drop_guard();
        thread::Builder::new()
            .name("pintle-store".to_owned())
            .spawn(move || {
                run_thread(config, transport, thread_stop, is_stopped, ready);
                stopped.send_replace(true);
            })
            .map_err(|source| StoreError::io("start thread", "pintle-store", source))?;
        let inner = opened.await.unwrap_or(Err(StoreError::Closed))?;
        guard.disarm();
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Stops, with a last checkpoint, and releases the data directory. Later calls answer
    /// [`StoreError::Closed`].
    pub async fn shutdown(&self) {
        self.inner.close();
        let mut stopped = self.inner.stopped.clone();
        // An error means that the thread is gone, which is as good.
        drop(stopped.wait_for(|stopped| *stopped).await);
    }

    /// Completes if a panic has ended the store's thread. Only a new process can open the data again.
    pub async fn panicked(&self) {
        let mut stopped = self.inner.stopped.clone();
        if stopped.wait_for(|stopped| *stopped).await.is_ok() {
            std::future::pending::<()>().await;
        }
    }

    /// The cluster this data belongs to.
    pub fn cluster_id(&self) -> &str {
        &self.inner.cluster_id
    }

    /// The newest revision applied here.
    pub fn revision(&self) -> Revision {
        self.inner.machine.revision()
    }

    /// The oldest revision that can be read.
    pub fn compacted_revision(&self) -> Revision {
        self.inner.machine.compacted()
    }

    /// The newest version of `key`, from the local state. Cheap enough for async context.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        self.inner.machine.get(key)
    }

    /// The version of `key` at `revision`.
    pub fn get_at(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, StoreError> {
        let request = RangeRequest {
            revision: Some(revision),
            ..RangeRequest::key(key.to_vec())
        };
        Ok(self.inner.machine.range(&request)?.kvs.pop())
    }

    /// As [`Store::get_at`], also at a compacted revision. `None` if the version has been removed from this member's disk.
    pub fn get_retained(
        &self,
        key: &[u8],
        revision: Revision,
    ) -> Result<Option<KeyValue>, StoreError> {
        self.inner.machine.retained(key, revision)
    }

    /// Delays that removal for the versions of `revision` and later ones, within bounds of time and size.
    pub fn hold(&self, revision: Revision) -> crate::mvcc::hold::Hold {
        self.inner.machine.hold(revision)
    }

    /// Reads a range of the local state, consistent at one revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.inner.machine.range(request)
    }

    /// CRC32C of every key and version at a revision, and that revision; the same on every member
    /// that has it. Reads everything: not for async context.
    pub fn hash(&self, revision: Option<Revision>) -> Result<(u32, Revision), StoreError> {
        self.inner.machine.view()?.hash(revision)
    }

    /// The number of keys in `start..end`, and the bytes of those keys and their newest values. Reads them all: not
    /// for async context.
    pub fn size(&self, start: &[u8], end: &[u8]) -> Result<(u64, u64), StoreError> {
        self.inner.machine.view()?.size(start, end)
    }

    /// Writes everything that is applied here, consistent at one revision, into `out`, with
    /// `files`; see [`restore_snapshot`](crate::restore_snapshot). `now` is noted as its time.
    /// Reads everything: not for async context.
    pub fn write_snapshot(
        &self,
        now: SystemTime,
        files: &[SnapshotFile],
        out: &mut dyn Write,
    ) -> Result<SnapshotInfo, StoreError> {
        let machine = &self.inner.machine;
        let base = machine.flushed()?;
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let ahead = thread::Builder::new().name("pintle-ahead".to_owned());
            // Without it the rows are read all the same.
            drop(ahead.spawn_scoped(scope, || machine.read_ahead(&is_over)));
            let written = backup::write(base, self.cluster_id(), now, files, out);
            is_over.store(true, Ordering::Relaxed);
            written
        })
    }

    /// Every kept version of the keys in `start..end`, as of the newest revision, in the order they
    /// were written. May wait for the disk: not for async context.
    pub fn versions(&self, start: &[u8], end: &[u8]) -> Result<Versions, StoreError> {
        self.inner.machine.versions(start, end)
    }

    /// Waits until the local state holds everything acknowledged anywhere before the call,
    /// and answers its revision.
    pub async fn linearizable(&self) -> Result<Revision, StoreError> {
        self.inner.engine.read_barrier().await?;
        Ok(self.revision())
    }

    /// Runs a transaction. When it returns, its writes are on disk, readable and announced.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        self.txn_with(txn, Priority::Normal).await
    }

    /// As [`Store::txn`], with a priority for its puts on a full disk.
    pub async fn txn_with(&self, txn: Txn, priority: Priority) -> Result<TxnResponse, StoreError> {
        validate(&txn)?;
        if !txn.writes() {
            self.inner.engine.read_barrier().await?;
            return self.inner.machine.view()?.read_txn(&txn);
        }
        let request = Request::Txn(txn);
        let bytes = size_hint(&request);
        if bytes > MAX_TXN_BYTES {
            return Err(StoreError::Rejected(Rejection::TooLarge {
                bytes,
                limit: MAX_TXN_BYTES,
            }));
        }
        match self.submit_with(request, priority).await? {
            Reply::Txn(response) => Ok(response),
            Reply::Done => Err(StoreError::Failed {
                cause: "a transaction's response has no result".to_owned(),
            }),
        }
    }

    /// Announces a write that is about to be submitted, so that it shares a commit with earlier ones.
    pub fn expect_write(&self) -> crate::raft::expected::ExpectedWrite {
        self.inner.submitter.expected.add()
    }

    /// Starts a watch.
    pub fn watch(&self, request: WatchRequest) -> Result<Watcher, StoreError> {
        Watcher::start(&self.inner.machine, request)
    }

    /// Where many watches are waited for as one. As in etcd, they may start at the compacted revision, whose events
    /// can lack their previous versions.
    pub fn watch_set<M: Clone + Eq + Hash>(&self) -> WatchSet<M> {
        WatchSet::new(&self.inner.machine)
    }

    /// Has every watcher that asked for bookmarks learn, after what it is still to see, that it
    /// has seen everything up to the revision this answers.
    pub fn bookmark_watchers(&self) -> Revision {
        self.inner.machine.hub().progress()
    }

    /// Forgets the versions superseded at or before `revision`. Space is freed afterwards.
    pub async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.submit(Request::Compact(revision)).await.map(drop)
    }

    /// Makes a lease; keys put with it are deleted when it ends. `id` 0 picks one from the upper
    /// half of the numbers; the lower half is left to those who choose their own.
    pub async fn grant_lease(&self, id: LeaseId, ttl: Duration) -> Result<LeaseId, StoreError> {
        let id = if id == 0 {
            rand::random_range(1 << 63..LeaseId::MAX)
        } else {
            id
        };
        let ttl_millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.submit(Request::LeaseGrant { id, ttl_millis }).await?;
        Ok(id)
    }

    /// Ends a lease and deletes its keys.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<(), StoreError> {
        self.submit(Request::LeaseRevoke { id }).await.map(drop)
    }

    /// Starts the lease's time anew, on the leader; answers the time to live.
    pub async fn keep_lease_alive(&self, id: LeaseId) -> Result<Duration, StoreError> {
        let kept = self.inner.engine.keep_alive(id).await?;
        kept.ok_or(StoreError::Rejected(Rejection::LeaseNotFound { id }))
    }

    /// What is known of a lease: on the leader how long it still lives, on others its full
    /// time to live.
    pub fn lease(&self, id: LeaseId) -> Option<LeaseState> {
        let leases = self.inner.machine.leases().lock();
        let (ttl, left) = leases.time_to_live(id, Instant::now())?;
        Some(LeaseState { ttl, left })
    }

    /// The keys bound to a lease, in order.
    pub fn lease_keys(&self, id: LeaseId) -> Result<Vec<Bytes>, StoreError> {
        Ok(self.inner.machine.lease_keys(id))
    }

    /// All leases, in order.
    pub fn leases(&self) -> Vec<LeaseId> {
        self.inner.machine.leases().lock().ids()
    }

    /// This member's id.
    pub fn member_id(&self) -> u64 {
        self.inner.engine.node_id()
    }

    /// The Raft term.
    pub fn term(&self) -> u64 {
        self.inner.leadership.borrow().term
    }

    /// Bytes the state database takes on disk.
    pub fn state_bytes(&self) -> Result<u64, StoreError> {
        let path = self.inner.machine.path();
        std::fs::metadata(self.inner.machine.disk().resolve(path))
            .map(|file| file.len())
            .map_err(|source| StoreError::io("stat", path, source))
    }

    /// The members of the group, as this one knows them.
    pub fn members(&self) -> Vec<Member> {
        self.inner.engine.members()
    }

    /// The number of members that were removed, or replaced by a restore or recovery.
    pub fn former_members(&self) -> usize {
        self.inner.engine.machine().removed_count()
    }

    /// Waits until the addresses of the [members](Self::members) differ from `known`. Cancel safe.
    pub async fn addresses_changed(&self, known: &[Member]) {
        self.inner.engine.addresses_changed(known).await;
    }

    /// Adds a member that follows and does not vote, or gives a member another address. It gets
    /// the log or a snapshot at once; [`Store::promote`] makes it a voter.
    pub async fn add_learner(&self, id: u64, address: &str) -> Result<(), StoreError> {
        let address = address.to_owned();
        self.change(MemberChange::Learner { id, address }).await
    }

    /// Adds a new member that does not vote yet, and answers the id it must be started with.
    pub async fn add_member(&self, address: &str) -> Result<u64, StoreError> {
        // At random, so that two that are added at once do not get the same.
        let id = u64::from(rand::random_range(2..=u32::MAX));
        self.add_learner(id, address).await?;
        Ok(id)
    }

    /// Makes this member known under `address`, should the group have another for it.
    pub async fn advertise(&self, address: &str) -> Result<(), StoreError> {
        self.inner.engine.advertise(address).await
    }

    /// Makes a learner a voter once it has caught up. It waits for as long as the learner advances.
    pub async fn promote(&self, id: u64) -> Result<(), StoreError> {
        self.change(MemberChange::Promote { id }).await
    }

    /// Removes a member for ever; the leader hands over first. What it still sends is refused.
    /// Fails if the remaining members would have no quorum.
    pub async fn remove_member(&self, id: u64) -> Result<(), StoreError> {
        self.inner.engine.check_health_without(id).await?;
        self.change(MemberChange::Remove { id }).await
    }

    /// As [`Store::remove_member`], even if that loses the quorum. The outcome is unknown then, and the
    /// removal completes when the quorum returns.
    pub async fn force_remove_member(&self, id: u64) -> Result<(), StoreError> {
        self.change(MemberChange::ForceRemove { id }).await
    }

    /// Asks every member for its health and progress. Needs no quorum, and takes up to three seconds, or longer on slow disks and links.
    pub async fn member_statuses(&self) -> Vec<MemberStatus> {
        self.inner.engine.statuses().await
    }

    /// Lets a member lead that votes; nothing is written for about half a second.
    pub async fn move_leader(&self, id: u64) -> Result<(), StoreError> {
        self.change(MemberChange::Lead { id }).await
    }

    async fn change(&self, change: MemberChange) -> Result<(), StoreError> {
        if *self.inner.stopped.borrow() {
            return Err(StoreError::Closed);
        }
        self.inner.engine.change(&change).await
    }

    /// What answers the messages of other members; see [`serve_peers`](crate::serve_peers).
    pub fn peer_service(&self) -> PeerService {
        self.inner.engine.service()
    }

    /// Whether this member leads; changes are announced on the receiver.
    pub fn leadership(&self) -> watch::Receiver<bool> {
        self.inner.leads.clone()
    }

    /// Ends once this member has heard of no leader for `patience`: what it knows may be old. That
    /// is so of one that failed or was removed, too.
    pub async fn leaderless(&self, patience: Duration) {
        let mut leadership = self.inner.leadership.clone();
        let lost = |now: &Leadership| now.leader.is_none();
        while leadership.wait_for(lost).await.is_ok() {
            if timeout(patience, leadership.wait_for(|now| !lost(now)))
                .await
                .is_err()
            {
                return;
            }
        }
        // The store is closed, which is not for want of a leader.
        std::future::pending::<()>().await;
    }

    /// Ends once this member hears of a leader.
    pub async fn led(&self) {
        let mut leadership = self.inner.leadership.clone();
        let led = leadership.wait_for(|now| now.leader.is_some());
        if led.await.is_err() {
            // The store is closed.
            std::future::pending::<()>().await;
        }
    }

    /// How this member is doing.
    pub fn health(&self) -> StoreHealth {
        let inner = &self.inner;
        let leadership = *inner.leadership.borrow();
        let log = inner.engine.log();
        StoreHealth {
            node_id: inner.engine.node_id(),
            leader: leadership.leader,
            members: inner.engine.members().len(),
            term: leadership.term,
            log_index: log.last_index(),
            applied_index: inner.machine.applied_next().saturating_sub(1),
            durable_index: inner.machine.durable_next().saturating_sub(1),
            revision: inner.machine.revision(),
            compacted_revision: inner.machine.compacted(),
            log_bytes: log.bytes(),
            watchers: inner.machine.hub().watchers(),
            sync: log.syncs(),
            timing: self.timing(),
            full: inner
                .machine
                .space()
                .refusal()
                .map(|error| error.to_string()),
            refused: inner.engine.group().refusal(),
            failure: inner.engine.failure().text(),
        }
    }

    async fn submit(&self, request: Request) -> Result<Reply, StoreError> {
        self.submit_with(request, Priority::Normal).await
    }

    async fn submit_with(&self, request: Request, priority: Priority) -> Result<Reply, StoreError> {
        let priority = if request.grows() {
            priority
        } else {
            Priority::Cleanup
        };
        if let Some(full) = self.inner.machine.space().refusal_of(priority) {
            return Err(full);
        }
        self.inner
            .submitter
            .submit(request, priority)
            .await?
            .map_err(StoreError::rejected)
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("cluster_id", &self.inner.cluster_id)
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}

impl Inner {
    fn close(&self) {
        // The thread may be waiting for space on a full disk.
        self.machine.space().set_patience(Patience::Nobody);
        self.stop.cancel();
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

type Ready = oneshot::Sender<Result<Inner, StoreError>>;

/// The store's thread.
fn run_thread(
    config: StoreConfig,
    transport: Arc<dyn Transport>,
    stop: CancellationToken,
    stopped: watch::Receiver<bool>,
    ready: Ready,
) {
    let mut builder = runtime::Builder::new_current_thread();
    if let Some(prioritize) = config.prioritize_thread {
        // The log's sync thread inherits it. Checkpoints and snapshots, on blocking threads, must not.
        prioritize(true);
        builder.on_thread_start(move || prioritize(false));
    }
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(source) => {
            let error = StoreError::io("start runtime", "pintle-store", source);
            drop(ready.send(Err(error)));
            return;
        }
    };
    runtime.block_on(async move {
        let start = async {
            let root = &config.data_dir;
            create_durably(&RealDisk, root)?;
            let disk = HeldDisk::new(root).map_err(|it| StoreError::io("open", root, it))?;
            let disk = Arc::new(disk);
            Running::start(&config, disk, transport, Group::default(), stop, stopped).await
        };
        let running = match start.await {
            Ok((running, inner)) => {
                // Nobody waits any more: the stop token was cancelled with that.
                drop(ready.send(Ok(inner)));
                running
            }
            Err(error) => {
                drop(ready.send(Err(error)));
                return;
            }
        };
        // No last checkpoint follows a panic, since the state may be half written.
        let panicked = crate::raft::runtime::PANICKED.with(CancellationToken::clone);
        let ended = panicked.run_until_cancelled(Box::pin(running.run())).await;
        assert!(ended.is_some(), "a task of the store panicked");
    });
}

/// What the thread owns.
struct Running {
    engine: Engine,
    proposer: Proposer,
    keeper: Keeper,
    leadership: watch::Sender<Leadership>,
    leads: watch::Sender<bool>,
    stop: CancellationToken,
    /// Where other members reach this one.
    address: String,
    keep_memory: Option<KeepMemory>,
    /// Dropped last: it holds the lock.
    data_dir: DataDir,
}

impl Running {
    async fn start(
        config: &StoreConfig,
        disk: Arc<dyn Disk>,
        transport: Arc<dyn Transport>,
        group: Group,
        stop: CancellationToken,
        stopped: watch::Receiver<bool>,
    ) -> Result<(Self, Inner), StoreError> {
        let data_dir = DataDir::open(Arc::clone(&disk), config)?;
        let config = &StoreConfig {
            node_id: data_dir.identity().node_id,
            ..config.clone()
        };
        let group = Arc::new(group);
        let failure = Arc::new(Failure::default());
        let wake = Arc::new(Wake::default());
        let hub = Arc::new(Hub::new(HubLimits {
            ring_events: config.watch_ring_events,
            ring_bytes: config.watch_ring_bytes,
            buffer: config.watch_buffer,
        }));
        let space = Space::open(Arc::clone(&disk), data_dir.root(), config.reserve_bytes)?;
        let space = Arc::new(space);
        let open_state = || {
            let (disk, space, hub) = (Arc::clone(&disk), Arc::clone(&space), Arc::clone(&hub));
            let path = data_dir.state();
            let settings = Settings {
                cache_bytes: config.cache_bytes,
                write_out: config.write_out,
            };
            Machine::open_on(disk, space, &path, settings, hub)
        };
        let salvage = if data_dir.salvage() {
            let machine = open_state()?;
            check_alone(&machine, data_dir.identity())?;
            let applied = machine.applied_state()?.0;
            machine.close();
            Some(Salvage { applied })
        } else {
            None
        };
        let mut wal = Wal::open(
            Arc::clone(&disk),
            &data_dir.wal(),
            config.segment_bytes,
            salvage,
        )?;
        let machine = Arc::new(open_state()?);
        check_agreement(&data_dir, &wal, &machine, salvage.is_some())?;
        if salvage.is_some() {
            renew_vote(&mut wal, config.node_id)?;
            data_dir.salvaged()?;
        }
        let log = LogStore::new(
            wal,
            Arc::clone(&machine),
            Arc::clone(&failure),
            Arc::clone(&wake),
            Arc::clone(&group),
        )?;
        let cluster_id = data_dir.identity().cluster_id.clone();
        space.set_patience(Patience::State);
        let started = Engine::start(Start {
            config,
            cluster_id: &cluster_id,
            joins: data_dir.identity().joined,
            log,
            machine: Arc::clone(&machine),
            wake: Arc::clone(&wake),
            failure,
            group,
            transport,
        })
        .await;
        space.set_patience(match started {
            Ok(_) => Patience::Everybody,
            Err(_) => Patience::Nobody,
        });
        let engine = started?;
        let (submitter, proposer) = propose::queue();
        let now = engine.refresh();
        let (leadership, is_followed) = watch::channel(now);
        let (leads, is_leader) = watch::channel(now.leads);
        let keeper = Keeper::new(engine.clone(), submitter.clone(), Arc::clone(&wake), config);
        let inner = Inner {
            cluster_id,
            engine: engine.clone(),
            machine,
            submitter,
            leadership: is_followed,
            leads: is_leader,
            stop: stop.clone(),
            stopped,
        };
        let running = Self {
            engine,
            proposer,
            keeper,
            leadership,
            leads,
            stop,
            address: config.peer_address.clone(),
            keep_memory: config.keep_memory,
            data_dir,
        };
        Ok((running, inner))
    }

    async fn run(self) {
        let Self {
            engine,
            proposer,
            keeper,
            leadership,
            leads,
            stop,
            address,
            keep_memory,
            data_dir,
        } = self;
        // At once, whatever else waits for the disk.
        let announce = async {
            let mut changes = engine.changes();
            let mut has_peers = false;
            loop {
                let now = engine.refresh();
                if has_peers != engine.group().has_peers() {
                    has_peers = !has_peers;
                    if let Some(keep_memory) = keep_memory {
                        keep_memory(has_peers);
                    }
                }
                leadership.send_if_modified(|seen| std::mem::replace(seen, now) != now);
                leads.send_if_modified(|seen| std::mem::replace(seen, now.leads) != now.leads);
                changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = proposer.run(&engine) => {}
            () = keeper.run() => {}
            () = announce => {}
            () = pulse::run(engine.clone()) => {}
            () = announce_address(&engine, &address) => {}
        }
        engine.machine().space().set_patience(Patience::Nobody);
        leads.send_replace(false);
        #[cfg(test)]
        let crashed = engine
            .group()
            .crashed
            .load(std::sync::atomic::Ordering::SeqCst);
        #[cfg(not(test))]
        let crashed = false;
        engine.stop().await;
        let machine = engine.machine();
        machine.hub().close();
        if !crashed
            && engine.failure().text().is_none()
            && !machine.space().is_full()
            && machine.durable_next() < machine.applied_next()
            && let Err(error) = machine.checkpoint()
        {
            // Nothing is lost: the log has it.
            tracing::warn!(error = chain(&error), "the last checkpoint failed");
        }
        machine.close();
        drop(data_dir);
    }
}

/// Makes the group know this member's address, should it have changed; then waits for ever.
async fn announce_address(engine: &Engine, address: &str) {
    while let Err(error) = engine.advertise(address).await {
        tracing::debug!(
            error = chain(&error),
            "failed to advertise this member's address"
        );
        tokio::time::sleep(ADDRESS_RETRY).await;
    }
    std::future::pending::<()>().await;
}

/// Has a member that is alone be elected anew, in a term after all that it knows of. Its newest vote may be lost
/// with a part of the log, and what it wrote in the term after an older one would sort before what the state
/// holds, and never be committed.
fn renew_vote(wal: &mut Wal, node: u64) -> Result<(), StoreError> {
    // At least where the state ends, see `Wal::open`.
    let last = wal.last().map(|last| last.term);
    let Some(term) = last.max(wal.vote().map(|vote| vote.term)) else {
        // Nothing is left: it forms its group again, which who has voted may not.
        return Ok(());
    };
    wal.save_vote(Vote {
        term,
        node,
        committed: false,
    })
}
