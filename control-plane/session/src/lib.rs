//! The node sessions: one bidirectional gRPC stream per node.
//!
//! Watches, per node, its share of the API's state through the informers and sends it as deltas;
//! performs the agent's writes under the node's own identity.
//!
//! - [`node_keys`]: which keys may act as which node.
//! - [`holder`]: which agent process does.
//! - [`admission`]: how many sessions start at a time.
//! - [`table`]: who is connected; the API's way to a node.
//! - [`board`]: what changes, looked at once for all sessions.
//! - [`view`]: pure; what a node should know and what it was told.
//! - [`feed`]: from the board into the view, and from there into a [`batch`].
//! - [`requests`]: the agent's writes and generic requests.
//! - [`images`]: which nodes have which images, and which may fetch them.
//! - [`replaced`]: the end of sessions whose machine lost its name.
//! - [`outage`]: the end of all sessions, while another server has to serve the nodes.
//! - [`streams`]: logs, exec, attach and port-forward.
//! - [`relay`]: the same to nodes that have their session with another server.
//!
//! A session that breaks leaves its view behind; an agent that comes back with the same
//! revision gets the difference, any other a snapshot without the objects that it has ([`known`]).

// Layer: which agents are admitted
mod admission;
pub mod caller;
mod holder;
pub mod node_keys;
mod takeover;
pub mod version_skew;

// Layer: what a node is sent, and what it writes
mod batch;
mod board;
mod feed;
mod known;
mod requests;
mod unread;
mod view;
mod watched;

// Layer: open sessions and their streams
mod checks;
mod outage;
mod relay;
mod replaced;
mod sending;
mod streams;
mod table;

// Layer: entry points
#[doc(hidden)]
pub mod fuzzing;
pub mod images;
mod relay_server;
mod service;

pub use holder::last_disk;
pub use relay::connect_as_member;
pub use service::{SessionConfig, serve};
pub use table::Sessions;
