//! Webhooks, admission policies and quotas, as the subject of a question. `refusal` starts from what they refuse.

use std::collections::BTreeSet;

use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicyBinding, MutatingWebhookConfiguration, ValidatingAdmissionPolicyBinding,
    ValidatingWebhookConfiguration, WebhookClientConfig,
};
use k8s_openapi::api::core::v1::{Event, ResourceQuota, Service};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_kube_types::access::prelude::*;
use pintle_rest::Resource;
use pintle_util::sort::CollectTree as _;

use super::definition::Definition;
use super::document::{Document, Subject};
use super::inquiry::{Inquiry, Need};
use super::{Cause, Code, has_problem, ingress, refusal, service};

/// Seconds that an installation may take to inject a CA bundle.
const INSTALL_TIMEOUT: i64 = 60;

pub(super) async fn validating(
    inquiry: &mut Inquiry<'_>,
    configuration: &ValidatingWebhookConfiguration,
) -> Vec<Cause> {
    let mut causes = Vec::new();
    for hook in configuration.webhooks.or_zero() {
        let name = format!("webhook {}", hook.name);
        let policy = hook.failure_policy.or_zero();
        causes.extend(server(inquiry, configuration, &name, &hook.client_config, policy).await);
    }
    causes
}

pub(super) async fn mutating(
    inquiry: &mut Inquiry<'_>,
    configuration: &MutatingWebhookConfiguration,
) -> Vec<Cause> {
    let mut causes = Vec::new();
    for hook in configuration.webhooks.or_zero() {
        let name = format!("webhook {}", hook.name);
        let policy = hook.failure_policy.or_zero();
        causes.extend(server(inquiry, configuration, &name, &hook.client_config, policy).await);
    }
    causes
}

pub(super) async fn conversion(
    inquiry: &mut Inquiry<'_>,
    object: &Document,
    definition: &Definition,
) -> Vec<Cause> {
    let Some(client) = definition.webhook() else {
        return Vec::new();
    };
    let name = format!("the conversion webhook of {}", object.name());
    server(inquiry, object, &name, client, "Fail").await
}

/// The causes in a webhook's `clientConfig`.
async fn server(
    inquiry: &mut Inquiry<'_>,
    owner: &dyn Subject,
    webhook: &str,
    client: &WebhookClientConfig,
    failure_policy: &str,
) -> Vec<Cause> {
    let Some(backend) = &client.service else {
        inquiry.skip(
            &format!("whether {webhook} responds"),
            "it has a URL, not a Service",
            Need::Detail,
        );
        return Vec::new();
    };
    let namespace = &backend.namespace;
    let name = &backend.name;
    let mut causes = service::backend(inquiry, namespace, name, Need::Verdict).await;
    let service = inquiry
        .get::<Service>(namespace, name, Need::Verdict)
        .await
        .found();
    let port = IntOrString::Int(backend.port.unwrap_or(443));
    causes.extend(service.and_then(|it| ingress::missing_port(owner, &it, &port)));
    if has_problem(&causes) {
        let outcome = match failure_policy {
            "Ignore" => "skips the webhook",
            _ => "refuses the request",
        };
        let summary = format!(
            "the Service of {webhook} has a problem, and when a call fails the API {outcome}"
        );
        let cause = Cause::problem(Code::WebhookUnreachable, summary);
        causes.push(cause.step(
            "Only if its server is permanently gone, remove the webhook",
            owner.kubectl("edit", &[]),
        ));
    } else if client
        .ca_bundle
        .as_ref()
        .is_none_or(|bundle| bundle.0.is_empty())
    {
        let summary = format!("{webhook} has no caBundle with which to verify its Service");
        let cause = Cause::new(
            Code::WebhookUnreachable,
            inquiry.overdue(owner.created(), INSTALL_TIMEOUT),
            summary,
        );
        causes.push(
            cause.advise("Set clientConfig.caBundle, or check the controller that injects it"),
        );
    }
    causes
}

/// A ValidatingAdmissionPolicy that no binding names.
pub(super) async fn validating_policy(
    inquiry: &mut Inquiry<'_>,
    policy: &Document,
) -> Option<Cause> {
    let bindings: Vec<ValidatingAdmissionPolicyBinding> = inquiry.all("", Need::Detail).await?;
    let mut names = bindings.iter().map(|binding| &binding.spec.policy_name);
    (!names.any(|name| name == policy.name())).then(|| unbound(policy))
}

/// A MutatingAdmissionPolicy that no binding names.
pub(super) async fn mutating_policy(inquiry: &mut Inquiry<'_>, policy: &Document) -> Option<Cause> {
    let bindings: Vec<MutatingAdmissionPolicyBinding> = inquiry.all("", Need::Detail).await?;
    let mut specs = bindings.iter().filter_map(|binding| binding.spec.as_ref());
    (!specs.any(|spec| spec.policy_name.or_zero() == policy.name())).then(|| unbound(policy))
}

fn unbound(policy: &Document) -> Cause {
    let summary = format!(
        "no binding names policy {}, so it applies to no request",
        policy.name()
    );
    let advice = format!("Create a {}Binding with that policyName", policy.kind());
    Cause::note(Code::NoEffect, summary).advise(advice)
}

/// What a quota refuses now, and which of its resources are used up.
pub(super) async fn quota(inquiry: &mut Inquiry<'_>, quota: &ResourceQuota) -> Vec<Cause> {
    let mut causes = Vec::new();
    // A survey reaches the quota from each workload.
    if !inquiry.is_survey() {
        for workload in refused_workloads(inquiry, quota).await {
            for mut cause in inquiry.follow(&workload).await {
                if cause.chain.pop() == Some(quota.link()) {
                    causes.push(cause);
                }
            }
        }
    }
    // A limit of zero forbids a resource on purpose.
    let full = refusal::used_up(quota)
        .into_iter()
        .filter(|it| !it.ends_with("=0"));
    causes.extend(full.map(|it| Cause::note(Code::QuotaExceeded, it)));
    causes
}

/// The workloads with an Event that names the quota.
async fn refused_workloads(inquiry: &mut Inquiry<'_>, quota: &ResourceQuota) -> Vec<Document> {
    let namespace = quota.namespace();
    let path = Resource::EVENT
        .collection(namespace)
        .field("reason", "FailedCreate");
    let events = inquiry
        .list(&Resource::EVENT, &path, Need::Verdict)
        .await
        .unwrap_or_default();
    let named: BTreeSet<[String; 2]> = (events.iter())
        .filter_map(|it| inquiry.decode::<Event>(it))
        .filter(|event| refusal::quota_name(event.message.or_zero()) == Some(quota.name()))
        .map(|event| {
            [event.involved_object.kind, event.involved_object.name].map(Option::unwrap_or_default)
        })
        .collect_tree();
    let mut workloads = Vec::new();
    for [kind, name] in named {
        let resource = super::generic::OWNED.into_iter().find(|it| it.kind == kind);
        if let Some(resource) = resource {
            workloads.extend(
                inquiry
                    .get_any(&resource, namespace, &name, Need::Verdict)
                    .await
                    .found(),
            );
        }
    }
    workloads
}
