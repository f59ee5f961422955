//! Deployments, ReplicaSets, StatefulSets and DaemonSets.

use std::sync::Arc;

use pintle_kube_types::LabelSelector;
use pintle_kube_types::access::Meta as _;
use pintle_kube_types::access::ObjectExt as _;
use pintle_kube_types::lookup::{entries, text};
use pintle_rest::{Object, Resource};
use pintle_util::sort::Order as _;

use super::document::{Document, describe, number, pairs};
use super::inquiry::{Inquiry, Lookup, Need};
use super::pod::{self, Leftovers};
use super::references::CURRENT_EVENT;
use super::words::{count, duration, kubectl};
use super::{Cause, Code, Finding, Severity, has_problem, is_explained, referent, refusal, under};

/// The pods that a workload's selector matches.
pub(super) async fn selected_pods(inquiry: &mut Inquiry<'_>, workload: &Document) -> Arc<[Object]> {
    let path = Resource::POD
        .collection(workload.namespace())
        .labels(&workload.selector());
    inquiry
        .list(&Resource::POD, &path, Need::Verdict)
        .await
        .unwrap_or_default()
}

/// The causes in a controller's pods and, if it `is_short` of them, in its attempts to create more.
pub(super) async fn below(
    inquiry: &mut Inquiry<'_>,
    controller: &Document,
    pods: &[Object],
    is_short: bool,
    leftovers: Leftovers,
) -> Vec<Cause> {
    let mut causes = Vec::new();
    if is_short {
        causes = refusal::of_workload(inquiry, controller).await;
    }
    let own: Vec<&Object> = pods
        .iter()
        .filter(|pod| pod.is_owned_by(&controller.meta.uid))
        .collect();
    let mut of_pods = pod::causes(inquiry, &own, leftovers).await;
    // The pods of an incomplete gang lead back to the same refusal.
    if !causes.is_empty() {
        of_pods.retain(|it| !it.chain.contains(&controller.link()));
    }
    if is_short && causes.is_empty() {
        causes.extend(super::server::refuses_pods(inquiry).await);
    }
    // The status of a pod on a lost node is stale, and its node answers nothing.
    let is_stale = of_pods
        .iter()
        .any(|it| matches!(it.code, Code::NodeLost | Code::NodeNotReady));
    causes.extend(of_pods);
    if !is_stale {
        causes.extend(super::running::of_oldest(inquiry, &own).await);
    }
    if is_short {
        causes.extend(throttled(inquiry, controller).await);
    }
    causes
}

/// A note if the controller creates pods slowly because earlier ones are stuck.
async fn throttled(inquiry: &mut Inquiry<'_>, controller: &Document) -> Option<Cause> {
    let events = inquiry.events(controller, Need::Detail).await;
    let event = events
        .iter()
        .find(|it| it.reason == "CreationThrottled" && it.age < CURRENT_EVENT)?;
    let summary =
        "the controller creates pods slowly, because many wait for a node or were rejected";
    let cause = Cause::note(Code::CreationThrottled, summary).fact(event.describe());
    Some(
        cause.advise(
            "Check `replicas` or `parallelism`; creation speeds up as nodes accept the pods",
        ),
    )
}

/// Whether a selector may match the pods that a workload of the namespace creates.
pub(super) async fn would_match(
    inquiry: &mut Inquiry<'_>,
    namespace: &str,
    selector: &LabelSelector,
) -> bool {
    for (resource, template) in [
        (Resource::DEPLOYMENT, "/spec/template"),
        (Resource::STATEFUL_SET, "/spec/template"),
        (Resource::DAEMON_SET, "/spec/template"),
        (Resource::JOB, "/spec/template"),
        (Resource::CRON_JOB, "/spec/jobTemplate/spec/template"),
    ] {
        let all = inquiry
            .all(&resource, namespace, Need::Detail)
            .await
            .unwrap_or_default();
        let mut templates = all.iter().filter_map(|it| it.json.pointer(template));
        if templates.any(|it| selector.matches_by(|key| it["metadata"]["labels"][key].as_str())) {
            return true;
        }
    }
    false
}

