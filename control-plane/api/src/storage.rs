//! How objects lie in the store, and how their revisions are read and watched.
//!
//! - [`key`]: the layout of keys.
//! - [`value`]: an object's encoding, into which the resourceVersion is spliced when read.
//! - [`encryption`]: Secrets are encrypted in the store, and decrypted as they are read from it.
//! - [`persist`]: reads and conditional writes; [`fence`] ties them to leadership.
//! - `window`: heartbeats overtake other writes.
//! - [`quota`]: which writes are refused when the objects fill the store's quota.
//! - [`lister`]: read-only access for authorizers and admission plugins.
//! - [`hub`]: one watch of the whole store, fanned out to caches per resource.
//! - `timeline`: when each step of a cached workload or pod was committed.
//! - [`watch`]: what one client sees of it, through its namespace and selectors.

mod confirm;
pub mod convert;
mod decoded;
pub mod encryption;
pub mod fence;
pub mod fields;
pub mod hub;
pub mod key;
pub mod lister;
pub mod persist;
mod priority;
pub mod projection;
pub mod quota;
pub(crate) mod scan;
pub mod stored;
pub mod timeline;
pub mod value;
pub mod watch;
mod window;
