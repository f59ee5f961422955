//! The node's data path: links, routes, IPAM, Services, NetworkPolicy, DNS, CNI and their observability.
//!
//! It follows the node's view of the cluster, and knows no pod worker and no session.

// Layer: addresses, names and kernel calls
pub mod cidr;
pub mod link_names;
mod netns;
mod sys;

// Layer: clients of the kernel and of CNI plugins
pub mod cni;
pub mod netlink;

// Layer: the host's links and addresses
pub mod links;

// Layer: netfilter rules
mod iptables;
mod nft;

// Layer: BPF programs and Services
pub mod service;

// Layer: the pod network and DNS
pub mod dns;
pub mod network;

// Layer: observability, and the pod network as a CNI plugin
pub mod cni_plugin;
pub mod fitness;
pub mod observe;

// Layer: the components that keep all of it current
pub mod reconcile;
