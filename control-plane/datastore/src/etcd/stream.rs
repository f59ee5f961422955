//! A watch of everything under the prefix, that outlives the connections it runs over.
//!
//! Watches etcd; the mirror and watchers of the past react. After a break it goes on at the
//! revision after the last one it delivered, at whichever member answers. A member whose disk stalls
//! keeps the watch open and silent, so the watch also moves when a change that is due does not arrive.
//!
//! It always asks for one revision more than it needs, the last one it has, and leaves that one
//! out: etcd takes a watch from the very revision that it compacted up to, of which deletions
//! are already forgotten. So it refuses exactly when something would be missing.

use std::sync::Arc;
use std::time::Duration;

use pintle_proto::etcd::etcdserverpb as pb;
use pintle_proto::etcd::etcdserverpb::watch_client::WatchClient;
use pintle_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use pintle_store::{Revision, WatchBatch};
use pintle_util::backoff::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::client::{Client, MAX_MESSAGE};
use super::error::describe;
use super::keyspace::{Keyspace, from_number, to_number};
use super::member::{Link, Member, Use};

/// Pause before a watch that broke is opened again.
const RETRY: Backoff = Backoff::from_millis(50, 1000);
/// How long a change that is due may take to reach the mirror.
const MIRROR_LIMIT: Duration = Duration::from_secs(2);
/// The same for past changes, which etcd must read from its disk.
const HISTORY_LIMIT: Duration = Duration::from_secs(5);

/// What was to come next is compacted up to this revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Compacted(pub(super) Revision);

/// See the module.
#[derive(Debug)]
pub(super) struct Stream {
    source: Source,
    deadline: Deadline,
    /// Everything up to here was delivered.
    seen: Revision,
    pause: Duration,
}

/// What is watched, and where.
#[derive(Debug)]
pub(super) struct Source {
    client: Arc<Client>,
    keyspace: Keyspace,
    purpose: Use,
    prev_kv: bool,
    /// The etcd cluster whose revisions are meant.
    cluster: u64,
    member: Option<(Arc<Member>, Link)>,
    open: Option<Open>,
}

/// The watch at one member.
#[derive(Debug)]
struct Open {
    answers: Streaming<pb::WatchResponse>,
    /// Ends the request, and with it the watch at etcd, when this goes.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

/// Why a watch gave no response.
enum Break {
    Failed(String),
    /// Another cluster, at this revision, has replaced the watched one.
    Replaced(Revision),
}

/// When a change that is known to exist must have been delivered.
#[derive(Debug)]
struct Deadline {
    /// The revision of the newest such change.
    due: watch::Receiver<Revision>,
    /// The awaited revision, and until when.
    armed: Option<(Revision, Instant)>,
    /// Each miss doubles the limit, so that a large value gets through a slow link in the end.
    misses: u32,
}

impl Deadline {
    /// Returns when it is missed. Cancel safe.
    async fn missed(&mut self, seen: Revision, purpose: Use, latency: Duration) {
        if self.armed.take_if(|(due, _)| *due <= seen).is_some() {
            self.misses = 0;
        }
        let (due, at) = if let Some(armed) = self.armed {
            armed
        } else {
            let due = self.due.wait_for(|due| *due > seen).await.map(|due| *due);
            let Ok(due) = due else {
                return std::future::pending().await;
            };
            // The history is read at its client's pace, so any progress will do.
            let (due, limit) = match purpose {
                Use::History => (seen + 1, HISTORY_LIMIT),
                _ => (due, MIRROR_LIMIT),
            };
            let limit = crate::stretch(limit, latency) * (1 << self.misses.min(16));
            *self.armed.insert((due, Instant::now() + limit))
        };
        sleep_until(at).await;
        tracing::debug!(due, seen, "etcd's watch is late");
        (self.armed, self.misses) = (None, self.misses + 1);
    }
}

impl Stream {
    /// Delivers what comes after `seen`. `due` announces revisions that the watch is sure to deliver.
    pub(super) fn after(source: Source, seen: Revision, due: watch::Receiver<Revision>) -> Self {
        Self {
            source,
            deadline: Deadline {
                due,
                armed: None,
                misses: 0,
            },
            seen,
            pause: RETRY.first,
        }
    }

