//! What one client sees of a resource's changes: its namespace, its selectors, and the
//! transitions of objects that start or stop matching them.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use pintle_client::ObjectEventKind;
use pintle_kube_types::status::Status;
use pintle_kube_types::{FieldSelector, LabelSelector};
use pintle_store::Hold;
use tokio_util::sync::CancellationToken;

use super::hub::{Change, Cursor, Entry, Event, Query};
use crate::storage::convert::Converter;
use crate::storage::fields::SelectableField;
use crate::storage::persist::Storage;

mod converting;
mod replay;

use converting::Converting;
use replay::Replay;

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
            labels: self.labels.as_ref(),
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
    cursor: Cursor,
    /// The cursor's [`reloads`](Cursor::reloads) at the start.
    reloads: u64,
    replay: Replay,
    /// Keeps the data of cold entries readable until the client has caught up.
    hold: Option<Hold>,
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
    pub(crate) fn new(storage: &Storage, filter: Filter, mut cursor: Cursor) -> Self {
        cursor.narrow(&filter.query(""));
        Self {
            filter,
            reloads: cursor.reloads(),
            cursor,
            replay: Replay::new(storage),
            hold: None,
            ready: VecDeque::new(),
            converting: Converting::default(),
            needs_data: true,
            loading: None,
            failure: None,
            ended: false,
        }
    }

    /// Begins with the present objects as `Added`.
    pub(crate) fn with_initial(
        storage: &Storage,
        filter: Filter,
        mut cursor: Cursor,
        mark_end: bool,
    ) -> Self {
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
        let mut watch = Self {
            ready,
            ..Self::new(storage, filter, cursor)
        };
        watch.hold_from(snapshot.revision);
        watch
    }

    fn hold_from(&mut self, revision: u64) {
        let mut entries = self.ready.iter().filter_map(ObjectEvent::entry);
        self.hold = entries.find_map(|it| it.hold(revision));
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
        // Read before looking for events: what comes between has a later revision.
        let newest = self.cursor.bookmark_revision();
        let revision = match self.cursor.take() {
            None => newest,
            Some(Change::Lost) => self.cursor.lost_at(&self.filter.scope)?,
            Some(change) => {
                self.replay.close();
                self.accept(change);
                return None;
            }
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
                self.hold.iter().for_each(Hold::renew);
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
            // Changes from before the retirement are still delivered.
            let change = if let Some(change) = self.cursor.take() {
                change
            } else {
                self.hold = None;
                self.replay.close();
                let retired = &self.filter.retired;
                retired
                    .run_until_cancelled(self.cursor.next_batch())
                    .await?
            };
            if matches!(change, Change::Lost) {
                self.failure = Box::pin(self.catch_up()).await.err();
            } else {
                self.replay.close();
                self.accept(change);
            }
        }
    }

    /// Moves a cursor that is before the hub's history towards it.
    async fn catch_up(&mut self) -> Result<(), Status> {
        if self.cursor.reloads() != self.reloads {
            // The store may have been restored, with another history.
            let message = "too old resource version: the watch cache was reloaded";
            return Err(Status::expired(message));
        }
        let Filter { scope, retired, .. } = &self.filter;
        let Some(after) = self.cursor.lost_at(scope) else {
            return Ok(());
        };
        // A selector may drop every event of a long history.
        tokio::task::yield_now().await;
        let next = retired.run_until_cancelled(self.replay.next(scope, after));
        let change = next.await.unwrap_or(Ok(Change::Closed))?;
        if let Change::Events { revision, .. } = &change {
            self.cursor.seek(*revision);
        }
        self.accept(change);
        Ok(())
    }

    fn accept(&mut self, change: Change) {
        match change {
            Change::Events { events, .. } => {
                let selected = events.iter().filter_map(|event| self.filter.event(event));
                self.ready.extend(selected);
                // A deletion shows the version before it.
                self.hold_from(self.ready.front().map_or(0, |it| it.revision - 1));
            }
            Change::Lost => {}
            Change::Closed => self.ended = true,
        }
    }
}

/// The 410 of a watch or list from a revision that is no longer kept.
pub(crate) fn too_old(requested: u64, compacted: u64) -> Status {
    Status::expired(format!(
        "too old resource version: {requested} ({compacted})"
    ))
}
