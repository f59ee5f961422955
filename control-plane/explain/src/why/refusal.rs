//! Why the API refuses the objects that a controller creates.

use pintle_kube_types::lookup::{entries, items, text};
use pintle_kube_types::resource_list;
use pintle_reason as reason;
use pintle_rest::Resource;

use super::document::{Document, find, plain};
use super::inquiry::{Event, Inquiry, Lookup, Need};
use super::references::CURRENT_EVENT;
use super::rollout::Surge;
use super::words::kubectl;
use super::workload::fix_template;
use super::{Cause, Code, Link, Severity, under};

const LIMIT_RANGE: Resource = Resource::new("", "v1", "limitranges", "LimitRange", true);
const ADMISSION: &str = "admissionregistration.k8s.io";
const WEBHOOKS: [Resource; 2] = [
    Resource::new(
        ADMISSION,
        "v1",
        "validatingwebhookconfigurations",
        "ValidatingWebhookConfiguration",
        false,
    ),
    Resource::new(
        ADMISSION,
        "v1",
        "mutatingwebhookconfigurations",
        "MutatingWebhookConfiguration",
        false,
    ),
];

/// Why a workload that is short of pods (a CronJob: of Jobs) cannot create them; empty if it is not known to fail.
pub(super) async fn of_workload(inquiry: &mut Inquiry<'_>, workload: &Document) -> Vec<Cause> {
    let condition = workload.condition("ReplicaFailure");
    let has_condition = matches!(workload.kind(), "ReplicaSet" | "ReplicationController");
    if has_condition && (condition["status"] != "True" || condition["reason"] != "FailedCreate") {
        return Vec::new();
    }
    let need = if has_condition {
        Need::Detail
    } else {
        Need::Verdict
    };
    let events = inquiry.events(workload, need).await;
    let is_attempt =
        |it: &&Event| matches!(it.reason.as_str(), "FailedCreate" | "SuccessfulCreate");
    // Retries are up to 1,000 seconds apart.
    let failure = events
        .iter()
        .find(is_attempt)
        .filter(|it| it.is_warning && it.age < 2 * CURRENT_EVENT);
    // The condition keeps the message of the first failure.
    let message = failure.map_or(text(&condition["message"]), |event| &event.message);
    if message.is_empty() {
        return Vec::new();
    }
    let what = match workload.kind() {
        "CronJob" => "Jobs",
        _ if reason::CREATE_CLAIM.parse(message).is_some() => "claims",
        _ => "pods",
    };
    explain(inquiry, workload, what, message).await
}

