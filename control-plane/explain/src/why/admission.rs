//! Webhooks, admission policies and quotas, as the subject of a question. `refusal` starts from what they refuse.

use std::collections::BTreeSet;

use pintle_kube_types::lookup::{items, text};
use pintle_rest::Resource;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::{Cause, Code, has_problem, ingress, refusal, service};

/// Seconds that an installation may take to inject a CA bundle.
const INSTALL_TIMEOUT: i64 = 60;

pub(super) async fn webhooks(inquiry: &mut Inquiry<'_>, configuration: &Document) -> Vec<Cause> {
    let mut causes = Vec::new();
    for hook in items(&configuration["webhooks"]) {
        let name = format!("webhook {}", text(&hook["name"]));
        let outcome = if hook["failurePolicy"] == "Ignore" {
            "skips the webhook"
        } else {
            "refuses the request"
        };
        causes.extend(
            server(
                inquiry,
                configuration,
                &name,
                &hook["clientConfig"],
                outcome,
            )
            .await,
        );
    }
    causes
}

pub(super) async fn conversion(inquiry: &mut Inquiry<'_>, definition: &Document) -> Vec<Cause> {
    let client = &definition["spec"]["conversion"]["webhook"]["clientConfig"];
    if client.is_null() || items(&definition["spec"]["versions"]).len() < 2 {
        return Vec::new();
    }
    let name = format!("the conversion webhook of {}", definition.name());
    server(inquiry, definition, &name, client, "refuses the request").await
}

/// The causes in a webhook's `clientConfig`. `outcome` is what the API does when a call fails.
async fn server(
    inquiry: &mut Inquiry<'_>,
    owner: &Document,
    webhook: &str,
    client: &Value,
    outcome: &str,
) -> Vec<Cause> {
    let backend = &client["service"];
    if backend.is_null() {
        inquiry.skip(
            &format!("whether {webhook} responds"),
            "it has a URL, not a Service",
            Need::Detail,
        );
        return Vec::new();
    }
    let (namespace, name) = (text(&backend["namespace"]), text(&backend["name"]));
    let mut causes = service::backend(inquiry, namespace, name, Need::Verdict).await;
    let service = inquiry
        .get(&Resource::SERVICE, namespace, name, Need::Verdict)
        .await
        .found();
    let port = json!({"number": backend["port"].as_i64().unwrap_or(443)});
    causes.extend(service.and_then(|it| ingress::missing_port(owner, &it, &port)));
    if has_problem(&causes) {
        let summary = format!(
            "the Service of {webhook} has a problem, and when a call fails the API {outcome}"
        );
        let cause = Cause::problem(Code::WebhookUnreachable, summary);
        causes.push(cause.step(
            "Only if its server is permanently gone, remove the webhook",
            owner.kubectl("edit", &[]),
        ));
    } else if text(&client["caBundle"]).is_empty() {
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

/// An admission policy that no binding names.
pub(super) async fn unbound(inquiry: &mut Inquiry<'_>, policy: &Document) -> Option<Cause> {
    let kind = format!("{}Binding", policy.kind());
    let resource = Resource {
        plural: format!("{}s", kind.to_lowercase()).into(),
        kind: kind.into(),
        ..policy.resource.clone()
    };
    let bindings = inquiry.all(&resource, "", Need::Detail).await?;
    if bindings
        .iter()
        .any(|it| it["spec"]["policyName"] == policy.name())
    {
        return None;
    }
    let summary = format!(
        "no binding names policy {}, so it applies to no request",
        policy.name()
    );
    let cause = Cause::note(Code::NoEffect, summary);
    Some(cause.advise(format!("Create a {} with that policyName", resource.kind)))
}

/// What a quota refuses now, and which of its resources are used up.
pub(super) async fn quota(inquiry: &mut Inquiry<'_>, quota: &Document) -> Vec<Cause> {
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
async fn refused_workloads(inquiry: &mut Inquiry<'_>, quota: &Document) -> Vec<Document> {
    let namespace = quota.namespace();
    let path = Resource::EVENT
        .collection(namespace)
        .field("reason", "FailedCreate");
    let events = inquiry
        .list(&Resource::EVENT, &path, Need::Verdict)
        .await
        .unwrap_or_default();
    let named: BTreeSet<[String; 2]> = (events.iter())
        .filter_map(|it| inquiry.decode(&Resource::EVENT, it))
        .filter(|event| refusal::quota_name(text(&event["message"])) == Some(quota.name()))
        .map(|event| ["kind", "name"].map(|it| text(&event["involvedObject"][it]).to_owned()))
        .collect_tree();
    let mut workloads = Vec::new();
    for [kind, name] in named {
        let resource = super::generic::OWNED.into_iter().find(|it| it.kind == kind);
        if let Some(resource) = resource {
            workloads.extend(
                inquiry
                    .get(&resource, namespace, &name, Need::Verdict)
                    .await
                    .found(),
            );
        }
    }
    workloads
}
