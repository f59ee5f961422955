//! Whole control planes in this process.

#![expect(clippy::unwrap_used, reason = "a failed test may panic")]

mod addons;
mod backup;
mod ca;
mod cluster_config;
mod components;
mod datastore;
mod encryption;
#[path = "../../datastore/src/tests/server.rs"]
mod etcd;
mod group;
mod harness;
mod kubectl;
mod quota;
mod restore;
mod session;

use pintle_control_plane::EtcdAddress;
