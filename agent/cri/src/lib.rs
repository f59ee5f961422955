//! The Container Runtime Interface (`runtime.v1`), served from the node's runtime and image store.

pub mod images;
pub mod streaming;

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
