//! How background work leaves a slow disk or store to requests.

use std::time::Duration;

/// A step that takes longer than this probably delayed requests.
const SLOW: Duration = Duration::from_millis(100);
const MAX_REST: Duration = Duration::from_secs(10);

/// How long background work should wait, holding no lock, after a step that `took` this long. It then uses a slow
/// resource about half of the time, and takes at most twice as long.
pub fn rest_after(took: Duration) -> Duration {
    if took < SLOW {
        Duration::ZERO
    } else {
        took.min(MAX_REST)
    }
}
