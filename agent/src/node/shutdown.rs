//! The order in which a teardown stops the pods, and the time that each level has. Pure.
//! <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/>
//!
//! A *group* is a range of priorities with one grace period and one total. A *level* is the pods of a group that stop
//! together.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use pintle_util::sort::{CollectTree as _, Tree};
use pintle_view::resources::CRITICAL_PRIORITY;

use crate::pod::machine::Disruption;

/// Time beyond a grace period: containers keep 2 s after a slow hook, and must be reaped.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The end of a level's time, which is kept for killing its pods and unmounting their volumes.
const MARGIN: Duration = Duration::from_secs(10);
/// The least time that a level waits while no pod's volumes get unmounted.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// How a teardown stops the pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShutdownPolicy {
    /// By the lowest priority of each group. The first also has all lower priorities.
    groups: BTreeMap<i32, Group>,
    /// The kubelet's settings apply: a group's pods stop together and fail for good, so that controllers replace them.
    is_configured: bool,
}

/// The times of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Group {
    /// The most that one pod gets.
    pub(super) grace: Duration,
    /// All levels of the group share this time.
    total: Duration,
    /// How long a level waits while no pod's volumes get unmounted.
    pub(super) unmount_timeout: Duration,
}

/// A pod, as far as the order depends on it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    /// Empty for the volumes whose pods are gone.
    pub(crate) uid: String,
    /// `NAMESPACE/NAME`.
    pub(crate) name: String,
    pub(crate) priority: i32,
    /// The names of its persistent volumes, and of its inline CSI, iSCSI and NFS volumes.
    pub(crate) volumes: Vec<String>,
    /// Another pod may serve one of those volumes.
    pub(crate) is_client: bool,
    /// It may be a CSI driver.
    pub(crate) is_driver: bool,
}

/// Like a kubelet without graceful shutdown, this starts the pods again at boot.
impl Default for ShutdownPolicy {
    fn default() -> Self {
        let regular = Group::new(Duration::from_mins(1), Duration::from_mins(2));
        let critical = Group::new(Duration::from_secs(20), Duration::from_mins(1));
        Self {
            groups: [(0, regular), (CRITICAL_PRIORITY, critical)].into(),
            is_configured: false,
        }
    }
}

impl ShutdownPolicy {
    /// For `pintle down` and `pintle reset`: the grace periods of a shutdown, but a short wait for a driver that hangs.
    pub(crate) fn down() -> Self {
        let mut policy = Self::default();
        for group in policy.groups.values_mut() {
            group.unmount_timeout = UNMOUNT_TIMEOUT;
        }
        policy
    }

    /// For `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods`.
    pub fn regular_and_critical(regular: Duration, critical: Duration) -> Self {
        Self::by_priority(Tree::from_items([
            (0, regular),
            (CRITICAL_PRIORITY, critical),
        ]))
    }

    /// For `shutdownGracePeriodByPodPriority`.
    pub fn by_priority(groups: BTreeMap<i32, Duration>) -> Self {
        let groups = groups.into_iter().map(|(lowest, grace)| {
            let total = grace.saturating_add(KILL_TIMEOUT);
            (lowest, Group::new(grace, total))
        });
        Self {
            groups: groups.collect_tree(),
            is_configured: true,
        }
    }

    /// The longest that all levels take.
    pub fn timeout(&self) -> Duration {
        let totals = self.groups.values().map(|group| group.total);
        totals.fold(Duration::ZERO, Duration::saturating_add)
    }

