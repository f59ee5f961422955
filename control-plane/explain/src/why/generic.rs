//! Any other kind: its conditions, what it refers to, and the workloads that it owns.

use futures_util::future::BoxFuture;
use pintle_kube_types::lookup::{items, text};
use pintle_rest::{Object, Resource};

use super::document::{Document, describe};
use super::inquiry::{Inquiry, Need};
use super::pod::{self, Leftovers};
use super::words::some;
use super::{
    Cause, Code, Finding, Severity, admission, autoscaler, rbac, referent, service, storage,
};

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

pub(super) const OWNED: [Resource; 8] = [
    Resource::DEPLOYMENT,
    Resource::STATEFUL_SET,
    Resource::DAEMON_SET,
    Resource::REPLICA_SET,
    Resource::CRON_JOB,
    Resource::JOB,
    Resource::SERVICE,
    Resource::PERSISTENT_VOLUME_CLAIM,
];

/// Seconds that an approver and a signer may take.
const SIGNING_TIMEOUT: i64 = 120;

/// Whether the resource is outside Kubernetes' own API groups.
pub(super) fn is_custom(resource: &Resource) -> bool {
    resource.group.contains('.') && resource.group.strip_suffix(".k8s.io").is_none()
}

/// What defeats the purpose of an object of a built-in kind, whatever its conditions say.
async fn built_in(inquiry: &mut Inquiry<'_>, object: &Document) -> Vec<Cause> {
    let backend = &object["spec"]["service"];
    let mut causes = match object.kind() {
        "HorizontalPodAutoscaler" => autoscaler::causes(inquiry, object).await,
        "RoleBinding" | "ClusterRoleBinding" => rbac::binding(inquiry, object).await,
        "Role" | "ClusterRole" => rbac::role(object),
        "ResourceQuota" => admission::quota(inquiry, object).await,
        "CustomResourceDefinition" => admission::conversion(inquiry, object).await,
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => {
            admission::webhooks(inquiry, object).await
        }
        "ValidatingAdmissionPolicy" | "MutatingAdmissionPolicy" => {
            Vec::from_iter(admission::unbound(inquiry, object).await)
        }
        "VolumeAttachment" => Vec::from_iter(storage::attachment(object)),
        "CertificateSigningRequest" => Vec::from_iter(unsigned(inquiry, object)),
        "PodCertificateRequest" => Vec::from_iter(unissued(inquiry, object)),
        "StorageVersionMigration" => Vec::from_iter(unfinished(object)),
        "APIService" if !backend.is_null() && object.condition("Available")["status"] != "True" => {
            let (namespace, name) = (text(&backend["namespace"]), text(&backend["name"]));
            service::backend(inquiry, namespace, name, Need::Detail).await
        }
        _ => Vec::new(),
    };
    causes.extend(referent::of_object(inquiry, object).await);
    // A missing pull Secret stops only a pod whose image needs it, and that pod reports it.
    if object.resource == Resource::SERVICE_ACCOUNT {
        pod::demote(&mut causes);
    }
    causes
}

fn unsigned(inquiry: &Inquiry<'_>, request: &Document) -> Option<Cause> {
    let has = |type_| request.condition(type_)["status"] == "True";
    if request["status"]["certificate"].is_string() || has("Denied") || has("Failed") {
        return None;
    }
    let summary = if has("Approved") {
        format!(
            "signer {} has not issued the certificate",
            text(&request["spec"]["signerName"])
        )
    } else {
        "the request has not been approved".to_owned()
    };
    let cause = Cause::new(
        Code::Condition,
        inquiry.overdue(request.created(), SIGNING_TIMEOUT),
        summary,
    );
    Some(cause.step("Review it", request.kubectl("describe", &[])))
}

fn has_any(object: &Document, conditions: &[&str]) -> bool {
    (conditions.iter()).any(|type_| object.condition(type_)["status"] == "True")
}

fn unissued(inquiry: &Inquiry<'_>, request: &Document) -> Option<Cause> {
    let signer = text(&request["spec"]["signerName"]);
    let cause = Cause::new(
        Code::Condition,
        inquiry.overdue(request.created(), SIGNING_TIMEOUT),
        format!("signer {signer} has not issued the certificate"),
    );
    (!has_any(request, &["Issued", "Denied", "Failed"]))
        .then(|| cause.advise("Install that signer's controller, or read its log"))
}

fn unfinished(migration: &Document) -> Option<Cause> {
    let running = migration.condition("Running");
    let cause = Cause::progressing(Code::Condition, "the migration has not finished");
    (!has_any(migration, &["Succeeded", "Failed"]))
        .then(|| cause.facts((!running.is_null()).then(|| describe(running))))
}

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, object: &Document) -> Finding {
    let mut causes = if is_custom(&object.resource) {
        let mut causes = dependents(inquiry, object).await;
        causes.extend(super::monitoring::unselected(inquiry, object).await);
        causes
    } else {
        built_in(inquiry, object).await
    };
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
        format!(
            "Active; `pintle why -n {}` examines its content",
            object.name()
        )
    } else if let Some(cause) = causes.iter().find(|it| it.severity == Severity::Problem) {
        cause.summary.clone()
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
                    found.retain(|it| {
                        it.chain.len() == 1
                            || matches!(it.code, Code::WrongTargetPort | Code::Isolated)
                    });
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
        let pods = inquiry.dependents(&Resource::POD, owner).await;
        let own: Vec<&Object> = pods.iter().collect();
        causes.extend(pod::causes(inquiry, &own, Leftovers::MatterIfRecent).await);
        causes
    })
}
