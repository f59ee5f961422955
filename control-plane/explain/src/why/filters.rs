//! Names the nodes that each of the scheduler's filters rejects. Its message has only counts.
//!
//! The scheduler's own filters run on a snapshot of the current state. Those for volumes and devices are not among
//! them: the nodes that pass the rest are the ones that the message's other reasons count.

mod rejection;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::resource::v1::DeviceClass;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::placement::is_in_maintenance;
use pintle_kube_types::storage::is_reachable_from;
use pintle_reason as reason;
use pintle_rest::{ApiError, Resource};
use pintle_scheduler::{PodView, Scope, Snapshot};

use self::rejection::{Behind, Filter, Remedies, without_subject};
use super::inquiry::{Inquiry, Need};
use super::pod::fix;
use super::rollout::Surge;
use super::words::some;
use super::{Cause, Code};

/// The scheduler's snapshots of one inquiry. Each is loaded once, however many pods a survey explains.
#[derive(Default)]
pub(super) struct Snapshots {
    of_nodes: Option<Snapshot>,
    with_pods: Option<Snapshot>,
}

/// A [`snapshot`] for a pod. The scheduler does not count an extended resource that a DeviceClass serves.
async fn snapshot_for<'a>(
    inquiry: &'a mut Inquiry<'_>,
    pod: &PodView,
    wanted: Scope,
) -> Option<&'a mut Snapshot> {
    let requests = pintle_scheduler::requests(pod);
    let classes = if requests.keys().any(|name| name.contains('/')) {
        inquiry.all::<DeviceClass>("", Need::Detail).await
    } else {
        None
    };
    let loaded = snapshot(inquiry, wanted).await?;
    if let Some(classes) = classes {
        loaded.set_device_classes(classes);
    }
    Some(loaded)
}

/// A snapshot that has as much of the `wanted` scope as can be read; `None` if the nodes cannot.
async fn snapshot<'a>(inquiry: &'a mut Inquiry<'_>, wanted: Scope) -> Option<&'a mut Snapshot> {
    // Each use visits all nodes, so each counts towards a survey's limit of details.
    let path = Resource::NODE.collection("");
    inquiry.list(&Resource::NODE, &path, Need::Detail).await?;
    if wanted == Scope::Nodes {
        if inquiry.snapshots.of_nodes.is_none() {
            let nodes = inquiry.all("", Need::Detail).await?;
            inquiry.snapshots.of_nodes = Some(Snapshot::load(nodes, None, None));
        }
        return inquiry.snapshots.of_nodes.as_mut();
    }
    if inquiry.snapshots.with_pods.is_none() {
        let nodes = inquiry.all("", Need::Detail).await?;
        let pods = all_pods(inquiry).await;
        let namespaces = match pods {
            Some(_) => inquiry.all::<Namespace>("", Need::Detail).await,
            None => None,
        };
        inquiry.snapshots.with_pods = Some(Snapshot::load(nodes, pods, namespaces));
    }
    inquiry.snapshots.with_pods.as_mut()
}

/// `None` if the pods of all namespaces cannot be listed, or one of them cannot be decoded.
async fn all_pods(inquiry: &mut Inquiry<'_>) -> Option<Vec<PodView>> {
    let path = Resource::POD.collection("");
    let pods = inquiry.list(&Resource::POD, &path, Need::Detail).await?;
    (pods.iter())
        .map(|pod| inquiry.decoded("Pod", pod.name(), pod.parse(), Need::Detail))
        .collect()
}

