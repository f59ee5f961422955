//! The node's view of the cluster, which the agent, the data path and the volumes share.
//!
//! The agent's session fills [`ClusterState`] and implements [`ControlPlane`]. Everything else on the node subscribes
//! to that state, and reports through [`EventSink`] and [`Health`]. This crate knows no session and no pod worker.

// Layer: time, format versions and pure functions of objects
mod change;
pub mod clock;
pub mod formats;
pub mod journal;
pub mod pod;
pub mod resources;
mod rollback;
mod settings;
pub mod static_pod;

// Layer: what the node reports
mod events;
pub mod health;
pub mod requests;

// Layer: the copy of the cluster, in memory and on disk, and the reports that it is compared with
pub mod checkpoint;
pub mod desired;
pub mod report;

// Layer: all of it together
mod handles;

// Layer: test support
pub mod testing;

pub use change::{
    ClusterChange, NodeAddresses, PodChange, PolicyChange, StorageChange, StorageSupport,
};
pub use clock::Clock;
pub use desired::{ClusterState, Unreadable};
pub use events::{Announcement, EventSink, Events};
pub use handles::View;
pub use health::{Health, HealthReport};
pub use requests::{ApiObject, ApiRequest, ControlPlane, RequestError, Verb};
pub use rollback::Rollback;
