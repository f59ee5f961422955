//! Events about objects, written as client-go's recorder writes them.
//!
//! Recording never waits: events go through a bounded queue to one task, which counts
//! repeats of the same event, folds floods of similar ones, limits what one object may
//! cause, and creates or patches `core/v1` Events. `kubectl describe` shows them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use pintle_kube_types::Status;
use serde_json::json;
use tokio::sync::mpsc;

use super::{Client, Patch};

/// Events waiting to be written; more are dropped, as client-go does.
const QUEUE: usize = 1000;
/// Distinct events remembered for counting.
const REMEMBERED: usize = 4096;
/// From this many similar events within [`SIMILAR_SECONDS`] on, they are folded into one.
const SIMILAR: usize = 10;
const SIMILAR_SECONDS: i64 = 600;
/// Events one source may write about one object in a burst, and seconds per further one.
const BURST: f64 = 25.0;
const REFILL_SECONDS: f64 = 300.0;
/// A write that fails with a server error is retried this often, a second apart: the Events that explain a full disk
/// are recorded while the store refuses writes.
const RETRIES: u32 = 30;

/// Writes Events of one component. Cheap to clone.
#[derive(Clone)]
pub struct EventRecorder {
    /// In boxes: a channel keeps room for many, and every node has a recorder.
    queue: mpsc::Sender<Box<Draft>>,
    client: Client,
}

impl std::fmt::Debug for EventRecorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EventRecorder").finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Draft {
    regarding: ObjectReference,
    type_: String,
    reason: String,
    message: String,
    annotations: Option<BTreeMap<String, String>>,
    time: Timestamp,
}

impl EventRecorder {
    /// A recorder whose Events carry `component` as their source.
    pub fn new(client: &Client, component: &str) -> Self {
        Self::on_host(client, component, None)
    }

    /// A recorder for a component of a node: the Events name the node as their host.
    pub fn on_node(client: &Client, component: &str, node: &str) -> Self {
        Self::on_host(client, component, Some(node.to_owned()))
    }

    fn on_host(client: &Client, component: &str, host: Option<String>) -> Self {
        let (queue, drafts) = mpsc::channel(QUEUE);
        let source = EventSource {
            component: Some(component.to_owned()),
            host,
        };
        client.spawn(write(client.clone(), source, drafts));
        Self {
            queue,
            client: client.clone(),
        }
    }

    /// Records an Event about `regarding`; `type_` is `Normal` or `Warning`.
    pub fn record(
        &self,
        regarding: ObjectReference,
        type_: &str,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.record_annotated(regarding, None, type_, reason, message.into());
    }

    /// As [`record`](Self::record). Repeats of an Event keep the annotations of the first.
    pub fn record_annotated(
        &self,
        regarding: ObjectReference,
        annotations: Option<BTreeMap<String, String>>,
        type_: &str,
        reason: &str,
        message: String,
    ) {
        let draft = Box::new(Draft {
            regarding,
            type_: type_.to_owned(),
            reason: reason.to_owned(),
            message,
            annotations,
            time: self.client.now(),
        });
        if let Err(error) = self.queue.try_send(draft) {
            tracing::warn!(%error, reason, "an event was dropped");
        }
    }
}

async fn write(client: Client, source: EventSource, mut drafts: mpsc::Receiver<Box<Draft>>) {
    let mut correlator = Correlator::default();
    while let Some(draft) = drafts.recv().await {
        let Some(step) = correlator.correlate(&source, *draft) else {
            continue;
        };
        // Apart, so that a recorder with nothing to write is small.
        Box::pin(write_one(&client, &mut correlator, step)).await;
    }
}