fn view(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Option<PodView> {
    let view = PodView::of(pod).map_err(|error| ApiError::decode(pod.name(), &error));
    inquiry.decoded("Pod", pod.name(), view, Need::Detail)
}

/// `None` if the pod requests nothing.
pub(super) fn describe_requests(inquiry: &mut Inquiry<'_>, pod: &Pod) -> Option<String> {
    let all = pintle_scheduler::requests(&view(inquiry, pod)?);
    let list = some(all.iter().map(|(name, amount)| format!("{name}={amount}")));
    (!all.is_empty()).then(|| format!("the pod requests {list}"))
}

/// Whether the filters would accept the pod on the node of each of the `others`, if that pod left. `None` if that
/// cannot be evaluated.
pub(super) async fn fits_in_place_of(
    inquiry: &mut Inquiry<'_>,
    pod: &Pod,
    others: &[Pod],
) -> Option<bool> {
    let view = view(inquiry, pod)?;
    let uids: Vec<&str> = others.iter().map(Pod::uid).collect();
    snapshot_for(inquiry, &view, Scope::Namespaces)
        .await?
        .fits_in_place_of(&view, &uids)
}

/// The reasons in `0/3 nodes are available: 1 A, 2 B.`, with their counts.
fn reasons(message: &str) -> Vec<(usize, &str)> {
    let list = reason::NO_NODES.last(message).unwrap_or_default();
    let list = split_outside_parentheses(list, ". ")[0].trim_end_matches('.');
    let parts = split_outside_parentheses(list, ", ").into_iter();
    let counted = parts.filter_map(|reason| {
        let (count, reason) = reason.split_once(' ')?;
        Some((count.parse().ok()?, reason))
    });
    counted.collect()
}

/// A device selector is quoted in parentheses, and may contain any separator. There is always one part.
fn split_outside_parentheses<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let (mut parts, mut start, mut depth) = (Vec::new(), 0, 0_usize);
    for (at, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ if depth == 0 && text[at..].starts_with(separator) => {
                parts.push(&text[start..at]);
                start = at + separator.len();
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

/// Adds the scheduler's message, the nodes by filter and the next steps to a cause.
pub(super) async fn explain(
    inquiry: &mut Inquiry<'_>,
    pod: &Pod,
    message: &str,
    cause: Cause,
) -> Cause {
    let brief = reason::PREEMPTION.first(message).unwrap_or(message);
    let mut cause = cause.fact(format!("scheduler: {brief}"));
    let mut reasons = reasons(brief);
    cause = super::devices::refine(inquiry, pod, &reasons, cause).await;
    let Some(view) = view(inquiry, pod) else {
        return cause;
    };
    cause = super::topology::refine(inquiry, pod, &view, cause).await;
    let volumes = super::storage::bound_volumes(inquiry, pod).await;
    let has_volumes = |node: &Node| {
        let mut all = volumes.iter().flatten();
        all.all(|volume| is_reachable_from(volume, node.name(), Some(node.labels())))
    };
    let snapshot = if reasons.is_empty() {
        None
    } else {
        // The list of all pods is large, so it is read only if the message calls for it. Any filter can be behind a gate.
        let scopes = reasons.iter().filter_map(|(_, reason)| {
            let is_gate = reason::CORDONED.is_in(reason) || reason::TAINT.is_in(reason);
            is_gate
                .then_some(Scope::Namespaces)
                .or_else(|| Scope::of_reason(reason))
        });
        snapshot_for(inquiry, &view, scopes.max().unwrap_or(Scope::Nodes)).await
    };
    let Some(snapshot) = snapshot else {
        if reason::NO_STORAGE.is_in(brief) {
            return super::storage::no_space(inquiry, pod, cause).await;
        }
        return fix(
            cause,
            pod,
            "Change what the pod requires, or add a node that fits",
        );
    };
    reasons.retain(|(_, reason)| {
        Scope::of_reason(reason).is_none_or(|scope| scope > snapshot.scope())
    });

    let verdicts = snapshot.verdicts(&view);
    // No change to the pod or a node brings a volume to that node.
    let is_reachable = verdicts.iter().any(|verdict| has_volumes(&verdict.node));
    let is_candidate = |node: &Node| !is_reachable || has_volumes(node);
    let mut rejected: BTreeMap<Filter, Vec<String>> = BTreeMap::new();
    let mut remedies = Remedies::default();
    let mut others = Vec::new();
    let mut closed = Vec::new();
    for verdict in &verdicts {
        let node = &*verdict.node;
        let Some(rejection) = &verdict.rejection else {
            others.push(node);
            continue;
        };
        let behind = Behind::of(snapshot, &view, verdict);
        if behind.is_closed() && has_volumes(node) {
            closed.push(node);
        }
        if is_candidate(node) {
            remedies.add(pod, node, &behind);
        }
        for (filter, detail) in Filter::of(rejection, pod, node) {
            let detail = behind
                .describe(pod, node, is_candidate(node))
                .unwrap_or(detail);
            rejected
                .entry(filter)
                .or_default()
                .push(match detail.as_str() {
                    "" => node.name().to_owned(),
                    _ => format!("{} ({detail})", node.name()),
                });
        }
    }
    for (filter, nodes) in &rejected {
        cause = cause.fact(format!("{}: {}", filter.title(pod), some(nodes)));
    }
    let mut has_constraint = false;
    if !others.is_empty() {
        let names = some(others.iter().map(|node| node.name()));
        cause = cause.fact(match reasons[..] {
            [] => format!("passing these filters now, so the message may be out of date: {names}"),
            [(count, reason)] if count == others.len() => {
                format!("{}: {names}", without_subject(reason))
            }
            _ => format!("rejected for one of the scheduler's other reasons: {names}"),
        });
        if reasons.iter().any(|it| reason::NO_STORAGE.is_in(it.1)) {
            reasons.retain(|it| !reason::NO_STORAGE.is_in(it.1));
            cause = super::storage::no_space(inquiry, pod, cause).await;
        }
        has_constraint = !reasons.is_empty() && others.iter().any(|node| is_candidate(node));
    }
    cause = remedies.advise(cause, pod, has_constraint);
    // A node that a filter outside the snapshot rejects may be the one that the pod should have.
    if volumes.is_none() || others.iter().any(|node| has_volumes(node)) {
        closed.clear();
    }
    let is_kept_apart = rejected.keys().any(Filter::is_anti_affinity);
    if is_kept_apart && cause.code == Code::Unschedulable {
        cause = Box::pin(super::rollout::too_many_replicas(inquiry, pod, cause)).await;
    }
    Box::pin(at_root(inquiry, pod, cause, &closed)).await
}

/// A node that was drained for good keeps the built-in volumes that tie a pod to it.
async fn with_moves(inquiry: &mut Inquiry<'_>, pod: &Pod, cause: Cause) -> Cause {
    if cause.code != Code::NodeCordoned {
        return cause;
    }
    let volumes = super::storage::bound_volumes(inquiry, pod).await;
    let mut volumes = volumes.iter().flatten();
    match volumes.find(|volume| pintle_kube_types::storage::local_node(volume).is_some()) {
        Some(volume) => {
            let object = format!("pv/{}", volume.name());
            let words = ["pintle", "volume", "move", &object, "--to", "NODE"];
            let command = super::words::Command::new(words.into_iter());
            cause.step("Or, on a server, move its volume to another node", command)
        }
        None => cause,
    }
}

/// Looks for the pod's own rollout, or for the problem of one of the `closed` nodes, on which the pod would fit.
async fn at_root(inquiry: &mut Inquiry<'_>, pod: &Pod, cause: Cause, closed: &[&Node]) -> Cause {
    // One more place need not be enough for a gang.
    if cause.code != Code::Unschedulable {
        return cause;
    }
    if let Some(surge) = Surge::for_node(inquiry, pod).await {
        return surge.advise(inquiry, cause, false);
    }
    // The end of a maintenance is planned, and costs nothing.
    let Some(node) = closed.iter().min_by_key(|node| !is_in_maintenance(node)) else {
        return cause;
    };
    match super::node::refuses_pods(inquiry, node).await {
        Some(root) => with_moves(inquiry, pod, root)
            .await
            .fact(format!("pod {} fits on no other node", pod.name()))
            .facts(cause.evidence),
        None => cause,
    }
}
