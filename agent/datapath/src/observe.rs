//! Seeing the data path: what it holds, what it drops and why, in the names of the cluster.
//!
//! Watches the pinned BPF maps, which are there without an agent too, and the node's copy of the cluster,
//! of which a checkpoint is. Changes nothing but Events. Who reacts next: people, by `kubectl get events`,
//! `pintle net` and metrics.
//!
//! - [`maps`]: the maps, read from their pins.
//! - [`names`]: who has an address.
//! - [`drops`]: what is dropped, as it happens.
//! - [`flows`]: connections, as they are opened, refused and ended.
//! - [`traffic`]: counts of connections and drops, for the `/flows` page.
//! - [`metrics`]: the data path in numbers.
//! - `crowding`: tables that are nearly full, and who fills them.
//! - [`view`]: the data path as tables; [`rules`]: those of policies.
//! - [`trace`]: what would happen to a connection.
//! - [`check`]: real traffic from a temporary client, for `pintle net check`.
//! - [`firewall`]: host firewall chains that drop pod traffic.
//! - [`denials`]: Events of what NetworkPolicies do not allow.

pub mod check;
pub mod drops;
pub mod firewall;
pub mod flows;
pub mod maps;
pub mod metrics;
pub mod names;
pub mod rules;
pub mod tiers;
pub mod trace;
pub mod traffic;
pub mod view;

pub(crate) mod crowding;
pub mod denials;

pub use drops::{Drops, Seen};
pub use firewall::Firewall;
pub use flows::{FlowStream, Flows};
pub use maps::{LiveMaps, MapUsage, MapsError};
pub use names::Names;
pub use trace::{Outcome, Trace};
pub use traffic::Traffic;
pub use view::View;

#[cfg(test)]
mod tests;