    /// The next events, of whole revisions; waits for them, and for etcd. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<WatchBatch, Compacted> {
        let source = &mut self.source;
        loop {
            let (purpose, latency) = (source.purpose, source.client.latency());
            let answer = tokio::select! {
                biased;
                answer = source.answer(self.seen) => answer,
                () = self.deadline.missed(self.seen, purpose, latency) => {
                    source.leave("its watch is not making progress");
                    continue;
                }
            };
            let answer = match answer {
                Ok(answer) => answer,
                Err(Break::Replaced(revision)) => return Err(Compacted(revision)),
                Err(Break::Failed(cause)) => {
                    if source.leave(&cause) {
                        source.client.failed(format!("etcd's watch ended: {cause}"));
                    }
                    tokio::time::sleep(self.pause).await;
                    self.pause = RETRY.after(self.pause);
                    continue;
                }
            };
            if answer.compact_revision > 0 {
                source.open = None;
                return Err(Compacted(from_number(answer.compact_revision)));
            }
            self.pause = RETRY.first;
            if answer.created {
                source.client.works();
            }
            let events: Vec<_> = answer
                .events
                .into_iter()
                .filter_map(|event| source.keyspace.event(&event))
                .filter(|event| event.kv.mod_revision > self.seen)
                .collect();
            if let Some(last) = events.last() {
                self.seen = last.kv.mod_revision;
                return Ok(WatchBatch {
                    revision: self.seen,
                    events,
                });
            }
        }
    }
}

impl Source {
    pub(super) fn new(
        client: Arc<Client>,
        keyspace: Keyspace,
        purpose: Use,
        prev_kv: bool,
        cluster: u64,
    ) -> Self {
        Self {
            client,
            keyspace,
            purpose,
            prev_kv,
            cluster,
            member: None,
            open: None,
        }
    }

    /// Closes the watch, and has the next one prefer another member. Returns whether it was at a member.
    fn leave(&mut self, cause: &str) -> bool {
        self.open = None;
        let left = self.member.take();
        left.map(|(member, link)| member.failed(Some(&link), cause))
            .is_some()
    }

    /// What the watch says next; opens it when it is not.
    async fn answer(&mut self, seen: Revision) -> Result<pb::WatchResponse, Break> {
        let open = if let Some(open) = &mut self.open {
            open
        } else {
            self.member = None;
            let linked = Box::pin(self.client.link(self.purpose)).await;
            let (member, link) = linked.map_err(Break::Failed)?;
            if link.cluster != self.cluster {
                return Err(Break::Replaced(link.revision));
            }
            self.member = Some((member, link.clone()));
            let opened = Box::pin(open(link, self.request(seen))).await;
            self.open.insert(opened.map_err(Break::Failed)?)
        };
        let cause = match open.answers.message().await {
            Ok(Some(answer)) if !answer.canceled || answer.compact_revision > 0 => {
                return Ok(answer);
            }
            Ok(Some(answer)) => answer.cancel_reason,
            Ok(None) => "closed by the etcd member".to_owned(),
            Err(status) => describe(&status),
        };
        Err(Break::Failed(cause))
    }

    fn request(&self, seen: Revision) -> pb::WatchCreateRequest {
        let (key, range_end) = self.keyspace.all();
        pb::WatchCreateRequest {
            key,
            range_end,
            // 0 would be "from now on".
            start_revision: to_number(seen.max(1)),
            prev_kv: self.prev_kv,
            ..pb::WatchCreateRequest::default()
        }
    }
}

async fn open(link: Link, create: pb::WatchCreateRequest) -> Result<Open, String> {
    let (requests, outbound) = mpsc::channel(1);
    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    requests
        .try_send(create)
        .map_err(|error| error.to_string())?;
    let mut call = Request::new(ReceiverStream::new(outbound));
    // A member that has lost its leader ends the watch, instead of being silent for ever.
    call.metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    let answers = WatchClient::with_origin(link.connection, link.origin)
        .max_decoding_message_size(MAX_MESSAGE)
        .watch(call)
        .await
        .map_err(|status| describe(&status))?
        .into_inner();
    Ok(Open {
        answers,
        _requests: requests,
    })
}
