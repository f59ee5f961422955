//! The policy's informers and status writes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::scheduling::v1alpha2::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{
    Client, DynamicObject, EventRecorder, InformerEvent, InformerEvents, Patch, object_key,
};
use pintle_kube_types::Status;
use pintle_kube_types::scheduling::{QUEUES, SCHEDULED, group_name};
use serde_json::{Value, json};
use tokio::task::{AbortHandle, JoinSet};

use super::Name;
use super::report::{Verdict, scheduled_condition};
use crate::framework::BoxFuture;

/// Succeeded pods by the key of their PodGroup.
const SUCCEEDED: &str = "succeeded-by-pod-group";
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// An object, and whether it still exists.
pub(crate) enum Update {
    Group(Arc<PodGroup>, bool),
    Queue(Arc<DynamicObject>, bool),
    Budget(Arc<PodDisruptionBudget>, bool),
}

pub(crate) enum Write {
    /// Sets the condition and records an Event.
    Group(Arc<PodGroup>, Verdict),
    /// Replaces the status.
    Queue(Name, Value),
}

/// What the policy reads and writes besides pods and nodes.
pub(crate) trait Api: Send {
    fn synced(&mut self) -> BoxFuture<'_, ()>;

    /// Completes when [`Self::next`] has an update. Cancel-safe.
    fn wait(&mut self) -> BoxFuture<'_, ()>;

    fn next(&mut self) -> Option<Update>;

    /// The UIDs of a group's succeeded members.
    fn succeeded(&self, group: &str) -> Vec<String>;

    /// May drop the write; the caller repeats it until an update shows it.
    fn write(&mut self, write: Write);
}

pub(crate) struct Live {
    client: Client,
    recorder: EventRecorder,
    groups: InformerEvents<PodGroup>,
    queues: InformerEvents<DynamicObject>,
    budgets: InformerEvents<PodDisruptionBudget>,
    received: Option<Update>,
    writes: JoinSet<()>,
    /// By object key. Only that of a PodGroup has a slash.
    in_flight: HashMap<String, AbortHandle>,
}

impl Live {
    pub(crate) fn new(client: &Client, scheduler_name: &str) -> Self {
        client.informer::<Pod>().add_index(SUCCEEDED, |pod| {
            let phase = pod.status.as_ref().and_then(|it| it.phase.as_deref());
            let group = group_name(pod).filter(|_| phase == Some("Succeeded"));
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            Vec::from_iter(group.map(|name| format!("{namespace}/{name}")))
        });
        Self {
            client: client.clone(),
            recorder: EventRecorder::new(client, scheduler_name),
            groups: client.informer().subscribe(),
            queues: client.dyn_informer(&QUEUES).subscribe(),
            budgets: client.informer().subscribe(),
            received: None,
            writes: JoinSet::new(),
            in_flight: HashMap::new(),
        }
    }
}

fn convert<K>(event: InformerEvent<K>, update: fn(Arc<K>, bool) -> Update) -> Option<Update> {
    match event {
        InformerEvent::Added(new) | InformerEvent::Updated { new, .. } => Some(update(new, true)),
        InformerEvent::Deleted(old) => Some(update(old, false)),
        InformerEvent::Synced => None,
    }
}

impl Api for Live {
    fn synced(&mut self) -> BoxFuture<'_, ()> {
        let client = self.client.clone();
        Box::pin(async move {
            client.informer::<PodGroup>().synced().await;
            client.dyn_informer(&QUEUES).synced().await;
            client.informer::<PodDisruptionBudget>().synced().await;
        })
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            while self.received.is_none() {
                self.received = tokio::select! {
                    Some(event) = self.groups.next() => convert(event, Update::Group),
                    Some(event) = self.queues.next() => convert(event, Update::Queue),
                    Some(event) = self.budgets.next() => convert(event, Update::Budget),
                    else => std::future::pending().await,
                };
            }
        })
    }

    fn next(&mut self) -> Option<Update> {
        while self.received.is_none() {
            self.received = if let Some(event) = self.queues.try_next() {
                convert(event, Update::Queue)
            } else if let Some(event) = self.groups.try_next() {
                convert(event, Update::Group)
            } else {
                convert(self.budgets.try_next()?, Update::Budget)
            };
        }
        self.received.take()
    }

    fn succeeded(&self, group: &str) -> Vec<String> {
        let pods = self.client.informer::<Pod>().by_index(SUCCEEDED, group);
        pods.iter()
            .filter_map(|pod| pod.metadata.uid.clone())
            .collect()
    }

    fn write(&mut self, write: Write) {
        if self.writes.try_join_next().is_some() {
            while self.writes.try_join_next().is_some() {}
            self.in_flight.retain(|_, task| !task.is_finished());
        }
        let key = match &write {
            Write::Group(group, _) => object_key(&group.metadata),
            Write::Queue(name, _) => name.to_string(),
        };
        if self.in_flight.get(&key).is_some_and(|it| !it.is_finished()) {
            return;
        }
        let (client, recorder, object) = (self.client.clone(), self.recorder.clone(), key.clone());
        let task = self.writes.spawn(async move {
            if let Err(error) = send(&client, &recorder, write).await
                && !error.is_not_found()
            {
                tracing::warn!(object, %error, "failed to write a scheduling status");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        self.in_flight.insert(key, task);
    }
}

async fn send(client: &Client, recorder: &EventRecorder, write: Write) -> Result<(), Status> {
    let (group, verdict) = match write {
        Write::Group(group, verdict) => (group, verdict),
        Write::Queue(name, status) => {
            let patch = Patch::Json(json!([{"op": "add", "path": "/status", "value": status}]));
            client
                .dyn_patch(&QUEUES, None, &name, &patch, Some("status"))
                .await?;
            return Ok(());
        }
    };
    let (status, type_, reason, message) = if verdict.is_scheduled() {
        ("True", "Normal", "Scheduled", "Successfully scheduled")
    } else {
        ("False", "Warning", "FailedScheduling", &*verdict.message)
    };
    let meta = &group.metadata;
    let unchanged = scheduled_condition(&group).filter(|it| it.status == status);
    let since = unchanged.map_or_else(|| Time(client.now()), |it| it.last_transition_time.clone());
    let patch = Patch::Strategic(json!({
        "metadata": {"uid": meta.uid},
        "status": {"conditions": [{
            "type": SCHEDULED,
            "status": status,
            "reason": verdict.reason,
            "message": verdict.message,
            "observedGeneration": meta.generation,
            "lastTransitionTime": since,
        }]},
    }));
    let name = meta.name.as_deref().unwrap_or_default();
    client
        .patch::<PodGroup>(meta.namespace.as_deref(), name, &patch, Some("status"))
        .await?;
    let reference = ObjectReference {
        api_version: Some("scheduling.k8s.io/v1alpha2".to_owned()),
        kind: Some("PodGroup".to_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        ..ObjectReference::default()
    };
    recorder.record(reference, type_, reason, message);
    Ok(())
}