/// The causes in the API's message. `what` names the objects that `owner` tries to create.
pub(super) async fn explain(
    inquiry: &mut Inquiry<'_>,
    owner: &Document,
    what: &str,
    message: &str,
) -> Vec<Cause> {
    let namespace = owner.namespace();
    let why = (reason::FORBIDDEN.last(message))
        .or(reason::STATEFUL_SET_FAILED.last(message))
        .or(reason::CREATE_FAILED.last(message))
        .or(reason::CREATE_JOB_FAILED.last(message))
        .unwrap_or(message);
    let refused =
        |code, by: &str| Cause::problem(code, format!("{by} refuses the {what}")).fact(why);
    // A webhook's or policy's own text can contain any of the other phrases, so these come first.
    let cause =
        if let Some(name) = reason::WEBHOOK_DENIED.first(message) {
            let mut cause = refused(Code::WebhookDenied, &format!("webhook {name}"));
            cause
                .chain
                .extend(configuration(inquiry, name).await.map(|it| it.link()));
            fix_template(cause, owner, "Change the template as the webhook asks")
        } else if let Some(name) = reason::WEBHOOK_FAILED.first(message) {
            return unreachable(inquiry, name, what, why).await;
        } else if let Some((kind, name)) = policy(message) {
            let link = Link::new(kind, "", name);
            let command = kubectl(&["get", &link.to_string()], "", &["-o", "yaml"]);
            refused(Code::PolicyDenied, &format!("{kind} {}", link.name))
                .at(link)
                .step(
                    "Read the policy, and change the template to satisfy it",
                    command,
                )
        } else if let Some([name, amounts @ ..]) = reason::QUOTA_EXCEEDED.find(why) {
            let cause = refused(Code::QuotaExceeded, &format!("ResourceQuota {name}"));
            Box::pin(quota(inquiry, owner, name, amounts, cause)).await
        } else if let Some(name) = reason::QUOTA_UNSPECIFIED.first(why) {
            let cause = refused(Code::QuotaExceeded, &format!("ResourceQuota {name}"))
                .at(Link::new("ResourceQuota", namespace, name));
            fix_template(
                cause,
                owner,
                "Set those requests and limits in the template",
            )
            .advise("Or give them defaults with a LimitRange")
        } else if let Some(level) = reason::POD_SECURITY.first(why) {
            let cause = refused(Code::PodSecurity, &format!("Pod Security level {level}"))
                .at(Link::new("Namespace", "", namespace));
            fix_template(
                cause,
                owner,
                "Set the fields that the message names in the pod template",
            )
            .advise(format!(
                "Or lower the label pod-security.kubernetes.io/enforce of namespace {namespace}"
            ))
            .warns("every pod of the namespace may then use what the lower level allows")
        } else if let Some(name) = reason::NO_SERVICE_ACCOUNT.first(why) {
            let command = kubectl(&["create", "serviceaccount", name], namespace, &[]);
            Cause::problem(
                Code::ServiceAccountMissing,
                format!("ServiceAccount {name} does not exist"),
            )
            .at(Link::new("ServiceAccount", namespace, name))
            .fact(why)
            .step("Create it, or correct serviceAccountName", command)
        } else {
            let cause = refused(Code::CreateRefused, "the API");
            match low_default(inquiry, owner).await {
                Some((fact, change)) => fix_template(cause.fact(fact), owner, &change),
                None => fix_template(cause, owner, "Correct what the message names"),
            }
        };
    vec![cause]
}

/// The fact and the remedy, if a LimitRange gives a container of the template a limit below its request.
async fn low_default(inquiry: &mut Inquiry<'_>, owner: &Document) -> Option<(String, String)> {
    let spec = &owner["spec"]["template"]["spec"];
    let mut unlimited = Vec::new();
    for container in ["initContainers", "containers"]
        .iter()
        .flat_map(|list| items(&spec[list]))
    {
        let mut requests = resource_list::parse(&container["resources"]["requests"]);
        requests.retain(|name, _| container["resources"]["limits"][name].is_null());
        unlimited.extend(
            requests
                .into_iter()
                .map(|request| (text(&container["name"]), request)),
        );
    }
    unlimited.first()?;
    for range in inquiry
        .all(&LIMIT_RANGE, owner.namespace(), Need::Detail)
        .await?
    {
        let defaults =
            resource_list::parse(&find(&range["spec"]["limits"], "type", "Container")["default"]);
        for (container, (name, request)) in &unlimited {
            if let Some(limit) = defaults.get(name).filter(|limit| *limit < request) {
                let range = range.name();
                return Some((
                    format!(
                        "container {container} has no {name} limit, so LimitRange {range} gives it {limit}"
                    ),
                    format!(
                        "Set resources.limits.{name} of container {container} to {request} or more"
                    ),
                ));
            }
        }
    }
    None
}

/// The kind and name of the admission policy that denied a request.
fn policy(message: &str) -> Option<(&'static str, &str)> {
    if let Some(name) = reason::POLICY_DENIED.first(message) {
        return Some(("ValidatingAdmissionPolicy", name));
    }
    let name = reason::MUTATION_DENIED.first(message);
    let name = name.or(reason::MUTATION_INVALID.first(message))?;
    Some(("MutatingAdmissionPolicy", name))
}

/// The quota that refused a request.
pub(super) fn quota_name(message: &str) -> Option<&str> {
    let exceeded = reason::QUOTA_EXCEEDED.first(message);
    exceeded.or(reason::QUOTA_UNSPECIFIED.first(message))
}

