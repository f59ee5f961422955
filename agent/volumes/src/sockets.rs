//! gRPC over the unix sockets of the kubelet directory, for CSI drivers and device plugins.
//!
//! - `watcher`: finds sockets, by inotify.
//! - `registration`: the kubelet's plugin registration, with a handler for each type of plugin.
//! - `client`: connections, timeouts and the classes of errors.

pub mod client;
pub mod registration;
pub mod watcher;
