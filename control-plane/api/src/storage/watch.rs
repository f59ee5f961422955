//! What one client sees of a resource's changes: its namespace, its selectors, and the
//! transitions of objects that start or stop matching them.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use pintle_client::ObjectEventKind;
use pintle_datastore::Watcher;
use pintle_kube_types::status::Status;
use pintle_kube_types::{FieldSelector, LabelSelector};
use pintle_store::{EventKind, WatchError};
use tokio_util::sync::CancellationToken;

use super::hub::{Change, Cursor, Entry, Event, Query, decode_entry};
use crate::storage::convert::Converter;
use crate::storage::encryption::Keyring;
use crate::storage::fields::SelectableField;

mod converting;

use converting::Converting;

/// One event of a watch.
#[derive(Debug, Clone)]
pub struct ObjectEvent {
    /// What happened.
    pub kind: ObjectEventKind,
    /// At which revision; watching from it continues after this event.
    pub revision: u64,
    entry: Option<Arc<Entry>>,
    /// The object before the change, while the event waits for conversion.
    before: Option<Arc<Entry>>,
}

impl ObjectEvent {
    /// `"namespace/name"` or `"name"`; empty for bookmarks.
    pub fn key(&self) -> &str {
        self.entry.as_deref().map_or("", Entry::object_key)
    }

    /// The object's entry.
    pub fn entry(&self) -> Option<&Arc<Entry>> {
        self.entry.as_ref()
    }
}

/// Which objects of a resource a list or watch selects.
#[derive(Debug, Clone)]
pub struct Filter {
    /// Length of the resource's key prefix.
    pub prefix: usize,
    /// The fields that `fields` may name.
    pub selectable: Arc<[SelectableField]>,
    pub(crate) converter: Option<Arc<Converter>>,
    /// Ends watches when the resource's descriptor is replaced or removed.
    pub(crate) retired: CancellationToken,
    /// Prefix of the keys: the resource's, or that of one of its namespaces.
    pub scope: String,
    /// Whether `scope` is the key of the one object that is selected.
    pub(crate) exact: bool,
    /// Whether that object is selected only while it is terminating.
    pub(crate) terminating_only: bool,
    /// The label selector.
    pub labels: Option<LabelSelector>,
    /// The field selector on stored objects.
    pub fields: Option<FieldSelector>,
    /// Replaces `fields` where the selector applies to converted objects.
    pub(crate) served_fields: Option<FieldSelector>,
}

impl Filter {
    /// The watch cache's query for every object that may match, from the key `start` on.
    pub(crate) fn query<'a>(&'a self, start: &'a str) -> Query<'a> {
        let mut indexed = self.selectable.iter().filter(|field| field.indexed);
        Query {
            scope: &self.scope,
            start,
            index: indexed
                .find_map(|field| Some((field, self.fields.as_ref()?.required(&field.name)?))),
            limit: usize::MAX,
        }
    }

    /// Whether an object is selected.
    pub fn matches(&self, entry: &Entry) -> bool {
        let key = entry.store_key();
        if !key.starts_with(self.scope.as_bytes()) || (self.exact && key.len() != self.scope.len())
        {
            return false;
        }
        if self.terminating_only
            && (entry.resident().object()).is_ok_and(|it| it.deletion_timestamp().is_none())
        {
            return false;
        }
        if self.labels.is_none() && self.fields.is_none() {
            return true;
        }
        let selectable = entry.selectable(&self.selectable);
        self.labels
            .as_ref()
            .is_none_or(|labels| labels.matches_by(|name| selectable.label(name)))
            && self
                .fields
                .as_ref()
                .is_none_or(|fields| fields.matches_by(|name| selectable.field(name)))
    }

    /// Whether a converted object that [`matches`](Self::matches) in its stored form is selected.
    pub(crate) fn matches_served(&self, entry: &Entry) -> bool {
        self.served_fields.as_ref().is_none_or(|fields| {
            let selectable = entry.selectable(&self.selectable);
            fields.matches_by(|name| selectable.field(name))
        })
    }

