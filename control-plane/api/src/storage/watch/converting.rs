//! Converts the events of a watch in batches, and applies the selectors that need converted objects.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use pintle_client::ObjectEventKind::{Added, Deleted, Modified};
use pintle_kube_types::Status;

use super::{Filter, ObjectEvent};
use crate::storage::convert::Converter;

/// Most events converted at a time.
const BATCH: usize = 500;

#[derive(Default)]
pub(super) struct Converting {
    /// Kept here, so that a cancelled read does not cancel a call to a webhook.
    in_flight: Option<BoxFuture<'static, Result<Vec<ObjectEvent>, Status>>>,
    done: std::vec::IntoIter<ObjectEvent>,
}

impl std::fmt::Debug for Converting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Converting").finish_non_exhaustive()
    }
}

impl Converting {
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_none() && self.done.len() == 0
    }

    /// The next converted event; `None` once `ready` is used up. Cancelling the future loses nothing.
    pub(super) async fn next(
        &mut self,
        converter: &Arc<Converter>,
        filter: &Filter,
        ready: &mut VecDeque<ObjectEvent>,
    ) -> Result<Option<ObjectEvent>, Status> {
        loop {
            if let Some(batch) = &mut self.in_flight {
                let converted = batch.await;
                self.in_flight = None;
                self.done = converted?.into_iter();
            }
            let next = self.done.next();
            if next.is_some() || ready.is_empty() {
                return Ok(next);
            }
            let events = ready.drain(..ready.len().min(BATCH)).collect();
            let late = filter.served_fields.as_ref().map(|_| filter.clone());
            self.in_flight = Some(Box::pin(convert(converter.clone(), late, events)));
        }
    }
}

async fn convert(
    converter: Arc<Converter>,
    filter: Option<Filter>,
    mut events: Vec<ObjectEvent>,
) -> Result<Vec<ObjectEvent>, Status> {
    let mut entries = Vec::new();
    for event in &mut events {
        // The entry of a deletion has a later revision than its content was written at.
        if event.kind == Deleted {
            event.entry = None;
        } else if filter.is_none() {
            event.before = None;
        }
        entries.extend(event.before.iter().chain(&event.entry).cloned());
    }
    converter.serve(&mut entries).await?;
    let mut entries = entries.into_iter();
    events.retain_mut(|event| {
        let sides = [event.before.take(), event.entry.take()];
        if sides.iter().all(Option::is_none) {
            return true;
        }
        let [before, now] = sides.map(|side| {
            let served = side.and_then(|_| entries.next());
            served.filter(|entry| filter.as_ref().is_none_or(|it| it.matches_served(entry)))
        });
        (event.kind, event.entry) = match (before, now) {
            (None, None) => return false,
            (Some(before), None) => (Deleted, Some(Arc::new(before.at(event.revision)))),
            (Some(_), now) => (Modified, now),
            (None, now) if filter.is_some() => (Added, now),
            (None, now) => (event.kind, now),
        };
        true
    });
    Ok(events)
}
