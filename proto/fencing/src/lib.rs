//! Watchdog fencing: when a node may feed its watchdog, and when the cluster may conclude that it was reset.
//!
//! No I/O and no clock: the agent's feeder process and the leader's controller drive these state machines.
//! The crate's README has the argument, and `simulation.rs` checks it.
//!
//! ```text
//!   leader ──Record──▶ Node object ──▶ agent ──Plan──▶ Lease ──feeds──▶ watchdog
//!     │    ◀──Report──             ◀──                   │ ▲
//!     │                                        heartbeat ▼ │ promise
//!   Inquiry ──query──▶ ◀──testimony──                  Witness, on other nodes
//! ```

// Layer: data
pub mod message;
pub mod record;

// Layer: state machines
pub mod inquiry;
pub mod lease;
pub mod planning;
pub mod witness;

// Layer: tests
#[cfg(test)]
mod simulation;

/// A duration, or a reading of one machine's monotonic clock.
pub type Millis = i64;

/// Between two heartbeats, and between two feeds.
pub const INTERVAL: Millis = 1_000;
/// How long a promise is valid, from the sending of its heartbeat.
pub const LEASE: Millis = 7_000;
/// The watchdog timeout that a node asks its driver for, in seconds.
pub const TIMEOUT_SECONDS: u32 = 15;

/// The silence after which a node with this watchdog timeout has certainly been reset.
///
/// The feeder can be paused between checking its lease and feeding, for less than one timeout, so the timeout counts
/// twice. Five percent cover the difference between the rates of the clocks.
pub fn reset_bound(timeout_seconds: u32) -> Millis {
    (LEASE + 2_000 * Millis::from(timeout_seconds)) * 105 / 100
}
