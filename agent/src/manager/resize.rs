//! Admits resizes. A deferred one stays queued, and is checked again whenever a pod or the Node changes.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::resize;
use pintle_shim::spec::QosClass;
use pintle_util::sort::Order as _;
use pintle_view::resources;
use pintle_view::resources::allocation::Allocation;

use super::{Manager, tell};
use crate::pod::Message;
use crate::pod::admission::{self, Share};

impl Manager {
    /// Queues a pod whose spec differs from its allocation, or withdraws it. A pod keeps its place in the queue.
    pub(super) fn queue_resize(&mut self, pod: &Arc<Pod>) {
        let is_wanted = (self.workers.get(pod.uid())).is_some_and(|it| !it.allocation.matches(pod))
            && !pod.is_deleting()
            && !pod.has_ended()
            && !is_infeasible(pod);
        let queued = (self.resizes.iter()).position(|it| it.metadata.uid == pod.metadata.uid);
        match (queued, is_wanted) {
            (Some(index), true) => self.resizes[index] = pod.clone(),
            (Some(index), false) => drop(self.resizes.remove(index)),
            (None, true) => self.resizes.push(pod.clone()),
            (None, false) => {}
        }
    }

    /// Decides on the queued resizes, once all pods and the Node's allocatable resources are known.
    pub(super) fn admit_resizes(&mut self) {
        if self.resizes.is_empty() || !self.synced {
            return;
        }
        let Some(node) = self.handles.cluster.state.node() else {
            return;
        };
        if node
            .status
            .as_ref()
            .is_none_or(|it| it.allocatable.is_none())
        {
            return;
        }
        // A resize that grows one request and shrinks another may make room for an earlier one.
        loop {
            let queued = self.in_order();
            let before = queued.len();
            let mut kept = Vec::new();
            for (pod, new, old) in queued {
                let others = self.other_shares(&pod);
                let refusal = admission::check_resize(&new, &old, &node, &others).err();
                let Some(handle) = self.workers.get_mut(pod.uid()) else {
                    continue;
                };
                match &refusal {
                    Some(it) if it.reason == resize::INFEASIBLE => {}
                    Some(_) => kept.push(pod.uid().to_owned()),
                    None => {
                        (handle.share, handle.allocation) = (Some(new), Allocation::desired(&pod));
                    }
                }
                let desired = pod;
                tell(handle, Message::Resize { desired, refusal });
            }
            self.resizes
                .retain(|pod| kept.iter().any(|it| it == pod.uid()));
            if kept.len() == before {
                return;
            }
        }
    }

    /// The queued pods with their new and old shares, in the kubelet's order: those that do not grow, then by
    /// priority, by QoS class, and by the time that they have waited.
    fn in_order(&self) -> Vec<(Arc<Pod>, Share, Share)> {
        let with_shares = self.resizes.iter().filter_map(|pod| {
            let handle = self.workers.get(pod.uid())?;
            let current = self.handles.cluster.state.pod(&handle.key);
            current.filter(|it| it.metadata.uid == pod.metadata.uid)?;
            Some((pod.clone(), Share::of(pod), handle.share.clone()?))
        });
        let mut queued: Vec<_> = with_shares.collect();
        queued.order_by_key(|(pod, new, old)| {
            let is_guaranteed = resources::qos(pod) == QosClass::Guaranteed;
            (
                new.exceeds(old),
                Reverse((resources::priority(pod), is_guaranteed)),
            )
        });
        queued
    }
}

/// Whether the node has refused this generation for good. Quotas and the scheduler no longer count its requests.
fn is_infeasible(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
    conditions.any(|it| {
        it.type_ == resize::PENDING
            && it.reason.as_deref() == Some(resize::INFEASIBLE)
            && it.observed_generation == pod.metadata.generation
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_infeasible_resize_is_final_until_the_spec_changes() {
        for (reason, generation, expected) in [
            ("Infeasible", 2, true),
            ("Infeasible", 3, false),
            ("Deferred", 2, false),
        ] {
            let condition = serde_json::json!({"type": "PodResizePending", "status": "True", "reason": reason, "observedGeneration": 2});
            let pod = serde_json::json!({"metadata": {"generation": generation}, "status": {"conditions": [condition]}});
            assert_eq!(
                super::is_infeasible(&serde_json::from_value(pod).unwrap()),
                expected
            );
        }
    }
}
