//! The Watch service: many watches on one stream.
//!
//! Watches the client's requests and, through one store watcher per watch, its keys; changes
//! nothing but what the stream has to say. One task drives a stream and owns all of it:
//!
//! ```text
//!   requests ──▶ ┌ Stream ┐ ──▶ answers (bounded: a slow client stops the task)
//!   watchers ──▶ └────────┘
//! ```
//! While a client reads slowly its watchers wait in the store; one that is cut off there starts
//! again from where it was, out of the history, so a client loses events only to compaction.

use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::HeaderMap;
use pintle_proto::etcd::etcdserverpb as pb;
use pintle_proto::etcd::mvccpb;
use pintle_store::{
    EventKind, Revision, Said, StoreError, WatchBatch, WatchError, WatchEvent, WatchRequest,
    WatchSet,
};
use prost::Message as _;
use tonic::{Status, Streaming};

use super::answers::{Answers, Gone, encode_shared};
use super::error::{COMPACTED, from_store, no_leader, stopped};
use super::{Etcd, keyspace};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

/// Largest answer to a client that asked for fragments; etcd's limit with its defaults.
const FRAGMENT_BYTES: usize = 2 << 20;
/// A stream whose client wants a leader ends when there has been none for this long; etcd's, with
/// its defaults.
const LEADERLESS: Duration = Duration::from_secs(3);
/// Speaks of all watches of a stream, or of none.
const NO_WATCH: i64 = -1;

impl Etcd {
    /// Answers what a stream asks for.
    pub(super) fn watch(
        &self,
        headers: &HeaderMap,
        requests: Streaming<pb::WatchRequest>,
        answers: Answers,
    ) -> Result<(), Status> {
        // Clients that ask for it rather hear of a lost leader, and go to another member, than wait.
        let needs_leader = headers.contains_key("hasleader");
        if needs_leader && self.store().condition().leader.is_none() {
            return Err(no_leader());
        }
        let stream = Stream {
            etcd: self.clone(),
            answers,
            watches: HashMap::new(),
            running: self.store().watch_set(),
            next_id: 0,
            progress: None,
        };
        self.inner.tasks.spawn(stream.run(requests, needs_leader));
        Ok(())
    }
}

/// One stream.
struct Stream {
    etcd: Etcd,
    answers: Answers,
    watches: HashMap<i64, Watch>,
    running: WatchSet<Manner>,
    next_id: i64,
    /// The client asked how far all watches have seen; answered when it is this far.
    progress: Option<Revision>,
}

/// One watch.
struct Watch {
    /// Its `start_revision`; 0 if it has none.
    from: Revision,
    start: Bytes,
    end: Bytes,
    prev_kv: bool,
    manner: Manner,
}

/// How a watch wants to be answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Manner {
    /// Kinds of events it does not want.
    filters: Vec<i32>,
    /// Answers may come in parts.
    fragment: bool,
    /// It wants to hear how far it has seen.
    progress: bool,
}

impl Manner {
    /// What of a batch the client wants.
    fn events(&self, batch: &WatchBatch) -> Vec<mvccpb::Event> {
        let wants = |event: &&WatchEvent| {
            let left_out = match event.kind {
                EventKind::Put => FilterType::Noput,
                EventKind::Delete => FilterType::Nodelete,
            };
            !self.filters.contains(&left_out.into())
        };
        batch
            .events
            .iter()
            .filter(wants)
            .cloned()
            .map(event)
            .collect()
    }
}

impl Stream {
    async fn run(mut self, mut requests: Streaming<pb::WatchRequest>, needs_leader: bool) {
        let stop = self.etcd.inner.shutdown.clone();
        let store = self.etcd.store().clone();
        let mut leaderless = pin!(async {
            loop {
                store.leaderless(LEADERLESS).await;
                // An election takes longer on slow disks and links.
                let election = store.write_latency() * 2;
                if tokio::time::timeout(election, store.led()).await.is_err() {
                    return;
                }
            }
        });
        let mut gone = pin!(self.answers.gone());
        loop {
            let done = tokio::select! {
                request = requests.next() => match request {
                    Some(Ok(request)) => self.request(request).await,
                    // A half-closed stream is a client that has gone.
                    None | Some(Err(_)) => return,
                },
                said = self.running.next() => self.all_said(said).await,
                () = &mut gone => return,
                () = &mut leaderless, if needs_leader => return self.answers.fail(no_leader()),
                () = stop.cancelled() => return self.answers.fail(stopped()),
            };
            if done.is_err() || self.answers.flush().await.is_err() {
                return;
            }
        }
    }

