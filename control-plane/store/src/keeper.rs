//! What has to happen after a while: checkpoints, lease ends, compaction, bookmarks, and an end
//! of the time when the disk is full.
//!
//! Watches the state machine's positions, the leases and leadership; asks the engine for
//! checkpoints, proposes the end of leases and compactions, and sends bookmarks to watchers. It
//! sleeps until the next thing is due, and for ever when nothing is: an idle store uses no CPU.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pintle_util::error::chain;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::key_value::Revision;
use crate::raft::Engine;
use crate::raft::propose::Submitter;
use crate::raft::timing::MIN_ELECTION_TIMEOUT;
use crate::request::Request;
use crate::space::{PROBE, Priority};

/// The end of a lease is proposed again when it was not applied by then, or later on slow disks and links.
const LEASE_RETRY: Duration = Duration::from_secs(2);
/// The longest retention of history on a full disk: only compaction frees the space of deleted keys.
const RETENTION_WHEN_FULL: Duration = Duration::from_secs(15);
/// Leases ended per turn.
const LEASES_AT_ONCE: usize = 256;
/// How often in a row a checkpoint of little log is postponed. It writes some 90 KiB, however few entries it covers.
const POSTPONEMENTS: u32 = 9;

/// Wakes the keeper. Cheap while it is awake or has a timer running anyway.
#[derive(Debug, Default)]
pub(crate) struct Wake {
    awake: AtomicBool,
    notify: Notify,
}

impl Wake {
    /// Something was applied.
    pub(crate) fn changed(&self) {
        if !self.awake.swap(true, Ordering::AcqRel) {
            self.notify.notify_one();
        }
    }

    /// Something may be due earlier than the keeper believes.
    pub(crate) fn now(&self) {
        self.awake.store(true, Ordering::Release);
        self.notify.notify_one();
    }
}

/// The task.
pub(crate) struct Keeper {
    engine: Engine,
    submitter: Submitter,
    wake: Arc<Wake>,
    checkpoint_delay: Duration,
    checkpoint_bytes: u64,
    progress_interval: Duration,
    retention: Option<Duration>,
    checkpoint_due: Option<Instant>,
    /// How often the next checkpoint may still be postponed. The first is not, because it covers the replayed log.
    postponements: u32,
    bookmark_due: Option<Instant>,
    bookmarked: Revision,
    /// When, and up to where, history is forgotten.
    compaction: Option<(Instant, Revision)>,
    compacted: Revision,
    /// The compacted revision of the database at the last attempt to shrink it.
    shrunk: Option<Revision>,
    /// When to look whether the disk is still full.
    probe_due: Option<Instant>,
    /// Whether it is waiting for the disk. Only one can write to the database at a time.
    is_writing: bool,
    leads: bool,
    /// The term of which the deadlines of leases are.
    term: u64,
}

