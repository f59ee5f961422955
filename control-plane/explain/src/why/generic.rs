//! Any other kind: its conditions, what it refers to, and the workloads that it owns.

use futures_util::future::BoxFuture;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, PodCertificateRequest};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use pintle_kube_types::access::Conditions;
use pintle_kube_types::access::prelude::*;
use pintle_rest::{Object, Resource};

use super::document::{AnyStatus, Document, Subject, describe, is_observed};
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

/// What defeats the purpose of an object of a built-in kind, whatever its conditions say. `None` if it cannot be decoded.
async fn built_in(inquiry: &mut Inquiry<'_>, object: &Document) -> Option<Vec<Cause>> {
    let json = &object.object;
    let mut causes = match object.kind() {
        "HorizontalPodAutoscaler" => autoscaler::causes(inquiry, object).await,
        "RoleBinding" => {
            let binding: RoleBinding = inquiry.decode(json)?;
            rbac::binding(
                inquiry,
                &binding,
                binding.subjects.or_zero(),
                &binding.role_ref,
            )
            .await
        }
        "ClusterRoleBinding" => {
            let binding: ClusterRoleBinding = inquiry.decode(json)?;
            rbac::binding(
                inquiry,
                &binding,
                binding.subjects.or_zero(),
                &binding.role_ref,
            )
            .await
        }
        "Role" => {
            let role: Role = inquiry.decode(json)?;
            rbac::role(&role, role.rules.or_zero())
        }
        "ClusterRole" => rbac::cluster_role(&inquiry.decode::<ClusterRole>(json)?),
        "ResourceQuota" => {
            let quota = inquiry.decode(json)?;
            admission::quota(inquiry, &quota).await
        }
        "CustomResourceDefinition" => {
            let definition = inquiry.parse(object)?;
            admission::conversion(inquiry, object, &definition).await
        }
        "ValidatingWebhookConfiguration" => {
            let configuration = inquiry.decode(json)?;
            admission::validating(inquiry, &configuration).await
        }
        "MutatingWebhookConfiguration" => {
            let configuration = inquiry.decode(json)?;
            admission::mutating(inquiry, &configuration).await
        }
        "ValidatingAdmissionPolicy" => {
            Vec::from_iter(admission::validating_policy(inquiry, object).await)
        }
        "MutatingAdmissionPolicy" => {
            Vec::from_iter(admission::mutating_policy(inquiry, object).await)
        }
        "VolumeAttachment" => Vec::from_iter(storage::attachment(&inquiry.decode(json)?)),
        "CertificateSigningRequest" => {
            let request = inquiry.decode(json)?;
            Vec::from_iter(unsigned(inquiry, &request))
        }
        "PodCertificateRequest" => {
            let request = inquiry.decode(json)?;
            Vec::from_iter(unissued(inquiry, &request))
        }
        "StorageVersionMigration" => Vec::from_iter(unfinished(&inquiry.decode(json)?)),
        "APIService" => {
            let api = inquiry.decode(json)?;
            unavailable(inquiry, &api).await
        }
        _ => Vec::new(),
    };
    causes.extend(referent::of_object(inquiry, object).await);
    // A missing pull Secret stops only a pod whose image needs it, and that pod reports it.
    if object.resource == Resource::SERVICE_ACCOUNT {
        pod::demote(&mut causes);
    }
    Some(causes)
}

/// The causes in the Service of an aggregated API that is not available.
async fn unavailable(inquiry: &mut Inquiry<'_>, api: &APIService) -> Vec<Cause> {
    let backend = api.spec.as_ref().and_then(|spec| spec.service.as_ref());
    match backend {
        Some(backend) if !api.has_condition("Available") => {
            service::backend(
                inquiry,
                backend.namespace.or_zero(),
                backend.name.or_zero(),
                Need::Detail,
            )
            .await
        }
        _ => Vec::new(),
    }
}

fn unsigned(inquiry: &Inquiry<'_>, request: &CertificateSigningRequest) -> Option<Cause> {
    if request.status.or_zero().certificate.is_some() || has_any(request, &["Denied", "Failed"]) {
        return None;
    }
    let summary = if request.has_condition("Approved") {
        format!(
            "signer {} has not issued the certificate",
            request.spec.signer_name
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

fn has_any(object: &impl Conditions, conditions: &[&str]) -> bool {
    (conditions.iter()).any(|type_| object.has_condition(type_))
}

fn unissued(inquiry: &Inquiry<'_>, request: &PodCertificateRequest) -> Option<Cause> {
    let signer = &request.spec.signer_name;
    let cause = Cause::new(
        Code::Condition,
        inquiry.overdue(request.created(), SIGNING_TIMEOUT),
        format!("signer {signer} has not issued the certificate"),
    );
    (!has_any(request, &["Issued", "Denied", "Failed"]))
        .then(|| cause.advise("Install that signer's controller, or read its log"))
}

fn unfinished(migration: &StorageVersionMigration) -> Option<Cause> {
    let running = migration.condition("Running");
    let cause = Cause::progressing(Code::Condition, "the migration has not finished");
    (!has_any(migration, &["Succeeded", "Failed"]))
        .then(|| cause.facts(running.map(|condition| describe(condition))))
}

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, object: &Document) -> Option<Finding> {
    let state: AnyStatus = inquiry.parse(object)?;
    let mut causes = if is_custom(&object.resource) {
        let mut causes = dependents(inquiry, object).await;
        causes.extend(super::monitoring::unselected(inquiry, object).await);
        causes
    } else {
        built_in(inquiry, object).await?
    };
    let conditions = state.conditions();
    for condition in conditions {
        let type_ = condition.type_();
        let status = condition.status();
        let severity = match status {
            // An autoscaler is inactive on purpose while its target is scaled to zero.
            _ if condition.reason() == "ScalingDisabled" => Severity::Note,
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
    let observed = state.observed_generation();
    if observed.is_some() && !is_observed(object, observed) {
        causes.push(Cause::progressing(
            Code::Condition,
            "its controller has not processed the current spec yet",
        ));
    }
    let summary = if !conditions.is_empty() {
        some(
            conditions
                .iter()
                .map(|condition| format!("{}={}", condition.type_(), condition.status())),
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
    Some(Finding::new(summary, causes))
}

/// The causes in the workloads, Services, claims and pods that an object owns.
pub(super) fn dependents<'a>(
    inquiry: &'a mut Inquiry<'_>,
    owner: &'a dyn Subject,
) -> BoxFuture<'a, Vec<Cause>> {
    // A pod can own pods.
    Box::pin(async move {
        let mut causes = Vec::new();
        for resource in &OWNED {
            let mut owned = inquiry.owned_any(resource, owner).await;
            // Earlier Jobs of an operator are history.
            if *resource == Resource::JOB && !owner.is_deleting() {
                owned.truncate(1);
            }
            for object in &owned {
                let mut found = inquiry.follow(object).await;
                // An operator may keep a Service for pods that it does not always run, such as replicas.
                if *resource == Resource::SERVICE && !owner.is_deleting() {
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