    fn event(&self, event: &Event) -> Option<ObjectEvent> {
        let now = !event.deleted && self.matches(event.entry());
        let before = event.prev().is_some_and(|prev| self.matches(prev));
        let (kind, entry) = match (before, now) {
            (false, false) => return None,
            (false, true) => (ObjectEventKind::Added, event.entry().clone()),
            (true, true) => (ObjectEventKind::Modified, event.entry().clone()),
            (true, false) => (ObjectEventKind::Deleted, event.prev_at_change()?),
        };
        Some(ObjectEvent {
            kind,
            revision: entry.revision(),
            entry: Some(entry),
            before: event
                .prev()
                .filter(|_| before && self.converter.is_some())
                .cloned(),
        })
    }
}

#[derive(Debug)]
enum Source {
    /// The hub's shared history.
    Hub(Cursor),
    /// The store's own history, for a watch that begins before the hub's.
    Store {
        watcher: Box<Watcher>,
        reached: u64,
        keyring: Keyring,
    },
}

/// The data of a cold entry on its way from the store.
struct Loading(BoxFuture<'static, Result<Arc<Entry>, Status>>);

impl std::fmt::Debug for Loading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Loading").finish_non_exhaustive()
    }
}

/// One client's watch.
#[derive(Debug)]
pub struct ObjectWatch {
    filter: Filter,
    source: Source,
    ready: VecDeque<ObjectEvent>,
    /// Events on their way from `ready` to the client, if the resource has a converter.
    converting: Converting,
    /// Whether cold entries are loaded before they are delivered.
    needs_data: bool,
    /// Belongs to the first event of `ready`.
    loading: Option<Loading>,
    /// Why the watch ends, once what is ready was delivered.
    failure: Option<Status>,
    ended: bool,
}

impl ObjectWatch {
    pub(crate) fn from_hub(filter: Filter, mut cursor: Cursor) -> Self {
        cursor.narrow(&filter.query(""));
        Self {
            filter,
            source: Source::Hub(cursor),
            ready: VecDeque::new(),
            converting: Converting::default(),
            needs_data: true,
            loading: None,
            failure: None,
            ended: false,
        }
    }

    /// Begins with the present objects as `Added`.
    pub(crate) fn with_initial(filter: Filter, mut cursor: Cursor, mark_end: bool) -> Self {
        let snapshot = cursor.select(&filter.query(""));
        let mut ready: VecDeque<ObjectEvent> = snapshot
            .entries
            .into_iter()
            .filter(|entry| filter.matches(entry))
            .map(|entry| ObjectEvent {
                kind: ObjectEventKind::Added,
                revision: entry.revision(),
                entry: Some(entry),
                before: None,
            })
            .collect();
        if mark_end {
            ready.push_back(ObjectEvent {
                kind: ObjectEventKind::InitialEventsEnd,
                revision: snapshot.revision,
                entry: None,
                before: None,
            });
        }
        Self {
            ready,
            ..Self::from_hub(filter, cursor)
        }
    }

    /// A watch that says only why there is none: as Kubernetes, which has answered 200 by then.
    pub(crate) fn failed(filter: Filter, cursor: Cursor, failure: Status) -> Self {
        Self {
            failure: Some(failure),
            ..Self::from_hub(filter, cursor)
        }
    }

    pub(crate) fn from_store(
        filter: Filter,
        watcher: Watcher,
        after: u64,
        keyring: Keyring,
    ) -> Self {
        Self {
            filter,
            source: Source::Store {
                watcher: Box::new(watcher),
                reached: after,
                keyring,
            },
            ready: VecDeque::new(),
            converting: Converting::default(),
            needs_data: true,
            loading: None,
            failure: None,
            ended: false,
        }
    }

    /// Without `needs_data`, cold entries are delivered as they are.
    pub(crate) fn with_data(self, needs_data: bool) -> Self {
        Self { needs_data, ..self }
    }

