//! End-to-end tests: the real `pintle` binary, the real kubectl, real namespaces, as root.
//!
//! One module per story. Each runs in its own process (see `harness::node`) and cleans up, so a
//! second run sees the same machine.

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

mod admission;
mod autoscaling;
mod bad_input;
mod bandwidth;
mod check;
mod cni;
mod components;
mod conformance;
mod crash;
mod cri;
mod csi;
mod datastore;
mod debug;
mod device_claims;
mod devices;
mod drain;
mod etcdctl;
mod eviction;
mod exact_bytes;
mod firewall;
mod first_hour;
mod gangs;
mod host;
mod image_volumes;
mod images;
mod journey;
mod journey_command;
mod kube_apiserver;
mod kubelet_port;
mod life_cycle;
mod local_volumes;
mod log_files;
mod memory;
mod metrics;
mod node_agents;
mod node_conventions;
mod node_isolation;
mod node_pages;
mod operators;
mod pod_certificates;
mod pod_spec;
mod proxies;
mod report;
mod resize;
mod runtime_classes;
mod secrets;
mod seeing;
mod settings;
mod shared;
mod shutdown;
mod starts;
mod ui;
mod volume_sizes;
mod volume_snapshots;
mod volumes;
mod why;
mod why_advice;
mod why_mistakes;

/// What the stories share.
#[path = "../harness"]
mod harness {
    pub mod device_plugin;
    pub mod dra_driver;
    pub mod etcdctl;
    pub mod http;
    pub mod maps;
    pub mod node;
}
