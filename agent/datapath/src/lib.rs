//! The node's data path: links, routes, IPAM, Services, NetworkPolicy, DNS, CNI and their observability.
//!
//! It follows the node's view of the cluster, and knows no pod worker and no session.

// Layer: kernel calls
mod sys;

// Layer: the data path
pub mod cni;
pub mod dns;
pub mod network;
pub mod service;

// Layer: observability
pub mod observe;