/// Adds the step of changing the template from which `owner` creates its objects.
pub(super) fn fix_template(cause: Cause, owner: &Document, change: &str) -> Cause {
    match (owner.kind(), owner.meta.controller()) {
        ("Pod", _) => pod::fix(cause, owner, change),
        ("Job", _) => cause.advise(format!(
            "{change} (recreate Job {} to change it)",
            owner.name()
        )),
        ("ReplicaSet", Some(deployment)) if deployment.kind == "Deployment" => {
            let object = format!("deployment/{}", deployment.name);
            cause.step(change, kubectl(&["edit", &object], owner.namespace(), &[]))
        }
        _ => cause.step(change, owner.kubectl("edit", &[])),
    }
}

pub(super) fn replicas(workload: &Document) -> i64 {
    workload["spec"]["replicas"].as_i64().unwrap_or(1)
}

fn availability(available: i64, desired: i64, updated: i64) -> String {
    let counts = format!("{available}/{desired} pods available");
    match desired {
        0 => "scaled to zero".to_owned(),
        _ if updated < desired && available > 0 => format!("{counts}, {updated} up to date"),
        _ => counts,
    }
}

/// The cause for a workload that is not in its desired state, though no pod has a symptom.
pub(super) async fn unexplained(
    inquiry: &mut Inquiry<'_>,
    workload: &Document,
    is_short: bool,
) -> Cause {
    let min_ready = number(&workload["spec"]["minReadySeconds"]);
    let cause = |summary| Cause::progressing(Code::RollingOut, summary);
    if is_short {
        // Events are rate-limited, so a refusal after many successful creations can have none.
        let quotas = refusal::exhausted_quotas(inquiry, workload.namespace()).await;
        cause("the controller has not created all pods yet").facts(quotas)
    } else if min_ready > 0 {
        cause("the rollout is in progress").fact(format!(
            "a pod is available once it has been ready for {}",
            duration(min_ready)
        ))
    } else {
        cause("the rollout is in progress")
    }
}

pub(super) async fn deployment(inquiry: &mut Inquiry<'_>, deployment: &Document) -> Finding {
    let desired = replicas(deployment);
    let [total, updated, available] = ["replicas", "updatedReplicas", "availableReplicas"]
        .map(|it| number(&deployment["status"][it]));
    let is_complete = deployment.is_observed() && [total, updated, available] == [desired; 3];
    let pods = selected_pods(inquiry, deployment).await;
    let mut sets = inquiry.owned(&Resource::REPLICA_SET, deployment).await;
    sets.order_by_key(|set| {
        let revision = text(&set["metadata"]["annotations"]["deployment.kubernetes.io/revision"]);
        std::cmp::Reverse(revision.parse::<u64>().ok())
    });
    let mut causes = Vec::new();
    for set in &sets {
        // The failed pods of an earlier revision do not hold up this one.
        let leftovers = Leftovers::of(is_complete || (replicas(set) == 0 && total > 0));
        let is_short = number(&set["status"]["replicas"]) < replicas(set);
        let found = below(inquiry, set, &pods, is_short, leftovers).await;
        causes.extend(under(&set.link(), found));
    }
    let progress = deployment.condition("Progressing");
    let is_rolling = updated < desired || total > updated;
    if deployment["spec"]["paused"] == true {
        let cause = if is_rolling {
            Cause::problem(Code::RolloutPaused, "the rollout is paused")
        } else {
            Cause::note(
                Code::RolloutPaused,
                "rollouts are paused, so a change of the template has no effect",
            )
        };
        causes.push(cause.step("Resume", deployment.kubectl("rollout resume", &[])));
    } else if !is_complete
        && deployment.is_observed()
        && progress["reason"] == "ProgressDeadlineExceeded"
    {
        let deadline = duration(number(&deployment["spec"]["progressDeadlineSeconds"]));
        let mut cause = Cause::problem(
            Code::RolloutStuck,
            format!("the rollout has made no progress for over {deadline}"),
        )
        .fact(describe(progress));
        if total > updated {
            cause = cause.fact(format!(
                "it keeps {} of earlier revisions",
                count(total - updated, "pod")
            ));
        }
        if is_explained(&causes) {
            cause = cause.advise("Fix what holds up the new pods; the rollout then continues");
        }
        if sets.len() > 1 {
            cause = cause.step(
                "To roll back to the previous revision",
                deployment.kubectl("rollout undo", &[]),
            );
        }
        // What holds up the new pods is the root cause, also if it could still pass.
        for found in causes
            .iter_mut()
            .filter(|it| it.severity == Severity::Progressing)
        {
            found.severity = Severity::Problem;
        }
        causes.push(cause);
    } else if !is_complete && progress["reason"] == "ReplicaSetCreateError" {
        causes.extend(
            refusal::explain(
                inquiry,
                deployment,
                "ReplicaSet",
                text(&progress["message"]),
            )
            .await,
        );
    }
    if !is_complete && !is_explained(&causes) {
        causes.push(unexplained(inquiry, deployment, total < desired).await);
    }
    Finding::new(availability(available, desired, updated), causes)
}

