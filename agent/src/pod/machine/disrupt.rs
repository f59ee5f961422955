//! The node stops a pod that nobody deleted: eviction and node shutdown.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;

use super::{Life, Machine, Stop};

/// What becomes of a pod that the node stops.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disruption {
    /// It fails for good.
    Fail {
        /// `status.reason`.
        reason: &'static str,
        /// `status.message`.
        message: String,
        /// It gets the `DisruptionTarget` condition.
        is_target: bool,
    },
    /// Its containers stop, and the next agent restarts them by their restart policy.
    Suspend,
}

impl Machine {
    /// The pod gets the shorter of `grace` and its own grace period.
    pub(super) fn disrupt(&mut self, now: Timestamp, grace: Duration, disruption: Disruption) {
        let grace = grace.min(self.spec_grace()).max(Duration::from_secs(1));
        if self.facts.teardown == super::Teardown::Done {
            return;
        }
        if self.must_end() {
            self.stop_within(now, grace);
            return;
        }
        let mut stop = Stop {
            since: now,
            grace,
            reason: None,
            message: None,
        };
        match disruption {
            Disruption::Fail {
                reason,
                message,
                is_target,
            } => {
                self.facts.disruption = is_target.then(|| message.clone());
                (stop.reason, stop.message) = (Some(reason.to_owned()), Some(message));
                self.facts.stop = Some(stop);
            }
            Disruption::Suspend => {
                self.suspension.get_or_insert(stop);
                for container in &mut self.facts.containers {
                    if let Life::Running(running) = &mut container.life {
                        running.ready = false;
                    }
                }
            }
        }
    }
}