    /// The groups with their levels, in the order in which they stop. A level has indexes into `members`.
    pub(super) fn plan(&self, members: &[Member]) -> Vec<(Group, Vec<Vec<usize>>)> {
        // Among pods of one priority, the clients of volumes stop first.
        let own_level = |it: &Member| {
            if self.is_configured {
                (self.group(it.priority), false)
            } else {
                (it.priority, !it.is_client)
            }
        };
        let clients = members.iter().filter(|it| it.is_client && !it.is_driver);
        let after_clients = clients.map(|it| (own_level(it).0, true)).max();
        let mut levels = BTreeMap::<_, Vec<usize>>::new();
        for (index, member) in members.iter().enumerate() {
            // Many drivers' manifests set no priority.
            let level = match after_clients {
                Some(earliest) if member.is_driver => own_level(member).max(earliest),
                _ => own_level(member),
            };
            levels.entry(level).or_default().push(index);
        }
        let groups = self.groups.iter().map(|(&lowest, &group)| {
            let own = levels.iter().filter(|(at, _)| self.group(at.0) == lowest);
            (group, own.map(|(_, level)| level.clone()).collect())
        });
        groups.collect()
    }

    fn group(&self, priority: i32) -> i32 {
        let group = self.groups.range(..=priority).next_back();
        let group = group.or_else(|| self.groups.first_key_value());
        group.map_or(0, |(&lowest, _)| lowest)
    }

    /// What becomes of a pod when the machine shuts down.
    pub(crate) fn disruption(&self, pod: &Pod) -> Disruption {
        let policy = pod
            .spec
            .as_ref()
            .and_then(|it| it.restart_policy.as_deref());
        // Nothing would replace a static pod.
        let is_replaced = self.is_configured && !pintle_view::static_pod::is_static(pod);
        if !is_replaced && policy != Some("Never") {
            return Disruption::Suspend;
        }
        Disruption::Fail {
            reason: "Terminated",
            message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
            is_target: true,
        }
    }
}

impl Group {
    fn new(grace: Duration, total: Duration) -> Self {
        Self {
            grace,
            total,
            unmount_timeout: UNMOUNT_TIMEOUT.max(grace),
        }
    }

    /// When level `index` of `count` must have ended, from the group's start.
    ///
    /// The first level can use the whole grace period. Half of the remainder is kept for the last level, and up to half for
    /// the levels in between.
    pub(super) fn end(self, index: usize, count: usize) -> Duration {
        let Some(between) = count.checked_sub(index + 2) else {
            return self.total;
        };
        let [between, all_between] =
            [between, count - 2].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        let last = self.total.saturating_sub(self.grace).saturating_sub(MARGIN) / 2;
        let each = MARGIN.min(last / all_between.max(1));
        self.total.saturating_sub(last + each * between)
    }

    /// The grace period of a level that has this much time.
    pub(super) fn grace_within(self, time: Duration) -> Duration {
        let margin = MARGIN.min(self.total.saturating_sub(self.grace));
        self.grace.min(time.saturating_sub(margin.min(time / 3)))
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
        assert_eq!(found, [10, 10, 10, 1000, 1000]);
        assert_eq!(policy.timeout(), Duration::from_secs(7) + 2 * KILL_TIMEOUT);
    }

    #[test]
    fn levels_ascend_and_a_driver_outlasts_its_clients() {
        let pods = [
            ("batch", -5),
            ("client", 7),
            ("server", 7),
            ("driver", 0),
            ("engine", 1_000_000_000),
            ("dns", CRITICAL_PRIORITY),
        ];
        let members = pods.map(|(name, priority)| Member {
            priority,
            is_client: name == "client",
            is_driver: name == "driver",
            ..Member::default()
        });
        let order = |policy: ShutdownPolicy| {
            let levels = policy.plan(&members).into_iter().flat_map(|it| it.1);
            let names = levels.map(|it| it.iter().map(|&at| pods[at].0).collect::<Vec<_>>());
            names.map(|it| it.join(" ")).collect::<Vec<_>>()
        };
        let ascending = ["batch", "client", "server driver", "engine", "dns"];
        assert_eq!(order(ShutdownPolicy::default()), ascending);
        assert_eq!(order(ShutdownPolicy::down()), ascending);
        assert_eq!(
            order(ShutdownPolicy::regular_and_critical(MARGIN, MARGIN)),
            ["batch client server engine", "driver", "dns"]
        );
    }
}
