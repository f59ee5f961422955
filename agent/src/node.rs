//! This node's own object.
//!
//! Watches what the node has (CPUs, memory, disk, kernel) and the health of the agent's rooms;
//! changes the Node's labels, status and Lease, and records its Events. Reacts next: the
//! scheduler and the node life-cycle controller.
//!
//! - [`object`]: facts and health → Node (pure).
//! - [`allocatable`]: what is reserved, and what is left for pods (pure).
//! - [`last_ip`]: keeps the node's IP while a lease is late.
//! - `memory_limits`: enforces them where the kernel does not.
//! - [`oom`]: reports that the machine ran out of memory.
//! - [`process`]: the agent's own OOM score and open-file limit.
//! - [`shutdown`]: the order and the time in which pods stop (pure).
//! - [`taints`]: the taints with which the Node is created (pure).
//! - `teardown`: stops the pods and unmounts their volumes in that order.
//! - [`heartbeat`]: registers, refreshes, renews the Lease.

pub mod allocatable;
pub mod heartbeat;
pub mod last_ip;
pub(crate) mod memory_limits;
pub mod object;
pub mod oom;
pub mod process;
pub mod shutdown;
pub mod taints;
pub(crate) mod teardown;

pub use heartbeat::{Heartbeat, HeartbeatConfig, Periods};
pub use pintle_datapath::links::{LinkAddress, NodeAddress};
