//! What was seen and done when a node was lost.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use pintle_fencing::record::{MIN_WITNESSES, Record, Report};
use pintle_fencing::reset_bound;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::access::Meta as _;
use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::reachability;
use pintle_rest::Resource;
use pintle_util::formats::Newer;
use pintle_util::sort::Order as _;

use super::document::{Document, describe, has_ended, time};
use super::inquiry::{Inquiry, Need};
use super::words::{duration, some};
use super::{Cause, Code};

/// The Events that belong in the timeline.
const EVENTS: [&str; 6] = [
    "NodeUnreachable",
    "NodeReachable",
    "NodeNotReady",
    "NodeFenced",
    "FencingBlocked",
    "FencingDisarmed",
];
/// Seconds for which a node's return is mentioned.
const RECENT: i64 = 3600;

fn fencing(node: &Document) -> Result<(Option<Record>, Option<Report>), Newer> {
    let node = Node::from_json_value(&node.json).unwrap_or_default();
    Ok((Record::of(&node)?, Report::of(&node)))
}

/// The oldest entry first. The objects have the times; Events add what those no longer hold.
async fn timeline(inquiry: &mut Inquiry<'_>, node: &Document) -> Vec<String> {
    let mut entries: Vec<(Option<Timestamp>, String)> = Vec::new();
    let mut covered = Vec::new();
    let condition = node.condition(reachability::CONDITION);
    if condition["status"] == "True" {
        let what = format!(
            "its endpoints were marked not ready: {}",
            text(&condition["message"])
        );
        entries.push((time(&condition["lastTransitionTime"]), what));
        covered.push("NodeUnreachable");
    }
    if let Some(fence) = fencing(node).unwrap_or_default().0.and_then(|it| it.fence) {
        let steps = [
            (
                Some(fence.last_contact),
                "a fencing witness last heard from it",
            ),
            (
                Some(fence.fenced),
                "it was fenced: it was off, or its watchdog had reset it",
            ),
            (
                fence.returned,
                "it had started again, and was no longer fenced",
            ),
        ];
        entries.extend(steps.map(|(at, what)| (at.map(|it| it.0), what.to_owned())));
        covered.push("NodeFenced");
    }
    let ready = node.condition("Ready");
    entries.push((time(&ready["lastTransitionTime"]), describe(ready)));
    for taint in items(&node["spec"]["taints"]) {
        if taint["effect"] == "NoExecute" {
            let what = format!("tainted {}, which evicts its pods", text(&taint["key"]));
            entries.push((time(&taint["timeAdded"]), what));
        }
    }
    for event in inquiry.events(node, Need::Detail).await {
        let reason = event.reason.as_str();
        if EVENTS.contains(&reason) && !covered.contains(&reason) {
            let at = inquiry
                .now()
                .checked_sub(SignedDuration::from_secs(event.age));
            entries.push((at.ok(), format!("Event {reason}: {}", event.message)));
        }
    }
    entries.order_by_key(|it| it.0);
    let line = |(at, what): (Option<Timestamp>, String)| {
        Some(format!(
            "{:.0} ({} ago): {what}",
            at?,
            duration(inquiry.age(at))
        ))
    };
    entries.into_iter().filter_map(line).collect()
}

/// Why a lost node is not fenced.
fn unfenced(node: &Document) -> Option<String> {
    let (record, report) = match fencing(node) {
        Ok((Some(record), report)) => (record, report),
        Ok((None, _)) => {
            return Some("fencing is off, or paused until an upgrade is finalized".to_owned());
        }
        Err(newer) => return Some(newer.to_string()),
    };
    if record.is_fenced() {
        return None;
    }
    let witnesses = some(record.plan.witnesses.iter().map(|it| &it.name));
    if let Some(timeout) = record.armed(report.as_ref()) {
        let seconds = (reset_bound(timeout) + 999) / 1000;
        return Some(format!(
            "its watchdog is armed; it is fenced once {witnesses} all testify to {seconds}s without a heartbeat"
        ));
    }
    let cause = match report {
        None => "its agent has not reported a watchdog".to_owned(),
        Some(Report {
            problem: Some(problem),
            ..
        }) => problem,
        Some(_) if record.is_tied => "volumes tie its pods to it, so none could move".to_owned(),
        Some(_) if record.plan.witnesses.is_empty() => {
            format!(
                "no pod needed fencing, or there were fewer than {MIN_WITNESSES} other Ready nodes"
            )
        }
        Some(_) => format!("it had not heard from all of {witnesses}"),
    };
    Some(format!(
        "it is not fenced, because its watchdog was not armed: {cause}"
    ))
}

/// Adds the history to the cause of a lost node.
pub(super) async fn with_history(
    inquiry: &mut Inquiry<'_>,
    node: &Document,
    cause: Cause,
) -> Cause {
    let cause = cause
        .facts(timeline(inquiry, node).await)
        .facts(unfenced(node));
    if inquiry.is_survey() {
        return cause;
    }
    let path = Resource::POD
        .collection("")
        .field("spec.nodeName", node.name());
    let pods = inquiry.list(&Resource::POD, &path, Need::Detail).await;
    let mut waiting = Vec::new();
    for pod in pods.as_deref().unwrap_or_default() {
        if pod
            .meta
            .controller()
            .is_some_and(|it| it.kind == "StatefulSet")
            && inquiry
                .decode(&Resource::POD, pod)
                .is_some_and(|it| !has_ended(&it))
        {
            waiting.push(format!("{}/{}", pod.meta.namespace, pod.meta.name));
        }
    }
    let pods = format!("StatefulSet pods that have not left it: {}", some(&waiting));
    cause.facts((!waiting.is_empty()).then_some(pods))
}

/// The note for a node that has recently come back.
pub(super) async fn returned(inquiry: &mut Inquiry<'_>, node: &Document) -> Option<Cause> {
    let condition = node.condition(reachability::CONDITION);
    let reachable =
        time(&condition["lastTransitionTime"]).filter(|_| condition["status"] == "False");
    let restarted = fencing(node)
        .unwrap_or_default()
        .0
        .and_then(|it| Some(it.fence?.returned?.0));
    let at = reachable
        .max(restarted)
        .filter(|it| inquiry.age(Some(*it)) < RECENT);
    at?;
    let summary = format!(
        "node {} was lost, and returned {} ago",
        node.name(),
        duration(inquiry.age(at))
    );
    Some(Cause::note(Code::NodeReturned, summary).facts(timeline(inquiry, node).await))
}
