//! Times the steps of `cargo xtask test`.

use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::Result;

/// The names and seconds of the steps that have ended.
static ENDED: Mutex<Vec<(&str, f64)>> = Mutex::new(Vec::new());

/// Runs `work` between two headings, and records its time even if it fails.
pub(super) fn step<T>(name: &'static str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    println!("\n=== {name}");
    let started = Instant::now();
    let result = work();
    let seconds = started.elapsed().as_secs_f64();
    println!("=== {name}: {seconds:.0} s");
    record(name, seconds);
    result
}

/// Records the age of the process that the user started. `cargo run` replaces itself with xtask, so that includes compiling xtask.
pub(super) fn record_age(name: &'static str) {
    if let Some(seconds) = age() {
        record(name, seconds);
    }
}

fn record(name: &'static str, seconds: f64) {
    let mut ended = ENDED.lock().unwrap_or_else(PoisonError::into_inner);
    ended.push((name, seconds));
}

fn age() -> Option<f64> {
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime: f64 = uptime.split(' ').next()?.parse().ok()?;
    let pid = std::env::var(crate::interrupt::FIRST_PROCESS).unwrap_or_else(|_| "self".to_owned());
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Field 22 of proc_pid_stat(5), in hundredths of a second.
    let started: f64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    Some(uptime - started / 100.0)
}

/// The steps so far, as a table.
pub(super) fn summary() -> String {
    let ended = ENDED.lock().unwrap_or_else(PoisonError::into_inner);
    table("STEP", ended.iter().copied())
}

/// Lines of seconds and names below a heading.
pub(super) fn table<'a>(heading: &str, rows: impl Iterator<Item = (&'a str, f64)>) -> String {
    let rows = rows.map(|(name, seconds)| format!("{seconds:7.0}  {name}\n"));
    format!("SECONDS  {heading}\n{}", rows.collect::<Vec<_>>().concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_step_is_listed_too() {
        step("fails", || -> Result<()> { anyhow::bail!("no") }).unwrap_err();
        record_age("total");
        let summary = summary();
        assert!(summary.starts_with("SECONDS  STEP\n"), "{summary}");
        assert!(summary.contains("  fails\n") && summary.ends_with("  total\n"));
    }
}
