//! The policy's informers and status writes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{
    Client, DynamicObject, EventRecorder, InformerEvent, InformerEvents, Patch, PodView, object_key,
};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::versions::V1BETA1;
use pintle_kube_types::scheduling::{
    INITIALLY_SCHEDULED, QUEUES, SCHEDULED, finished_members, group_name, job_group_name,
};
use serde_json::{Value, json};
use tokio::task::{AbortHandle, JoinSet};

use super::report::Verdict;
use super::{Name, progress};
use crate::framework::BoxFuture;

/// Succeeded pods by the key of their PodGroup.
const SUCCEEDED: &str = "succeeded-by-pod-group";
/// Jobs by the key of their PodGroup.
const JOBS: &str = "pod-group";
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// An object, and whether it still exists.
pub(crate) enum Update {
    Group(Arc<PodGroup>, bool),
    Queue(Arc<DynamicObject>, bool),
    Budget(Arc<PodDisruptionBudget>, bool),
    /// A Job of this group has counted more pods.
    Job(Name),
}

pub(crate) enum Write {
    /// Sets the conditions and records an Event, stores the progress, or both.
    Group(Arc<PodGroup>, Option<Verdict>, Option<String>),
    /// Replaces the status.
    Queue(Name, Value),
}

/// What the policy reads and writes besides pods and nodes.
pub(crate) trait Api: Send {
    fn synced(&mut self) -> BoxFuture<'_, ()>;

    /// Completes when [`Self::next`] has an update. Cancel-safe.
    fn wait(&mut self) -> BoxFuture<'_, ()>;

    fn next(&mut self) -> Option<Update>;

    /// A group's succeeded members that still exist.
    fn succeeded(&self, group: &str) -> Vec<Arc<PodView>>;

    /// The UIDs of a group's Jobs, and how many members of each have finished for good.
    fn jobs(&self, group: &str) -> Vec<(String, usize)>;

    /// May drop the write; the caller repeats it until an update shows it.
    fn write(&mut self, write: Write);
}

pub(crate) struct Live {
    client: Client,
    recorder: EventRecorder,
    groups: InformerEvents<PodGroup>,
    queues: InformerEvents<DynamicObject>,
    budgets: InformerEvents<PodDisruptionBudget>,
    jobs: InformerEvents<Job>,
    received: Option<Update>,
    writes: JoinSet<()>,
    /// By object key. Only that of a PodGroup has a slash.
    in_flight: HashMap<String, AbortHandle>,
}

