//! Events about objects, written as client-go's recorder writes them.
//!
//! Recording never waits: events go through a bounded queue to one task, which counts
//! repeats of the same event, folds floods of similar ones, limits what one object may
//! cause, and creates or patches `core/v1` Events. `kubectl describe` shows them.
//! Repeats that wait together become one write. The Events of one object are created in order.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_util::reason;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{Client, Patch};

/// Events waiting to be written; more are dropped, as client-go does.
const QUEUE: usize = 1000;
/// Concurrent writes of a controller's recorder.
const LANES: u8 = 32;
/// The most concurrent writes of a node's recorder: as many as of its pods' statuses, which the Events must keep up with.
const NODE_LANES: u8 = 8;
/// There may be thousands of nodes, so each uses one lane for this many waiting events.
const BACKLOG_PER_NODE_LANE: usize = 4;
const BATCH_PER_LANE: usize = 32;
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
        let writer = client.clone();
        client.spawn(write(source, drafts, move |step| {
            let client = writer.clone();
            async move { write_one(&client, step).await }
        }));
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

async fn write<F: Future<Output = Option<(Key, String)>> + Send + 'static>(
    source: EventSource,
    mut drafts: mpsc::Receiver<Box<Draft>>,
    write_one: impl Fn(Step) -> F + Clone + Send + Sync + 'static,
) {
    let mut correlator = Correlator::default();
    let (most, backlog_per_lane) = if source.host.is_some() {
        (NODE_LANES, BACKLOG_PER_NODE_LANE)
    } else {
        (LANES, 1)
    };
    loop {
        let mut batch = Vec::new();
        if drafts
            .recv_many(&mut batch, usize::from(most) * BATCH_PER_LANE)
            .await
            == 0
        {
            return;
        }
        let lanes =
            u8::try_from(batch.len().div_ceil(backlog_per_lane)).map_or(most, |it| it.min(most));
        let mut writes = JoinSet::new();
        for steps in correlator.plan(&source, batch.into_iter().map(|it| *it), lanes) {
            let write_one = write_one.clone();
            writes.spawn(async move {
                let mut created = Vec::new();
                for step in steps {
                    created.extend(write_one(step).await);
                }
                created
            });
        }
        while let Some(created) = writes.join_next().await {
            for (key, name) in created.into_iter().flatten() {
                correlator.named(key, name);
            }
        }
    }
}

