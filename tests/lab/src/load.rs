//! Time limits that allow for a busy host, according to its pressure stall information.
//!
//! They are for how soon something must happen. A bound on what must not happen, such as the use of a revoked token,
//! stays fixed.

use std::fs;
use std::time::Duration;

/// From 1 on an idle host to 3 on one where some task always waits for a CPU or a disk.
pub fn factor() -> f64 {
    let read = |name| fs::read_to_string(format!("/proc/pressure/{name}")).unwrap_or_default();
    factor_of(&(read("cpu") + &read("io")))
}

fn factor_of(pressure: &str) -> f64 {
    let percent = pressure
        .split_whitespace()
        .filter_map(|it| it.strip_prefix("avg10=").or(it.strip_prefix("avg60=")))
        .flat_map(str::parse::<f64>)
        .fold(0.0, f64::max);
    // Squared, so that the load of one seed changes little.
    1.0 + 2.0 * (percent / 100.0).min(1.0).powi(2)
}

/// What a limit for an idle host amounts to now.
pub fn allow(limit: Duration) -> Duration {
    limit.mul_f64(factor())
}

#[test]
fn limits_grow_only_under_heavy_load_and_at_most_threefold() {
    for (pressure, expected) in [
        ("", 1.0),
        ("some avg10=10.00 avg60=2.00 avg300=99.00 total=7", 1.02),
        ("some avg10=1.00 avg60=50.00 avg300=0.00 total=7", 1.5),
        ("some avg10=100.00 avg60=0.00 avg300=0.00 total=7", 3.0),
    ] {
        assert!((factor_of(pressure) - expected).abs() < 1e-9, "{pressure}");
    }
}
