//! A critical pod that lacks resources on its node preempts other pods, as with the kubelet.

use std::cmp::Reverse;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::QosClass;
use pintle_util::sort::Order as _;
use pintle_view::pod::key;
use pintle_view::resources::{pod_request, priority, qos};
use pintle_view::static_pod::is_static;

use super::{Manager, tell};
use crate::eviction::rank::is_critical;
use crate::pod::Message;
use crate::pod::admission::{self, Share};
use crate::pod::machine::Disruption;

const REASON: &str = "Preempting";
const MESSAGE: &str = "Preempted in order to admit critical pod";

/// The pods that must end so that `fits` accepts the others; `None` if no choice helps. Pods are spared by QoS class and
/// then by size, so a small pod goes before a large one where either is enough.
fn victims<'a>(
    pod: &Pod,
    others: Vec<(&'a Pod, &'a Share)>,
    fits: impl Fn(&[&Share]) -> bool,
) -> Option<Vec<&'a Pod>> {
    let (mut candidates, safe): (Vec<_>, Vec<_>) = others.into_iter().partition(|(other, _)| {
        !is_critical(other) || (!is_static(other) && priority(other) < priority(pod))
    });
    let mut spared: Vec<&Share> = safe.iter().map(|(_, share)| *share).collect();
    if !fits(&spared) {
        return None;
    }
    candidates.order_by_key(|(other, _)| {
        let class = [QosClass::Guaranteed, QosClass::Burstable].map(|it| qos(other) == it);
        Reverse((class, ["memory", "cpu"].map(|it| pod_request(other, it))))
    });
    let mut victims = Vec::new();
    for (other, share) in candidates {
        spared.push(share);
        if !fits(&spared) {
            spared.pop();
            victims.push(other);
        }
    }
    Some(victims)
}

impl Manager {
    /// Stops the pods that keep a critical pod out. True if it fits once they, and earlier victims, have ended.
    pub(super) fn preempt_for(&mut self, pod: &Pod, share: &Share) -> bool {
        let state = &self.handles.cluster.state;
        let Some(node) = state.node().filter(|_| is_critical(pod) && !is_static(pod)) else {
            return false;
        };
        let (node, pods) = (
            self.handles.backends.devices.omit_resources(node),
            state.pods(),
        );
        let running = pods.iter().filter(|it| !it.has_ended());
        let others: Vec<(&Pod, &Share)> = running
            .filter_map(|other| {
                let handle = self.workers.get(other.metadata.uid.as_ref()?)?;
                let is_leaving = handle.is_preempted || other.is_deleting();
                Some((&**other, handle.share.as_ref().filter(|_| !is_leaving)?))
            })
            .collect();
        // No pod is preempted for its host port.
        if others
            .iter()
            .any(|(_, other)| share.port_conflict(other).is_some())
        {
            return false;
        }
        let fits = |others: &[&Share]| admission::check_fit(pod, share, &node, others).is_ok();
        let Some(victims) = victims(pod, others, fits) else {
            return false;
        };
        let victims: Vec<Pod> = victims.into_iter().cloned().collect();
        for victim in victims {
            let uid = victim.uid().to_owned();
            let Some(handle) = self.workers.get_mut(&uid) else {
                continue;
            };
            handle.is_preempted = true;
            tracing::warn!(
                pod = handle.key,
                critical = key(&pod.metadata),
                "preempting pod"
            );
            (self.handles.cluster.events).pod_warning(&victim, REASON, MESSAGE.to_owned());
            let message = Message::Disrupt {
                uid,
                grace: Duration::MAX,
                disruption: Disruption::Fail {
                    reason: REASON,
                    message: MESSAGE.to_owned(),
                    is_target: true,
                },
            };
            tell(handle, message);
        }
        true
    }
}
