//! Says of a NetworkPolicy that it selects no pod: it is as good as none, and who wrote it believes his pods safe.
//!
//! Watches: NetworkPolicies. A moment after one was written it looks for the pods, which often come after their
//! policies (so the API does not warn who writes one), and not again when another server begins to lead. Of a policy
//! for every pod of its namespace it says nothing: that one is right before there is any. Changes nothing, but records
//! an Event. Who reacts next: whoever reads `kubectl get events`; `pintle net policy` says the same at any time.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use pintle_client::{EventRecorder, Informer, InformerEvent, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::selector;

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::queue::WorkQueue;
use crate::runtime::{objects, selection};

/// Whom it acts as.
const ACCOUNT: &str = "service-controller";
/// How long the pods may take to come.
const MOMENT: Duration = Duration::from_secs(20);
/// Of older policies whoever led before has spoken.
const NEW: SignedDuration = SignedDuration::from_secs(60);

/// The controller; see the module documentation.
pub(crate) struct NetworkPolicies {
    policies: Informer<NetworkPolicy>,
    pods: Informer<PodView>,
    recorder: EventRecorder,
}

impl NetworkPolicies {
    /// Starts the controller's tasks.
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(ACCOUNT);
        let queue = WorkQueue::new();
        let this = Arc::new(Self {
            policies: client.informer(),
            pods: client.informer(),
            recorder: host.recorder(ACCOUNT, "network-policy-controller"),
        });
        {
            let (queue, clock) = (queue.clone(), host.clock());
            let mut has_begun = false;
            host.watch(&this.policies, move |event| {
                has_begun |= matches!(event, InformerEvent::Synced);
                let (old, new) = objects::sides(&event);
                let Some(new) = new else { return };
                let is_news = match old {
                    Some(old) => pod_selector(old) != pod_selector(new),
                    None => has_begun || is_new(new, clock.now()),
                };
                if is_news {
                    queue.add_after(object_key(&new.metadata), MOMENT);
                }
            });
        }
        host.work(&this, &queue, 1, synced(&[&this.policies, &this.pods]));
    }
}

impl Reconcile for NetworkPolicies {
    const NAME: &'static str = "networkpolicy";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(policy) = self.policies.get(key) else {
            return Ok(());
        };
        let namespace = policy.namespace();
        let selector = pod_selector(&policy);
        let Some(wanted) = selector.filter(|wanted| !selector::is_empty(wanted)) else {
            return Ok(());
        };
        let pods = selection::pods(&self.pods, namespace, wanted.match_labels.iter().flatten());
        if is_in_vain(selector, &pods) {
            self.recorder.record(
                objects::reference(policy.as_ref()),
                "Warning",
                "NoPodSelected",
                format!(
                    "spec.podSelector selects no pods in namespace {namespace}, so the policy has no effect; check the pods' labels"
                ),
            );
        }
        Ok(())
    }
}

fn is_new(policy: &NetworkPolicy, now: Timestamp) -> bool {
    let created = policy.metadata.creation_timestamp.as_ref();
    created.is_some_and(|created| now.duration_since(created.0) < NEW)
}

fn pod_selector(policy: &NetworkPolicy) -> Option<&LabelSelector> {
    policy.spec.as_ref()?.pod_selector.as_ref()
}

/// Whether who wrote the selector meant pods that are not there. One without requirements is for those to come.
fn is_in_vain(wanted: Option<&LabelSelector>, pods: &[Arc<PodView>]) -> bool {
    wanted.is_some_and(|wanted| !selector::is_empty(wanted))
        && !pods.iter().any(|pod| selects(wanted, pod))
}

/// Whether a policy with that selector is for the pod. One in its node's network is an address to policies.
fn selects(wanted: Option<&LabelSelector>, pod: &PodView) -> bool {
    let has_nodes_network = pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
    let labels = pod.metadata.labels.as_ref();
    !has_nodes_network
        && !pod.has_ended()
        && wanted.is_none_or(|wanted| selector::matches(wanted, labels))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn of_the_policies_that_are_there_only_new_ones_are_looked_at() {
        let policy: NetworkPolicy = serde_json::from_value(json!({
            "metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"},
        }))
        .unwrap();
        let at = |time: &str| time.parse::<Timestamp>().unwrap();
        assert!(is_new(&policy, at("2026-01-01T00:00:30Z")));
        assert!(!is_new(&policy, at("2026-01-01T00:01:00Z")));
        assert!(!is_new(
            &NetworkPolicy::default(),
            at("2026-01-01T00:00:00Z")
        ));
    }

    #[test]
    fn a_policy_is_for_the_pods_with_a_network_of_their_own() {
        let pod = |app: &str, host_network: bool, phase: &str| -> PodView {
            serde_json::from_value(json!({
                "metadata": {"labels": {"app": app}},
                "spec": {"containers": [], "hostNetwork": host_network},
                "status": {"phase": phase},
            }))
            .unwrap()
        };
        let web: NetworkPolicy = serde_json::from_value(json!({
            "spec": {"podSelector": {"matchLabels": {"app": "web"}}},
        }))
        .unwrap();
        let web = pod_selector(&web);
        assert!(selects(web, &pod("web", false, "Pending")));
        assert!(!selects(web, &pod("wbe", false, "Running")));
        assert!(!selects(web, &pod("web", true, "Running")));
        assert!(!selects(web, &pod("web", false, "Succeeded")));
        assert!(selects(
            Some(&LabelSelector::default()),
            &pod("any", false, "Running")
        ));

        let others = [Arc::new(pod("wbe", false, "Running"))];
        assert!(is_in_vain(web, &others) && is_in_vain(web, &[]));
        assert!(!is_in_vain(Some(&LabelSelector::default()), &[]));
        assert!(!is_in_vain(None, &[]));
    }
}