impl Keeper {
    /// Makes the task.
    pub(crate) fn new(
        engine: Engine,
        submitter: Submitter,
        wake: Arc<Wake>,
        config: &StoreConfig,
    ) -> Self {
        let compacted = engine.machine().compacted();
        let bookmarked = engine.machine().revision();
        Self {
            engine,
            submitter,
            wake,
            checkpoint_delay: config.checkpoint_delay,
            checkpoint_bytes: config.checkpoint_bytes,
            progress_interval: config.progress_interval,
            retention: config.history_retention,
            checkpoint_due: None,
            postponements: 0,
            bookmark_due: None,
            bookmarked,
            compaction: None,
            compacted,
            shrunk: None,
            probe_due: None,
            is_writing: false,
            leads: false,
            term: 0,
        }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(mut self) {
        self.plan_checkpoint(true);
        let mut changes = self.engine.changes();
        // Neither proposals nor the disk are waited for: the next turn must come even if one hangs.
        let mut proposals = FuturesUnordered::new();
        let mut writing = FuturesUnordered::new();
        loop {
            self.follow_leadership();
            let now = Instant::now();
            for request in self.turn(now) {
                let submitter = self.submitter.clone();
                proposals.push(
                    async move { submitter.submit(request, Priority::Cleanup).await }.map(
                        |outcome| {
                            if let Err(error) = outcome {
                                tracing::debug!(
                                    error = chain(&error),
                                    "store maintenance proposal failed"
                                );
                            }
                        },
                    ),
                );
            }
            writing.extend(self.write(now));
            if !self.is_armed() {
                // The next change must wake the keeper, so that its timers get armed; it may
                // just have been applied.
                self.wake.awake.store(false, Ordering::Release);
                if self.has_news() {
                    continue;
                }
            }
            let due = self.next_due();
            let timer = async {
                match due {
                    Some(due) => sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.wake.notify.notified() => {}
                () = changes.changed() => {}
                Some(()) = proposals.next(), if !proposals.is_empty() => {}
                Some(()) = writing.next(), if !writing.is_empty() => self.is_writing = false,
                () = timer => {}
            }
        }
    }

    fn follow_leadership(&mut self) {
        let now = self.engine.refresh();
        let new_term = now.term != self.term;
        if new_term || self.leads && !now.leads {
            // Others may have led since this was last looked at.
            self.engine.machine().leases().lock().disarm(new_term);
        }
        (self.leads, self.term) = (now.leads, now.term);
    }

    /// Whether every timer runs that a change would start.
    fn is_armed(&self) -> bool {
        let compacts = self.leads && self.retention.is_some();
        self.checkpoint_due.is_some()
            && self.bookmark_due.is_some()
            && (self.compaction.is_some() || !compacts)
    }

    /// Whether a timer should run that does not.
    fn has_news(&self) -> bool {
        let machine = self.engine.machine();
        let revision = machine.revision();
        let compacts = self.leads && self.retention.is_some();
        self.has_to_scrub() && !self.is_writing
            || self.checkpoint_due.is_none() && machine.durable_next() < machine.applied_next()
            || self.bookmark_due.is_none() && revision > self.bookmarked
            || compacts && self.compaction.is_none() && revision > self.compacted
    }

    fn next_due(&self) -> Option<Instant> {
        let lease = if self.leads {
            self.engine.machine().leases().lock().next_deadline()
        } else {
            None
        };
        // Only a leader acts on this timer. On a former one it would stay due, and starve the other tasks.
        let compaction = self.compaction.filter(|_| self.leads).map(|(due, _)| due);
        let checkpoint = self.checkpoint_due.filter(|_due| !self.is_writing);
        let all = [
            checkpoint,
            self.bookmark_due,
            compaction,
            lease,
            self.probe_due,
        ];
        all.into_iter().flatten().min()
    }

    /// Does what is due and answers what is to be proposed.
    fn turn(&mut self, now: Instant) -> Vec<Request> {
        let mut requests = Vec::new();
        self.look_for_space(now);
        self.bookmark(now);
        if self.leads {
            requests.extend(self.compact(now));
            requests.extend(self.end_leases());
        }
        requests
    }

    /// Decides to end the leases whose time is over.
    fn end_leases(&self) -> impl Iterator<Item = Request> + use<> {
        let mut leases = self.engine.machine().leases().lock();
        // Not before the book is in hand: what was granted meanwhile would end early.
        let now = Instant::now();
        let is_overdue = |deadline| now > deadline + MIN_ELECTION_TIMEOUT;
        if self.engine.group().has_peers() && leases.next_deadline().is_some_and(is_overdue) {
            // This leader was paused, so no holder could renew. They get the time that an election would give them.
            leases.disarm(false);
        }
        leases.arm(now);
        let retry = LEASE_RETRY.max(self.engine.group().timings.response_timeout() * 2);
        let expired = leases.expired(now, retry, LEASES_AT_ONCE);
        let term = self.term;
        let expire = move |id| Request::LeaseExpire { id, term };
        expired.into_iter().map(expire)
    }

    /// While the disk is full: frees what the log takes, once, and sees whether that or somebody
    /// else has helped.
    fn look_for_space(&mut self, now: Instant) {
        let space = self.engine.machine().space();
        if !space.is_full() {
            self.probe_due = None;
            return;
        }
        match self.probe_due {
            Some(due) if due > now => {}
            Some(_) => {
                space.probe();
                self.probe_due = space.is_full().then(|| now + PROBE);
            }
            None => {
                self.checkpoint_due = Some(now);
                self.probe_due = Some(now + PROBE);
            }
        }
    }

    /// Begins what takes the disk's time, if any is due and none is under way: a checkpoint, and then a step of
    /// removing what cannot be read any more.
    fn write(&mut self, now: Instant) -> Option<impl Future<Output = ()> + use<>> {
        let takes_checkpoint = self.wants_checkpoint(now);
        let scrubs = self.has_to_scrub() && !self.is_writing;
        let shrinks = !takes_checkpoint && !scrubs && self.wants_to_shrink();
        if !takes_checkpoint && !scrubs && !shrinks {
            return None;
        }
        self.is_writing = true;
        let engine = self.engine.clone();
        let rest = self.checkpoint_delay;
        Some(async move {
            if takes_checkpoint && let Err(error) = engine.checkpoint().await {
                tracing::debug!(error = chain(&error), "failed to take a checkpoint");
                // The engine has stopped, and would say so again at once.
                sleep(rest).await;
            }
            if (scrubs || shrinks)
                && engine.failure().text().is_none()
                && let Err(error) = scrub(&engine, shrinks).await
            {
                engine.failure().report(&error);
            }
        })
    }

    /// True once after each compaction that reaches the database of a full disk.
    fn wants_to_shrink(&mut self) -> bool {
        let machine = self.engine.machine();
        if self.is_writing || !machine.space().is_full() {
            return false;
        }
        let compacted = machine.base().ok().map(|base| base.state().compacted);
        std::mem::replace(&mut self.shrunk, compacted) != compacted
    }

    /// Whether a checkpoint is to begin now. One that is only wanted gets its time.
    fn wants_checkpoint(&mut self, now: Instant) -> bool {
        let machine = self.engine.machine();
        if machine.durable_next() >= machine.applied_next() {
            self.checkpoint_due = None;
            return false;
        }
        let due = *self
            .checkpoint_due
            .get_or_insert(now + self.checkpoint_delay);
        if self.is_writing {
            return false;
        }
        let has_peers = self.engine.group().has_peers();
        let is_full = self.engine.log().wants_checkpoint();
        let is_forced = is_full || has_peers && machine.has_new_members();
        if !is_forced && due > now {
            return false;
        }
        if !is_forced && self.may_postpone() {
            self.postponements -= 1;
            self.checkpoint_due = Some(now + self.checkpoint_delay);
            return false;
        }
        self.postponements = POSTPONEMENTS;
        self.plan_checkpoint(!is_full);
        // Looked at again after a while, should it have come to nothing.
        self.checkpoint_due = Some(now + self.checkpoint_delay);
        true
    }

    /// Whether a checkpoint would cover little, such as an idle cluster's Lease renewals, and free no space.
    fn may_postpone(&self) -> bool {
        let machine = self.engine.machine();
        let stored = machine.base().ok().map(|base| base.state().compacted);
        self.postponements > 0
            && self.engine.log().since_checkpoint() < self.checkpoint_bytes / 256
            && stored == Some(machine.compacted())
            && !machine.space().is_full()
    }

    /// Sets how much log forces the next checkpoint. All members write the same log. After a rest, or a start,
    /// each begins to count somewhere else, or else all would be busy with their databases at the same time,
    /// each time.
    fn plan_checkpoint(&self, has_rested: bool) {
        let group = self.engine.group();
        let bytes = if has_rested && group.has_peers() {
            group.random(self.checkpoint_bytes)
        } else {
            self.checkpoint_bytes
        };
        self.engine.log().set_checkpoint_after(bytes);
    }

    fn bookmark(&mut self, now: Instant) {
        let revision = self.engine.machine().revision();
        if revision <= self.bookmarked {
            self.bookmark_due = None;
            return;
        }
        let due = *self
            .bookmark_due
            .get_or_insert(now + self.progress_interval);
        if due <= now {
            let hub = self.engine.machine().hub();
            hub.progress();
            // Otherwise the last burst of writes would stay in memory for as long as few others follow.
            hub.expire(self.bookmarked);
            self.bookmarked = revision;
            self.bookmark_due = None;
        }
    }

    /// Whether there is something to remove; never again after a failure.
    fn has_to_scrub(&self) -> bool {
        self.engine.machine().needs_scrub() && self.engine.failure().text().is_none()
    }

    fn compact(&mut self, now: Instant) -> Option<Request> {
        let retention = self.retention?;
        if let Some((due, _)) = &mut self.compaction
            && self.engine.machine().space().is_full()
        {
            *due = (now + RETENTION_WHEN_FULL).min(*due);
        }
        let revision = self.engine.machine().revision();
        let request = match self.compaction {
            Some((due, target)) if due <= now => {
                self.compaction = None;
                self.compacted = target;
                (target > self.engine.machine().compacted()).then_some(Request::Compact(target))
            }
            _ => None,
        };
        if self.compaction.is_none() && revision > self.compacted {
            self.compaction = Some((now + retention, revision));
        }
        request
    }
}

/// Removes some of what cannot be read any more. Between two steps writes get their turn. The last step `shrinks` the file.
async fn scrub(engine: &Engine, shrinks: bool) -> Result<(), StoreError> {
    let machine = Arc::clone(engine.machine());
    let _writer = engine.machine().writer().lock().await;
    let scrub = move || {
        if shrinks {
            machine.shrink()
        } else {
            machine.scrub().map(drop)
        }
    };
    engine.group().off_thread("compact", scrub).await
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::store::simulation::{Cluster, put};

    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_is_postponed_only_while_it_covers_little_and_frees_nothing() {
        let cluster = Cluster::start(1, 7, |_| {}).await;
        let store = &cluster.stores[&1];
        let is_durable_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            let health = store.health();
            health.durable_index == health.applied_index
        };
        put(store, "a", "1").await.unwrap();
        assert!(is_durable_after(40).await, "the first one");
        sleep(Duration::from_mins(1)).await;

        put(store, "a", "2").await.unwrap();
        assert!(!is_durable_after(290).await);
        assert!(is_durable_after(20).await);

        put(store, "a", &"x".repeat(64 << 10)).await.unwrap();
        assert!(is_durable_after(40).await, "a large write");
        store.compact(store.revision()).await.unwrap();
        assert!(is_durable_after(40).await, "a compaction");
        cluster.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn members_take_their_checkpoints_one_after_the_other() {
        let cluster = Cluster::start(5, 41, |config| config.checkpoint_bytes = 1 << 20).await;
        // Everything is on disk then.
        sleep(Duration::from_mins(6)).await;
        let durable = || {
            let stores = cluster.stores.iter();
            stores.map(|(id, store)| (*id, store.health().durable_index))
        };
        let before: BTreeMap<u64, u64> = durable().collect();
        let mut taken = BTreeMap::new();
        let value = "x".repeat(16 << 10);
        let written = Instant::now();
        for at in 0..70 {
            put(&cluster.stores[&1], "a", &value).await.unwrap();
            for (id, index) in durable() {
                if index > before[&id] {
                    taken.entry(id).or_insert(at);
                }
            }
        }
        // Nothing but the log's size had the keepers look.
        assert!(written.elapsed() < StoreConfig::default().progress_interval);
        assert_eq!(taken.len(), 5, "{taken:?}");
        let times: BTreeSet<i32> = taken.values().copied().collect();
        assert!(times.len() > 2, "{taken:?}");
        cluster.shutdown().await;
    }
}
