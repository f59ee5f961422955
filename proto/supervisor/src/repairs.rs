//! The background work of this process that keeps failing.
//!
//! A loop that retries is a healthy component, so its failures are recorded here. Like a metric, the record is
//! process-wide: such loops also run on blocking threads and in tasks outside any component.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An action is reported after this many failures in a row, if they span [`MIN_DURATION`].
const MIN_FAILURES: u32 = 3;
const MIN_DURATION: Duration = Duration::from_secs(10);
/// The time for an attempt to fail. After that, the action has succeeded or is no longer needed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(45);
/// An error can hold a plugin's text of any size, and ends up in terminals.
const MAX_CHARS: usize = 400;

static REPAIRS: Mutex<Repairs> = Mutex::new(Repairs(BTreeMap::new()));

/// The current series of failures of each action.
struct Repairs(BTreeMap<String, Series>);

struct Series {
    first: Instant,
    expires: Instant,
    failures: u32,
    /// Set once the series is long enough.
    report: Option<String>,
}

impl Repairs {
    fn fail(&mut self, now: Instant, action: &str, error: &str, delay: Duration) {
        self.0.retain(|_, it| now < it.expires);
        let series = self.0.entry(action.to_owned()).or_insert(Series {
            first: now,
            expires: now,
            failures: 0,
            report: None,
        });
        series.expires = now + delay + ATTEMPT_TIMEOUT;
        series.failures = series.failures.saturating_add(1);
        if series.failures >= MIN_FAILURES && now.duration_since(series.first) >= MIN_DURATION {
            let text = format!("failed {} times to {action}: {error}", series.failures);
            let text = text.replace(char::is_control, " ");
            series.report = Some(text.chars().take(MAX_CHARS).collect());
        }
    }

    fn reports(&self, now: Instant) -> Vec<String> {
        let current = self.0.values().filter(|it| now < it.expires);
        current.filter_map(|it| it.report.clone()).collect()
    }
}

/// Records a failure of `action`, such as "update the routes", whose next attempt begins within `delay`.
pub fn retrying(action: &str, error: &dyn Display, delay: Duration) {
    let error = error.to_string();
    REPAIRS.lock().fail(Instant::now(), action, &error, delay);
}

/// Records a success of `action`. Without this call, its failures expire once they stop.
pub fn repaired(action: &str) {
    REPAIRS.lock().0.remove(action);
}

/// One message for each action that keeps failing.
pub fn failing_repairs() -> Vec<String> {
    REPAIRS.lock().reports(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_series_is_reported_and_only_while_it_lasts() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (failures, now, expected) in [
            (&[0, 1, 2, 3][..], 20, ""),
            (&[0, 30], 30, ""),
            (&[0, 100, 200], 200, ""),
            (&[0, 5, 10], 59, "failed 3 times to add a route: no link"),
            (&[0, 5, 10], 60, ""),
        ] {
            let mut repairs = Repairs(BTreeMap::new());
            for second in failures {
                repairs.fail(
                    at(*second),
                    "add a route",
                    "no\nlink",
                    Duration::from_secs(5),
                );
            }
            assert_eq!(repairs.reports(at(now)).concat(), expected, "{failures:?}");
        }
    }
}
