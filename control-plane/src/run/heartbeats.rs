//! How far the servers hold the nodes' heartbeats back. Each one says so in its registration, and the node controllers
//! on the leader read them all.

use std::time::Duration;

use pintle_controllers::Heartbeats;
use pintle_util::sort::CollectTree as _;

use super::ControlPlane;
use crate::api_servers::{self, Announced};

/// A smaller delay is not worth a write.
const MIN_PUBLISHED_SECONDS: u64 = 2;

impl ControlPlane {
    /// A heartbeat also waits for the CPU before its write begins.
    fn own_heartbeat_delay(&self) -> Duration {
        self.inner.api.heartbeat_latency() * 2
    }

    /// Completes a registration with what changes while the server runs.
    pub(super) fn with_state(&self, announced: Announced) -> Announced {
        let reports = self.inner.config.components.reports().into_iter();
        let unhealthy = reports.filter(|it| !it.health.is_working());
        let seconds = match self.own_heartbeat_delay().as_secs() {
            ..MIN_PUBLISHED_SECONDS => 0,
            seconds => (seconds + 1).next_power_of_two(),
        };
        Announced {
            unhealthy: unhealthy
                .map(|it| (it.id, it.health.to_string()))
                .collect_tree(),
            is_backlogged: self.inner.sessions.is_backlogged(),
            heartbeat_delay_seconds: seconds,
            quota: *self.inner.quota.own.borrow(),
            has_history_readers: self.inner.api.quota().hub().has_history_readers(),
            ..announced
        }
    }
}

impl Heartbeats for ControlPlane {
    fn delay(&self) -> Option<Duration> {
        let inner = &self.inner;
        if inner.sessions.is_backlogged() || inner.failover.is_recovering() {
            return None;
        }
        let servers = inner.servers.borrow().clone();
        let mut others = servers.iter().skip(1);
        others.try_fold(self.own_heartbeat_delay(), |longest, address| {
            api_servers::heartbeat_delay(&inner.store, address).map(|it| it.max(longest))
        })
    }
}