    async fn request(&mut self, request: pb::WatchRequest) -> Result<(), Gone> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => {
                if self.watches.remove(&request.watch_id).is_none() {
                    return Ok(());
                }
                self.running.end(request.watch_id);
                self.send(pb::WatchResponse {
                    watch_id: request.watch_id,
                    canceled: true,
                    ..self.response()
                })
                .await?;
                self.answer_progress().await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let revision = self.etcd.store().bookmark_watchers();
                self.progress = Some(revision);
                self.answer_progress().await
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), Gone> {
        // Everything after this revision is delivered, so the client may go on from it.
        let now = self.etcd.store().revision();
        let from = match u64::try_from(request.start_revision) {
            Ok(from) if from > 0 => from,
            _ => now + 1,
        };
        let id = match self.pick_id(&request) {
            Ok(id) => id,
            Err(reason) => {
                let refused = pb::WatchResponse {
                    watch_id: NO_WATCH,
                    created: true,
                    canceled: true,
                    cancel_reason: reason.to_owned(),
                    ..self.response()
                };
                return self.send(refused).await;
            }
        };
        // As in etcd, an empty key is the smallest one.
        let key: &[u8] = if request.key.is_empty() {
            &[0]
        } else {
            &request.key
        };
        let (start, end) = keyspace::range(key, &request.range_end);
        let watch = Watch {
            from: request.start_revision.try_into().unwrap_or(0),
            start,
            end,
            prev_kv: request.prev_kv,
            manner: Manner {
                filters: request.filters,
                fragment: request.fragment,
                progress: request.progress_notify,
            },
        };
        self.watches.insert(id, watch);
        let created = pb::WatchResponse {
            header: Some(self.etcd.header(now)),
            watch_id: id,
            created: true,
            ..pb::WatchResponse::default()
        };
        self.answers.add(&created).await?;
        self.start(id, from).await?;
        self.hurry_progress();
        Ok(())
    }

    /// A watch that begins while the client waits to hear how far all have seen says so itself only
    /// when something happens.
    fn hurry_progress(&self) {
        if self.progress.is_some() {
            self.etcd.store().bookmark_watchers();
        }
    }

