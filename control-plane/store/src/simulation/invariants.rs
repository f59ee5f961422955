//! What must hold of every run, whatever happens in it. Each is a file of its own.

pub(super) mod durable;
pub(super) mod leases;
pub(crate) mod linearizable;
pub(super) mod one_leader;
pub(super) mod progress;
pub(super) mod revisions;
pub(super) mod transactions;
pub(super) mod watch;
