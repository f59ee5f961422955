//! When addresses became backends of Services in this node's maps.
//!
//! Only the times are recorded here, in a ring of the newest arrivals. Whether an address is a backend now is read
//! from the [`Table`], so that is known after a restart or an eviction too. A departure needs no record: an address
//! that comes back has a newer arrival.

use std::collections::{BTreeSet, VecDeque};
use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::num::NonZeroI64;

use foldhash::{HashMap, HashSet};
use pintle_util::sort::{CollectTree as _, Order as _};
use pintle_view::Clock;
use serde::Serialize;

use super::aliases::AliasBook;
use super::cluster::{ClusterServices, Owner};
use super::desired;
use super::table::{Op, Table};

/// Arrivals that are kept, at 24 bytes each.
const CAPACITY: usize = 16_384;

/// The newest arrivals, oldest first.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    ring: VecDeque<Arrival>,
    /// How many of the newest are planned and not yet written.
    pending: usize,
    hasher: foldhash::quality::RandomState,
}

#[derive(Debug)]
struct Arrival {
    /// The hash of the Service's key.
    owner: u64,
    address: u32,
    /// `None`: the write is pending, or failed.
    time_us: Option<NonZeroI64>,
}

/// A Service as this node's maps have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceBackends {
    /// The Service's name.
    pub name: String,
    /// Whether it has a frontend.
    pub programmed: bool,
    /// The ready endpoints that get new connections.
    pub backends: Vec<ReadyBackend>,
    /// The ready endpoints that this node does not use, such as those that a traffic policy excludes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unselected: Vec<IpAddr>,
    /// Why the last write failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A ready endpoint in the maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReadyBackend {
    pub address: IpAddr,
    /// When it was written, in microseconds since the Unix epoch, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_us: Option<i64>,
}

impl Arrivals {
    /// Notes the addresses that a plan adds to a Service. Call it before the plan is committed to `table`.
    pub(super) fn plan(&mut self, owner: &Owner, ops: &[Op], table: &Table) {
        let mut written = ops.iter().filter_map(|op| match op {
            Op::PutBackend(_, backend) => Some(backend.address),
            _ => None,
        });
        let (Owner::Service(_), Some(first)) = (owner, written.next()) else {
            return;
        };
        // An address that moves to another slot, or gets another port, does not arrive.
        let mut known: HashSet<u32> = table.backend_addresses(owner).collect();
        let owner = self.hasher.hash_one(owner);
        for address in std::iter::once(first).chain(written) {
            if known.insert(address) {
                self.push(owner, address);
            }
        }
    }

    fn push(&mut self, owner: u64, address: u32) {
        if self.ring.len() == CAPACITY {
            self.ring.pop_front();
        }
        self.ring.push_back(Arrival {
            owner,
            address,
            time_us: None,
        });
        self.pending += 1;
    }

