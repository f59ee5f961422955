//! Logs, exec, attach, port-forward and metrics, as the control plane asks for them.
//!
//! Watches the OpenStream messages of the session; for each it calls back with a stream of its
//! own and serves it. Changes nothing but what runs inside containers at a user's wish. Who
//! reacts next: `kubectl`, at the other end.
//!
//! - [`logs`]: reads CRI log files; [`follow`] waits for more.
//! - Exec, attach and port-forward are shared with CRI: [`pintle_cri::streaming`].

mod attach;
mod backlog;
pub mod follow;
pub mod logs;
mod seek;
pub mod status;
pub mod upgrade;
mod volume_move;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use pintle_cri::streaming::{exec, port_forward};
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::stream_frame::Frame;
use pintle_proto::node::{Channel, MetricsTarget, OpenStream, StreamFrame};
use pintle_streaming::{FRAME_BYTES, Outcome, Sender};
use pintle_util::error::chain;
use pintle_view::Clock;
use pintle_volumes::local::Local;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::pod::{ContainerEntry, PodEntry, PodTable};
use crate::runtime::Runtime;
use crate::session::SessionHandle;
use crate::session::requests::StreamRequests;
use crate::stats::{Page, PageError, Pages};

/// Answers the JSON of a rehearsal's request.
pub type Rehearse =
    std::sync::Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> + Send + Sync>;

/// The room.
#[derive(Clone)]
pub struct Streams {
    runtime: Runtime,
    table: PodTable,
    session: SessionHandle,
    pages: Pages,
    upgrades: upgrade::Handler,
    statuses: status::Handler,
    volumes: Local,
    rehearse: Rehearse,
    clock: Clock,
}

impl Streams {
    /// The room.
    pub fn new(
        runtime: Runtime,
        table: PodTable,
        session: SessionHandle,
        pages: Pages,
        (upgrades, statuses): (upgrade::Handler, status::Handler),
        (volumes, rehearse): (Local, Rehearse),
        clock: Clock,
    ) -> Self {
        Self {
            runtime,
            table,
            session,
            pages,
            upgrades,
            statuses,
            volumes,
            rehearse,
            clock,
        }
    }