    /// The id asked for, or one that is free.
    fn pick_id(&mut self, request: &pb::WatchCreateRequest) -> Result<i64, &'static str> {
        let end = &request.range_end[..];
        if !end.is_empty() && end != [0] && request.key[..] >= *end {
            return Err("mvcc: watcher range is empty");
        }
        if request.watch_id != 0 {
            return if self.watches.contains_key(&request.watch_id) {
                Err("mvcc: duplicate watch ID provided on the WatchStream")
            } else {
                Ok(request.watch_id)
            };
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    /// Starts a watch, or starts it again, with the events from a revision on.
    async fn start(&mut self, id: i64, from: Revision) -> Result<(), Gone> {
        let Some(watch) = self.watches.get(&id) else {
            return Ok(());
        };
        let request = WatchRequest {
            start: watch.start.clone(),
            end: watch.end.clone(),
            from_revision: Some(from),
            progress: true,
            prev_kv: watch.prev_kv,
        };
        match self.running.start(id, request, watch.manner.clone()) {
            Ok(()) => Ok(()),
            Err(StoreError::Compacted { compacted, .. }) => self.compacted(id, compacted).await,
            Err(error) => {
                let reason = from_store(&error).message().to_owned();
                self.cancel(id, reason, 0).await
            }
        }
    }

    /// Takes what some watches said, and what others have to say without being waited for.
    async fn all_said(&mut self, first: Said<Manner>) -> Result<(), Gone> {
        let mut next = Some(first);
        while let Some(said) = next {
            self.said(said).await?;
            next = self.running.now();
        }
        Ok(())
    }

    async fn said(&mut self, said: Said<Manner>) -> Result<(), Gone> {
        let ids = said.watches;
        match said.news {
            Ok(batch) => {
                self.deliver(&ids, &said.manner, &batch).await?;
                return self.answer_progress().await;
            }
            // They waited for this client longer than the store could.
            Err(WatchError::SlowConsumer) => {
                // Not before all of them are back.
                let wanted = self.progress.take();
                for id in ids {
                    self.start(id, said.seen + 1).await?;
                }
                self.progress = wanted;
                self.hurry_progress();
                return self.answer_progress().await;
            }
            Err(WatchError::Compacted { compacted }) => {
                for id in ids {
                    self.compacted(id, compacted).await?;
                }
            }
            Err(WatchError::Closed) => {
                self.answers.flush().await?;
                self.answers.fail(stopped());
                return Err(Gone);
            }
        }
        Ok(())
    }

    /// Tells watches of a batch. There may be thousands: nothing is looked up for each.
    async fn deliver(
        &mut self,
        ids: &[i64],
        manner: &Manner,
        batch: &WatchBatch,
    ) -> Result<(), Gone> {
        let events = manner.events(batch);
        // Without events it says how far they have seen, which the client hears when it wanted to.
        if events.is_empty() && !(batch.events.is_empty() && manner.progress) {
            return Ok(());
        }
        let header = self.etcd.header(batch.revision);
        let parts = if manner.fragment && !events.is_empty() {
            fragments(events, FRAGMENT_BYTES)
        } else {
            vec![events]
        };
        let last = parts.len() - 1;
        let parts = parts.into_iter().enumerate().map(|(at, events)| {
            encode_shared(&pb::WatchResponse {
                header: Some(header),
                events,
                fragment: at < last,
                ..pb::WatchResponse::default()
            })
        });
        let parts: Vec<_> = parts.collect();
        for id in ids {
            for part in &parts {
                self.answers.add_shared(*id, part).await?;
            }
        }
        Ok(())
    }

    /// Tells the client how far all its watches have seen, once that is as far as it asked.
    async fn answer_progress(&mut self) -> Result<(), Gone> {
        let Some(wanted) = self.progress else {
            return Ok(());
        };
        if self.running.seen().is_some_and(|seen| seen < wanted) {
            return Ok(());
        }
        self.progress = None;
        if self.watches.values().any(|watch| watch.from > wanted + 1) {
            // The client would resume that watch from before its start.
            return Ok(());
        }
        self.send(pb::WatchResponse {
            header: Some(self.etcd.header(wanted)),
            watch_id: NO_WATCH,
            ..pb::WatchResponse::default()
        })
        .await
    }

    async fn compacted(&mut self, id: i64, compacted: Revision) -> Result<(), Gone> {
        self.cancel(id, COMPACTED.to_owned(), compacted).await
    }

    async fn cancel(&mut self, id: i64, reason: String, compacted: Revision) -> Result<(), Gone> {
        self.watches.remove(&id);
        self.running.end(id);
        self.send(pb::WatchResponse {
            watch_id: id,
            canceled: true,
            cancel_reason: reason,
            compact_revision: compacted.cast_signed(),
            ..self.response()
        })
        .await?;
        self.answer_progress().await
    }

    fn response(&self) -> pb::WatchResponse {
        pb::WatchResponse {
            header: Some(self.etcd.header_now()),
            ..pb::WatchResponse::default()
        }
    }

    async fn send(&mut self, response: pb::WatchResponse) -> Result<(), Gone> {
        self.answers.add(&response).await
    }
}

fn event(event: WatchEvent) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => mvccpb::event::EventType::Put,
        EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(keyspace::key_value(event.kv)),
        prev_kv: event.prev.map(keyspace::key_value),
    }
}

/// Splits events into parts of at most `limit` bytes, or one event.
fn fragments(events: Vec<mvccpb::Event>, limit: usize) -> Vec<Vec<mvccpb::Event>> {
    let mut parts: Vec<Vec<mvccpb::Event>> = Vec::new();
    let mut bytes = 0;
    for event in events {
        // The field's tag and length come to at most six bytes.
        let length = event.encoded_len() + 6;
        match parts.last_mut() {
            Some(part) if bytes + length <= limit => part.push(event),
            _ => {
                parts.push(vec![event]);
                bytes = 0;
            }
        }
        bytes += length;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_keep_order_and_limit() {
        let event = |length: usize| mvccpb::Event {
            kv: Some(mvccpb::KeyValue {
                value: vec![b'x'; length].into(),
                ..mvccpb::KeyValue::default()
            }),
            ..mvccpb::Event::default()
        };
        let lengths = [10, 10, 500, 10, 10];
        let parts = fragments(lengths.map(event).to_vec(), 100);
        let counts: Vec<_> = parts.iter().map(Vec::len).collect();
        assert_eq!(counts, [2, 1, 2]);
        assert!(fragments(Vec::new(), 100).is_empty());
    }
}
