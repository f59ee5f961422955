//! Wall-clock time as a value that is passed in, so that decisions can be replayed.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

/// Tells the time written into objects. Delays use tokio's clock instead.
#[derive(Clone)]
pub(crate) struct Clock(Arc<dyn Fn() -> Timestamp + Send + Sync>);

impl Clock {
    /// The host's clock.
    pub(crate) fn system() -> Self {
        Self(Arc::new(Timestamp::now))
    }

    pub(crate) fn now(&self) -> Timestamp {
        (self.0)()
    }

    /// The time left until a Unix second; zero once it has come.
    pub(crate) fn until(&self, second: i64) -> Duration {
        let time = Timestamp::from_second(second.max(0)).unwrap_or(Timestamp::MAX);
        Duration::try_from(time.duration_since(self.now())).unwrap_or_default()
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Clock")
    }
}
