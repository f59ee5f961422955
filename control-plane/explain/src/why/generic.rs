//! Any other kind: its conditions, and the workloads that it owns.

use futures_util::future::BoxFuture;
use pintle_kube_types::lookup::{items, text};

use super::document::{Document, describe};
use super::inquiry::{Inquiry, Need};
use super::pod::{self, Leftovers};
use super::words::some;
use super::{Cause, Code, Finding, Severity, service};
use crate::{Object, Resource};

/// Conditions that are true when all is well, and those that are true when it is not. Others have no common meaning.
const GOOD: [&str; 11] = [
    "Ready",
    "Available",
    "Healthy",
    "Synced",
    "Reconciled",
    "Established",
    "NamesAccepted",
    "Accepted",
    "Programmed",
    "AbleToScale",
    "ScalingActive",
];
const BAD: [&str; 5] = ["Failed", "Degraded", "Stalled", "Error", "Denied"];

const OWNED: [Resource; 8] = [
    Resource::DEPLOYMENT,
    Resource::STATEFUL_SET,
    Resource::DAEMON_SET,
    Resource::REPLICA_SET,
    Resource::CRON_JOB,
    Resource::JOB,
    Resource::SERVICE,
    Resource::PERSISTENT_VOLUME_CLAIM,
];

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, object: &Document) -> Finding {
    let group = &*object.resource.group;
    let mut causes = Vec::new();
    if group.contains('.') && group.strip_suffix(".k8s.io").is_none() {
        causes = dependents(inquiry, object).await;
    }
    let backend = &object["spec"]["service"];
    if object.kind() == "APIService"
        && !backend.is_null()
        && object.condition("Available")["status"] != "True"
    {
        let (namespace, name) = (text(&backend["namespace"]), text(&backend["name"]));
        causes = service::backend(inquiry, namespace, name, Need::Detail).await;
    }
    let conditions = items(&object["status"]["conditions"]);
    for condition in conditions {
        let (type_, status) = (text(&condition["type"]), text(&condition["status"]));
        let severity = match status {
            // An autoscaler is inactive on purpose while its target is scaled to zero.
            _ if condition["reason"] == "ScalingDisabled" => Severity::Note,
            "False" if GOOD.contains(&type_) => Severity::Problem,
            "Unknown" if GOOD.contains(&type_) => Severity::Progressing,
            "True" if BAD.contains(&type_) => Severity::Problem,
            _ => continue,
        };
        let cause = Cause::new(
            Code::Condition,
            severity,
            format!("its controller reports {type_}={status}"),
        )
        .fact(describe(condition))
        .step(
            "Read its status and Events",
            object.kubectl("describe", &[]),
        );
        causes.push(cause);
    }
    if object["status"]["observedGeneration"].is_i64() && !object.is_observed() {
        causes.push(Cause::progressing(
            Code::Condition,
            "its controller has not processed the current spec yet",
        ));
    }
    let summary = if !conditions.is_empty() {
        some(
            conditions
                .iter()
                .map(|it| format!("{}={}", text(&it["type"]), text(&it["status"]))),
        )
    } else if object.resource == Resource::NAMESPACE {
        "Active; its content was not examined".to_owned()
    } else {
        "it exists, and reports no conditions".to_owned()
    };
    Finding::new(summary, causes)
}

/// The causes in the workloads, Services, claims and pods that an object owns.
pub(super) fn dependents<'a>(
    inquiry: &'a mut Inquiry<'_>,
    owner: &'a Document,
) -> BoxFuture<'a, Vec<Cause>> {
    // A pod can own pods.
    Box::pin(async move {
        let mut causes = Vec::new();
        for resource in &OWNED {
            let mut owned = inquiry.owned(resource, owner).await;
            // Earlier Jobs of an operator are history.
            if *resource == Resource::JOB && !owner.is_deleted() {
                owned.truncate(1);
            }
            for object in &owned {
                let mut found = inquiry.follow(object).await;
                // An operator may keep a Service for pods that it does not always run, such as replicas.
                if *resource == Resource::SERVICE && !owner.is_deleted() {
                    found.retain(|it| it.chain.len() == 1 || it.code == Code::WrongTargetPort);
                    for unused in found
                        .iter_mut()
                        .filter(|it| it.code == Code::SelectorMatchesNothing)
                    {
                        unused.severity = Severity::Note;
                    }
                }
                causes.extend(found);
            }
        }
        let path = Resource::POD.collection(owner.namespace());
        let pods = inquiry
            .list(&Resource::POD, &path, Need::Verdict)
            .await
            .unwrap_or_default();
        let own: Vec<&Object> = pods
            .iter()
            .filter(|pod| pod.meta.is_owned_by(&owner.meta.uid))
            .collect();
        causes.extend(pod::causes(inquiry, &own, Leftovers::MatterIfRecent).await);
        causes
    })
}
