//! `GetContainerEvents`. An event is only built while a client is subscribed.
//!
//! Exits come from the runtime, for both owners. Creations, starts and removals are those that a client asked for.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use pintle_runtime::RuntimeEvent;
use tokio_stream::wrappers::BroadcastStream;
use tonic::Status;

use crate::server::Core;
use crate::status::now;
use crate::v1::{ContainerEventResponse as Event, ContainerEventType as Kind};

impl Core {
    /// An event about a container or a sandbox, with the sandbox's present state.
    pub(crate) fn event(&self, kind: Kind, subject: &str, sandbox_id: &str) -> Option<Event> {
        if self.events.receiver_count() == 0 {
            return None;
        }
        let sandbox = self.runtime.sandbox(sandbox_id)?;
        Some(Event {
            container_id: subject.to_owned(),
            container_event_type: kind.into(),
            created_at: now(),
            pod_sandbox_status: Some(self.sandbox_status(&sandbox)),
            containers_statuses: self.container_statuses(&sandbox),
        })
    }

    pub(crate) fn send(&self, event: Option<Event>) {
        let _no_subscriber = event.map(|event| self.events.send(Arc::new(event)));
    }

    pub(crate) fn announce(&self, kind: Kind, subject: &str, sandbox_id: &str) {
        self.send(self.event(kind, subject, sandbox_id));
    }

    fn stopped(&self, event: &RuntimeEvent) -> Option<Event> {
        let (subject, sandbox_id) = match event {
            RuntimeEvent::ContainerExited {
                pod_uid,
                container_id,
                ..
            } => (container_id, pod_uid),
            RuntimeEvent::SandboxGone { pod_uid } => (pod_uid, pod_uid),
        };
        self.event(Kind::ContainerStoppedEvent, subject, sandbox_id)
    }

    /// The events from now on. A subscriber that falls behind gets an error, and has to list again.
    pub(crate) fn subscribe(self: Arc<Self>) -> BoxStream<'static, Result<Event, Status>> {
        let shutdown = self.shutdown.clone().cancelled_owned();
        let own = BroadcastStream::new(self.events.subscribe());
        let own = own.map(|event| event.map(|event| Some(Arc::unwrap_or_clone(event))));
        let exits = BroadcastStream::new(self.runtime.events());
        let exits = exits.map(move |event| event.map(|event| self.stopped(&event)));
        stream::select(own, exits)
            .filter_map(|event| std::future::ready(event.transpose()))
            .map(|event| event.map_err(|lag| Status::data_loss(format!("events were lost: {lag}"))))
            .take_until(shutdown)
            .boxed()
    }
}