    /// The planned writes are done, except for those of the `failed` owners.
    pub(super) fn written<'a>(&mut self, failed: impl Iterator<Item = &'a Owner>, clock: &Clock) {
        let pending = std::mem::take(&mut self.pending);
        if pending == 0 {
            return;
        }
        let now = NonZeroI64::new(clock.now().as_microsecond());
        let failed: HashSet<u64> = failed.map(|owner| self.hasher.hash_one(owner)).collect();
        for arrival in self.ring.iter_mut().rev().take(pending) {
            arrival.time_us = now.filter(|_| !failed.contains(&arrival.owner));
        }
    }

    /// The state of those Services, by key, that the node knows. `error` gives the last failed write of one.
    pub(super) fn report(
        &self,
        keys: Vec<String>,
        (cluster, table, aliases): (&ClusterServices, &Table, &AliasBook),
        error: impl Fn(&Owner) -> Option<String>,
    ) -> Vec<ServiceBackends> {
        let hash = |key: &String| self.hasher.hash_one(Owner::Service(key.clone()));
        let asked: HashSet<u64> = keys.iter().map(hash).collect();
        // Of several arrivals of an address, the newest stays.
        let times: HashMap<(u64, u32), Option<NonZeroI64>> = self
            .ring
            .iter()
            .filter(|arrival| asked.contains(&arrival.owner))
            .map(|arrival| ((arrival.owner, arrival.address), arrival.time_us))
            .collect();
        let report = |key: String| {
            let name = cluster.service(&key)?.metadata.name.clone()?;
            let slices = cluster.slices(&key);
            let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
            let mut ready: BTreeSet<IpAddr> =
                endpoints.filter_map(desired::ready_address).collect_tree();
            let (hash, owner) = (hash(&key), Owner::Service(key));
            let mut backends = Vec::new();
            for wire in table.backend_addresses(&owner) {
                let address = aliases.address(wire);
                if ready.remove(&address) {
                    let time = times.get(&(hash, wire)).copied().flatten();
                    let since_us = time.map(NonZeroI64::get);
                    backends.push(ReadyBackend { address, since_us });
                }
            }
            backends.order_by_key(|backend| backend.address);
            let (programmed, error) = (table.has_frontend(&owner), error(&owner));
            if !programmed || error.is_some() {
                ready.clear();
            }
            Some(ServiceBackends {
                name,
                programmed,
                backends,
                unselected: ready.into_iter().collect(),
                error,
            })
        };
        keys.into_iter().filter_map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::discovery::v1::Endpoint;

    use super::super::cluster::fixtures::{adjusted, endpoint, service, slice};
    use super::super::desired::Site;
    use super::*;
    use pintle_view::ClusterChange;

    /// A synchroniser without maps, whose clock advances by 1 ms with each change.
    struct Node {
        arrivals: Arrivals,
        cluster: ClusterServices,
        table: Table,
        site: Site,
        clock: Clock,
        is_full: bool,
    }

    fn web() -> ClusterChange {
        service("web", "10.96.0.5", &[("a", 80, "TCP"), ("b", 81, "TCP")])
    }

    impl Node {
        fn with(service: ClusterChange) -> Self {
            let mut cluster = ClusterServices::default();
            cluster.apply(service);
            Self {
                arrivals: Arrivals::default(),
                cluster,
                table: Table::default(),
                site: Site::default(),
                clock: Clock::manual(0),
                is_full: false,
            }
        }

        fn apply(&mut self, change: ClusterChange) {
            self.clock.advance(Duration::from_millis(1));
            self.cluster.apply(change);
            let owner = Owner::Service("default/web".to_owned());
            let ports = desired::ports(&self.cluster, &self.site, "default/web");
            let ops = self.table.plan(&owner, &ports);
            self.arrivals.plan(&owner, &ops, &self.table);
            // A full map takes the backends, but not the frontends that count them.
            for op in &ops {
                if !self.is_full || matches!(op, Op::PutBackend(..)) {
                    self.table.commit(op);
                }
            }
            if !self.is_full {
                self.table.settle(&owner);
            }
            let failed = self.is_full.then_some(&owner);
            self.arrivals.written(failed.into_iter(), &self.clock);
        }

        fn set_endpoints(&mut self, endpoints: Vec<Endpoint>) {
            let ports = [("a", 80, "TCP"), ("b", 81, "TCP")];
            self.apply(slice("web", &ports, endpoints));
        }

        fn set_ready(&mut self, hosts: &[u8]) {
            let ready = |host| endpoint(&format!("10.244.1.{host}"), true, true, false);
            self.set_endpoints(hosts.iter().map(ready).collect());
        }

        fn report(&self) -> ServiceBackends {
            let keys = ["default/web", "default/unknown"].map(str::to_owned);
            let sources = (&self.cluster, &self.table, &self.site.aliases);
            let error = |_: &Owner| self.is_full.then(|| "full".to_owned());
            let mut reports = self.arrivals.report(keys.into(), sources, error);
            assert_eq!(reports.len(), 1);
            reports.remove(0)
        }

        /// `host@millisecond` of each backend.
        fn backends(&self) -> String {
            let text = |backend: &ReadyBackend| {
                let host = backend.address.to_string().replace("10.244.1.", "");
                let time = backend.since_us.map(|time| (time / 1_000).to_string());
                format!("{host}@{}", time.as_deref().unwrap_or("?"))
            };
            let texts: Vec<String> = self.report().backends.iter().map(text).collect();
            texts.join(" ")
        }
    }

    #[test]
    fn a_backend_has_the_time_of_its_last_arrival() {
        let mut node = Node::with(web());
        node.set_ready(&[1, 2]);
        node.set_ready(&[1, 2, 3]);
        assert_eq!(node.backends(), "1@1 2@1 3@2");
        node.set_ready(&[2, 3]);
        assert_eq!(node.backends(), "2@1 3@2", "3 has moved to another slot");
        node.set_ready(&[1, 2, 3]);
        assert_eq!(node.backends(), "1@4 2@1 3@2");
        assert_eq!(node.arrivals.ring.len(), 4, "one for both ports");
    }

    #[test]
    fn an_evicted_arrival_is_present_with_no_time() {
        let mut node = Node::with(web());
        node.set_ready(&[1, 2]);
        for _ in 0..CAPACITY {
            node.arrivals.push(0, 0);
        }
        node.set_ready(&[2, 3]);
        assert_eq!(node.backends(), "2@? 3@2");
        assert_eq!(node.arrivals.ring.len(), CAPACITY);
    }

    #[test]
    fn a_failed_write_is_no_arrival() {
        let mut node = Node::with(web());
        node.set_ready(&[1]);
        node.is_full = true;
        node.set_ready(&[1, 2]);
        assert_eq!(node.backends(), "1@1");
        assert!(node.report().unselected.is_empty());
        node.is_full = false;
        node.set_ready(&[1, 2]);
        // The retry writes only the frontends, so the time of the failed attempt must not appear.
        assert_eq!(node.backends(), "1@1 2@?");
    }

    #[test]
    fn draining_and_excluded_endpoints_are_not_ready_backends() {
        let mut node = Node::with(web());
        node.set_endpoints(vec![endpoint("10.244.1.1", false, true, true)]);
        assert_eq!((node.table.len().1, &*node.backends()), (2, ""));
        node.set_ready(&[2]);
        node.apply(adjusted(web(), |spec| {
            spec.internal_traffic_policy = Some("Local".to_owned());
        }));
        let report = node.report();
        assert!(report.programmed && report.backends.is_empty());
        assert_eq!(report.unselected, [IpAddr::from([10, 244, 1, 2])]);
        node.apply(service("web", "None", &[("a", 80, "TCP")]));
        let report = node.report();
        assert!(!report.programmed && report.unselected.is_empty());
    }
}
