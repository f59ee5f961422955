//! Events, with the agent as their source.
//!
//! Watches what the rooms announce; changes Event objects through the session. The control
//! plane names, counts and rate-limits them. While there is no session a few hundred wait,
//! and further ones are dropped.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::mpsc;

use crate::{ApiObject, Clock, ControlPlane, RequestError};

/// Events that may wait for the session.
const WAITING: usize = 512;
/// `source.component`, as the kubelet's.
const COMPONENT: &str = "kubelet";

/// An Event about the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// `Warning` instead of `Normal`.
    pub warning: bool,
    /// Reason, e.g. `Started`.
    pub reason: &'static str,
    /// The words.
    pub message: String,
    /// Field path of the container it is about.
    pub field_path: Option<String>,
}

/// Where rooms put their Events. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventSink {
    sender: mpsc::Sender<Event>,
    clock: Clock,
    node_name: Arc<str>,
}

/// Sends them; the other end of an [`EventSink`].
#[derive(Debug)]
pub struct Events {
    receiver: mpsc::Receiver<Event>,
}

impl EventSink {
    /// A sink for the agent of `node_name`, and its other end.
    pub fn new(node_name: &str, clock: Clock) -> (Self, Events) {
        let (sender, receiver) = mpsc::channel(WAITING);
        let sink = Self {
            sender,
            clock,
            node_name: node_name.into(),
        };
        (sink, Events { receiver })
    }

    /// Records an Event about a pod.
    pub fn pod(&self, pod: &Pod, announcement: Announcement) {
        let about = reference(pod, announcement.field_path);
        self.record(
            about,
            announcement.warning,
            announcement.reason,
            announcement.message,
        );
    }

    /// Records a warning about a pod, with a reason that is computed at run time.
    pub fn pod_warning(&self, pod: &Pod, reason: &str, message: String) {
        self.record(reference(pod, None), true, reason, message);
    }

    /// Records a warning about a pod, with annotations.
    pub fn annotated(
        &self,
        pod: &Pod,
        reason: &str,
        message: String,
        annotations: BTreeMap<String, String>,
    ) {
        let mut event = self.event(reference(pod, None), true, reason, message);
        event.metadata.annotations = Some(annotations).filter(|it| !it.is_empty());
        self.send(event);
    }

    /// Records a warning about any object.
    pub fn warning<K: ApiObject>(&self, object: &K, reason: &str, message: String) {
        self.record(reference(object, None), true, reason, message);
    }

    /// Records an Event about this node.
    pub fn node(&self, node: Option<&Node>, warning: bool, reason: &str, message: String) {
        let name = self.node_name.to_string();
        let about = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            // The kubelet uses the name where the uid is not known yet.
            uid: Some(
                node.and_then(|node| node.metadata.uid.clone())
                    .unwrap_or_else(|| name.clone()),
            ),
            name: Some(name),
            ..ObjectReference::default()
        };
        self.record(about, warning, reason, message);
    }

    fn record(&self, about: ObjectReference, warning: bool, reason: &str, message: String) {
        self.send(self.event(about, warning, reason, message));
    }

    fn event(&self, about: ObjectReference, warning: bool, reason: &str, message: String) -> Event {
        tracing::debug!(object = about.name, reason, message, "event");
        let now = self.clock.time();
        let namespace = about
            .namespace
            .clone()
            .unwrap_or_else(|| "default".to_owned());
        Event {
            metadata: ObjectMeta {
                namespace: Some(namespace),
                ..ObjectMeta::default()
            },
            involved_object: about,
            type_: Some(if warning { "Warning" } else { "Normal" }.to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(message),
            source: Some(EventSource {
                component: Some(COMPONENT.to_owned()),
                host: Some(self.node_name.to_string()),
            }),
            reporting_component: Some(COMPONENT.to_owned()),
            reporting_instance: Some(self.node_name.to_string()),
            first_timestamp: Some(now.clone()),
            last_timestamp: Some(now),
            count: Some(1),
            ..Event::default()
        }
    }

    fn send(&self, event: Event) {
        if self.sender.try_send(event).is_err() {
            tracing::debug!("event queue is full; dropping an Event");
        }
    }
}

fn reference<K: ApiObject>(object: &K, field_path: Option<String>) -> ObjectReference {
    let meta = object.metadata();
    ObjectReference {
        api_version: Some(K::API_VERSION.to_owned()),
        kind: Some(K::KIND.to_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path,
    }
}

impl Events {
    /// Sends until it is dropped.
    pub async fn run(&mut self, control_plane: &dyn ControlPlane) {
        while let Some(event) = self.receiver.recv().await {
            loop {
                let busy = pintle_supervisor::busy();
                let result = control_plane.record_event(&event).await;
                drop(busy);
                match result {
                    Ok(()) => break,
                    Err(RequestError::Disconnected) => control_plane.connected().await,
                    Err(error) => {
                        tracing::debug!(%error, "the control plane rejected an Event");
                        break;
                    }
                }
            }
        }
    }
}
