//! The node's session with the control plane.
//!
//! Watches this node's share of the API (pods bound here, Services and EndpointSlices,
//! the Secrets and ConfigMaps the pods use, the Node itself) and keeps a local copy.
//! Changes nothing itself: it carries the requests of `status`, `node` and `pod`. Who reacts
//! next: the pod manager, the service data path and DNS, each by its own subscription.
//!
//! - [`identity`]: the node's key and client certificate; [`renewal`] keeps it young.
//! - [`membership`]: which cluster this machine joined, and where its servers are.
//! - [`join`]: from a token to both; [`pin`] knows the server by the token's hash.
//! - [`channel`]: the TLS connection to the API port.
//! - [`requests`]: the handle on which requests are sent.
//! - [`link`]: the loop that connects, resumes, and carries messages both ways.

pub mod channel;
pub mod departure;
mod disk;
mod election_key;
pub mod identity;
pub mod join;
mod known;
pub(crate) mod lag;
pub mod link;
pub mod membership;
pub mod pin;
mod renewal;
pub mod requests;
mod retry;
mod servers;
mod slice_patches;
pub(crate) mod trust;
mod watchdog;
mod wire;

pub use link::{DeltaFilter, Link, LinkBuildError, LinkConfig};
pub use requests::SessionHandle;
