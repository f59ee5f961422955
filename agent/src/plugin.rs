//! gRPC over the unix sockets of the kubelet directory, for CSI drivers and device plugins.
//!
//! - `watcher`: finds sockets, by inotify.
//! - `registration`: the kubelet's plugin registration, with a handler for each type of plugin.
//! - `client`: connections, timeouts and the classes of errors.
//! - `server`, `authority`: the node's own sockets, and the repair of their clients' headers.

mod authority;
pub(crate) mod client;
pub(crate) mod registration;
pub(crate) mod server;
pub(crate) mod watcher;
