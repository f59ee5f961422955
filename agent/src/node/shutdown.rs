//! Graceful node shutdown: stops the pods in groups of ascending priority.
//! <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/>
//!
//! Watches the pod table; tells the workers to stop their pods. Reacts next: the workers, which run
//! the preStop hooks and stop sidecars last.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_view::resources::{CRITICAL_PRIORITY, priority};
use tokio::sync::mpsc;

use crate::pod::machine::Disruption;
use crate::pod::{Message, PodEntry, PodTable};

/// Time beyond a group's grace period: containers keep 2 s after a slow hook, and must be reaped.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// How pods are stopped when the machine shuts down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShutdownPolicy {
    /// Grace periods by the lowest priority of each group. The first also has all lower priorities.
    groups: BTreeMap<i32, Duration>,
    /// Pods fail for good, so that their controllers replace them at once.
    fails_pods: bool,
}

/// Like a kubelet without graceful shutdown, this starts the pods again at boot.
impl Default for ShutdownPolicy {
    fn default() -> Self {
        Self {
            fails_pods: false,
            ..Self::regular_and_critical(Duration::from_mins(1), Duration::from_secs(20))
        }
    }
}

impl ShutdownPolicy {
    /// For `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods`.
    pub fn regular_and_critical(regular: Duration, critical: Duration) -> Self {
        Self::by_priority([(0, regular), (CRITICAL_PRIORITY, critical)].into())
    }

    /// For `shutdownGracePeriodByPodPriority`.
    pub fn by_priority(groups: BTreeMap<i32, Duration>) -> Self {
        Self {
            groups,
            fails_pods: true,
        }
    }

    /// The longest that [`Self::stop_pods`] takes.
    pub fn timeout(&self) -> Duration {
        let timeouts = self.groups.values();
        let timeouts = timeouts.map(|grace| grace.saturating_add(KILL_TIMEOUT));
        timeouts.fold(Duration::ZERO, Duration::saturating_add)
    }

    /// Stops each group once the one before it has stopped or used up its grace period.
    pub async fn stop_pods(&self, table: &PodTable, workers: &mpsc::UnboundedSender<Message>) {
        let mut told = HashSet::new();
        let mut changes = table.watch();
        for (&group, &grace) in &self.groups {
            let stopped = async {
                loop {
                    changes.borrow_and_update();
                    let pods = table.select(|it| self.group(priority(&it.pod)) == Some(group));
                    for entry in pods.iter().filter(|it| told.insert(it.uid().to_owned())) {
                        let _agent_stopping = workers.send(Message::Disrupt {
                            uid: entry.uid().to_owned(),
                            grace,
                            disruption: self.disruption(&entry.pod),
                        });
                    }
                    if pods.iter().all(|it| self.is_stopped(it)) || changes.changed().await.is_err()
                    {
                        return;
                    }
                }
            };
            let timeout = grace.saturating_add(KILL_TIMEOUT);
            if pintle_progress::timeout(timeout, stopped).await.is_err() {
                tracing::warn!(priority = group, "timed out waiting for pods to stop");
            }
        }
    }

    fn group(&self, priority: i32) -> Option<i32> {
        let group = self.groups.range(..=priority).next_back();
        let group = group.or_else(|| self.groups.first_key_value());
        group.map(|(&group, _)| group)
    }

    fn fails(&self, pod: &Pod) -> bool {
        let policy = pod
            .spec
            .as_ref()
            .and_then(|it| it.restart_policy.as_deref());
        // Nothing would replace a static pod.
        (self.fails_pods && !pintle_view::static_pod::is_static(pod)) || policy == Some("Never")
    }

    fn disruption(&self, pod: &Pod) -> Disruption {
        if !self.fails(pod) {
            return Disruption::Suspend;
        }
        Disruption::Fail {
            reason: "Terminated",
            message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
            is_target: true,
        }
    }

    /// A pod that ends has its final status only once it is released.
    fn is_stopped(&self, entry: &PodEntry) -> bool {
        if entry.is_ending || self.fails(&entry.pod) {
            entry.is_released
        } else {
            !entry.is_alive
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_in_the_highest_group_that_its_priority_reaches() {
        let groups = [(10, 3), (1000, 4)].map(|(at, grace)| (at, Duration::from_secs(grace)));
        let policy = ShutdownPolicy::by_priority(groups.into());
        let found = [-1, 10, 999, 1000, i32::MAX].map(|priority| policy.group(priority));
        assert_eq!(found, [10, 10, 10, 1000, 1000].map(Some));
        assert_eq!(policy.timeout(), Duration::from_secs(7) + 2 * KILL_TIMEOUT);
    }
}
