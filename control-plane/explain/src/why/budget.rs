//! PodDisruptionBudgets that protect no pod, or that block a drain.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use pintle_kube_types::LabelSelector;
use pintle_kube_types::access::Meta as _;
use pintle_kube_types::lookup::text;
use pintle_rest::{Object, Resource};

use super::document::{Document, describe, number, plain};
use super::inquiry::{Inquiry, Need};
use super::pod::{self, Leftovers};
use super::words::{count, some};
use super::{Cause, Code, Finding, Severity, has_problem, service, workload};

/// The budgets of each pod of a namespace, by the pod's UID.
pub(super) type Coverage = Arc<HashMap<String, Vec<Arc<Document>>>>;

async fn selected(inquiry: &mut Inquiry<'_>, budget: &Document) -> Option<Arc<[Object]>> {
    // An empty selector matches all pods, and a missing one none.
    if budget["spec"]["selector"].is_null() {
        return Some(Arc::default());
    }
    let path = Resource::POD
        .collection(budget.namespace())
        .labels(&budget.selector());
    inquiry.list(&Resource::POD, &path, Need::Verdict).await
}

async fn coverage(inquiry: &mut Inquiry<'_>, namespace: &str) -> Coverage {
    if let Some(known) = inquiry.coverage.get(namespace) {
        return known.clone();
    }
    let mut pods: HashMap<String, Vec<Arc<Document>>> = HashMap::new();
    let budgets = inquiry
        .all(&Resource::DISRUPTION_BUDGET, namespace, Need::Verdict)
        .await;
    for budget in budgets.unwrap_or_default() {
        let budget = Arc::new(budget);
        for pod in selected(inquiry, &budget).await.unwrap_or_default().iter() {
            pods.entry(pod.meta.uid.clone())
                .or_default()
                .push(budget.clone());
        }
    }
    let pods = Arc::new(pods);
    inquiry.coverage.insert(namespace.to_owned(), pods.clone());
    pods
}

/// The budgets for which the API would now refuse the eviction of a pod in a drain.
fn holders<'a>(coverage: &'a Coverage, pod: &Document) -> &'a [Arc<Document>] {
    let stays = pod
        .meta
        .controller()
        .is_some_and(|it| matches!(it.kind.as_str(), "DaemonSet" | "Node"));
    if stays || pod.is_deleted() || pod["status"]["phase"] != "Running" {
        return &[];
    }
    let budgets = coverage.get(&pod.meta.uid).map_or(&[][..], Vec::as_slice);
    let [budget] = budgets else { return budgets };
    let [healthy, desired, allowed] = ["currentHealthy", "desiredHealthy", "disruptionsAllowed"]
        .map(|it| number(&budget["status"][it]));
    let spares_unready = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
        || (desired > 0 && healthy >= desired);
    if allowed > 0 || (spares_unready && pod.condition("Ready")["status"] != "True") {
        &[]
    } else {
        budgets
    }
}

