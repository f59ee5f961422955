//! Explains a cluster from what its API serves: `pintle journey` and `pintle why`.
//!
//! This crate is an ordinary API client. It has the caller's permissions and knows nothing of the
//! server's internals. All its I/O goes through [`Api`], which can only GET, so nothing here can change
//! a cluster.
//!
//! ```text
//!   kubeconfig ──► Client ─┐                 ┌─► journey ─┐
//!                          ├─► Api (GET) ────┤            ├─► text ──► terminal
//!   YAML ──► Fake (tests) ─┘                 └─► why ─────┘
//! ```
//!
//! Whatever the API serves is untrusted. It enters a URL only through [`ApiPath`], and a terminal only
//! through [`text`].

// Layer: types
mod error;
mod object;
pub mod text;

// Layer: the API client
mod api;
mod client;
mod list;
mod resource;

// Layer: the commands
pub mod journey;
pub mod why;

#[cfg(any(test, feature = "fake"))]
pub mod fake;

pub use api::{Api, ApiPath, ByteStream};
pub use client::{Client, ConnectError};
pub use error::ApiError;
pub use list::{Change, lines, watch};
pub use object::{List, Meta, Object, Owner};
pub use resource::{ResolveError, Resource, Target};
