//! The resources of device plugins, with their devices. Pure; `P` is the connection to a plugin.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pintle_proto::deviceplugin::Device;
use pintle_util::sort::CollectTree as _;
use pintle_view::health::Count;
use tokio::time::Instant;

use super::DeviceSet;

/// How long a resource outlives its plugin (the kubelet's `endpointStopGracePeriod`).
pub(super) const GRACE_PERIOD: Duration = Duration::from_mins(5);
const HEALTHY: &str = "Healthy";

/// Whether a resource has a plugin.
pub(super) enum Link<P> {
    /// It has listed its devices. A later registration has a higher number.
    Connected(u64, Arc<P>),
    /// It is expected until then.
    Awaited(Instant),
    Expired,
}

pub(super) struct Resource<P> {
    pub(super) link: Link<P>,
    /// Empty without a plugin.
    pub(super) healthy: DeviceSet,
    capacity: usize,
    /// Held while a pod is allocated devices: plugins expect one allocation at a time.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
}

pub(super) struct Inventory<P> {
    resources: BTreeMap<String, Resource<P>>,
}

impl<P> Default for Inventory<P> {
    fn default() -> Self {
        let resources = BTreeMap::new();
        Self { resources }
    }
}

/// The methods that take `&mut self` return whether they changed anything.
impl<P> Inventory<P> {
    pub(super) fn get(&self, name: &str) -> Option<&Resource<P>> {
        self.resources.get(name)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &Resource<P>)> {
        self.resources.iter()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.resources.keys()
    }

    /// The plugin of a resource, and the number of its registration.
    pub(super) fn plugin(&self, name: &str) -> Option<(u64, &Arc<P>)> {
        match &self.get(name)?.link {
            Link::Connected(number, plugin) => Some((*number, plugin)),
            Link::Awaited(_) | Link::Expired => None,
        }
    }

    pub(super) fn counts(&self) -> BTreeMap<String, Count> {
        let count = |resource: &Resource<P>| Count {
            capacity: resource.capacity,
            allocatable: resource.healthy.len(),
        };
        let all = self.iter();
        all.map(|(name, it)| (name.clone(), count(it)))
            .collect_tree()
    }

