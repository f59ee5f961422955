//! The order of Services that ask for the same address and port.
//!
//! Whoever asks first keeps the port. The time of creation does not tell who that is, since a Service can be edited, so
//! admission gives a later one a place behind the others, and stores it in [`QUEUE_PLACES`].

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use pintle_util::sort::CollectTree as _;

use super::{ExternalPort, Field, UDP, requests, served_ports};
use crate::load_balancer;

/// Annotation of a Service that only admission writes: `ADDRESS:PORT/PROTOCOL=PLACE`, comma-separated. The address
/// `0.0.0.0` stands for the nodes' own.
pub const QUEUE_PLACES: &str = "pintle.io/queue-places";

/// The content of [`QUEUE_PLACES`]. The lower place wins, and a port that is not listed has 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Places(BTreeMap<ExternalPort, u32>);

fn on_nodes(at: &ExternalPort) -> ExternalPort {
    ExternalPort {
        address: Ipv4Addr::UNSPECIFIED.into(),
        ..*at
    }
}

impl Places {
    /// Those that are stored with a Service.
    pub fn of(service: &Service) -> Self {
        let annotations = service.metadata.annotations.as_ref();
        let list = annotations.and_then(|all| all.get(QUEUE_PLACES));
        let entries = list.into_iter().flat_map(|list| list.split(','));
        let entries = entries.filter_map(|entry| {
            let (at, place) = entry.split_once('=')?;
            let (at, protocol) = at.split_once('/')?;
            let at: SocketAddr = at.parse().ok()?;
            let at = ExternalPort::new(at.ip(), at.port().into(), Some(protocol))?;
            Some((at, place.parse().ok()?))
        });
        Self(entries.collect_tree())
    }

    /// The place at exactly this address.
    pub fn at(&self, at: &ExternalPort) -> u32 {
        self.0.get(at).copied().unwrap_or_default()
    }

    /// The place for a port of the nodes' own addresses.
    pub fn on_nodes(&self, (number, protocol): &load_balancer::Port) -> u32 {
        let at = ExternalPort::new(Ipv4Addr::UNSPECIFIED.into(), *number, Some(protocol));
        at.map_or(0, |at| self.at(&at))
    }

    /// The place of a claim. A node lists its own addresses as those of a load balancer.
    pub(super) fn of_claim(&self, at: &ExternalPort, field: Field) -> u32 {
        match field {
            // Services come first, however old they are.
            Field::HostPort => u32::MAX,
            Field::LoadBalancer => self.at(at).max(self.at(&on_nodes(at))),
            Field::ExternalIp => self.at(at),
            Field::ClusterIp | Field::NodePort => 0,
        }
    }

    /// Whether the Service is first in every queue by its place.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Places {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (at, place)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            let protocol = if at.protocol == UDP { "UDP" } else { "TCP" };
            write!(
                f,
                "{comma}{}/{protocol}={place}",
                SocketAddr::new(at.address, at.port)
            )?;
        }
        Ok(())
    }
}

/// The queues in which one Service stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Each port that it asks for, with its key in [`Places`].
    ports: BTreeMap<ExternalPort, ExternalPort>,
    places: Places,
}

impl Standing {
    /// With the places that are stored.
    pub fn of(service: &Service) -> Self {
        let mut ports = BTreeMap::new();
        for (at, field) in requests(service) {
            match field {
                Field::ExternalIp | Field::LoadBalancer => ports.insert(at, at),
                Field::NodePort => ports.insert(on_nodes(&at), on_nodes(&at)),
                Field::ClusterIp | Field::HostPort => None,
            };
        }
        for address in load_balancer::proxy_addresses(service) {
            for port in service.spec.iter().flat_map(served_ports) {
                if let Some(at) = ExternalPort::new(address, port.port, port.protocol.as_deref()) {
                    ports.extend([(at, on_nodes(&at)), (on_nodes(&at), on_nodes(&at))]);
                }
            }
        }
        let places = Places::of(service);
        Self { ports, places }
    }

    /// Whether it asks for no such port.
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }

    /// Whether it asks for a port that it did not ask for `before`.
    pub fn exceeds(&self, before: &Self) -> bool {
        self.ports
            .values()
            .any(|key| !before.ports.contains_key(key))
    }
}

/// The places of all Services, by port.
#[derive(Debug, Default)]
pub struct Queues(BTreeMap<ExternalPort, BTreeMap<String, u32>>);

impl Queues {
    /// Enters a stored Service.
    pub fn add(&mut self, service: &str, standing: &Standing) {
        for (at, key) in &standing.ports {
            let queue = self.0.entry(*at).or_default();
            queue.insert(service.to_owned(), standing.places.at(key));
        }
    }

    /// The opposite.
    pub fn remove(&mut self, service: &str, standing: &Standing) {
        for at in standing.ports.keys() {
            if let Some(queue) = self.0.get_mut(at) {
                queue.remove(service);
                if queue.is_empty() {
                    self.0.remove(at);
                }
            }
        }
    }

    /// The places of a Service after a change: those that it had, and the last one for each new port that others ask for.
    pub fn places(&self, service: &str, before: &Standing, after: &Standing) -> Places {
        let mut places = BTreeMap::new();
        for (at, key) in &after.ports {
            let place = if before.ports.contains_key(key) {
                before.places.at(key)
            } else {
                let others = self.0.get(at).into_iter().flatten();
                let others = others.filter(|(other, _)| *other != service);
                others
                    .map(|(_, place)| place.saturating_add(1))
                    .max()
                    .unwrap_or_default()
            };
            if place > 0 {
                let own: &mut u32 = places.entry(*key).or_default();
                *own = place.max(*own);
            }
        }
        Places(places)
    }
}

#[cfg(test)]
mod tests;
