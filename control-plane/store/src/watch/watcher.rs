//! One subscription, from any kept revision to the newest and on.
//!
//! Watches its queue in the hub and, while it starts before the hub's ring, the tables;
//! changes nothing; its owner reacts. The hand-over from tables to ring is without gap or
//! repetition: the hub admits the watcher at the revision the tables were read up to.

use std::sync::Arc;

use super::hub::{Change, End, Mailbox, Range, Subscription, Taken};
use super::{WatchBatch, WatchError, WatchEvent, WatchRequest};
use crate::error::StoreError;
use crate::key_value::{KeyValue, Revision};
use crate::mvcc::Machine;
use crate::mvcc::history::PastError;

/// Events per batch, about: a revision is never split.
const BATCH: usize = 256;

/// One subscription; dropping it ends it.
pub struct Watcher {
    machine: Arc<Machine>,
    range: Range,
    progress: bool,
    prev_kv: bool,
    set: Option<(Arc<Mailbox>, i64)>,
    phase: Phase,
}

/// What a watcher has to say right now.
pub(crate) enum Said {
    /// The next batch.
    Batch(WatchBatch),
    /// The last thing.
    End(WatchError),
    /// Ask again: it is on its way through the past.
    NotYet,
    /// Its subscription will wake whoever waits. Said for ever after the end.
    Nothing,
}

enum Phase {
    /// Reading the tables, from this revision on.
    Past(Revision),
    /// In the hub.
    Live(Arc<Subscription>),
    /// The error was answered.
    Ended,
}

impl Watcher {
    /// Starts a watch.
    pub(crate) fn start(machine: &Arc<Machine>, request: WatchRequest) -> Result<Self, StoreError> {
        Self::start_in(machine, request, None)
    }

    /// Starts a watch that belongs to a set.
    pub(crate) fn start_in(
        machine: &Arc<Machine>,
        request: WatchRequest,
        set: Option<(&Arc<Mailbox>, i64)>,
    ) -> Result<Self, StoreError> {
        let range = Range {
            start: request.start,
            end: request.end,
        };
        let compacted = machine.compacted();
        if let Some(from) = request.from_revision
            && compacted > 0
            && (from < compacted || (from == compacted && set.is_none()))
        {
            return Err(StoreError::Compacted {
                requested: from,
                compacted,
            });
        }
        let from = request.from_revision.map(|from| from.max(1));
        let phase = match machine
            .hub()
            .subscribe(&range, from, request.progress, false, set)
        {
            Some(subscription) => Phase::Live(subscription),
            None => Phase::Past(from.unwrap_or(1)),
        };
        Ok(Self {
            machine: Arc::clone(machine),
            range,
            progress: request.progress,
            prev_kv: request.prev_kv,
            set: set.map(|(mailbox, number)| (Arc::clone(mailbox), number)),
            phase,
        })
    }

    /// The next batch. `Some(Err(_))` is the last thing a watcher says; afterwards `None`.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        loop {
            match self.poll() {
                Said::Batch(batch) => return Some(Ok(batch)),
                Said::End(error) => return Some(Err(error)),
                // A long way without a matching event must not hold up other tasks.
                Said::NotYet => tokio::task::yield_now().await,
                Said::Nothing => match &self.phase {
                    Phase::Live(subscription) => subscription.woken().await,
                    Phase::Past(_) | Phase::Ended => return None,
                },
            }
        }
    }

    /// What there is to say, without waiting.
    pub(crate) fn poll(&mut self) -> Said {
        match &self.phase {
            Phase::Ended => Said::Nothing,
            Phase::Past(from) => self.read_past(*from),
            Phase::Live(subscription) => match subscription.take(BATCH) {
                Taken::Changes(changes) => self.say(&changes),
                Taken::Bookmark(revision) => Said::Batch(WatchBatch {
                    revision,
                    events: Vec::new(),
                }),
                Taken::End(End::Slow) => self.fail(WatchError::SlowConsumer),
                Taken::End(End::Closed) => self.fail(WatchError::Closed),
                Taken::Nothing => Said::Nothing,
            },
        }
    }

    /// Whether a watch of the same that begins at `from`, or now, would see just what this one is
    /// yet to see.
    pub(crate) fn is_before(&self, from: Option<Revision>) -> bool {
        let Phase::Live(subscription) = &self.phase else {
            return false;
        };
        from.is_none_or(|from| from > self.machine.compacted())
            && self.machine.hub().is_before(subscription, from)
    }

    /// One step through the tables.
    fn read_past(&mut self, from: Revision) -> Said {
        let hub = self.machine.hub();
        let progress = self.progress;
        // The stretch up to here may have been without events: nobody was told that it is past.
        let set = self.set.as_ref();
        let set = set.map(|(mailbox, number)| (mailbox, *number));
        let subscribed = hub.subscribe(&self.range, Some(from), progress, progress, set);
        if let Some(subscription) = subscribed {
            self.phase = Phase::Live(subscription);
            return Said::NotYet;
        }
        match self
            .machine
            .past(from, &self.range.start, &self.range.end, BATCH)
        {
            Ok(stretch) => {
                self.phase = Phase::Past(stretch.next);
                if stretch.changes.is_empty() {
                    Said::NotYet
                } else {
                    self.say(&stretch.changes)
                }
            }
            Err(PastError::Compacted(compacted)) => self.fail(WatchError::Compacted { compacted }),
            Err(PastError::Store(error)) => self.unreadable(&error),
        }
    }

    fn batch(&self, changes: &[Arc<Change>]) -> Result<WatchBatch, StoreError> {
        let events = changes
            .iter()
            .flat_map(|change| &change.events)
            .filter(|event| self.range.contains(&event.kv.key))
            .map(|event| {
                Ok(WatchEvent {
                    kind: event.kind,
                    kv: event.kv.clone(),
                    prev: self.before(event)?,
                })
            });
        Ok(WatchBatch {
            revision: changes.last().map_or(0, |change| change.revision),
            events: events.collect::<Result<_, StoreError>>()?,
        })
    }

    fn say(&mut self, changes: &[Arc<Change>]) -> Said {
        match self.batch(changes) {
            Ok(batch) => Said::Batch(batch),
            Err(error) => self.unreadable(&error),
        }
    }

    fn unreadable(&mut self, error: &StoreError) -> Said {
        tracing::error!(error = error as &dyn std::error::Error, "watch failed");
        self.fail(WatchError::Closed)
    }

    /// What a change replaced; `None` also when that was compacted meanwhile.
    fn before(&self, event: &WatchEvent) -> Result<Option<KeyValue>, StoreError> {
        match &event.prev {
            Some(prev) if self.prev_kv && prev.lacks_value() => {
                self.machine.version(&prev.key, prev.mod_revision)
            }
            Some(prev) if self.prev_kv => Ok(Some(prev.clone())),
            _ => Ok(None),
        }
    }

    fn fail(&mut self, error: WatchError) -> Said {
        self.leave();
        self.phase = Phase::Ended;
        Said::End(error)
    }

    fn leave(&self) {
        if let Phase::Live(subscription) = &self.phase {
            self.machine.hub().unsubscribe(subscription);
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.leave();
    }
}

impl std::fmt::Debug for Watcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watcher")
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}
