//! Evaluates `podFailurePolicy`, `successPolicy` and the limit on container restarts.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::{JobSpec, PodFailurePolicyRule};
use pintle_client::{PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job::IndexSet;

use super::backoff::{containers, terminated};
use super::gang;

/// What a pod's failure means for its Job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Count,
    Ignore,
    FailIndex,
    /// With the message for the Job's condition.
    FailJob(String),
}

/// The action of the first rule that a failed pod matches.
pub(super) fn on_failure(spec: &JobSpec, pod: &PodView) -> Action {
    let rules = spec
        .pod_failure_policy
        .iter()
        .flat_map(|policy| &policy.rules);
    let matched = rules
        .enumerate()
        .find_map(|(index, rule)| Some((index, rule.action.as_str(), cause(rule, pod)?)));
    match matched {
        Some((_, "Ignore", _)) => Action::Ignore,
        Some((_, "FailIndex", _)) => Action::FailIndex,
        Some((index, "FailJob", cause)) => {
            Action::FailJob(format!("{cause} matching FailJob rule at index {index}"))
        }
        None if gang::is_preempted_member(pod) => Action::Ignore,
        _ => Action::Count,
    }
}

fn cause(rule: &PodFailurePolicyRule, pod: &PodView) -> Option<String> {
    let key = object_key(&pod.metadata);
    if let Some(codes) = &rule.on_exit_codes {
        return containers(pod).find_map(|container| {
            let (name, code) = (&container.name, terminated(container)?.exit_code);
            let matches = code != 0
                && codes
                    .container_name
                    .as_ref()
                    .is_none_or(|wanted| wanted == name)
                && codes.values.contains(&code) == (codes.operator == "In");
            matches.then(|| format!("Container {name} for pod {key} failed with exit code {code}"))
        });
    }
    rule.on_pod_conditions.iter().flatten().find_map(|pattern| {
        let found = pod.condition(&pattern.type_)?;
        (pattern.status.as_ref() == Some(&found.status))
            .then(|| format!("Pod {key} has condition {}", found.type_))
    })
}

/// The position of the first success rule that the completed indexes meet.
pub(super) fn success_rule(spec: &JobSpec, completed: &IndexSet) -> Option<usize> {
    spec.success_policy.as_ref()?.rules.iter().position(|rule| {
        let Some(text) = rule.succeeded_indexes.as_deref() else {
            return completed.count() >= rule.succeeded_count.unwrap_or(0).max(1);
        };
        let listed = IndexSet::stored(Some(text), spec.completions.unwrap_or(0));
        let needed = rule.succeeded_count.unwrap_or_else(|| listed.count());
        completed.count() > 0
            && listed.count() > 0
            && completed.intersection(&listed).count() >= needed
    })
}

/// With `restartPolicy: OnFailure`, container restarts count towards `backoffLimit`.
pub(super) fn restarts_exceed(spec: &JobSpec, pods: &[Arc<PodView>], limit: i32) -> bool {
    let policy = spec
        .template
        .spec
        .as_ref()
        .and_then(|pod| pod.restart_policy.as_deref());
    let running = pods.iter().map(Arc::as_ref).filter(|pod| !pod.has_ended());
    let restarts = running
        .flat_map(containers)
        .map(|container| container.restart_count);
    policy == Some("OnFailure") && restarts.fold(0, i32::saturating_add) >= limit.max(1)
}
