//! Runs the long-lived tasks of server and agent, and records their health.
//!
//! ```text
//! Supervisor ── component { id, span, policy } ──▶ Registry ──▶ status, ComponentStatus, metrics, upgrade
//!                   └─ children ([`spawn`])
//! ```
//!
//! A component fails when it or a child panics, and when it returns before the shutdown. Its [`Policy`] then restarts
//! it with backoff, or shuts its supervisor down. A stalled component is only reported, because it may be merely slow.
//!
//! Code inside a component needs no handle: [`spawn`], [`busy`] and [`contain`] find the component through a task-local.
//! Outside one, as in unit tests, they record nothing.

// Layer: health
mod registry;
mod repairs;

// Layer: inside a component
mod task;

// Layer: starting components
mod supervisor;

#[cfg(test)]
mod tests;

pub use registry::{Health, Policy, Registry, Report, STALL_TIMEOUT};
pub use repairs::{failing_repairs, repaired, retrying};
pub use supervisor::{Builder, Failure, Outcome, Supervisor};
pub use task::{Blocked, Busy, Panicked, blocked, busy, contain, contain_sync, spawn, work};
