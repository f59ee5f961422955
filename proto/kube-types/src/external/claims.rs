//! The owner of each address and port, among the objects that claim it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use pintle_util::sort::CollectTree as _;

use super::{ExternalPort, Field, Places, Refusal, Reserved, cluster_addresses, namespace_of};
use crate::load_balancer;

/// The addresses of one Service or pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// Each port, with the field that names it.
    pub ports: BTreeMap<ExternalPort, Field>,
    /// The lower place wins, except against a ClusterIP.
    pub places: Places,
    /// Of two with the same place, the older claim wins.
    pub since: Timestamp,
    /// All addresses of its load balancer, including those that nodes do not serve.
    pub balancers: BTreeSet<IpAddr>,
}

impl Claim {
    /// The [requests](super::requests) of a Service, in the families of its ClusterIPs.
    pub fn of(service: &Service) -> Self {
        let created = service.metadata.creation_timestamp.as_ref();
        let inside = service.spec.as_ref().map(cluster_addresses);
        let inside = inside.unwrap_or_default();
        let mut ports = super::requests(service);
        ports.retain(|at, _| inside.iter().any(|it| it.is_ipv4() == at.address.is_ipv4()));
        Self {
            ports,
            places: Places::of(service),
            since: created.map_or(Timestamp::MIN, |time| time.0),
            balancers: super::parse(super::ingress(service).filter_map(|it| it.ip.as_ref())),
        }
    }

    /// The same with the ports at which its status says that nodes serve it at their own addresses.
    pub fn with_nodes(service: &Service) -> Self {
        let mut claim = Self::of(service);
        for (address, refused) in load_balancer::node_addresses(service) {
            for port in service.spec.iter().flat_map(super::served_ports) {
                let protocol = port.protocol.as_deref().unwrap_or("TCP");
                let at = ExternalPort::new(address, port.port, Some(protocol));
                if let Some(at) =
                    at.filter(|_| !refused.contains(&(port.port, protocol.to_owned())))
                {
                    claim.ports.insert(at, Field::LoadBalancer);
                }
            }
        }
        claim
    }

    fn balanced(&self) -> impl Iterator<Item = Balanced> {
        let ports = self.ports.iter();
        let ports = ports.filter(|(_, field)| **field == Field::LoadBalancer);
        let addresses = self.balancers.iter().copied().map(Balanced::Address);
        addresses.chain(ports.map(|(at, _)| Balanced::Port(*at)))
    }
}

/// What a load balancer holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Balanced {
    Address(IpAddr),
    Port(ExternalPort),
}

/// The place and the time of a claim. A ClusterIP has none, and so comes first.
type Precedence = Option<(u32, Timestamp)>;

/// All claims. `K` identifies an object, reads as its `namespace/name`, and breaks ties in age.
#[derive(Clone, Debug)]
pub struct Claims<K> {
    reserved: Reserved,
    /// Sorted by precedence.
    claimants: BTreeMap<ExternalPort, Vec<(Precedence, K, Field)>>,
    /// The number of Services of each namespace.
    balanced: BTreeMap<Balanced, BTreeMap<String, usize>>,
}

impl<K> Default for Claims<K> {
    fn default() -> Self {
        Self {
            reserved: Reserved::default(),
            claimants: BTreeMap::new(),
            balanced: BTreeMap::new(),
        }
    }
}

impl<K: Clone + Ord + AsRef<str>> Claims<K> {
    /// Whether an object may use a port. Admission and the nodes both decide with this.
    ///
    /// A load balancer's address belongs to its namespace. It is shared by port if it is a node's, or if a
    /// load-balancer controller has given it to several namespaces.
    pub fn check(
        &self,
        reserved: &Reserved,
        key: &str,
        field: Field,
        at: &ExternalPort,
    ) -> Result<(), Refusal> {
        reserved.check(key, field, at)?;
        let address = at.address.to_canonical();
        let is_foreign = |balanced| {
            let holders = self.balanced.get(&balanced);
            holders.is_some_and(|holders| !holders.contains_key(namespace_of(key)))
        };
        let is_taken = match field {
            Field::ClusterIp | Field::NodePort => false,
            _ if is_foreign(Balanced::Port(ExternalPort { address, ..*at })) => true,
            Field::LoadBalancer => false,
            Field::ExternalIp | Field::HostPort => {
                is_foreign(Balanced::Address(address)) && !reserved.is_node(address)
            }
        };
        if is_taken {
            return Err(Refusal::LoadBalancer);
        }
        Ok(())
    }

