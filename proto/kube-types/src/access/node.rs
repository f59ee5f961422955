//! Nodes.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Node;

use super::{Conditions, OrZero as _};
use crate::{Object, lookup};

/// A Node, typed or as JSON.
pub trait NodeFields: Conditions {
    /// Whether its heartbeats have stopped, for which the node controller sets `Ready` to `Unknown`.
    fn is_disconnected(&self) -> bool {
        self.condition_status("Ready") == "Unknown"
    }

    /// Whether `status.declaredFeatures` has this one.
    fn declares(&self, feature: &str) -> bool;

    /// The items of `status.addresses` that have this type, in their order.
    fn addresses(&self, type_: &str) -> impl Iterator<Item = &str>;

    /// Those of them that are IP addresses. As in Go, an IPv4-mapped address is the IPv4 address.
    fn ips(&self, type_: &str) -> impl Iterator<Item = IpAddr> {
        let parsed = self.addresses(type_).flat_map(str::parse::<IpAddr>);
        parsed.map(|address| address.to_canonical())
    }

    /// Its InternalIPs, the primary one first.
    fn internal_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.ips("InternalIP")
    }
}

impl NodeFields for Node {
    fn declares(&self, feature: &str) -> bool {
        let mut declared = self.status.or_zero().declared_features.or_zero().iter();
        declared.any(|name| name == feature)
    }

    fn addresses(&self, type_: &str) -> impl Iterator<Item = &str> {
        let all = self.status.or_zero().addresses.or_zero().iter();
        all.filter(move |entry| entry.type_ == type_)
            .map(|entry| entry.address.as_str())
    }
}

impl NodeFields for Object {
    fn declares(&self, feature: &str) -> bool {
        let mut declared = lookup::items(lookup::at(self, "/status/declaredFeatures")).iter();
        declared.any(|name| name == feature)
    }

    fn addresses(&self, type_: &str) -> impl Iterator<Item = &str> {
        let all = lookup::items(lookup::at(self, "/status/addresses")).iter();
        all.filter(move |entry| entry["type"] == type_)
            .map(|entry| lookup::text(&entry["address"]))
    }
}