/// What blocks the drain of a cordoned node.
pub(super) async fn of_node(inquiry: &mut Inquiry<'_>, node: &Document) -> Vec<Cause> {
    let path = Resource::POD
        .collection("")
        .field("spec.nodeName", node.name());
    let pods = inquiry
        .list(&Resource::POD, &path, Need::Verdict)
        .await
        .unwrap_or_default();
    let mut budgets = BTreeMap::new();
    for object in pods.iter() {
        let coverage = coverage(inquiry, &object.meta.namespace).await;
        if let Some(pod) = inquiry.decode(&Resource::POD, object) {
            budgets.extend(
                holders(&coverage, &pod)
                    .first()
                    .map(|it| (it.link(), it.clone())),
            );
        }
    }
    let mut causes = Vec::new();
    for budget in budgets.values() {
        causes.extend(inquiry.follow(budget).await);
    }
    causes
}

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, budget: &Document) -> Finding {
    let [healthy, desired, expected, allowed] = [
        "currentHealthy",
        "desiredHealthy",
        "expectedPods",
        "disruptionsAllowed",
    ]
    .map(|it| number(&budget["status"][it]));
    let state = format!(
        "{healthy}/{expected} pods healthy, {desired} required, {} allowed",
        count(allowed, "eviction")
    );
    let Some(pods) = selected(inquiry, budget).await else {
        return Finding::new(state, None);
    };
    if pods.is_empty() {
        return Finding::new(state, [without_pods(inquiry, budget).await]);
    }
    let condition = budget.condition("DisruptionAllowed");
    let has_failed = condition["reason"] == "SyncFailed";
    if !budget.is_observed() && !has_failed {
        let summary = "its controller has not processed the current spec yet";
        return Finding::new(state, [Cause::progressing(Code::Condition, summary)]);
    }
    let coverage = coverage(inquiry, budget.namespace()).await;
    let (mut nodes, mut overlapping) = (BTreeSet::new(), None);
    for pod in pods
        .iter()
        .filter_map(|it| inquiry.decode(&Resource::POD, it))
    {
        match holders(&coverage, &pod) {
            [] => continue,
            [_] => {}
            several => _ = overlapping.get_or_insert_with(|| overlap(&pod, several)),
        }
        nodes.insert(text(&pod["spec"]["nodeName"]).to_owned());
    }
    if nodes.is_empty() {
        return Finding::new(state, None);
    }
    let mut cordoned = Vec::new();
    for name in nodes {
        let node = inquiry
            .get(&Resource::NODE, "", &name, Need::Detail)
            .await
            .found();
        if node.is_some_and(|it| it["spec"]["unschedulable"] == true) {
            cordoned.push(name);
        }
    }
    // A budget stops nothing until a node is drained.
    let blocks = if cordoned.is_empty() {
        Severity::Note
    } else {
        Severity::Problem
    };
    if let Some(mut cause) = overlapping {
        cause.severity = blocks;
        return Finding::new(state, [cause]);
    }
    let mut causes = Vec::new();
    let (severity, first, edit) = if has_failed || expected == 0 {
        let edit = "Use an integer minAvailable, since the scale of the pods' owner is unknown";
        (blocks, None, edit)
    } else if desired >= expected && budget["spec"]["minAvailable"].is_i64() {
        let edit = "Or let the budget allow one pod to be unavailable";
        (blocks, Some("Run more replicas than minAvailable"), edit)
    } else if desired >= expected {
        (
            blocks,
            None,
            "Let the budget allow one pod to be unavailable",
        )
    } else {
        let pods: Vec<&Object> = pods.iter().collect();
        causes = pod::causes(inquiry, &pods, Leftovers::Replaced).await;
        let severity = if cordoned.is_empty() {
            // The budget does what it is for.
            pod::demote(&mut causes);
            Severity::Note
        } else if has_problem(&causes) {
            Severity::Problem
        } else {
            Severity::Progressing
        };
        (
            severity,
            Some("Make its other pods ready"),
            "Or relax the budget",
        )
    };
    let drain = if cordoned.is_empty() {
        "would block a drain".to_owned()
    } else {
        format!("blocks the drain of node {}", some(cordoned))
    };
    let summary = format!(
        "PodDisruptionBudget {} allows no eviction, which {drain}",
        budget.name()
    );
    let limit = if budget["spec"]["minAvailable"].is_null() {
        "maxUnavailable"
    } else {
        "minAvailable"
    };
    let cause = Cause::new(Code::DrainBlocked, severity, summary)
        .fact(format!(
            "{limit} is {}: {state}",
            plain(&budget["spec"][limit])
        ))
        .facts(has_failed.then(|| describe(condition)));
    let cause = first.into_iter().fold(cause, Cause::advise);
    causes.insert(0, cause.step(edit, budget.kubectl("edit", &[])));
    Finding::new(state, causes)
}

fn overlap(pod: &Document, budgets: &[Arc<Document>]) -> Cause {
    let names = some(budgets.iter().map(|it| it.name()));
    Cause::problem(
        Code::DrainBlocked,
        format!("the PodDisruptionBudgets {names} select the same pod"),
    )
    .at(pod.link())
    .fact("the API refuses to evict a pod that has more than one budget")
    .advise("Narrow their selectors, or delete all but one")
}

async fn without_pods(inquiry: &mut Inquiry<'_>, budget: &Document) -> Cause {
    let (namespace, query) = (budget.namespace(), budget.selector());
    let summary = format!(
        "PodDisruptionBudget {} selects no pod, so it protects none",
        budget.name()
    );
    let cause = Cause::note(Code::SelectorMatchesNothing, summary);
    if budget["spec"]["selector"].is_null() {
        return cause.step("Add spec.selector", budget.kubectl("edit", &[]));
    }
    let selector = LabelSelector::parse(&query).unwrap_or_else(|_| LabelSelector::nothing());
    if budget.meta.controller().is_some()
        || workload::would_match(inquiry, namespace, &selector).await
    {
        return cause.fact("its workload has no pods at present");
    }
    let pods = inquiry
        .list(
            &Resource::POD,
            &Resource::POD.collection(namespace),
            Need::Detail,
        )
        .await
        .unwrap_or_default();
    cause
        .fact(format!("its selector: {query}"))
        .facts(service::near_misses(
            &budget["spec"]["selector"]["matchLabels"],
            &pods,
        ))
        .step("Correct spec.selector", budget.kubectl("edit", &[]))
}
