//! The model of a pod on this node, which a [`worker`](crate::worker) carries out.
//!
//! - `table`, `message`: what other tasks read from a worker, and send to it.
//! - [`machine`]: one pod's life, pure.
//! - [`admission`]: whether a pod fits on this node (pure).
//! - [`support`]: the PodSpec fields that this node refuses (pure).
//! - [`confinement`]: seccomp, AppArmor and SELinux settings of a container.
//! - [`record`]: the machine's facts on disk.
//! - `journey`: the times of each pod's first start.
//! - [`seams`]: the rooms a worker needs, as traits.
//! - [`build`], [`environment`]: from a Pod to what the runtime starts (pure).

pub mod admission;
pub mod backoff;
pub mod build;
pub mod confinement;
pub mod env_file;
pub mod environment;
pub mod handler;
pub(crate) mod journey;
pub mod machine;
mod message;
pub mod record;
pub mod seams;
pub mod support;
mod table;

pub use message::Message;
pub use table::{ContainerEntry, PodEntry, PodTable, ProbeCounts};
