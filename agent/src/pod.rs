//! The pods of this node.
//!
//! Watches the Pods bound to this node and what happens to their sandboxes and containers;
//! changes those sandboxes, containers, volumes and addresses until they are what the Pods
//! ask for. Reacts next: [`status`](crate::status), which tells the control plane.
//!
//! - [`machine`]: one pod's life, pure.
//! - [`worker`]: one task per pod, which performs what the machine asks for.
//! - [`manager`]: starts workers, adopts what an earlier agent left, removes orphans.
//! - [`admission`]: whether a pod fits on this node (pure).
//! - [`allocation`]: the resources granted to a pod, which lag its spec during a resize (pure).
//! - [`support`]: the PodSpec fields that this node refuses (pure).
//! - [`confinement`]: seccomp, AppArmor and SELinux settings of a container.
//! - [`record`]: the machine's facts on disk.
//! - `journey`: the times of each pod's first start.
//! - [`logs`]: the log files in `/var/log`.
//! - [`seams`]: the rooms a worker needs, as traits.
//! - [`build`], [`environment`], [`resources`]: from a Pod to what the runtime starts (pure).

pub mod admission;
pub mod allocation;
pub mod backoff;
pub mod build;
pub mod confinement;
pub mod env_file;
pub mod environment;
pub mod hooks;
pub(crate) mod journey;
pub mod logs;
pub mod machine;
pub mod manager;
pub mod record;
pub mod resources;
pub mod seams;
pub mod support;
pub mod worker;
