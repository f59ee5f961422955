//! The Container Runtime Interface (`runtime.v1`), served from the node's runtime and image store.
//!
//! The runtime is the only record of sandboxes and containers, so the server keeps little more than locks. It
//! serves two kinds of sandboxes: its clients' own, and those of the pod worker, which clients can inspect, enter
//! and stop but not extend. The agent supplies the network and the security modules as a [`Host`].

// Layer: types and conversions
mod error;
mod host;
mod id;
mod record;
mod spec;

// Layer: the server and its state
mod images;
mod server;
pub mod streaming;

// Layer: the calls of the runtime service
mod container;
mod events;
mod info;
mod sandbox;
mod service;
mod stats;
mod status;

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
