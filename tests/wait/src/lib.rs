//! Polling for a condition in asynchronous tests. Blocking tests use `pintle_lab::Wait`.
//!
//! The timeout is in real time, so a test with a paused clock may wait for hours of its own.
#![expect(clippy::missing_panics_doc, reason = "a timeout fails the test")]

// Layer: time
mod clock;

use std::fmt::Display;
use std::time::{Duration, Instant};

pub use clock::count_only_idle_time;

/// Allows for a debug build on two busy cores.
const TIMEOUT: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_millis(5);

/// Repeats `attempt` until it succeeds. After the timeout, panics with its last error.
pub async fn retry<T, E: Display>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "timed out: {error}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until `holds` returns true.
pub async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    retry(async || holds().await.then_some(()).ok_or(what)).await;
}

/// The same with a timeout of at most a minute on tokio's clock, which the test may have paused.
pub async fn within(timeout: Duration, what: &str, holds: impl AsyncFnMut() -> bool) {
    let waited = tokio::time::timeout(timeout, eventually(what, holds)).await;
    assert!(waited.is_ok(), "waited {timeout:?} for: {what}");
}

/// Like [`eventually`], for a condition that awaits nothing. A timeout names the caller's line.
#[track_caller]
pub fn until(holds: impl Fn() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    retry(move || std::future::ready(holds().then_some(()).ok_or(caller)))
}