    /// A bookmark for everything delivered so far.
    ///
    /// `None` while events are waiting: it would then not be true.
    pub fn bookmark(&mut self) -> Option<ObjectEvent> {
        if !self.ready.is_empty()
            || !self.converting.is_empty()
            || self.failure.is_some()
            || self.ended
        {
            return None;
        }
        let revision = match &mut self.source {
            Source::Hub(cursor) => {
                // Read before looking for events: what comes between has a later revision.
                let revision = cursor.bookmark_revision();
                if let Some(change) = cursor.take() {
                    self.accept(change);
                    return None;
                }
                revision
            }
            Source::Store { reached, .. } => *reached,
        };
        Some(ObjectEvent {
            kind: ObjectEventKind::Bookmark,
            revision,
            entry: None,
            before: None,
        })
    }

    /// The next event; waits while there is none. `None` when the server shuts down; an error
    /// is the last thing a watch says. Cancelling the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<ObjectEvent, Status>> {
        loop {
            if let Some(converter) = &self.filter.converter {
                match self
                    .converting
                    .next(converter, &self.filter, &mut self.ready)
                    .await
                {
                    Ok(Some(event)) => return Some(Ok(event)),
                    Ok(None) => {}
                    Err(failure) => {
                        self.ready.clear();
                        self.failure = Some(failure);
                    }
                }
            }
            if self.needs_data
                && let Some(entry) = self.ready.front_mut().and_then(|it| it.entry.as_mut())
                && entry.is_cold()
            {
                let loading = self.loading.get_or_insert_with(|| {
                    let entry = entry.clone();
                    Loading(Box::pin(async move { entry.load().await }))
                });
                let loaded = loading.0.as_mut().await;
                self.loading = None;
                match loaded {
                    Ok(whole) => *entry = whole,
                    Err(failure) => {
                        self.ready.clear();
                        self.failure = Some(failure);
                    }
                }
            }
            if let Some(event) = self.ready.pop_front() {
                return Some(Ok(event));
            }
            if let Some(failure) = self.failure.take() {
                self.ended = true;
                return Some(Err(failure));
            }
            if self.ended {
                return None;
            }
            let retired = &self.filter.retired;
            match &mut self.source {
                Source::Hub(cursor) => {
                    // Changes from before the retirement are still delivered.
                    let change = match cursor.take() {
                        Some(change) => change,
                        None => retired.run_until_cancelled(cursor.next_batch()).await?,
                    };
                    self.accept(change);
                }
                Source::Store {
                    watcher,
                    reached,
                    keyring,
                } => {
                    match retired.run_until_cancelled(watcher.next()).await? {
                        Some(Ok(mut batch)) => {
                            // History may be older than this server's root keys: the client relists.
                            let mut events = batch.events.iter_mut();
                            if events.any(|event| keyring.decrypt_event(event).is_err()) {
                                self.failure = Some(too_old(*reached, batch.revision));
                                continue;
                            }
                            *reached = batch.revision.max(*reached);
                            for event in batch.events {
                                if let Some(event) = stored_event(event)
                                    && let Some(event) = self.filter.event(&event)
                                {
                                    self.ready.push_back(event);
                                }
                            }
                        }
                        Some(Err(WatchError::Closed)) | None => self.ended = true,
                        Some(Err(WatchError::Compacted { compacted })) => {
                            self.failure = Some(too_old(*reached, compacted));
                        }
                        Some(Err(WatchError::SlowConsumer)) => self.failure = Some(too_slow()),
                    }
                }
            }
        }
    }

    fn accept(&mut self, change: Change) {
        match change {
            Change::Events { events, .. } => self
                .ready
                .extend(events.iter().filter_map(|event| self.filter.event(event))),
            Change::Lost => self.failure = Some(too_slow()),
            Change::Closed => self.ended = true,
        }
    }
}

fn stored_event(event: pintle_store::WatchEvent) -> Option<Event> {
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

/// The 410 of a watch or list from a revision that is no longer kept.
pub(crate) fn too_old(requested: u64, compacted: u64) -> Status {
    Status::expired(format!(
        "too old resource version: {requested} ({compacted})"
    ))
}

fn too_slow() -> Status {
    Status::expired("too old resource version: the watcher was too slow and was cut off".to_owned())
}
