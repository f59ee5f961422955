//! Decides when to leave a server that keeps the session open but stores no heartbeats.
//!
//! Pure. A paused or hung server, or one behind a broken link, cannot say so, and HTTP/2 keepalive notices too late or
//! never. The agent must reach another server well within the node's grace period.

use std::time::Duration;

use tokio::time::Instant;

/// How long a Lease renewal may take. Longer than an election, and shorter than the period between renewals.
pub(super) const RENEWAL_TIMEOUT: Duration = Duration::from_secs(8);

/// Follows the Lease renewals of one session.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The ID of the newest renewal.
    request: u64,
    deadline: Option<Instant>,
}

impl Watchdog {
    pub(super) fn sent(&mut self, request: u64, now: Instant) {
        self.request = request;
        self.deadline.get_or_insert(now + RENEWAL_TIMEOUT);
    }

    /// A server error leaves the deadline in place, which also paces an agent whose servers all fail.
    pub(super) fn responded(&mut self, request: u64, is_server_error: bool) {
        if request == self.request && !is_server_error {
            self.deadline = None;
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_handled_renewal_clears_the_deadline() {
        let (mut watchdog, now) = (Watchdog::default(), Instant::now());
        watchdog.sent(1, now);
        watchdog.responded(2, false);
        watchdog.responded(1, true);
        watchdog.sent(3, now + Duration::from_secs(1));
        assert_eq!(watchdog.deadline(), Some(now + RENEWAL_TIMEOUT));
        watchdog.responded(3, false);
        assert_eq!(watchdog.deadline(), None);
    }
}
