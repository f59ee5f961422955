//! Pods without a node: gates, claims, gangs, queues and the scheduler's filters.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use pintle_kube_types::access::ConditionFields;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::{GROUP, QUEUE_LABEL, SCHEDULED, VERSION, group_name};
use pintle_reason as reason;
use pintle_rest::Resource;
use pintle_util::text::count;
use serde::Deserialize;
use serde_json::Value;

use super::document::{Document, Subject as _, describe};
use super::inquiry::{Inquiry, Lookup, Need};
use super::pod::fix;
use super::words::{Command, duration, kubectl, some};
use super::{
    Cause, Code, Finding, Link, Severity, devices, filters, has_problem, refusal, storage, under,
};

const QUEUE: Resource = Resource::new(GROUP, VERSION, "queues", "Queue", false);

/// Seconds after which a scheduler that has not reported on a pod counts as absent.
const SCHEDULER_TIMEOUT: i64 = 30;
/// Seconds that a controller may take to remove scheduling gates, or to create all pods of a gang.
const CONTROLLER_TIMEOUT: i64 = 30;

/// The fields of a Queue that are read here.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Queue {
    spec: QueueSpec,
    status: QueueStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct QueueSpec {
    state: String,
    capability: Amounts,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct QueueStatus {
    running: i64,
    pending: i64,
    allocated: Amounts,
}

/// Each amount is a string or a number.
type Amounts = BTreeMap<String, Value>;

/// What the scheduler has reported on a pod; empty if it has not.
pub(super) fn message(pod: &Pod) -> &str {
    pod.condition("PodScheduled")
        .map_or_default(ConditionFields::message)
}

pub(super) async fn unscheduled(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Vec<Cause> {
    let gates = pod.spec.or_zero().scheduling_gates.or_zero();
    if !gates.is_empty() {
        let gates = some(gates.iter().map(|gate| &gate.name));
        let patch = ["--type=merge", "-p", r#"{"spec":{"schedulingGates":null}}"#];
        let cause = Cause::new(
            Code::SchedulingGated,
            inquiry.overdue(pod.created(), CONTROLLER_TIMEOUT),
            format!("scheduling gates hold the pod: {gates}"),
        )
        .advise("Check the controller that should remove them")
        .step("Or remove them yourself", pod.kubectl("patch", &patch))
        .requires("the pod may start without its controller");
        return vec![cause];
    }
    let mut claims = storage::of_pod(inquiry, pod).await;
    claims.extend(devices::of_pod(inquiry, pod).await);
    let message = message(pod);
    let is_about_claims =
        message.is_empty() || message.to_lowercase().contains("persistentvolumeclaim");
    if has_problem(&claims) || (!claims.is_empty() && is_about_claims) {
        return claims;
    }
    let nominated = pod.status.or_zero().nominated_node_name.or_zero();
    if !nominated.is_empty() {
        let summary = "the pod waits for the pods that it has preempted to terminate";
        let cause =
            Cause::progressing(Code::Unschedulable, summary).at(Link::new("Node", "", nominated));
        return vec![cause.fact(message)];
    }
    if let Some(name) = group_name(pod)
        && let Some(causes) = in_group(inquiry, pod, name, message).await
    {
        return causes;
    }
    if let Some(cause) = in_queue(inquiry, message).await {
        return vec![cause];
    }
    let reason = pod.condition("PodScheduled").map(ConditionFields::reason);
    if reason == Some("Unschedulable") {
        let cause = Cause::problem(Code::Unschedulable, "no node fits the pod");
        return vec![filters::explain(inquiry, pod, message, cause).await];
    }
    let scheduler = pod.spec.or_zero().scheduler_name.as_deref();
    let scheduler = scheduler.unwrap_or("default-scheduler");
    let age = inquiry.age(pod.created());
    let cause = if age <= SCHEDULER_TIMEOUT || reason == Some("SchedulingGated") {
        Cause::progressing(
            Code::NotScheduled,
            format!("the pod waits for scheduler {scheduler}"),
        )
    } else {
        let cause = Cause::problem(
            Code::NotScheduled,
            format!("scheduler {scheduler} has not placed the pod"),
        );
        if scheduler == "default-scheduler" {
            cause.advise("Run `pintle status` on a server, and read its log")
        } else {
            fix(
                cause.advise("Start that scheduler"),
                pod,
                "Or remove spec.schedulerName",
            )
        }
    };
    vec![
        cause
            .fact(message)
            .fact(format!("the pod was created {} ago", duration(age))),
    ]
}

/// What a pod's gang waits for; `None` if the pod waits on its own.
async fn in_group(
    inquiry: &mut Inquiry<'_>,
    pod: &Pod,
    name: &str,
    message: &str,
) -> Option<Vec<Cause>> {
    let link = Link::new("PodGroup", pod.namespace(), name);
    let cause = match inquiry
        .get::<PodGroup>(pod.namespace(), name, Need::Detail)
        .await
    {
        Lookup::Found(group) => {
            let refused = refused_members(inquiry, &group, Some(pod)).await;
            if !refused.is_empty() {
                return Some(under(&link, refused));
            }
            waiting(inquiry, &group, Some(pod)).await?
        }
        Lookup::Missing => {
            let cause = Cause::problem(
                Code::WaitingForGang,
                format!("PodGroup {name} does not exist"),
            );
            fix(
                cause.advise("Create the PodGroup"),
                pod,
                "Or correct spec.schedulingGroup",
            )
        }
        Lookup::NotChecked if reason::IN_GANG.parse(message).is_some() => Cause::problem(
            Code::WaitingForGang,
            format!("the pod waits for its gang {name}"),
        )
        .fact(message),
        Lookup::NotChecked => return None,
    };
    Some(under(&link, vec![cause]))
}

/// Why the API refuses the missing pods of an incomplete gang; empty if it is not known to.
async fn refused_members(
    inquiry: &mut Inquiry<'_>,
    group: &PodGroup,
    member: Option<&Pod>,
) -> Vec<Cause> {
    // The scheduler does not report on a group of which it has seen no member.
    let condition = group.condition(SCHEDULED);
    if condition.is_some_and(|condition| condition.reason != "WaitingForPods") {
        return Vec::new();
    }
    let namespace = group.namespace();
    let mut owner = member
        .and_then(Pod::controller)
        .or(owning_job(group))
        .cloned();
    if owner.is_none() && member.is_none() {
        let path = Resource::POD.collection(namespace);
        let pods = inquiry
            .list(&Resource::POD, &path, Need::Detail)
            .await
            .unwrap_or_default();
        owner = pods
            .iter()
            .filter_map(|it| inquiry.decode::<Pod>(it))
            .filter(|pod| group_name(pod) == Some(group.name()))
            .find_map(|pod| pod.controller().cloned());
    }
    if let Some(owner) = owner
        && let Some(resource) = super::generic::OWNED
            .into_iter()
            .find(|it| it.kind == owner.kind)
        && let Lookup::Found(workload) = inquiry
            .get_any(&resource, namespace, &owner.name, Need::Detail)
            .await
        && workload.uid() == owner.uid
    {
        return under(
            &workload.link(),
            refusal::of_workload(inquiry, &*workload).await,
        );
    }
    Vec::new()
}

fn owning_job(group: &PodGroup) -> Option<&OwnerReference> {
    group.owners().iter().find(|it| it.kind == "Job")
}

/// What a PodGroup waits for; `None` if it does not wait.
async fn waiting(
    inquiry: &mut Inquiry<'_>,
    group: &PodGroup,
    member: Option<&Pod>,
) -> Option<Cause> {
    let condition = group
        .condition(SCHEDULED)
        .filter(|condition| condition.is_false())?;
    let name = group.name();
    let message = condition.message();
    if let Some(cause) = in_queue(inquiry, message).await {
        return Some(cause);
    }
    let gang = group.spec.scheduling_policy.gang.as_ref();
    let size = count(gang.map_or(0, |gang| gang.min_count), "pod");
    let cause = |severity, why: &str| {
        Cause::new(
            Code::WaitingForGang,
            severity,
            format!("gang {name} of {size} {why}"),
        )
    };
    let cause = match condition.reason() {
        "Preempting" | "Reserving" => cause(Severity::Progressing, "waits for other pods to end"),
        "WaitingForPods" => {
            let advice = match owning_job(group) {
                Some(job) => format!(
                    "Check why Job {} does not create the missing pods",
                    job.name
                ),
                None => "Create the missing pods, or lower the PodGroup's minCount".to_owned(),
            };
            let since = member.map_or(group.created(), Pod::created);
            cause(inquiry.overdue(since, CONTROLLER_TIMEOUT), "is incomplete").advise(advice)
        }
        "Unschedulable" => {
            let cause = cause(Severity::Problem, "does not fit as a whole");
            return Some(match member {
                // The scheduler's reasons for a later member count the earlier ones, which no node shows.
                Some(pod) if reason::GANG_TOO_LARGE.parse(message).is_none() => {
                    filters::explain(inquiry, pod, message, cause).await
                }
                _ => cause
                    .fact(message)
                    .facts(member.and_then(|pod| filters::describe_requests(inquiry, pod)))
                    .advise(
                        "Free or add capacity, or recreate the gang with fewer or smaller pods",
                    ),
            });
        }
        _ => cause(Severity::Problem, "is not scheduled")
            .step("Read its Events", group.kubectl("describe", &[])),
    };
    Some(cause.fact(describe(condition)))
}

/// The cause, if the scheduler's message says that a Queue does not admit the pod.
async fn in_queue(inquiry: &mut Inquiry<'_>, message: &str) -> Option<Cause> {
    let missing = reason::NO_QUEUE.first(message);
    let closed = reason::QUEUE_CLOSED.first(message);
    let name = missing.or(closed).or(reason::QUEUE_FULL.first(message))?;
    let link = Link::new(&QUEUE.kind, "", name);
    let cause =
        |what: &str| Cause::problem(Code::WaitingForQueue, format!("Queue {name} {what}")).at(link);
    if missing.is_some() {
        let queues = inquiry.all_any(&QUEUE, "", Need::Detail).await;
        let queues = queues.map(|all| format!("Queues: {}", some(all.iter().map(Document::name))));
        let advice = format!("Create the Queue, or correct the label {QUEUE_LABEL}");
        return Some(cause("does not exist").facts(queues).advise(advice));
    }
    if closed.is_some() {
        return Some(cause("is closed").step("Open it", open(name)));
    }
    let document = inquiry
        .get_any(&QUEUE, "", name, Need::Detail)
        .await
        .found();
    let queue: Option<Queue> = document.and_then(|document| inquiry.parse(&document));
    let command = kubectl(&["edit", &format!("queue.{GROUP}/{name}")], "", &[]);
    let is_idle = queue
        .as_ref()
        .is_some_and(|queue| queue.status.running == 0);
    let (what, advice) = if is_idle {
        ("is too small even when it is empty", "Request less")
    } else {
        ("is at its capability", "Wait for its running pods to end")
    };
    let cause = cause(what)
        .fact(message)
        .facts(queue.as_ref().map(usage))
        .advise(advice)
        .step("Or raise spec.capability", command);
    Some(cause)
}

fn open(queue: &str) -> Option<Command> {
    let patch = ["--type=merge", "-p", r#"{"spec":{"state":"Open"}}"#];
    kubectl(&["patch", &format!("queue.{GROUP}/{queue}")], "", &patch)
}

fn usage(queue: &Queue) -> String {
    format!(
        "{} running and {} pending; allocated: {}; capability: {}",
        count(queue.status.running, "pod"),
        queue.status.pending,
        amounts(&queue.status.allocated),
        amounts(&queue.spec.capability),
    )
}

/// `cpu=2,memory=1Gi`, or `none`.
fn amounts(list: &Amounts) -> String {
    if list.is_empty() {
        return "none".to_owned();
    }
    let pairs = list.iter().map(|(name, amount)| match amount {
        Value::String(text) => format!("{name}={text}"),
        number => format!("{name}={number}"),
    });
    pairs.collect::<Vec<_>>().join(",")
}

pub(super) async fn pod_group(inquiry: &mut Inquiry<'_>, group: &PodGroup) -> Finding {
    let reason = group.condition(SCHEDULED).map(ConditionFields::reason);
    let mut causes = refused_members(inquiry, group, None).await;
    if causes.is_empty() {
        causes.extend(waiting(inquiry, group, None).await);
    }
    Finding::new(
        reason.unwrap_or("the scheduler has not reported on it"),
        causes,
    )
}

pub(super) fn queue(inquiry: &mut Inquiry<'_>, document: &Document) -> Option<Finding> {
    let queue: Queue = inquiry.parse(document)?;
    let severity = match queue.status.pending {
        0 => Severity::Note,
        _ => Severity::Problem,
    };
    let label = format!("{QUEUE_LABEL}={}", document.name());
    let cause = if queue.spec.state == "Closed" {
        let summary = format!("Queue {} is closed", document.name());
        Some(
            Cause::new(Code::WaitingForQueue, severity, summary)
                .step("Open it", open(document.name())),
        )
    } else {
        let command = kubectl(&["get", "pods,podgroups", "-A", "-l", &label], "", &[]);
        (severity == Severity::Problem).then(|| {
            Cause::note(Code::WaitingForQueue, "pods wait in it")
                .step("Run `pintle why` on one of them", command)
        })
    };
    Some(Finding::new(usage(&queue), cause))
}
