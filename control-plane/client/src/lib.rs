//! The API client of controllers, the scheduler and node sessions.
//!
//! Owns the typed and dynamic [`Client`], shared [`Informer`]s and the [`EventRecorder`]. It must not know the
//! API server or the store: the server implements the traits in [`transport`].
//!
//! ```text
//!   Client ──▶ Transport ──▶ API server ──▶ Feed ──▶ Informer ──▶ subscribers
//! ```

// Layer: requests
mod params;
pub mod transport;
pub mod user;

// Layer: types of objects
mod cached;
mod kind;
pub mod pod;
mod shared;

// Layer: clients
mod client;
mod informer;
mod recorder;

pub use cached::Cached;
pub use client::Client;
pub use informer::{Informer, InformerEvent, InformerEvents, Informers};
pub use kind::{Cacheable, DynamicObject, Kind, View, from_object, object_key, to_object};
pub use params::{DeleteParams, ListParams, Patch, PropagationPolicy, ResourceInfo};
pub use pod::PodView;
pub use recorder::EventRecorder;
pub use shared::Shared;
pub use transport::{ObjectEvent, ObjectEventKind, ObjectWatch};
pub use user::UserInfo;
