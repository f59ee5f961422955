//! The API requests behind the framework's actions.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use pintle_client::{Client, DeleteParams, Patch};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use serde_json::json;
use tokio::time::Instant;

use crate::pod::PodInfo;
use crate::preemption;

/// Repeats of a `FailedScheduling` Event are written at most this often.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Why a pod is Pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) reason: &'static str,
    pub(super) message: String,
    pub(super) nominated: Option<String>,
}

/// A report that is in the pod's status, and its Event.
#[derive(Debug)]
pub(super) struct Written {
    report: Report,
    event: String,
    count: i32,
    at: Instant,
}

/// An Event about a pod.
#[derive(Debug)]
pub(super) struct Note {
    pod: ObjectReference,
    type_: &'static str,
    reason: &'static str,
    message: String,
    time: Time,
}

pub(super) struct Api {
    pub(super) client: Client,
    /// The scheduler's.
    pub(super) name: String,
}

impl Api {
    fn note(&self, pod: &PodInfo, type_: &'static str, reason: &'static str, text: String) -> Note {
        Note {
            pod: pod.reference(),
            type_,
            reason,
            message: text,
            time: Time(self.client.now()),
        }
    }

    /// Returns the Event's name. The shared recorder is not used: it drops the Events of a burst.
    pub(super) async fn record(&self, note: Note) -> String {
        let pod = note.pod.name.as_deref().unwrap_or_default();
        let prefix = pod.get(..230).unwrap_or(pod).trim_end_matches(['.', '-']);
        let name = format!("{prefix}.{:x}", note.time.0.as_nanosecond());
        let event = Event {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: note.pod.namespace.clone(),
                ..ObjectMeta::default()
            },
            involved_object: note.pod,
            type_: Some(note.type_.to_owned()),
            reason: Some(note.reason.to_owned()),
            message: Some(note.message),
            source: Some(EventSource {
                component: Some(self.name.clone()),
                host: None,
            }),
            reporting_component: Some(self.name.clone()),
            reporting_instance: Some(String::new()),
            count: Some(1),
            first_timestamp: Some(note.time.clone()),
            last_timestamp: Some(note.time),
            ..Event::default()
        };
        if let Err(error) = self.client.create_undecoded(&event).await {
            tracing::debug!(event = name, %error, "failed to create Event");
        }
        name
    }

    /// Returns the `Scheduled` Event, yet to be recorded.
    pub(super) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<Note, Status> {
        let (namespace, name) = (pod.namespace(), pod.name());
        self.client.bind(namespace, name, pod.uid(), node).await?;
        let message = format!("Successfully assigned {namespace}/{name} to {node}");
        Ok(self.note(pod, "Normal", "Scheduled", message))
    }

    async fn patch_status(&self, pod: &PodInfo, status: serde_json::Value) -> Result<(), Status> {
        let mut patch = json!({"metadata": {"uid": pod.uid()}});
        patch["status"] = status;
        let (namespace, patch) = (Some(pod.namespace()), Patch::Strategic(patch));
        (self
            .client
            .patch_raw::<Pod>(namespace, pod.name(), &patch, Some("status")))
        .await?;
        Ok(())
    }

    pub(super) async fn evict(
        &self,
        victim: &PodInfo,
        condition: &str,
        event: String,
    ) -> Result<(), Status> {
        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": preemption::REASON,
            "message": format!("{}: {condition}", self.name),
            "lastTransitionTime": Time(self.client.now()),
            "observedGeneration": victim.pod.metadata.generation,
        });
        (self.patch_status(victim, json!({"conditions": [condition]}))).await?;
        let params = DeleteParams {
            precondition_uid: Some(victim.uid().to_owned()),
            ..DeleteParams::default()
        };
        let namespace = Some(victim.namespace());
        (self.client.delete::<Pod>(namespace, victim.name(), &params)).await?;
        (self.record(self.note(victim, "Normal", "Preempted", event))).await;
        Ok(())
    }

    /// Writes the condition unless the pod has it already, and records or counts the Event.
    pub(super) async fn report(
        &self,
        pod: Arc<PodInfo>,
        report: Report,
        last: Option<Written>,
    ) -> Result<Written, Status> {
        let status = pod.pod.status.as_ref();
        let current = pod
            .pod
            .condition("PodScheduled")
            .filter(|condition| condition.is_false());
        // The informer may not have seen the last write yet.
        let in_status = match &last {
            Some(last) => last.report == report,
            None => current.is_some_and(|it| {
                (it.reason.as_deref(), it.message.as_ref())
                    == (Some(report.reason), Some(&report.message))
                    && status.and_then(|it| it.nominated_node_name.as_ref())
                        == report.nominated.as_ref()
            }),
        };
        if !in_status {
            let mut condition = json!({
                "type": "PodScheduled",
                "status": "False",
                "reason": report.reason,
                "message": report.message,
                "observedGeneration": pod.pod.metadata.generation,
            });
            if current.is_none() && last.is_none() {
                condition["lastTransitionTime"] = json!(Time(self.client.now()));
            }
            let status = json!({"conditions": [condition], "nominatedNodeName": report.nominated});
            self.patch_status(&pod, status).await?;
        }
        if let Some(mut last) = last.filter(|it| it.report.message == report.message) {
            last.report.clone_from(&report);
            last.count = last.count.saturating_add(1);
            if last.at.elapsed() < REPEAT_INTERVAL {
                return Ok(last);
            }
            last.at = Instant::now();
            let patch = json!({"count": last.count, "lastTimestamp": Time(self.client.now())});
            let (namespace, patch) = (Some(pod.namespace()), Patch::Merge(patch));
            let counted = self
                .client
                .patch_raw::<Event>(namespace, &last.event, &patch, None);
            if counted.await.is_ok() {
                return Ok(last);
            }
        }
        let note = self.note(&pod, "Warning", "FailedScheduling", report.message.clone());
        Ok(Written {
            event: self.record(note).await,
            report,
            count: 1,
            at: Instant::now(),
        })
    }
}