async fn write_one(client: &Client, correlator: &mut Correlator, step: Step) {
    let name = step.event.metadata.name.clone().unwrap_or_default();
    if !name.is_empty() {
        let namespace = step.event.metadata.namespace.as_deref();
        let patch = Patch::Strategic(json!({
            "count": step.event.count,
            "lastTimestamp": step.event.last_timestamp,
            "message": step.event.message,
        }));
        match retried(|| client.patch::<Event>(namespace, &name, &patch, None)).await {
            Ok(_) => return,
            Err(status) if status.is_not_found() => {}
            Err(status) => {
                tracing::warn!(%status, "failed to update an Event's count");
                return;
            }
        }
    }
    // New, or its hour is over: a first one, under a name of its own.
    let mut event = step.event;
    let time = step.time;
    event.metadata.name = Some(event_name(&event.involved_object, time));
    if let Err(status) = retried(|| client.create(&event)).await
        && !status.is_already_exists()
    {
        // The namespace of a deleted object goes before its last events do.
        tracing::debug!(%status, "failed to write an Event");
        return;
    }
    correlator.named(&step.key, event.metadata.name.unwrap_or_default());
}

async fn retried<T, F: Future<Output = Result<T, Status>>>(
    mut write: impl FnMut() -> F,
) -> Result<T, Status> {
    for _ in 0..RETRIES {
        match write().await {
            Err(status) if status.code >= 500 => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    write().await
}

fn event_name(regarding: &ObjectReference, time: Timestamp) -> String {
    format!(
        "{}.{:x}",
        regarding.name.as_deref().unwrap_or_default(),
        time.as_nanosecond()
    )
}

/// What makes two events the same.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key {
    object: String,
    type_: String,
    reason: String,
    message: String,
}

#[derive(Debug)]
struct Step {
    event: Event,
    key: Arc<Key>,
    time: Timestamp,
}

#[derive(Debug)]
struct Seen {
    name: String,
    count: i32,
    first: Timestamp,
}

#[derive(Debug)]
struct Similar {
    messages: Vec<String>,
    last: Timestamp,
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    last: Timestamp,
}

/// Decides, without I/O, what becomes of each event.
#[derive(Debug, Default)]
struct Correlator {
    seen: HashMap<Arc<Key>, Seen>,
    similar: HashMap<(String, String, String), Similar>,
    buckets: HashMap<String, Bucket>,
}

impl Correlator {
    fn correlate(&mut self, source: &EventSource, draft: Draft) -> Option<Step> {
        self.forget();
        let Draft {
            regarding,
            type_,
            reason,
            mut message,
            annotations,
            time,
        } = draft;
        let object = format!(
            "{}/{}/{}/{}/{}",
            regarding.kind.as_deref().unwrap_or_default(),
            regarding.namespace.as_deref().unwrap_or_default(),
            regarding.name.as_deref().unwrap_or_default(),
            regarding.uid.as_deref().unwrap_or_default(),
            regarding.field_path.as_deref().unwrap_or_default(),
        );
        let similar = self
            .similar
            .entry((object.clone(), type_.clone(), reason.clone()))
            .or_insert_with(|| Similar {
                messages: Vec::new(),
                last: time,
            });
        if time.as_second() - similar.last.as_second() > SIMILAR_SECONDS {
            similar.messages.clear();
        }
        similar.last = time;
        if !similar.messages.contains(&message) && similar.messages.len() < SIMILAR {
            similar.messages.push(message.clone());
        }
        let folded = similar.messages.len() >= SIMILAR;
        let key = Arc::new(Key {
            object: object.clone(),
            type_: type_.clone(),
            reason: reason.clone(),
            message: if folded {
                String::new()
            } else {
                message.clone()
            },
        });
        if folded {
            message = format!("(combined from similar events): {message}");
        }
        let seen = self.seen.entry(key.clone()).or_insert_with(|| Seen {
            name: String::new(),
            count: 0,
            first: time,
        });
        seen.count += 1;
        let (count, first, name) = (seen.count, seen.first, seen.name.clone());
        if !self.allowed(format!("{object}/{type_}"), time) {
            return None;
        }
        let namespace = regarding
            .namespace
            .clone()
            .filter(|namespace| !namespace.is_empty())
            .unwrap_or_else(|| "default".to_owned());
        Some(Step {
            event: Event {
                metadata: ObjectMeta {
                    name: Some(name),
                    namespace: Some(namespace),
                    annotations,
                    ..ObjectMeta::default()
                },
                involved_object: regarding,
                type_: Some(type_),
                reason: Some(reason),
                message: Some(message),
                source: Some(source.clone()),
                reporting_component: source.component.clone(),
                reporting_instance: Some(source.host.clone().unwrap_or_default()),
                count: Some(count),
                first_timestamp: Some(Time(first)),
                last_timestamp: Some(Time(time)),
                ..Event::default()
            },
            key,
            time,
        })
    }

    fn named(&mut self, key: &Key, name: String) {
        if let Some(seen) = self.seen.get_mut(key) {
            seen.name = name;
        }
    }

    /// A token bucket per object and type, so that Normal events cannot crowd out a Warning.
    fn allowed(&mut self, object: String, time: Timestamp) -> bool {
        let bucket = self.buckets.entry(object).or_insert(Bucket {
            tokens: BURST,
            last: time,
        });
        let passed = time.duration_since(bucket.last).as_secs_f64().max(0.0);
        bucket.tokens = (bucket.tokens + passed / REFILL_SECONDS).min(BURST);
        bucket.last = time;
        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }

    /// Keeps the memory bounded; what is forgotten starts counting anew.
    fn forget(&mut self) {
        if self.seen.len() >= REMEMBERED {
            self.seen.clear();
        }
        if self.similar.len() >= REMEMBERED {
            self.similar.clear();
        }
        if self.buckets.len() >= REMEMBERED {
            self.buckets.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kubelet() -> EventSource {
        EventSource {
            component: Some("kubelet".to_owned()),
            host: Some("node-a".to_owned()),
        }
    }

    fn draft(message: &str, second: i64) -> Draft {
        Draft {
            regarding: ObjectReference {
                kind: Some("Pod".to_owned()),
                name: Some("web".to_owned()),
                ..ObjectReference::default()
            },
            type_: "Normal".to_owned(),
            reason: "Pulled".to_owned(),
            message: message.to_owned(),
            annotations: None,
            time: Timestamp::from_second(second).expect("a time"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_server_errors_are_retried_and_not_for_ever() {
        for (error, failures, expected) in [
            (Status::service_unavailable("full"), 3, (true, 4)),
            (
                Status::service_unavailable("full"),
                u32::MAX,
                (false, RETRIES + 1),
            ),
            (Status::bad_request("invalid"), 3, (false, 1)),
        ] {
            let mut attempts = 0;
            let write = || {
                attempts += 1;
                std::future::ready((attempts > failures).then_some(()).ok_or(error.clone()))
            };
            let written = retried(write).await.is_ok();
            assert_eq!((written, attempts), expected);
        }
    }

    #[test]
    fn repeats_are_counted() {
        let mut correlator = Correlator::default();
        let first = correlator
            .correlate(&kubelet(), draft("a", 1))
            .expect("kept");
        assert_eq!(first.event.count, Some(1));
        correlator.named(&first.key, "web.1".to_owned());
        let second = correlator
            .correlate(&kubelet(), draft("a", 9))
            .expect("kept");
        assert_eq!(second.event.count, Some(2));
        assert_eq!(second.event.metadata.name.as_deref(), Some("web.1"));
        assert_eq!(second.event.first_timestamp, first.event.first_timestamp);
    }

    #[test]
    fn a_warning_passes_after_a_flood_of_normal_events() {
        let mut correlator = Correlator::default();
        for _ in 0..40 {
            correlator.correlate(&kubelet(), draft("a", 1));
        }
        let warning = Draft {
            type_: "Warning".to_owned(),
            ..draft("b", 1)
        };
        assert!(correlator.correlate(&kubelet(), warning).is_some());
    }

    #[test]
    fn similar_ones_are_folded_and_floods_are_cut() {
        let mut correlator = Correlator::default();
        let mut kept = Vec::new();
        for number in 0..40 {
            kept.extend(correlator.correlate(&kubelet(), draft(&format!("m{number}"), 1)));
        }
        assert_eq!(kept.len(), 25);
        assert_eq!(kept[8].event.message.as_deref(), Some("m8"));
        assert_eq!(
            kept[9].event.message.as_deref(),
            Some("(combined from similar events): m9")
        );
        assert_eq!(kept[24].event.count, Some(16));
        assert!(
            correlator
                .correlate(&kubelet(), draft("later", 302))
                .is_some()
        );
    }
}
