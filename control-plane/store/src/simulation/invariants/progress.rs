//! While a quorum is merely slow, writes complete.

use std::time::Duration;

/// Checks that a client that writes and retries throughout `from..to` never waits longer than `limit`.
pub(in crate::simulation) fn check(
    from: Duration,
    acknowledged: &[Duration],
    to: Duration,
    limit: Duration,
) -> Result<(), String> {
    let mut last = from;
    for &at in acknowledged.iter().chain([&to]) {
        if at.saturating_sub(last) > limit {
            return Err(format!(
                "no write completed from {last:?} to {at:?}, and the limit is {limit:?}"
            ));
        }
        last = at;
    }
    Ok(())
}

#[test]
fn a_gap_is_noticed() {
    let at = Duration::from_secs;
    assert_eq!(check(at(0), &[at(2), at(4)], at(6), at(2)), Ok(()));
    assert!(check(at(0), &[at(3), at(4)], at(6), at(2)).is_err());
    assert!(check(at(0), &[at(2), at(3)], at(6), at(2)).is_err());
    assert!(check(at(0), &[], at(6), at(2)).is_err());
}
