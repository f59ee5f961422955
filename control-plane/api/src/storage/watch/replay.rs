//! Reads events from the store's history while a watch is behind the watch cache's.

use std::sync::Arc;

use pintle_datastore::{Datastore, Watcher};
use pintle_kube_types::Status;
use pintle_store::{EventKind, WatchError, WatchEvent, WatchRequest, prefix_end};

use super::too_old;
use crate::storage::hub::{Change, Event, Hub, decode_entry};
use crate::storage::persist::{Storage, store_failed};

#[derive(Debug)]
pub(super) struct Replay {
    store: Datastore,
    hub: Arc<Hub>,
    open: Option<Box<Watcher>>,
}

impl Replay {
    pub(super) fn new(storage: &Storage) -> Self {
        Self {
            store: storage.store().clone(),
            hub: storage.hub().clone(),
            open: None,
        }
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// The next events under `scope` after a revision. Cancelling the future loses nothing.
    pub(super) async fn next(&mut self, scope: &str, after: u64) -> Result<Change, Status> {
        let open = if let Some(open) = self.open.take() {
            open
        } else {
            let watcher = self.store.watch(WatchRequest {
                start: scope.to_owned().into(),
                end: prefix_end(scope.as_bytes()),
                from_revision: Some(after + 1),
                progress: true,
                prev_kv: true,
            });
            Box::new(watcher.map_err(store_failed)?)
        };
        let next = self.open.insert(open).next().await;
        // The built-in store would queue events for a client that has stopped reading. An external etcd's watch is costly to open.
        if self.store.own().is_some() {
            self.close();
        }
        let batch = match next {
            Some(Ok(batch)) => batch,
            Some(Err(WatchError::SlowConsumer)) => return Ok(Change::Lost),
            Some(Err(WatchError::Compacted { compacted })) => {
                return Err(too_old(after, compacted));
            }
            Some(Err(WatchError::Closed)) | None => return Ok(Change::Closed),
        };
        self.hub.note_history_reader();
        let mut events = Vec::new();
        for mut event in batch.events {
            // The previous version may be compacted by now, or older than this server's root keys: the client relists.
            let has_prev = event.kind == EventKind::Delete || event.kv.version > 1;
            if (has_prev && event.prev.is_none())
                || self.hub.keyring().decrypt_event(&mut event).is_err()
            {
                return Err(too_old(after, batch.revision));
            }
            events.extend(stored_event(event).map(Arc::new));
        }
        Ok(Change::Events {
            events,
            revision: batch.revision.max(after),
        })
    }
}

fn stored_event(event: WatchEvent) -> Option<Event> {
    let prev = event
        .prev
        .and_then(|kv| decode_entry(kv.key, kv.value, kv.mod_revision).map(Arc::new));
    match event.kind {
        EventKind::Put => {
            let kv = event.kv;
            let entry = decode_entry(kv.key, kv.value, kv.mod_revision)?;
            Some(Event::new(false, Arc::new(entry), prev))
        }
        EventKind::Delete => {
            let prev = prev?;
            let entry = prev.at(event.kv.mod_revision);
            Some(Event::new(true, Arc::new(entry), Some(prev)))
        }
    }
}
