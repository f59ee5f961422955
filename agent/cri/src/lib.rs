//! The Container Runtime Interface (`runtime.v1`), served from the node's runtime and image store.
//!
//! The runtime is the only record of sandboxes and containers, so the server keeps little more than locks. It
//! serves two kinds of sandboxes: its clients' own, and those of the pod worker, which clients can inspect, enter
//! and stop but not extend. The agent supplies the network and the security modules as a [`Host`].

mod container;
mod error;
mod events;
mod host;
mod id;
mod images;
mod info;
mod record;
mod sandbox;
mod server;
mod service;
mod spec;
mod stats;
mod status;
pub mod streaming;

pub use host::{Confinement, Host, HostError, PodInfo, Profile};
pub use server::{Config, SOCKET, Server};

/// The messages, servers and clients of `runtime.v1`.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    reason = "generated"
)]
#[rustfmt::skip]
#[path = "generated/runtime.v1.rs"]
pub mod v1;
