//! One subscription to the cluster's keys, from any revision that etcd has kept.
//!
//! Watches the mirror's changes; those that lie before them are read from etcd first, and with
//! the last of these the mirror's are joined, without gap or repetition: the position is all there
//! is to it.

use pintle_store::{Revision, WatchBatch, WatchError, WatchRequest};
use tokio::sync::watch;

use super::EtcdStore;
use super::member::Use;
use super::mirror::{Found, Range};
use super::stream::{Compacted, Stream};

/// A watcher that asked to be told how far it has seen is told after this many revisions.
const PROGRESS: Revision = 512;

/// See the module; dropping it ends it.
#[derive(Debug)]
pub(crate) struct Watcher {
    store: EtcdStore,
    changes: watch::Receiver<Revision>,
    range: Range,
    prev_kv: bool,
    progress: bool,
    /// Everything up to here was looked at.
    position: Revision,
    /// Everything up to here was told.
    told: Revision,
    /// While what it wants is not in the mirror any more.
    past: Option<Stream>,
    ended: bool,
}

impl Watcher {
    pub(super) fn new(store: EtcdStore, request: WatchRequest) -> Self {
        let changes = store.inner.mirror.changes();
        let position = match request.from_revision {
            Some(from) => from.saturating_sub(1),
            None => store.revision(),
        };
        Self {
            store,
            changes,
            range: Range {
                start: request.start,
                end: request.end,
            },
            prev_kv: request.prev_kv,
            progress: request.progress,
            position,
            told: position,
            past: None,
            ended: false,
        }
    }

    /// As [`pintle_store::Watcher::next`].
    pub(crate) async fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        let stop = self.store.inner.supervisor.shutdown();
        while !self.ended {
            let batch = match stop.run_until_cancelled(self.step()).await {
                Some(Ok(batch)) => batch,
                Some(Err(Compacted(compacted))) => {
                    self.ended = true;
                    self.store.compacted_up_to(compacted);
                    return Some(Err(WatchError::Compacted { compacted }));
                }
                None => {
                    self.ended = true;
                    return Some(Err(WatchError::Closed));
                }
            };
            self.position = batch.revision;
            let is_due = self.progress && self.position >= self.told + PROGRESS;
            if !batch.events.is_empty() || is_due {
                self.told = self.position;
                return Some(Ok(batch));
            }
        }
        None
    }

    /// The next changes, of which none may be of the range. Cancel safe.
    async fn step(&mut self) -> Result<WatchBatch, Compacted> {
        loop {
            self.changes.borrow_and_update();
            let mirror = &self.store.inner.mirror;
            match mirror.after(self.position, &self.range, self.prev_kv) {
                Found::Changes(batch) => {
                    self.past = None;
                    return Ok(batch);
                }
                Found::Nothing => {
                    self.past = None;
                    // The sender lives as long as the store, which is held here.
                    drop(self.changes.changed().await);
                }
                Found::Past => {
                    // The history of an etcd that has replaced another is no continuation.
                    let compacted = self.store.compacted();
                    if self.past.is_none() && self.position < compacted {
                        return Err(Compacted(compacted));
                    }
                    let past = self.past.get_or_insert_with(|| {
                        self.store.stream(Use::History, self.position, self.prev_kv)
                    });
                    let batch = past.next().await?;
                    return Ok(WatchBatch {
                        revision: batch.revision,
                        events: self.range.of(batch.events, self.prev_kv),
                    });
                }
            }
        }
    }
}
