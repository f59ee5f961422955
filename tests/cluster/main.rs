//! Clusters of several machines: network namespaces on one link, real `pintle` processes in
//! them, the real kubectl, as root.
//!
//! Each runs in its own process (see `harness::node`) and cleans up, so a second run sees the same
//! machine.

#![allow(
    missing_docs,
    unreachable_pub,
    clippy::missing_panics_doc,
    reason = "a test binary has no users"
)]
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test may panic and print"
)]
#![allow(dead_code, reason = "the harness serves other tests too")]

mod addons;
mod addresses;
mod alerts;
mod announcements;
mod api_address;
mod backup;
mod bgp;
mod ca_rotation;
mod chained_plugins;
mod cluster_config;
mod cni_network;
mod connection_table;
mod connections;
mod datastore;
mod departures;
mod disks;
mod drama;
mod drill;
mod dual_stack;
mod etcd_faults;
mod etcdctl;
mod fencing;
mod finished_pods;
mod five;
mod foreign;
mod full_disk;
mod gangs;
mod growth;
mod history;
mod host_dns;
mod image_sharing;
mod import;
mod install;
mod interfaces;
mod interrupted;
mod joining;
mod judge;
mod kube_dns;
mod late_boot;
mod linearizable;
mod load;
mod members;
mod nat;
mod network_policy;
mod node_addresses;
mod node_failure;
mod node_identity;
mod node_loss;
mod operations;
mod paths;
mod playground;
mod pressure;
mod remote;
mod restarts;
mod revocation;
mod roles;
mod routed;
mod second_networks;
mod servers;
mod service_cidrs;
mod service_kinds;
mod services;
mod serving;
mod slow_streams;
mod snapshot;
mod static_pods;
mod streams;
mod survival;
mod thin_link;
mod topologies;
mod traffic;
mod upgrade;
mod virtual_machine;
mod vm;
mod volume_move;
mod volume_pressure;
mod webhooks;
mod why_from;
mod wireguard;
mod workloads;

/// What the stories share.
#[path = "../harness"]
mod harness {
    pub mod device_plugin;
    pub mod dns;
    pub mod etcdctl;
    pub mod http;
    pub mod maps;
    pub mod node;
    pub mod writer;
}
