//! Limits the log lines of openraft, which reports an unreachable member at every heartbeat.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The log target of openraft.
pub(super) const TARGET: &str = "openraft";

/// Passes each of openraft's errors once per interval. Its warnings repeat them or concern its internals.
pub(super) struct Throttle {
    interval: Duration,
    logged: Mutex<HashMap<Identifier, Instant>>,
}

impl Throttle {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            logged: Mutex::default(),
        }
    }
}

impl<S: Subscriber> Layer<S> for Throttle {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let line = event.metadata();
        if !line.target().starts_with(TARGET) {
            return true;
        }
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let last = logged.get(&line.callsite());
        let due = *line.level() == tracing::Level::ERROR
            && last.is_none_or(|it| it.elapsed() >= self.interval);
        if due {
            logged.insert(line.callsite(), Instant::now());
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn only_openrafts_repeats_and_warnings_are_dropped() {
        for (interval, expected) in [
            (Duration::from_hours(1), [1, 0, 1, 3]),
            (Duration::ZERO, [3, 0, 1, 3]),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let log = tracing_subscriber::fmt()
                .with_writer(file.reopen().unwrap())
                .finish();
            tracing::subscriber::with_default(log.with(Throttle::new(interval)), || {
                for _ in 0..3 {
                    tracing::error!(target: "openraft::replication", "unreachable");
                    tracing::warn!(target: "openraft::replication", "backoff");
                    tracing::warn!(target: "pintle_store", "ours");
                }
                tracing::error!(target: "openraft::core", "fatal");
            });
            let text = std::fs::read_to_string(file.path()).unwrap();
            let counts =
                ["unreachable", "backoff", "fatal", "ours"].map(|it| text.matches(it).count());
            assert_eq!(counts, expected);
        }
    }
}
