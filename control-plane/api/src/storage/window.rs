//! Lets heartbeats overtake other writes, and measures how long they take.
//!
//! The datastore commits in the order of submission. So only a few batches of writes are submitted at a time, and the
//! rest wait here. Leases do not wait.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_progress::Latency;
use pintle_store::Op;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Three log entries: two in flight, and the next.
const WINDOW_BYTES: u32 = 3 << 20;
/// The least that a write counts for. It keeps the window smaller than the store's queue.
const MIN_BYTES: u32 = 1 << 10;
/// A larger Lease is ordinary data.
const MAX_LEASE_BYTES: usize = 4 << 10;
const LEASES: &[u8] = b"/registry/leases.coordination.k8s.io/";
const NODE_NAMESPACE: &[u8] = b"kube-node-lease/";
/// The period of heartbeats.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// How a transaction passes the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// A node's Lease.
    Heartbeat,
    /// Another Lease, such as that of a leader election.
    Lease,
    /// It takes up this many bytes.
    Bulk(u32),
}

impl Lane {
    pub(super) fn of(ops: &[Op]) -> Self {
        if let [Op::Put { key, value, .. }] = ops
            && let Some(name) = key.strip_prefix(LEASES)
            && value.len() <= MAX_LEASE_BYTES
        {
            return if name.starts_with(NODE_NAMESPACE) {
                Self::Heartbeat
            } else {
                Self::Lease
            };
        }
        let bytes = ops.iter().map(|op| match op {
            Op::Put { value, .. } => value.len(),
            _ => 0,
        });
        let bytes = u32::try_from(bytes.sum::<usize>()).unwrap_or(u32::MAX);
        Self::Bulk(bytes.clamp(MIN_BYTES, WINDOW_BYTES))
    }
}

/// The writes of one server that are in the datastore's hands.
pub(super) struct Window {
    bytes: Semaphore,
    /// When each heartbeat in flight began, oldest first.
    heartbeats: Mutex<BTreeMap<u64, Instant>>,
    latency: Latency,
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            bytes: Semaphore::new(WINDOW_BYTES as usize),
            heartbeats: Mutex::default(),
            latency: Latency::new(HALF_LIFE),
        }
    }

    /// Waits for a write's turn. It is in flight until the result is dropped.
    pub(super) async fn enter(&self, lane: Lane) -> impl Sized {
        match lane {
            // The semaphore is never closed.
            Lane::Bulk(bytes) => (self.bytes.acquire_many(bytes).await.ok(), None),
            Lane::Lease => (None, None),
            Lane::Heartbeat => {
                let mut heartbeats = self.heartbeats.lock();
                let id = heartbeats.last_key_value().map_or(0, |(id, _)| id + 1);
                heartbeats.insert(id, Instant::now());
                (None, Some(Heartbeat { window: self, id }))
            }
        }
    }

    /// The longest that a recent heartbeat has taken, including those in flight.
    pub(super) fn heartbeat_latency(&self) -> Duration {
        let oldest = self.heartbeats.lock().values().next().map(Instant::elapsed);
        oldest.unwrap_or_default().max(self.latency.peak())
    }
}

struct Heartbeat<'a> {
    window: &'a Window,
    id: u64,
}

impl Drop for Heartbeat<'_> {
    fn drop(&mut self) {
        let mut heartbeats = self.window.heartbeats.lock();
        if let Some(began) = heartbeats.remove(&self.id) {
            self.window.latency.record(began.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::storage::key;

    fn lease(namespace: &str, bytes: usize) -> Lane {
        let prefix = key::resource("coordination.k8s.io", "leases");
        let key = key::object(&prefix, Some(namespace), "a");
        Lane::of(&[Op::put(key, "x".repeat(bytes))])
    }

    #[tokio::test]
    async fn only_small_leases_pass_a_full_window() {
        let window = Window::new();
        let passes = |lane| window.enter(lane).now_or_never().is_some();
        let largest = Lane::of(&[Op::put("/registry/pods/a/b", "x".repeat(4 << 20))]);
        let in_flight = window.enter(largest).await;
        let deletion = Lane::of(&[Op::delete("/registry/pods/a/b")]);
        assert!(!passes(deletion));
        assert!(!passes(lease("kube-node-lease", MAX_LEASE_BYTES + 1)));
        assert!(passes(lease("kube-node-lease", 500)));
        assert!(passes(lease("cert-manager", 500)));
        drop(in_flight);
        assert!(passes(deletion));
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_counts_as_late_while_it_is_in_flight_and_for_a_while_after() {
        let window = Window::new();
        let _election = window.enter(lease("kube-system", 500)).await;
        let first = window.enter(lease("kube-node-lease", 500)).await;
        tokio::time::advance(HALF_LIFE * 4).await;
        drop(window.enter(lease("kube-node-lease", 500)).await);
        assert_eq!(window.heartbeat_latency(), HALF_LIFE * 4);
        drop(first);
        tokio::time::advance(HALF_LIFE).await;
        assert_eq!(window.heartbeat_latency(), HALF_LIFE * 2);
    }
}