/// The causes of a workload that creates its pods itself.
async fn direct(
    inquiry: &mut Inquiry<'_>,
    workload: &Document,
    is_short: bool,
    is_complete: bool,
) -> Vec<Cause> {
    let is_complete = is_complete && workload.is_observed();
    let pods = selected_pods(inquiry, workload).await;
    let mut causes = below(
        inquiry,
        workload,
        &pods,
        is_short,
        Leftovers::of(is_complete),
    )
    .await;
    if !is_complete && !is_explained(&causes) {
        causes.push(unexplained(inquiry, workload, is_short).await);
    }
    causes
}

pub(super) async fn replica_set(inquiry: &mut Inquiry<'_>, set: &Document) -> Finding {
    let desired = replicas(set);
    let [total, available] = ["replicas", "availableReplicas"].map(|it| number(&set["status"][it]));
    let causes = direct(
        inquiry,
        set,
        total < desired,
        [total, available] == [desired; 2],
    )
    .await;
    Finding::new(availability(available, desired, desired), causes)
}

fn on_delete(outdated: i64) -> Cause {
    let summary = format!(
        "the update strategy OnDelete leaves {} at an earlier revision",
        count(outdated, "pod")
    );
    Cause::note(Code::RolloutPaused, summary).advise("Delete a pod to update it")
}

pub(super) async fn stateful_set(inquiry: &mut Inquiry<'_>, set: &Document) -> Finding {
    let desired = replicas(set);
    let [total, updated, available] =
        ["replicas", "updatedReplicas", "availableReplicas"].map(|it| number(&set["status"][it]));
    let strategy = &set["spec"]["updateStrategy"];
    let partition = number(&strategy["rollingUpdate"]["partition"]);
    let is_manual = strategy["type"] == "OnDelete";
    let is_updated = is_manual || updated >= desired - partition;
    let is_complete = is_updated && [total, available] == [desired; 2];
    let mut causes = direct(inquiry, set, total < desired, is_complete).await;
    if updated < total && is_manual {
        causes.push(on_delete(total - updated));
    } else if updated < total && is_updated {
        let summary = format!(
            "partition {partition} leaves {} at an earlier revision",
            count(total - updated, "pod")
        );
        let cause = Cause::note(Code::RolloutPaused, summary);
        causes.push(cause.step("To continue, lower the partition", set.kubectl("edit", &[])));
    } else if has_problem(&causes) && !is_manual && set["spec"]["podManagementPolicy"] != "Parallel"
    {
        // The controller waits for a broken pod to become ready even if the template has been corrected since.
        let pods = selected_pods(inquiry, set).await;
        let revision = text(&set["status"]["updateRevision"]);
        let is_broken = |pod: &Object| {
            let link = super::Link::new("Pod", set.namespace(), &pod.meta.name);
            causes
                .iter()
                .any(|it| it.severity == Severity::Problem && it.chain.first() == Some(&link))
        };
        let is_outdated = |pod: &Object| {
            pod.meta
                .labels
                .get("controller-revision-hash")
                .is_some_and(|it| it != revision)
        };
        let stuck = pods.iter().find(|pod| {
            pod.meta.deletion_timestamp.is_none() && is_outdated(pod) && is_broken(pod)
        });
        if let Some(pod) = stuck.and_then(|pod| inquiry.decode(&Resource::POD, pod)) {
            let summary = format!(
                "the rollout waits for pod {}, which is of an earlier revision and not ready",
                pod.name()
            );
            let replace = |cause: Cause| {
                let advice = "The template has changed since; delete the pod to get one from the current template";
                cause.step(advice, pod.kubectl("delete", &[]))
            };
            // A new pod would meet the same fault of a node or a claim.
            let is_of_template = |cause: &&mut Cause| {
                let mut below = cause.chain.iter().skip(1);
                cause.severity == Severity::Problem
                    && cause.chain.first() == Some(&pod.link())
                    && !below
                        .any(|link| matches!(link.kind.as_str(), "Node" | "PersistentVolumeClaim"))
            };
            for cause in causes.iter_mut().filter(is_of_template) {
                *cause = cause.clone().prefer(replace);
            }
            causes.push(replace(
                Cause::problem(Code::RolloutStuck, summary).at(pod.link()),
            ));
        }
    }
    if let Some(mut cause) = without_names(inquiry, set).await {
        // Its pods need not look one another up.
        cause.severity = Severity::Note;
        causes.push(cause);
    }
    Finding::new(
        availability(available, desired, updated.max(desired - (total - updated))),
        causes,
    )
}

