//! Polling for a condition.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::poll::PollTimeout;

use crate::load;

const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// A deadline, and the pace of the attempts until then. There is always one attempt.
#[derive(Clone, Copy)]
#[must_use]
pub struct Wait {
    started: Instant,
    timeout: Duration,
    grows_under_load: bool,
    interval: Option<Duration>,
}

impl Default for Wait {
    fn default() -> Self {
        Self::up_to(Self::TIMEOUT).longer_under_load()
    }
}

impl Wait {
    /// The default on an idle host, which allows for a debug build.
    pub const TIMEOUT: Duration = Duration::from_mins(1);

    /// The timeout starts now. Expensive attempts, such as a run of kubectl, become rarer as the wait goes on.
    pub fn up_to(timeout: Duration) -> Self {
        Self {
            started: Instant::now(),
            timeout,
            grows_under_load: false,
            interval: None,
        }
    }

    /// Extends the timeout for as long as the host is busy, by [`load::factor`]. The default wait does so.
    pub fn longer_under_load(mut self) -> Self {
        self.grows_under_load = true;
        self
    }

    fn is_over(self, waited: Duration) -> bool {
        waited > self.timeout && (!self.grows_under_load || waited > load::allow(self.timeout))
    }

    /// Sets a fixed pause between attempts.
    pub fn every(mut self, interval: Duration) -> Self {
        self.interval = Some(interval);
        self
    }

    /// Repeats `attempt` until it succeeds. After a timeout, its last error is the cause.
    pub fn retry<T>(self, what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        loop {
            let before = Instant::now();
            let result = attempt();
            let waited = self.started.elapsed();
            if result.is_ok() || self.is_over(waited) {
                return result.with_context(|| format!("waited {:?} for: {what}", self.timeout));
            }
            let pause = (3 * before.elapsed()).min(waited / 2);
            std::thread::sleep(self.interval.unwrap_or(pause.clamp(MIN_PAUSE, MAX_PAUSE)));
        }
    }

    /// Waits until `holds` returns true.
    pub fn until(self, what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
        self.retry(what, || {
            ensure!(holds(), "timed out");
            Ok(())
        })
    }
}

/// For a `poll` that must not return before `due`, if there is such a time.
pub(crate) fn poll_timeout(due: Option<Instant>) -> PollTimeout {
    due.map_or(PollTimeout::NONE, |due| {
        let left = due.saturating_duration_since(Instant::now());
        PollTimeout::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(PollTimeout::MAX)
    })
}
