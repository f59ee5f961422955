//! The store's quota, as the API reports it to `pintle why`.

use serde::{Deserialize, Serialize};

/// On the ComponentStatus `etcd-0`, while the store is nearly full or full: a [`Warning`] in JSON.
pub const ANNOTATION: &str = "pintle.io/store-quota";

/// The store has used most of its quota.
#[derive(Debug, Serialize, Deserialize)]
pub struct Warning {
    /// Whether growth is refused.
    pub exceeded: bool,
    /// The use and the limits.
    pub usage: String,
    /// The kind and the namespace that hold most.
    pub largest: String,
}
