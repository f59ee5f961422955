//! Room that is kept for a line until other pods have left: nominations, and a part of its queue's cap.

use std::sync::Arc;

use super::{Batch, Key, Name};
use crate::cluster::{Cluster, NodeId};
use crate::framework::Framework;
use crate::pod::PodInfo;
use crate::queues::{Reservation, Usage};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It waits for its victims to terminate.
    Preemption,
    /// It waits for pods to finish. A queue has one such claim at most.
    Reservation,
}

#[derive(Debug, Clone)]
pub(super) struct Claim {
    pub(super) purpose: Purpose,
    pub(super) queue: Name,
    pub(super) pods: Vec<Arc<PodInfo>>,
    /// One for each pod, or none while only the queue's cap is in the way.
    pub(super) nodes: Vec<NodeId>,
    /// The pods that it waits for.
    pub(super) victims: Vec<Arc<PodInfo>>,
    /// Pods up to this priority stay out. A preemption for a queue keeps out the pods of all queues,
    /// whose priorities do not count against each other.
    pub(super) priority: i32,
}

impl Claim {
    /// Hides the nominations from trials until [`Self::restore`], without notifying other pods.
    pub(super) fn lift(&self, cluster: &mut Cluster) {
        for pod in &self.pods {
            cluster.clear_nomination(pod.uid());
        }
    }

    pub(super) fn restore(&self, cluster: &mut Cluster) {
        self.lift(cluster);
        for (pod, node) in self.pods.iter().zip(&self.nodes) {
            self.nominate(cluster, pod, *node);
        }
    }

    pub(super) fn nominate(&self, cluster: &mut Cluster, pod: &Arc<PodInfo>, node: NodeId) {
        let mut pod = Arc::clone(pod);
        if pod.priority < self.priority {
            pod = Arc::new(PodInfo {
                priority: self.priority,
                ..PodInfo::new(Arc::clone(&pod.pod))
            });
        }
        cluster.nominate(pod, node);
    }
}

impl Batch {
    /// Takes a line's claim out of the accounts; its nominations stay.
    pub(super) fn take_claim(&mut self, key: &Key) -> Option<Claim> {
        let claim = self.lines.get_mut(key)?.claim.take()?;
        if let Some(queue) = self.queues.get_mut(&claim.queue) {
            match claim.purpose {
                Purpose::Preemption => queue.promised.subtract(&Usage::of(&claim.pods)),
                Purpose::Reservation => queue.reservation = None,
            }
        }
        Some(claim)
    }

    /// Ends a claim that was taken.
    pub(super) fn end_claim(&mut self, fw: &mut Framework, claim: &Claim) {
        for pod in &claim.pods {
            fw.nominate(pod, None);
        }
        self.lines.wake();
    }

    pub(super) fn drop_claim(&mut self, fw: &mut Framework, key: &Key) {
        if let Some(claim) = self.take_claim(key) {
            self.end_claim(fw, &claim);
        }
    }

    pub(super) fn set_claim(&mut self, fw: &mut Framework, key: &Key, claim: Claim) {
        let usage = Usage::of(&claim.pods);
        let holder = self.queues.get(&claim.queue);
        let holder = holder.and_then(|queue| Some(queue.reservation.as_ref()?.line.clone()));
        if let Some(holder) = holder.filter(|_| claim.purpose == Purpose::Reservation) {
            self.drop_claim(fw, &holder);
        }
        let (Some(line), Some(queue)) =
            (self.lines.get_mut(key), self.queues.get_mut(&claim.queue))
        else {
            return;
        };
        match claim.purpose {
            Purpose::Preemption => queue.promised.add(&usage),
            Purpose::Reservation => {
                queue.reservation = Some(Reservation {
                    line: key.clone(),
                    priority: claim.priority,
                    usage,
                });
            }
        }
        claim.restore(&mut fw.cluster);
        line.claim = Some(claim);
    }

    /// The reservations of all queues.
    pub(super) fn reservations(&self) -> Vec<Claim> {
        let held = self.queues.values().flat_map(|queue| &queue.reservation);
        held.filter_map(|held| self.lines.get(&held.line)?.claim.clone())
            .collect()
    }
}