/// `amounts` are the lists of the refusal: requested, used and limited.
async fn quota(
    inquiry: &mut Inquiry<'_>,
    owner: &Document,
    name: &str,
    amounts: [&str; 3],
    cause: Cause,
) -> Cause {
    let (namespace, [requested, ..]) = (owner.namespace(), amounts);
    let link = Link::new("ResourceQuota", namespace, name);
    let edit = kubectl(&["edit", &link.to_string()], namespace, &[]);
    let mut cause = cause.at(link);
    let requested: Vec<_> = requested
        .split(',')
        .filter_map(|it| it.split_once('='))
        .collect();
    let fits_now = match inquiry
        .get(&Resource::RESOURCE_QUOTA, namespace, name, Need::Detail)
        .await
    {
        Lookup::Found(quota)
            if quota["metadata"]["labels"][pintle_kube_types::foreign::IMPORT_ID].is_string() =>
        {
            return super::foreign::stopped_by_import(cause);
        }
        Lookup::Found(quota) => {
            let hard = resource_list::parse(&quota["spec"]["hard"]);
            let used = resource_list::parse(&quota["status"]["used"]);
            !requested.is_empty()
                && requested.iter().all(|(resource, amount)| {
                    let used = used.get(*resource).copied().unwrap_or_default();
                    let fits = |hard| amount.parse().is_ok_and(|amount| used.add(&amount) <= hard);
                    hard.get(*resource).copied().is_none_or(fits)
                })
        }
        Lookup::Missing => true,
        Lookup::NotChecked => false,
    };
    if fits_now {
        cause.severity = Severity::Progressing;
        return cause.fact(
            "the quota allows it now; the controller retries with a backoff of up to 17 minutes",
        );
    }
    let cause = fix_template(cause, owner, "Lower the requests or the number of pods")
        .step("Or raise the quota", edit);
    match Surge::for_quota(inquiry, owner, amounts).await {
        Some(surge) => surge.advise(inquiry, cause, true),
        None => cause,
    }
}

/// The resources of a namespace's quotas that are used up.
pub(super) async fn exhausted_quotas(inquiry: &mut Inquiry<'_>, namespace: &str) -> Vec<String> {
    let quotas = inquiry
        .all(&Resource::RESOURCE_QUOTA, namespace, Need::Detail)
        .await;
    quotas.iter().flatten().flat_map(used_up).collect()
}

/// A line for each resource of the quota that is used up.
pub(super) fn used_up(quota: &Document) -> Vec<String> {
    let used = resource_list::parse(&quota["status"]["used"]);
    let hard = resource_list::parse(&quota["spec"]["hard"]);
    let full =
        entries(&quota["spec"]["hard"]).filter(|(name, _)| used.get(*name) >= hard.get(*name));
    full.map(|(name, limit)| {
        format!(
            "ResourceQuota {} is used up: {name}={}",
            quota.name(),
            plain(limit)
        )
    })
    .collect()
}

/// The configuration that has a webhook of this name.
async fn configuration(inquiry: &mut Inquiry<'_>, webhook: &str) -> Option<Document> {
    for resource in &WEBHOOKS {
        let all = inquiry
            .all(resource, "", Need::Detail)
            .await
            .unwrap_or_default();
        let has_it = |it: &Document| {
            items(&it["webhooks"])
                .iter()
                .any(|it| it["name"] == webhook)
        };
        if let Some(configuration) = all.into_iter().find(has_it) {
            return Some(configuration);
        }
    }
    None
}

async fn unreachable(inquiry: &mut Inquiry<'_>, name: &str, what: &str, why: &str) -> Vec<Cause> {
    let summary = format!("webhook {name} cannot be called, so the API refuses the {what}");
    let cause = Cause::problem(Code::WebhookUnreachable, summary)
        .fact(why)
        .advise("Repair the webhook's server");
    let Some(configuration) = configuration(inquiry, name).await else {
        return vec![cause];
    };
    let command = configuration.kubectl("delete", &[]);
    let mut causes = vec![
        cause
            .step("Only if it is permanently gone, remove its checks", command)
            .requires("the webhook is gone for good"),
    ];
    let service = &find(&configuration["webhooks"], "name", name)["clientConfig"]["service"];
    if !service.is_null() {
        let (namespace, name) = (text(&service["namespace"]), text(&service["name"]));
        causes.extend(super::service::backend(inquiry, namespace, name, Need::Detail).await);
        causes.retain(|cause| cause.severity != Severity::Note);
    }
    under(&configuration.link(), causes)
}