impl Live {
    pub(crate) fn new(client: &Client, scheduler_name: &str) -> Self {
        client.informer::<PodView>().add_index(SUCCEEDED, |pod| {
            let phase = pod.status.as_ref().and_then(|it| it.phase.as_deref());
            let restart = pod
                .spec
                .as_ref()
                .and_then(|it| it.restart_policy.as_deref());
            // A pod that is stopped and exits with 0 has this phase too, but is replaced.
            let was_stopped = pod.is_deleting() || restart == Some("Always");
            let group = group_name(pod).filter(|_| phase == Some("Succeeded") && !was_stopped);
            let namespace = pod.namespace();
            Vec::from_iter(group.map(|name| format!("{namespace}/{name}")))
        });
        client
            .informer::<Job>()
            .add_index(JOBS, |job| Vec::from_iter(group_key(job)));
        Self {
            client: client.clone(),
            recorder: EventRecorder::new(client, scheduler_name),
            groups: client.informer().subscribe(),
            queues: client.dyn_informer(&QUEUES).subscribe(),
            budgets: client.informer().subscribe(),
            jobs: client.informer().subscribe(),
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

fn group_key(job: &Job) -> Option<String> {
    let namespace = job.metadata.namespace.as_deref()?;
    Some(format!("{namespace}/{}", job_group_name(job)?))
}

fn finished(job: &Job) -> usize {
    job.status.as_ref().map_or(0, finished_members)
}

fn job_update(event: InformerEvent<Job>) -> Option<Update> {
    let (old, new) = match event {
        InformerEvent::Added(new) => (None, new),
        InformerEvent::Updated { old, new } => (Some(old), new),
        _ => return None,
    };
    let key = group_key(&new)?;
    (finished(&new) > old.as_deref().map_or(0, finished)).then(|| Update::Job(key.into()))
}

impl Api for Live {
    fn synced(&mut self) -> BoxFuture<'_, ()> {
        let client = self.client.clone();
        Box::pin(async move {
            client.informer::<PodGroup>().synced().await;
            client.informer::<Job>().synced().await;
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
                    Some(event) = self.jobs.next() => job_update(event),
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
            } else if let Some(event) = self.jobs.try_next() {
                job_update(event)
            } else {
                convert(self.budgets.try_next()?, Update::Budget)
            };
        }
        self.received.take()
    }

    fn succeeded(&self, group: &str) -> Vec<Arc<PodView>> {
        self.client.informer().by_index(SUCCEEDED, group)
    }

    fn jobs(&self, group: &str) -> Vec<(String, usize)> {
        let jobs = self.client.informer::<Job>().by_index(JOBS, group);
        jobs.iter()
            .filter_map(|job| Some((job.metadata.uid.clone()?, finished(job))))
            .collect()
    }

    fn write(&mut self, write: Write) {
        if self.writes.try_join_next().is_some() {
            while self.writes.try_join_next().is_some() {}
            self.in_flight.retain(|_, task| !task.is_finished());
        }
        let key = match &write {
            Write::Group(group, ..) => object_key(&group.metadata),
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
    let (group, verdict, progress) = match write {
        Write::Group(group, verdict, progress) => (group, verdict, progress),
        Write::Queue(name, status) => {
            let patch = Patch::Json(json!([{"op": "add", "path": "/status", "value": status}]));
            client
                .dyn_patch(&QUEUES, None, &name, &patch, Some("status"))
                .await?;
            return Ok(());
        }
    };
    let meta = &group.metadata;
    let mut patch = json!({"metadata": {"uid": meta.uid}});
    if let Some(progress) = progress {
        patch["metadata"]["annotations"][progress::ANNOTATION] = progress.into();
    }
    if let Some(verdict) = &verdict {
        let encode = |type_: &str, verdict: &Verdict| {
            let status = if verdict.is_scheduled() {
                "True"
            } else {
                "False"
            };
            let unchanged = group
                .condition(type_)
                .filter(|shown| shown.status == status);
            let since = unchanged.map(|shown| shown.last_transition_time.clone());
            json!({
                "type": type_,
                "status": status,
                "reason": verdict.reason,
                "message": verdict.message,
                "observedGeneration": meta.generation,
                "lastTransitionTime": since.unwrap_or_else(|| Time(client.now())),
            })
        };
        let initial = match group.condition(INITIALLY_SCHEDULED) {
            Some(shown) if shown.status == "True" => &Verdict::scheduled(),
            _ => verdict,
        };
        patch["status"]["conditions"] = json!([
            encode(SCHEDULED, verdict),
            encode(INITIALLY_SCHEDULED, initial),
        ]);
    }
    let patch = Patch::Strategic(patch);
    let name = meta.name();
    client
        .patch::<PodGroup>(meta.namespace.as_deref(), name, &patch, Some("status"))
        .await?;
    let (type_, reason, message) = match &verdict {
        None => return Ok(()),
        Some(it) if it.is_scheduled() => ("Normal", "Scheduled", "Successfully scheduled"),
        Some(it) => ("Warning", "FailedScheduling", &*it.message),
    };
    let reference = ObjectReference {
        api_version: Some(V1BETA1.to_owned()),
        kind: Some("PodGroup".to_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        ..ObjectReference::default()
    };
    recorder.record(reference, type_, reason, message);
    Ok(())
}
