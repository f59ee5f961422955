//! A watch of everything under the prefix, that outlives the connections it runs over.
//!
//! Watches etcd; the mirror and watchers of the past react. After a break it goes on at the
//! revision after the last one it delivered, at whichever member answers.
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
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::client::{Client, MAX_MESSAGE};
use super::connection::Use;
use super::keyspace::{Keyspace, from_number, to_number};

/// Pause before a watch that broke is opened again.
const RETRY: Backoff = Backoff::from_millis(50, 1000);

/// What was to come next is compacted up to this revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Compacted(pub(super) Revision);

/// See the module.
#[derive(Debug)]
pub(super) struct Stream {
    client: Arc<Client>,
    keyspace: Keyspace,
    purpose: Use,
    prev_kv: bool,
    /// Everything up to here was delivered.
    seen: Revision,
    open: Option<Open>,
    pause: Duration,
}

/// The watch at one member.
#[derive(Debug)]
struct Open {
    answers: Streaming<pb::WatchResponse>,
    /// Ends the request, and with it the watch at etcd, when this goes.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl Stream {
    /// Delivers what comes after `seen`.
    pub(super) fn after(
        client: Arc<Client>,
        keyspace: Keyspace,
        purpose: Use,
        prev_kv: bool,
        seen: Revision,
    ) -> Self {
        Self {
            client,
            keyspace,
            purpose,
            prev_kv,
            seen,
            open: None,
            pause: RETRY.first,
        }
    }

    /// The next events, of whole revisions; waits for them, and for etcd. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<WatchBatch, Compacted> {
        loop {
            let answer = match self.answer().await {
                Ok(answer) => answer,
                Err(cause) => {
                    self.open = None;
                    self.client.failed(format!("etcd's watch ended: {cause}"));
                    tokio::time::sleep(self.pause).await;
                    self.pause = RETRY.after(self.pause);
                    continue;
                }
            };
            if answer.compact_revision > 0 {
                self.open = None;
                return Err(Compacted(from_number(answer.compact_revision)));
            }
            self.pause = RETRY.first;
            if answer.created {
                self.client.works();
            }
            let events: Vec<_> = answer
                .events
                .into_iter()
                .filter_map(|event| self.keyspace.event(&event))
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

    /// What the watch says next; opens it when it is not.
    async fn answer(&mut self) -> Result<pb::WatchResponse, String> {
        if self.open.is_none() {
            self.open = Some(open(&self.client, self.purpose, self.request()).await?);
        }
        let open = self.open.as_mut().ok_or("the stream is closed")?;
        let answer = open.answers.message().await;
        let answer = answer.map_err(|status| status.message().to_owned())?;
        let answer = answer.ok_or("closed by the etcd member")?;
        if answer.canceled && answer.compact_revision == 0 {
            return Err(answer.cancel_reason);
        }
        Ok(answer)
    }

    fn request(&self) -> pb::WatchCreateRequest {
        let (key, range_end) = self.keyspace.all();
        pb::WatchCreateRequest {
            key,
            range_end,
            // 0 would be "from now on".
            start_revision: to_number(self.seen.max(1)),
            prev_kv: self.prev_kv,
            ..pb::WatchCreateRequest::default()
        }
    }
}

async fn open(
    client: &Client,
    purpose: Use,
    create: pb::WatchCreateRequest,
) -> Result<Open, String> {
    let (connection, origin) = client.connection(purpose).await?;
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
    let answers = WatchClient::with_origin(connection, origin)
        .max_decoding_message_size(MAX_MESSAGE)
        .watch(call)
        .await
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    Ok(Open {
        answers,
        _requests: requests,
    })
}
