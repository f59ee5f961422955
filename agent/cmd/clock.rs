//! Judges whether the time of day is plausible, without a cluster or a time server.
//!
//! A wrong clock never delays a start: the network's DNS or time server may be one of this node's pods.

use std::path::Path;
use std::sync::OnceLock;
use std::time::Instant;

use jiff::{SignedDuration, Timestamp};
use pintle_agent::sys::is_clock_synchronized;
use pintle_proto::admin::{Check, Health};

use crate::last_start;

/// The start of 2026, which precedes this release.
const EARLIEST: Timestamp = Timestamp::constant(1_767_225_600, 0);
/// The end of 2050.
const LATEST: Timestamp = Timestamp::constant(2_556_144_000, 0);
/// A time server may step a drifting clock back by this much.
const MAX_BEHIND: SignedDuration = SignedDuration::from_mins(10);
const MAX_DOWNTIME: SignedDuration = SignedDuration::from_hours(366 * 24);
const HINT: &str = "set the clock, and enable a time service such as systemd-timesyncd or chrony";

/// When this process started its node, and the last use of the data directory before that.
static START: OnceLock<(Instant, Option<Timestamp>)> = OnceLock::new();

/// Reads the evidence before the node overwrites it with times of the present clock.
pub(crate) fn note_start(data_dir: &Path) {
    START.get_or_init(|| (Instant::now(), last_use(data_dir)));
}

/// The check of this process's node. It does not touch the disk.
pub(crate) fn check_running() -> Option<Check> {
    let (started, last_use) = START.get()?;
    let earliest = last_use.and_then(|it| it.checked_add(started.elapsed()).ok());
    Some(judge(Timestamp::now(), unless_synchronized(earliest)))
}

/// The check of a machine whose data directory need not exist.
pub(crate) fn check(data_dir: &Path) -> Check {
    judge(Timestamp::now(), unless_synchronized(last_use(data_dir)))
}

/// The time to store for this start. A clock that is behind must not erase the evidence for the next boot.
pub(crate) fn latest() -> Timestamp {
    let last_use = unless_synchronized(START.get().and_then(|it| it.1));
    Timestamp::now().max(last_use.unwrap_or_default())
}

/// A time service outranks what an earlier clock wrote.
fn unless_synchronized(last_use: Option<Timestamp>) -> Option<Timestamp> {
    last_use.filter(|_| !is_clock_synchronized())
}

fn last_use(data_dir: &Path) -> Option<Timestamp> {
    let modified = |name: &str| {
        let time = data_dir.join(name).metadata().ok()?.modified().ok()?;
        Timestamp::try_from(time).ok()
    };
    let written = ["agent/state.log", "control-plane/state.redb"].map(modified);
    let times = written
        .into_iter()
        .chain([last_start::read(data_dir).map(|it| it.time())]);
    times
        .flatten()
        .filter(|it| (EARLIEST..LATEST).contains(it))
        .max()
}

/// Only an impossible time fails. If it contradicts `last_use`, the earlier clock may have been the wrong one.
fn judge(now: Timestamp, last_use: Option<Timestamp>) -> Check {
    let check = |health, detail, hint: &str| {
        pintle_view::health::check("node", "clock", health, detail, hint)
    };
    let implausible = |reason: &str| format!("implausible time {now:.0}: {reason}");
    if !(EARLIEST..LATEST).contains(&now) {
        return check(
            Health::Failed,
            implausible("expected a year from 2026 to 2050"),
            HINT,
        );
    }
    let reason = match last_use {
        Some(last) if last.duration_since(now) > MAX_BEHIND => {
            format!("expected {last:.0} or later, from the data directory's last use")
        }
        Some(last) if now.duration_since(last) > MAX_DOWNTIME => {
            "more than a year after the data directory's last use".to_owned()
        }
        _ => return check(Health::Ok, format!("{now:.0} is plausible"), ""),
    };
    let hint = format!(
        "{HINT}; if the time is right, delete last-start.json in the data directory and restart Pintle"
    );
    check(Health::Degraded, implausible(&reason), &hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_impossible_time_fails_and_a_contradiction_degrades() {
        let last = "2030-06-01T12:00Z".parse().ok();
        for (now, last, expected) in [
            ("1970-01-01T00:00Z", None, Health::Failed),
            ("2099-01-01T00:00Z", None, Health::Failed),
            ("2030-01-01T00:00Z", None, Health::Ok),
            ("2030-06-01T11:00Z", last, Health::Degraded),
            ("2030-06-01T11:55Z", last, Health::Ok),
            ("2031-05-01T00:00Z", last, Health::Ok),
            ("2031-07-01T00:00Z", last, Health::Degraded),
        ] {
            assert_eq!(
                judge(now.parse().unwrap(), last).health(),
                expected,
                "{now}"
            );
        }
    }

    #[test]
    fn a_time_that_an_impossible_clock_wrote_is_no_evidence() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("agent")).unwrap();
        let file = std::fs::File::create(dir.path().join("agent/state.log")).unwrap();
        for (time, is_evidence) in [(EARLIEST, true), (Timestamp::UNIX_EPOCH, false)] {
            file.set_modified(time.into()).unwrap();
            assert_eq!(last_use(dir.path()), is_evidence.then_some(time));
        }
    }
}