    /// Whether a load balancer has the address.
    fn is_balanced(&self, address: IpAddr) -> bool {
        self.balanced.contains_key(&Balanced::Address(address))
    }

    /// Whether a load balancer has it as a virtual IP, which all nodes translate.
    pub fn is_virtual_ip(&self, address: IpAddr) -> bool {
        let first = Balanced::Port(ExternalPort {
            address,
            port: 0,
            protocol: 0,
        });
        let next = self.balanced.range(first..).next();
        matches!(next, Some((Balanced::Port(at), _)) if at.address == address)
    }

    /// The objects that claim a port and may use it, by precedence: the first one owns it.
    pub fn claimants(&self, at: &ExternalPort) -> impl Iterator<Item = &K> {
        let all = self.claimants.get(at).into_iter().flatten();
        all.filter_map(move |(_, who, field)| {
            let verdict = self.check(&self.reserved, who.as_ref(), *field, at);
            verdict.is_ok().then_some(who)
        })
    }

    /// What [`claimants`](Self::claimants) takes as reserved.
    pub fn reserved(&self) -> &Reserved {
        &self.reserved
    }

    /// Replaces that, and returns the objects that may have gained or lost a port.
    pub fn reserve(&mut self, reserved: Reserved) -> BTreeSet<K> {
        let before = std::mem::replace(&mut self.reserved, reserved);
        if before == self.reserved {
            return BTreeSet::new();
        }
        let changed = self.claimants.iter().filter(|(at, claimants)| {
            claimants.iter().any(|(_, who, field)| {
                let verdict = |reserved| self.check(reserved, who.as_ref(), *field, at);
                verdict(&before) != verdict(&self.reserved)
            })
        });
        let claimants = changed.flat_map(|(_, claimants)| claimants);
        claimants.map(|(_, who, _)| who.clone()).collect_tree()
    }

    /// Adds or removes one of [`Reserved::peers`], and returns the objects that may have gained or lost a port.
    pub fn set_peer(&mut self, address: IpAddr, is_peer: bool) -> BTreeSet<K> {
        let has_changed = if is_peer {
            self.reserved.peers.insert(address)
        } else {
            self.reserved.peers.remove(&address)
        };
        let fencing = ExternalPort {
            address,
            port: super::FENCING_PORT,
            protocol: super::UDP,
        };
        if !has_changed || !(self.is_balanced(address) || self.claimants.contains_key(&fencing)) {
            return BTreeSet::new();
        }
        self.at_address(address).cloned().collect_tree()
    }

    /// The objects that claim any port of an address.
    fn at_address(&self, address: IpAddr) -> impl Iterator<Item = &K> {
        let first = ExternalPort {
            address,
            port: 0,
            protocol: 0,
        };
        let ports = self.claimants.range(first..);
        let ports = ports.take_while(move |(at, _)| at.address == address);
        let claimants = ports.flat_map(|(_, claimants)| claimants);
        claimants.map(|(_, who, _)| who)
    }

    /// Replaces the claim of `who`, and returns the other objects that may have gained or lost a port.
    pub fn change(
        &mut self,
        who: &K,
        before: Option<&Claim>,
        after: Option<&Claim>,
    ) -> BTreeSet<K> {
        let mut others = BTreeSet::new();
        if before == after {
            return others;
        }
        for at in before.iter().flat_map(|claim| claim.ports.keys()) {
            if let Some(claimants) = self.claimants.get_mut(at) {
                claimants.retain(|(_, claimant, _)| claimant != who);
                if claimants.is_empty() {
                    self.claimants.remove(at);
                }
            }
        }
        for address in self.count_balancers(namespace_of(who.as_ref()), before, after) {
            others.extend(self.at_address(address).cloned());
        }
        let claims = before.into_iter().chain(after);
        for at in claims.flat_map(|claim| claim.ports.keys()) {
            others.extend(self.claimants(at).next().cloned());
        }
        let Some(after) = after else { return others };
        for (at, field) in &after.ports {
            let claimants = self.claimants.entry(*at);
            let claimants = claimants.or_insert_with(|| Vec::with_capacity(1));
            let place = after.places.of_claim(at, *field);
            let precedence = (*field != Field::ClusterIp).then_some((place, after.since));
            let claimant = (precedence, who.clone(), *field);
            let index = claimants.partition_point(|other| *other < claimant);
            claimants.insert(index, claimant);
        }
        others
    }

