//! The clock the API stamps objects with; simulation replaces it.

use std::sync::Arc;

use jiff::Timestamp;

/// Source of wall-clock time.
pub trait Clock: Send + Sync + std::fmt::Debug {
    /// The present moment.
    fn now(&self) -> Timestamp;
}

/// The machine's clock.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }
}

/// A shared clock.
pub type SharedClock = Arc<dyn Clock>;

/// `metav1.Time`: RFC 3339 in UTC with whole seconds.
pub fn rfc3339(time: Timestamp) -> String {
    pintle_kube_types::time::format_time(time)
}

/// `metav1.MicroTime`: RFC 3339 in UTC with microseconds.
pub fn rfc3339_micro(time: Timestamp) -> String {
    pintle_kube_types::time::format_micro_time(time)
}