/// A StatefulSet whose `serviceName` does not lead to its pods.
async fn without_names(inquiry: &mut Inquiry<'_>, set: &Document) -> Option<Cause> {
    let name = set["spec"]["serviceName"]
        .as_str()
        .filter(|it| !it.is_empty())?;
    let service = match inquiry
        .get(&Resource::SERVICE, set.namespace(), name, Need::Detail)
        .await
    {
        Lookup::Found(service) => service,
        Lookup::Missing => {
            let cause = referent::missing(
                set,
                "spec.serviceName",
                super::Link::new("Service", set.namespace(), name),
            );
            return Some(cause.fact("without this headless Service, its pods have no DNS names"));
        }
        Lookup::NotChecked => return None,
    };
    // Pods also get labels from their controller, and from operators.
    let pods = selected_pods(inquiry, set).await;
    let selector = &service["spec"]["selector"];
    let is_selected = |pod: &Object| {
        entries(selector).all(|(key, value)| pod.meta.labels.get(key).is_some_and(|it| value == it))
    };
    if pods.is_empty() || pods.iter().any(is_selected) {
        return None;
    }
    let summary = format!("Service {name} selects none of its pods, so they have no DNS names");
    let cause = Cause::note(Code::SelectorMatchesNothing, summary)
        .at(service.link())
        .facts(super::service::near_misses(selector, &pods));
    Some(cause.step("Correct spec.selector", service.kubectl("edit", &[])))
}

pub(super) async fn daemon_set(inquiry: &mut Inquiry<'_>, set: &Document) -> Finding {
    let [desired, total, updated, available] = [
        "desiredNumberScheduled",
        "currentNumberScheduled",
        "updatedNumberScheduled",
        "numberAvailable",
    ]
    .map(|it| number(&set["status"][it]));
    let is_manual = set["spec"]["updateStrategy"]["type"] == "OnDelete";
    let is_complete = available >= desired && (is_manual || updated >= desired);
    let mut causes = direct(inquiry, set, total < desired, is_complete).await;
    if is_manual && updated < total {
        causes.push(on_delete(total - updated));
    }
    if desired > 0 || !set.is_observed() {
        return Finding::new(availability(available, desired, updated), causes);
    }
    let selector = pairs(&set["spec"]["template"]["spec"]["nodeSelector"]);
    // Operators and installations keep DaemonSets for hardware and platforms that a cluster may lack.
    let summary = "no node matches its nodeSelector, affinity and tolerations";
    let cause = Cause::note(Code::ScaledToZero, summary).step(
        "Correct the template, or label a node",
        set.kubectl("edit", &[]),
    );
    causes.push(cause.facts((!selector.is_empty()).then(|| format!("nodeSelector: {selector}"))));
    Finding::new("it has no pods", causes)
}