    /// Returns the addresses at which the namespace gained or lost something.
    fn count_balancers(
        &mut self,
        namespace: &str,
        before: Option<&Claim>,
        after: Option<&Claim>,
    ) -> BTreeSet<IpAddr> {
        let mut changed = BTreeSet::new();
        for (claim, step) in [(after, 1), (before, -1)] {
            for balanced in claim.into_iter().flat_map(Claim::balanced) {
                let holders = self.balanced.entry(balanced).or_default();
                let old = holders.remove(namespace).unwrap_or(0);
                let new = old.saturating_add_signed(step);
                if new > 0 {
                    holders.insert(namespace.to_owned(), new);
                } else if holders.is_empty() {
                    self.balanced.remove(&balanced);
                }
                if old == 0 || new == 0 {
                    changed.insert(match balanced {
                        Balanced::Address(address) => address,
                        Balanced::Port(at) => at.address,
                    });
                }
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEYS: [&str; 5] = ["a/1", "a/2", "b/1", "b/2", "c/1"];

    fn at(port: u16) -> ExternalPort {
        ExternalPort::tcp(([192, 0, 2, 1], port).into())
    }

    fn claim(field: Field, port: u16, second: i64) -> Claim {
        let balancer = (field == Field::LoadBalancer).then_some(at(port).address);
        Claim {
            ports: [(at(port), field)].into(),
            places: Places::default(),
            since: Timestamp::from_second(second).unwrap(),
            balancers: balancer.into_iter().collect(),
        }
    }

    fn owners(claims: &Claims<&'static str>) -> [Option<&'static str>; 3] {
        [1, 2, 3].map(|port| claims.claimants(&at(port)).next().copied())
    }

    #[test]
    fn a_load_balancer_displaces_older_claims_of_other_namespaces() {
        let mut claims = Claims::default();
        claims.change(&"a/1", None, Some(&claim(Field::ExternalIp, 1, 0)));
        claims.change(&"a/2", None, Some(&claim(Field::HostPort, 2, 0)));
        claims.change(&"b/2", None, Some(&claim(Field::ExternalIp, 3, 0)));
        claims.change(&"b/1", None, Some(&claim(Field::LoadBalancer, 1, 9)));
        assert_eq!(owners(&claims), [Some("b/1"), None, Some("b/2")]);
        let of_node = Reserved {
            peers: [at(1).address].into(),
            ..Reserved::default()
        };
        assert_eq!(claims.reserve(of_node), ["a/2"].into());
        assert_eq!(owners(&claims), ["b/1", "a/2", "b/2"].map(Some));
        assert!(claims.set_peer(at(1).address, true).is_empty());
        assert!(claims.set_peer(at(1).address, false).contains("a/2"));
        assert_eq!(owners(&claims), [Some("b/1"), None, Some("b/2")]);
    }

    fn any_claim() -> impl Strategy<Value = Option<Claim>> {
        let field = prop_oneof![Just(Field::ExternalIp), Just(Field::LoadBalancer)];
        let parts = (field, 1..4_u16, 0..3_i64);
        prop::option::of(parts.prop_map(|(field, port, second)| claim(field, port, second)))
    }

    proptest! {
        #[test]
        fn owners_do_not_depend_on_history_and_every_change_is_reported(
            steps in prop::collection::vec((0..KEYS.len(), any_claim()), 1..30),
        ) {
            let (mut claims, mut stored) = (Claims::default(), BTreeMap::new());
            for (index, after) in steps {
                let (who, old) = (KEYS[index], owners(&claims));
                let before = stored.insert(who, after.clone()).flatten();
                let others = claims.change(&who, before.as_ref(), after.as_ref());
                for (old, new) in old.into_iter().zip(owners(&claims)) {
                    let mut both = old.into_iter().chain(new);
                    prop_assert!(old == new || both.all(|it| it == who || others.contains(it)));
                }
            }
            let mut fresh = Claims::default();
            for (who, claim) in &stored {
                fresh.change(who, None, claim.as_ref());
            }
            prop_assert_eq!(claims.claimants, fresh.claimants);
            prop_assert_eq!(claims.balanced, fresh.balanced);
        }
    }
}