/// Returns the key and name of the Event if it was created.
async fn write_one(client: &Client, step: Step) -> Option<(Key, String)> {
    let name = step.event.name().to_owned();
    if !name.is_empty() {
        let namespace = step.event.metadata.namespace.as_deref();
        let patch = Patch::Strategic(json!({
            "count": step.event.count,
            "lastTimestamp": step.event.last_timestamp,
            "message": step.event.message,
        }));
        match retried(|| client.patch_raw::<Event>(namespace, &name, &patch, None)).await {
            Ok(_) => return None,
            Err(status) if status.is_not_found() => {}
            Err(status) => {
                tracing::warn!(%status, "failed to update an Event's count");
                return None;
            }
        }
    }
    // New, or its hour is over: a first one, under a name of its own.
    let mut event = step.event;
    let time = step.time;
    event.metadata.name = Some(event_name(&event.involved_object, time));
    if let Err(status) = retried(|| client.create_undecoded(&event)).await
        && !status.is_already_exists()
    {
        // The namespace of a deleted object goes before its last events do.
        tracing::debug!(%status, "failed to write an Event");
        return None;
    }
    Some((step.key, event.metadata.name?))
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

/// A randomly keyed hash, kept in place of texts: every node's recorder remembers thousands.
type Key = u64;

#[derive(Debug)]
struct Step {
    event: Event,
    key: Key,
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
    messages: Vec<Key>,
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
    hasher: RandomState,
    seen: HashMap<Key, Seen>,
    similar: HashMap<Key, Similar>,
    buckets: HashMap<Key, Bucket>,
}

impl Correlator {
    /// The writes for `drafts`, one for each Event, in at most `lanes` sequences that share no object.
    fn plan(
        &mut self,
        source: &EventSource,
        drafts: impl Iterator<Item = Draft>,
        lanes: u8,
    ) -> Vec<Vec<Step>> {
        self.forget();
        let mut plan = BTreeMap::<usize, Vec<Step>>::new();
        let (mut positions, mut objects) = (HashMap::new(), HashMap::new());
        for draft in drafts {
            let Some(step) = self.correlate(source, draft) else {
                continue;
            };
            let object = self.hasher.hash_one(&step.event.involved_object.name);
            let next = objects.len() % usize::from(lanes);
            let lane = plan
                .entry(*objects.entry(object).or_insert(next))
                .or_default();
            let position = *positions.entry(step.key).or_insert(lane.len());
            if let Some(Step { event, .. }) = lane.get_mut(position) {
                event.count = step.event.count;
                event.last_timestamp = step.event.last_timestamp;
                event.message = step.event.message;
            } else {
                lane.push(step);
            }
        }
        plan.into_values().collect()
    }

    fn correlate(&mut self, source: &EventSource, draft: Draft) -> Option<Step> {
        let Draft {
            regarding,
            type_,
            reason,
            mut message,
            annotations,
            time,
        } = draft;
        let object = self.hasher.hash_one((
            regarding.kind.as_deref().unwrap_or_default(),
            regarding.namespace.as_deref().unwrap_or_default(),
            regarding.name.as_deref().unwrap_or_default(),
            regarding.uid.as_deref().unwrap_or_default(),
            regarding.field_path.as_deref().unwrap_or_default(),
        ));
        let topic = self.hasher.hash_one((object, &type_, &reason));
        let exact = self.hasher.hash_one((topic, &message));
        let similar = self.similar.entry(topic).or_insert_with(|| Similar {
            messages: Vec::new(),
            last: time,
        });
        if time.as_second() - similar.last.as_second() > SIMILAR_SECONDS {
            similar.messages.clear();
        }
        similar.last = time;
        if !similar.messages.contains(&exact) && similar.messages.len() < SIMILAR {
            similar.messages.push(exact);
        }
        let folded = similar.messages.len() >= SIMILAR;
        let key = if folded { topic } else { exact };
        if folded {
            message = reason::COMBINED.with([&message]);
        }
        let seen = self.seen.entry(key).or_insert_with(|| Seen {
            name: String::new(),
            count: 0,
            first: time,
        });
        seen.count += 1;
        let (count, first, name) = (seen.count, seen.first, seen.name.clone());
        if !self.allowed(self.hasher.hash_one((object, &type_)), time) {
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

    fn named(&mut self, key: Key, name: String) {
        if let Some(seen) = self.seen.get_mut(&key) {
            seen.name = name;
        }
    }

    /// A token bucket per object and type, so that Normal events cannot crowd out a Warning.
    fn allowed(&mut self, object: Key, time: Timestamp) -> bool {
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

    /// A node starts two pods a second for five minutes, and a write takes half a second.
    #[tokio::test(start_paused = true)]
    async fn the_events_of_a_busy_node_keep_up_on_a_slow_store() {
        const WRITE: Duration = Duration::from_millis(500);
        let ((queue, drafts), (stored, written)) =
            (mpsc::channel(QUEUE), mpsc::unbounded_channel());
        let writer = tokio::spawn(write(kubelet(), drafts, move |step| {
            let stored = stored.clone();
            async move {
                tokio::time::sleep(WRITE).await;
                stored.send(step.key).expect("a receiver");
                None
            }
        }));
        for pod in 0..600 {
            for message in ["pulled", "created", "started", "killing"] {
                let mut draft = draft(message, 1);
                draft.regarding.name = Some(format!("web-{pod}"));
                assert!(
                    queue.try_send(Box::new(draft)).is_ok(),
                    "an Event of pod {pod} was dropped"
                );
            }
            tokio::time::sleep(WRITE).await;
        }
        drop(queue);
        let ended = tokio::time::timeout(10 * WRITE, writer).await;
        assert_eq!((ended.is_ok(), written.len()), (true, 2_400));
    }

    #[test]
    fn repeats_are_counted() {
        let mut correlator = Correlator::default();
        let first = correlator
            .correlate(&kubelet(), draft("a", 1))
            .expect("kept");
        assert_eq!(first.event.count, Some(1));
        correlator.named(first.key, "web.1".to_owned());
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

    #[test]
    fn a_batch_leaves_the_same_events_with_fewer_writes() {
        let run = |size: usize| {
            let mut drafts = (0..120).map(|n| {
                let mut draft = draft(&format!("m{}", n % 20), n);
                draft.regarding.name = Some(format!("web-{}", n % 3));
                draft
            });
            let (mut correlator, mut writes) = (Correlator::default(), 0);
            let mut stored = BTreeMap::<_, Vec<Event>>::new();
            for _ in 0..120 / size {
                let plan = correlator.plan(&kubelet(), drafts.by_ref().take(size), LANES);
                for Step { event, .. } in plan.into_iter().flatten() {
                    let events = stored
                        .entry(event.involved_object.name.clone())
                        .or_default();
                    events.retain(|it| it.first_timestamp != event.first_timestamp);
                    events.push(event);
                    writes += 1;
                }
            }
            (stored, writes)
        };
        let (single, batched) = (run(1), run(120));
        assert_eq!(single.0, batched.0);
        assert_eq!((single.1, batched.1), (75, 30));
    }
}
