//! A client of any Kubernetes API over HTTP, for the commands and the web page.
//!
//! It has the permissions of its kubeconfig, and knows nothing of the server's internals. Code that takes an [`Api`]
//! can only GET, so it cannot change a cluster.
//!
//! ```text
//!   kubeconfig ──► Client ─┐
//!                          ├─► Api (GET) ──► objects, lists, watches, discovery
//!   YAML ──► Fake (tests) ─┘
//! ```
//!
//! Whatever the API serves is untrusted, and enters a URL only through [`ApiPath`].

// Layer: types
mod error;
mod object;

// Layer: requests
mod api;
mod client;
mod kind;
mod list;
mod resource;

#[cfg(any(test, feature = "fake"))]
pub mod fake;

pub use api::{Api, ApiPath, ByteStream};
pub use client::{Client, ConnectError};
pub use error::ApiError;
pub use kind::{Kind, Scope};
pub use list::{Change, lines, watch};
pub use object::{List, Meta, Object};
pub use resource::{BUILT_IN, ResolveError, Resource, Target, split_api_version};
