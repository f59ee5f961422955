//! PodDisruptionBudgets that protect no pod, or that block a drain.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_kube_types::access::prelude::*;
use pintle_rest::{Object, Resource};
use pintle_util::text::count;

use super::document::{Subject as _, describe, is_observed, selector};
use super::inquiry::{Inquiry, Need};
use super::pod::{self, Leftovers};
use super::words::{plain, some};
use super::{Cause, Code, Finding, Severity, has_problem, service, workload};

/// The budgets of each pod of a namespace, by the pod's UID.
pub(super) type Coverage = Arc<HashMap<String, Vec<Arc<PodDisruptionBudget>>>>;

/// The counts in a budget's status.
struct Counts {
    healthy: i32,
    desired: i32,
    expected: i32,
    allowed: i32,
}

impl Counts {
    fn of(budget: &PodDisruptionBudget) -> Self {
        let status = budget.status.or_zero();
        Self {
            healthy: status.current_healthy.unwrap_or_default(),
            desired: status.desired_healthy.unwrap_or_default(),
            expected: status.expected_pods.unwrap_or_default(),
            allowed: status.disruptions_allowed.unwrap_or_default(),
        }
    }
}

async fn selected(
    inquiry: &mut Inquiry<'_>,
    budget: &PodDisruptionBudget,
) -> Option<Arc<[Object]>> {
    // An empty selector matches all pods, and a missing one none.
    let Some(wanted) = &budget.spec.or_zero().selector else {
        return Some(Arc::default());
    };
    let path = Resource::POD
        .collection(budget.namespace())
        .labels(&selector(Some(wanted)).to_string());
    inquiry.list(&Resource::POD, &path, Need::Verdict).await
}

async fn coverage(inquiry: &mut Inquiry<'_>, namespace: &str) -> Coverage {
    if let Some(known) = inquiry.coverage.get(namespace) {
        return known.clone();
    }
    let mut pods: HashMap<String, Vec<Arc<PodDisruptionBudget>>> = HashMap::new();
    let budgets = inquiry
        .all::<PodDisruptionBudget>(namespace, Need::Verdict)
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
fn holders<'a>(coverage: &'a Coverage, pod: &Pod) -> &'a [Arc<PodDisruptionBudget>] {
    let stays = pod
        .controller()
        .is_some_and(|it| matches!(it.kind.as_str(), "DaemonSet" | "Node"));
    if stays || pod.is_deleting() || pod.phase() != "Running" {
        return &[];
    }
    let budgets = coverage.get(pod.uid()).map_or(&[][..], Vec::as_slice);
    let [budget] = budgets else { return budgets };
    let Counts {
        healthy,
        desired,
        allowed,
        ..
    } = Counts::of(budget);
    let spares_unready = budget
        .spec
        .or_zero()
        .unhealthy_pod_eviction_policy
        .or_zero()
        == "AlwaysAllow"
        || (desired > 0 && healthy >= desired);
    if allowed > 0 || (spares_unready && !pod.is_ready()) {
        &[]
    } else {
        budgets
    }
}

/// What blocks the drain of a cordoned node.
pub(super) async fn of_node(inquiry: &mut Inquiry<'_>, node: &Node) -> Vec<Cause> {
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
        if let Some(pod) = inquiry.decode::<Pod>(object) {
            budgets.extend(
                holders(&coverage, &pod)
                    .first()
                    .map(|it| (it.link(), it.clone())),
            );
        }
    }
    let mut causes = Vec::new();
    for budget in budgets.values() {
        causes.extend(inquiry.follow(&**budget).await);
    }
    causes
}

pub(super) async fn explain(inquiry: &mut Inquiry<'_>, budget: &PodDisruptionBudget) -> Finding {
    let Counts {
        healthy,
        desired,
        expected,
        allowed,
    } = Counts::of(budget);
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
    let failure = condition.filter(|condition| condition.reason() == "SyncFailed");
    if !is_observed(budget, budget.status.or_zero().observed_generation) && failure.is_none() {
        let summary = "its controller has not processed the current spec yet";
        return Finding::new(state, [Cause::progressing(Code::Condition, summary)]);
    }
    let coverage = coverage(inquiry, budget.namespace()).await;
    let (mut nodes, mut overlapping) = (BTreeSet::new(), None);
    for pod in pods.iter().filter_map(|it| inquiry.decode::<Pod>(it)) {
        match holders(&coverage, &pod) {
            [] => continue,
            [_] => {}
            several => _ = overlapping.get_or_insert_with(|| overlap(&pod, several)),
        }
        nodes.insert(pod.node_name().to_owned());
    }
    if nodes.is_empty() {
        return Finding::new(state, None);
    }
    let mut cordoned = Vec::new();
    for name in nodes {
        let node = inquiry.get::<Node>("", &name, Need::Detail).await.found();
        if node.is_some_and(|node| node.spec.or_zero().unschedulable == Some(true)) {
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
    let spec = budget.spec.or_zero();
    let (severity, first, edit) = if failure.is_some() || expected == 0 {
        let edit = "Use an integer minAvailable, since the scale of the pods' owner is unknown";
        (blocks, None, edit)
    } else if desired >= expected && matches!(spec.min_available, Some(IntOrString::Int(_))) {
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

    let cause = Cause::new(Code::DrainBlocked, severity, summary)
        .fact(format!("{}: {state}", describe_limit(budget)))
        .facts(failure.map(|condition| describe(condition)));
    let cause = first.into_iter().fold(cause, Cause::advise);
    causes.insert(0, cause.step(edit, budget.kubectl("edit", &[])));
    Finding::new(state, causes)
}

fn describe_limit(budget: &PodDisruptionBudget) -> String {
    let spec = budget.spec.or_zero();
    match (&spec.min_available, &spec.max_unavailable) {
        (Some(limit), _) => format!("minAvailable is {}", plain(limit)),
        (None, Some(limit)) => format!("maxUnavailable is {}", plain(limit)),
        (None, None) => "maxUnavailable is null".to_owned(),
    }
}

fn overlap(pod: &Pod, budgets: &[Arc<PodDisruptionBudget>]) -> Cause {
    let names = some(budgets.iter().map(|it| it.name()));
    Cause::problem(
        Code::DrainBlocked,
        format!("the PodDisruptionBudgets {names} select the same pod"),
    )
    .at(pod.link())
    .fact("the API refuses to evict a pod that has more than one budget")
    .advise("Narrow their selectors, or delete all but one")
}

async fn without_pods(inquiry: &mut Inquiry<'_>, budget: &PodDisruptionBudget) -> Cause {
    let namespace = budget.namespace();
    let summary = format!(
        "PodDisruptionBudget {} selects no pod, so it protects none",
        budget.name()
    );
    let cause = Cause::note(Code::SelectorMatchesNothing, summary);
    let Some(wanted) = &budget.spec.or_zero().selector else {
        return cause.step("Add spec.selector", budget.kubectl("edit", &[]));
    };
    let selector = selector(Some(wanted));
    if budget.controller().is_some() || workload::would_match(inquiry, namespace, &selector).await {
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
        .fact(format!("its selector: {selector}"))
        .facts(service::near_misses(wanted.match_labels.or_zero(), &pods))
        .step("Correct spec.selector", budget.kubectl("edit", &[]))
}
