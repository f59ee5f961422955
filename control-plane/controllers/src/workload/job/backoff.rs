//! The delay before a failed pod is replaced: 10 seconds, doubling up to 10 minutes. Times are Unix seconds.

use pintle_client::PodView;
use pintle_client::pod::{ContainerStatusView, TerminatedView};
use pintle_kube_types::access::prelude::*;
use pintle_util::backoff;
use pintle_util::sort::Order as _;

const DELAYS: backoff::Backoff = backoff::Backoff::from_millis(10_000, 600_000);

/// The failures since the last success. As in Kubernetes, a new leader starts from none.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backoff {
    pub(super) failures: i32,
    pub(super) last: i64,
}

impl Backoff {
    /// Adds finished pods, each as its finish time and whether it succeeded.
    pub(super) fn observe(&mut self, mut finished: Vec<(i64, bool)>) {
        finished.order();
        for (time, succeeded) in finished {
            self.failures = if succeeded {
                0
            } else {
                self.failures.saturating_add(1)
            };
            self.last = time;
        }
    }

    /// When the next pod may be created.
    pub(super) fn end(self) -> i64 {
        let Ok(retries) = u32::try_from(self.failures.saturating_sub(1)) else {
            return i64::MIN;
        };
        let delay = DELAYS.delay(retries).as_secs();
        self.last.saturating_add_unsigned(delay)
    }
}

/// The statuses of a pod's containers, then of its init containers.
pub(super) fn containers(pod: &PodView) -> impl Iterator<Item = &ContainerStatusView> {
    pod.status.iter().flat_map(|status| {
        status
            .container_statuses
            .iter()
            .chain(&status.init_container_statuses)
            .flatten()
    })
}

pub(super) fn terminated(container: &ContainerStatusView) -> Option<&TerminatedView> {
    container.state.as_ref()?.terminated.as_deref()
}

/// The best estimate of when a finished or terminating pod stopped.
pub(super) fn finish_time(pod: &PodView) -> i64 {
    let meta = &pod.metadata;
    let exits: Option<Vec<_>> = containers(pod)
        .map(|container| terminated(container)?.finished_at.as_ref())
        .collect();
    let unready = pod
        .condition("Ready")
        .filter(|ready| ready.status == "False");
    let stopped = exits
        .into_iter()
        .flatten()
        .max()
        .or_else(|| unready?.last_transition_time.as_ref());
    match (stopped, &meta.deletion_timestamp) {
        (Some(time), _) => time.0.as_second(),
        (None, Some(time)) => time
            .0
            .as_second()
            .saturating_sub(meta.deletion_grace_period_seconds.unwrap_or(0)),
        (None, None) => meta
            .creation_timestamp
            .as_ref()
            .map_or(0, |time| time.0.as_second()),
    }
}