    /// Serves until it is dropped.
    pub async fn run(&self, requests: &mut StreamRequests) {
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => {
                        streams.spawn(Box::pin(self.clone().serve(request)));
                    }
                    None => return,
                },
                Some(ended) = streams.join_next(), if !streams.is_empty() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a stream panicked");
                    }
                }
            }
        }
    }

    async fn serve(self, request: OpenStream) {
        let Some(mut client) = self.session.client() else {
            return;
        };
        let (sender, frames) = Sender::channel();
        let greeted = sender.frame(Frame::StreamId(request.stream_id)).await;
        let mut incoming = match client.stream(ReceiverStream::new(frames)).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                tracing::debug!(%status, "the control plane rejected the stream");
                return;
            }
        };
        if greeted.is_err() {
            return;
        }
        let outcome = match request.target {
            Some(target) => match self.target(target, &mut incoming, &sender).await {
                Ok(outcome) | Err(outcome) => outcome,
            },
            None => Outcome::BadRequest("the stream has no target".to_owned()),
        };
        if sender
            .frame(Frame::Status(outcome.to_json()))
            .await
            .is_err()
        {
            tracing::trace!("the stream closed before its status was sent");
        }
        drop(sender);
        // Dropping the call while frames are on their way would reset it, and they with it.
        // A slow client may take any time; HTTP/2 keepalive detects a lost server.
        while let Ok(Some(_)) = incoming.message().await {}
    }

    /// Fails if the pod or container is missing.
    async fn target(
        &self,
        target: Target,
        incoming: &mut Streaming<StreamFrame>,
        sender: &Sender,
    ) -> Result<Outcome, Outcome> {
        Ok(match target {
            Target::Logs(it) => {
                let (uid, pod) = self.find(&it.pod_uid, &it.namespace, &it.pod)?;
                let container = container(&pod, &it.container)?;
                logs::serve(&it, &uid, &pod, container, &self.table, &self.clock, sender).await
            }
            Target::Exec(it) => {
                let (uid, pod) = self.find(&it.pod_uid, &it.namespace, &it.pod)?;
                let run = running(container(&pod, &it.container)?)?;
                exec::exec(&self.runtime, &it, &uid, run, incoming, sender).await
            }
            Target::Attach(it) => {
                let (uid, pod) = self.find(&it.pod_uid, &it.namespace, &it.pod)?;
                let container = container(&pod, &it.container)?;
                let slow = attach::slow_client(&pod.pod, &container.name, it.stdin);
                let run = running(container)?;
                exec::attach(&self.runtime, &it, slow, &uid, run, incoming, sender).await
            }
            Target::PortForward(it) => {
                let (uid, _) = self.find(&it.pod_uid, &it.namespace, &it.pod)?;
                port_forward::serve(&self.runtime, &it, &uid, incoming, sender).await
            }
            Target::Metrics(target) => self.page(&target, sender).await,
            Target::Rehearsal(target) => match (self.rehearse)(target.request).await {
                Ok(body) => send_json(body.into(), sender).await,
                Err(message) => Outcome::BadRequest(message),
            },
            Target::Status(_) => match self.statuses.get().await {
                Ok(body) => send_json(body, sender).await,
                Err(message) => Outcome::Internal(message),
            },
            Target::Upgrade(target) => self.upgrades.serve(target, incoming, sender).await,
            Target::VolumeMove(target) => {
                Box::pin(volume_move::serve(&self.volumes, target, incoming, sender)).await
            }
            Target::Volume(target) => tokio::select! {
                served = Box::pin(self.volumes.serve(target)) => match served {
                    Ok(snapshot) => {
                        let _hangup = sender.data(Channel::Stdout, snapshot).await;
                        Outcome::Success
                    }
                    Err(error) => Outcome::Caused(error.message, serde_json::json!(error.cause)),
                },
                _end = incoming.message() => Outcome::Internal("cancelled".to_owned()),
            },
        })
    }

    async fn page(&self, target: &MetricsTarget, sender: &Sender) -> Outcome {
        match self.pages.get(&target.path, &target.query).await {
            Ok(page) => send_page(page, sender).await,
            Err(error @ PageError::NotFound) => Outcome::NotFound(error.to_string()),
            Err(PageError::Query(error)) => Outcome::BadRequest(error.to_string()),
            Err(error) => Outcome::Internal(chain(&error)),
        }
    }

    fn find(&self, uid: &str, namespace: &str, name: &str) -> Result<(String, PodEntry), Outcome> {
        let found = if uid.is_empty() {
            self.table.find(namespace, name)
        } else {
            // The API names a static pod by the UID of its mirror.
            let is_static = |it: &(String, PodEntry)| pintle_view::static_pod::is_static(&it.1.pod);
            let own = self.table.get(uid).map(|pod| (uid.to_owned(), pod));
            own.or_else(|| self.table.find(namespace, name).filter(is_static))
        };
        found.ok_or_else(|| Outcome::NotFound(format!("pods \"{name}\" not found")))
    }
}

async fn send_json(body: Bytes, sender: &Sender) -> Outcome {
    let content_type = "application/json";
    send_page(Page { content_type, body }, sender).await
}

/// Sends a page on stdout. Its media type comes first, on stderr.
async fn send_page(page: Page, sender: &Sender) -> Outcome {
    let head = [(Channel::Stderr, Bytes::from(page.content_type))];
    let chunks = page.body.chunks(FRAME_BYTES);
    let chunks = chunks.map(|chunk| (Channel::Stdout, page.body.slice_ref(chunk)));
    let frames: Vec<_> = head.into_iter().chain(chunks).collect();
    for (channel, data) in frames {
        if sender.data(channel, data).await.is_err() {
            break;
        }
    }
    Outcome::Success
}

/// The id of a container's current run.
fn running(container: &ContainerEntry) -> Result<&str, Outcome> {
    let missing = || Outcome::Internal(format!("container not found (\"{}\")", container.name));
    container.running.as_deref().ok_or_else(missing)
}

/// A container by name; without a name, the only one.
fn container<'a>(pod: &'a PodEntry, name: &str) -> Result<&'a ContainerEntry, Outcome> {
    let found = if name.is_empty() {
        pod.containers.first()
    } else {
        pod.containers
            .iter()
            .find(|container| container.name == name)
    };
    found.ok_or_else(|| {
        Outcome::BadRequest(format!(
            "container {name} is not valid for pod {}",
            pod.summary.name
        ))
    })
}