    /// A device's `health` in a pod's status.
    pub(super) fn health(&self, name: &str, id: &str) -> &'static str {
        match self.get(name) {
            Some(resource) if resource.healthy.contains_key(id) => HEALTHY,
            _ if self.plugin(name).is_some() => "Unhealthy",
            _ => "Unknown",
        }
    }

    /// Starts a grace period, unless the resource has a plugin.
    pub(super) fn expect(&mut self, name: &str, now: Instant) -> bool {
        if self.plugin(name).is_some() {
            return false;
        }
        let resource = self.resources.entry(name.to_owned());
        let resource = resource.or_insert_with(|| Resource {
            link: Link::Expired,
            healthy: DeviceSet::new(),
            capacity: 0,
            turn: Arc::default(),
        });
        resource.link = Link::Awaited(now + GRACE_PERIOD);
        true
    }

    /// Takes a plugin's list of devices, unless a later registration has replaced the plugin.
    pub(super) fn list(
        &mut self,
        name: &str,
        number: u64,
        plugin: &Arc<P>,
        devices: &[Device],
    ) -> bool {
        let is_replaced = self.plugin(name).is_some_and(|(other, _)| other > number);
        let Some(resource) = self.resources.get_mut(name).filter(|_| !is_replaced) else {
            return false;
        };
        let by_id: BTreeMap<&str, &Device> =
            devices.iter().map(|it| (it.id.as_str(), it)).collect_tree();
        let healthy = by_id
            .values()
            .filter(|it| it.health == HEALTHY)
            .map(|device| {
                let nodes = device.topology.iter().flat_map(|it| &it.nodes);
                (device.id.clone(), nodes.map(|node| node.id).collect())
            });
        resource.healthy = healthy.collect_tree();
        resource.capacity = by_id.len();
        resource.link = Link::Connected(number, plugin.clone());
        true
    }

    /// The devices of a plugin that has gone stay in the capacity, as unhealthy ones.
    pub(super) fn disconnect(&mut self, name: &str, number: u64, now: Instant) -> bool {
        let is_current = self.plugin(name).is_some_and(|(it, _)| it == number);
        if let Some(resource) = self.resources.get_mut(name).filter(|_| is_current) {
            resource.link = Link::Awaited(now + GRACE_PERIOD);
            resource.healthy.clear();
        }
        is_current
    }

    /// When to call [`Self::expire`]; `recheck` stands for the resources that have expired already.
    pub(super) fn next_expiry(&self, recheck: Instant) -> Option<Instant> {
        let times = self.resources.values().filter_map(|it| match it.link {
            Link::Connected(..) => None,
            Link::Awaited(until) => Some(until),
            Link::Expired => Some(recheck),
        });
        times.min()
    }

    /// This process has just lost so much time, in which no plugin could register. Each gets that much from `now` on.
    pub(super) fn extend(&mut self, now: Instant, lost: Duration) -> bool {
        let mut is_changed = false;
        for resource in self.resources.values_mut() {
            if let Link::Awaited(until) = &mut resource.link {
                *until = (now + lost.min(GRACE_PERIOD)).max(*until);
                is_changed = true;
            }
        }
        is_changed
    }

    /// Ends the grace periods that are over, and forgets obsolete resources that expired earlier.
    pub(super) fn expire(&mut self, now: Instant, is_obsolete: impl Fn(&str) -> bool) -> bool {
        let mut is_changed = false;
        self.resources.retain(|name, resource| match resource.link {
            Link::Expired if is_obsolete(name) => {
                is_changed = true;
                false
            }
            Link::Awaited(until) if until <= now => {
                (resource.link, resource.capacity, is_changed) = (Link::Expired, 0, true);
                true
            }
            _ => true,
        });
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_outlives_its_plugin_by_the_grace_period() {
        let (mut inventory, plugin, now) = (Inventory::default(), Arc::new(()), Instant::now());
        let counts =
            |it: &Inventory<()>| it.counts().get("r").map(|it| (it.capacity, it.allocatable));
        let devices = [
            ("a", "Healthy"),
            ("b", "Unhealthy"),
            ("a", "Healthy"),
            ("c", ""),
        ];
        let devices = devices.map(|(id, health)| Device {
            id: id.to_owned(),
            health: health.to_owned(),
            topology: None,
        });
        inventory.expect("r", now);
        assert_eq!(counts(&inventory), Some((0, 0)));
        assert!(inventory.list("r", 1, &plugin, &devices[..1]));
        assert!(inventory.list("r", 2, &plugin, &devices));
        assert!(!inventory.list("r", 1, &plugin, &[]));
        assert!(!inventory.disconnect("r", 1, now) && !inventory.expect("r", now));
        assert_eq!(counts(&inventory), Some((3, 1)));
        assert_eq!(inventory.next_expiry(now), None);
        let health = ["a", "b", "gone"].map(|id| inventory.health("r", id));
        assert_eq!(health, ["Healthy", "Unhealthy", "Unhealthy"]);

        assert!(inventory.disconnect("r", 2, now));
        assert_eq!(inventory.health("r", "a"), "Unknown");
        let end = inventory.next_expiry(now).unwrap();
        assert_eq!(end, now + GRACE_PERIOD);
        assert!(inventory.extend(end, GRACE_PERIOD * 9));
        assert!(!inventory.expire(end, |_| true));
        let end = end + GRACE_PERIOD;
        assert_eq!(counts(&inventory), Some((3, 0)));
        assert!(inventory.expire(end, |_| true) && !inventory.expire(end, |_| false));
        assert_eq!(counts(&inventory), Some((0, 0)));
        assert!(inventory.expire(end, |_| true));
        assert_eq!(counts(&inventory), None);
    }
}
