//! Which Services hold which load-balancer addresses. Pure.
//!
//! The pool covers every address in a Service's status, in the ranges or not, and every address that a write in flight
//! may add. An address is free again only once no status has it.

mod node_addresses;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use pintle_kube_types::cidr::{self, IpNet};
use pintle_kube_types::cluster_config::Spec;
use pintle_kube_types::external::{describe_service, namespace_of};
use pintle_kube_types::load_balancer::Pool;

pub(super) use self::node_addresses::NodeHost;
use super::request::{Conflict, Family, Invalid, Request};

/// How many addresses of the ranges one node's report can keep from Services, for each IP family.
const RESERVED_PER_NODE: usize = 4;

/// Why a Service does not get what it requests, or what is wrong with an address that it keeps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    #[error(
        "failed to allocate a LoadBalancer address: set `loadBalancerRanges` or `loadBalancerNodeAddresses` with `kubectl edit clusterconfig cluster`, or run a load balancer controller"
    )]
    Unmanaged,
    #[error("there is no {0} CIDR in {1}")]
    NoRange(Family, String),
    #[error("all usable {0} addresses in {1} are allocated")]
    Exhausted(Family, String),
    #[error(
        "no pool assigns addresses to this Service; name one in the annotation metallb.io/address-pool"
    )]
    NoPool,
    #[error("the requested pool {0:?} is not in `loadBalancerPools`")]
    UnknownPool(String),
    #[error("address {0} is not in the requested pool {1}")]
    OtherPool(IpAddr, String),
    #[error("{0} is limited to other namespaces or Services")]
    NotAdmitted(String),
    #[error("{0} is disabled")]
    Disabled(String),
    #[error("address {0} is reserved for {1}, which has the annotation pintle.io/hold-address")]
    Held(IpAddr, String),
    #[error("port {1} is in use on the host of node {0}, and is not served there")]
    HostPorts(String, String),
    #[error("port {0}/{1} of the nodes' addresses belongs to {2}")]
    PortTaken(i32, String, String),
    #[error(
        "no node serves the Service at its own address yet: it must be selected by the labels, and have any address that the Service requests"
    )]
    NoNode,
    #[error(transparent)]
    Invalid(Invalid),
    #[error("the requested address {0} is not in `loadBalancerRanges` or `loadBalancerPools`")]
    Foreign(IpAddr),
    #[error("address {0} is unusable: it is {1}; request another with spec.loadBalancerIP")]
    Unusable(IpAddr, &'static str),
    #[error("address {0} is already allocated to {1}, and cannot be shared: {2}")]
    Taken(IpAddr, String, Conflict),
    #[error(
        "the address-pool annotation is ignored: the cluster has no named pools; define it in `loadBalancerPools`"
    )]
    NamedPool,
    #[error(
        "the Service keeps {0}, which was allocated without regard to its annotation; to move it to {1}, remove the annotation and add it again"
    )]
    Kept(IpAddr, IpAddr),
}

impl Refused {
    /// The reason of its Event.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::NamedPool => "InvalidAnnotation",
            Self::HostPorts(..) => "HostPortInUse",
            _ => "AllocationFailed",
        }
    }
}

/// What an allocation needs to know of other objects.
pub(super) struct Demand<'a> {
    /// Whether a Service that the pool admits requests the address.
    pub(super) is_requested: &'a dyn Fn(IpAddr, &Pool) -> bool,
    /// With `externalTrafficPolicy: Local`, the nodes with a ready endpoint.
    pub(super) endpoints: Option<&'a BTreeSet<String>>,
}

#[derive(Debug)]
struct Holder {
    request: Request,
    /// The Service's latest known resourceVersion.
    revision: u64,
    addresses: Vec<IpAddr>,
    /// Whether it has had an address of the ranges.
    is_allocated: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct AddressPool {
    /// In the order of allocation.
    pools: Vec<Pool>,
    /// The addresses that they name one by one.
    singles: BTreeSet<IpAddr>,
    /// `loadBalancerNodeAddresses`.
    has_node_addresses: bool,
    api_address: Option<IpAddr>,
    pub(super) hosts: BTreeMap<String, NodeHost>,
    /// The addresses of each node, with their prefix lengths.
    pub(super) nodes: BTreeMap<String, Vec<IpNet>>,
    holders: BTreeMap<String, Holder>,
    /// The keys of the Services, in the order in which they got the address.
    owners: BTreeMap<IpAddr, Vec<String>>,
}

impl AddressPool {
    pub(super) fn configure(&mut self, spec: &Spec) {
        self.pools = spec.pools();
        self.singles = spec.load_balancer_single_addresses();
        self.has_node_addresses = spec.load_balancer_node_addresses == Some(true);
        self.api_address = spec.api_address;
    }

    /// Records a Service and the addresses in its status; true if other Services may now share differently.
    pub(super) fn observe(
        &mut self,
        key: &str,
        revision: u64,
        request: Request,
        current: &[IpAddr],
    ) -> bool {
        let before = self.holders.remove(key);
        let has_changed = before.as_ref().is_some_and(|it| it.request != request);
        let (addresses, is_allocated) = before.map_or_default(|it| (it.addresses, it.is_allocated));
        self.holders.insert(
            key.to_owned(),
            Holder {
                request,
                revision,
                addresses,
                is_allocated,
            },
        );
        self.hold(key, current);
        has_changed
    }

    fn hold(&mut self, key: &str, addresses: &[IpAddr]) {
        let is_allocated = addresses.iter().any(|it| self.contains(*it));
        let Some(holder) = self.holders.get_mut(key) else {
            return;
        };
        holder.is_allocated |= is_allocated;
        for address in addresses {
            if !holder.addresses.contains(address) {
                holder.addresses.push(*address);
                self.owners
                    .entry(*address)
                    .or_default()
                    .push(key.to_owned());
            }
        }
    }

    /// Records that the status has only `kept` at this revision; true if an address was released.
    pub(super) fn commit(&mut self, key: &str, revision: u64, kept: &[IpAddr]) -> bool {
        let Some(holder) = self.holders.get_mut(key) else {
            return false;
        };
        holder.revision = revision;
        let before = holder.addresses.len();
        for address in holder.addresses.extract_if(.., |it| !kept.contains(it)) {
            let owners = self.owners.entry(address).or_default();
            owners.retain(|owner| owner != key);
            if owners.is_empty() {
                self.owners.remove(&address);
            }
        }
        holder.addresses.len() < before
    }

    /// Releases everything of a Service; true if it was known.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        self.commit(key, 0, &[]);
        self.holders.remove(key).is_some()
    }

    pub(super) fn revision(&self, key: &str) -> Option<u64> {
        self.holders.get(key).map(|it| it.revision)
    }

    pub(super) fn is_allocated(&self, key: &str) -> bool {
        self.holders.get(key).is_some_and(|it| it.is_allocated)
    }

    /// The other Services that hold one of its addresses.
    pub(super) fn sharers(&self, key: &str) -> Vec<String> {
        let addresses = self
            .holders
            .get(key)
            .into_iter()
            .flat_map(|it| &it.addresses);
        let owners = addresses.filter_map(|it| self.owners.get(it)).flatten();
        owners.filter(|it| *it != key).cloned().collect()
    }

    /// The Services that hold an address in a CIDR.
    pub(super) fn owners_in(&self, cidr: IpNet) -> impl Iterator<Item = &String> {
        let owners = self.owners.range(cidr.network()..=cidr.broadcast());
        owners.flat_map(|(_, keys)| keys)
    }

    /// Chooses and holds the addresses of an observed Service. A requested address goes only to its requester.
    pub(super) fn allocate(
        &mut self,
        key: &str,
        current: &[IpAddr],
        demand: &Demand<'_>,
    ) -> (Vec<IpAddr>, Vec<Refused>) {
        let Some(holder) = self.holders.get(key) else {
            return (current.to_vec(), vec![Refused::Unmanaged]);
        };
        let request = &holder.request;
        let (given, mut refused) = if request.is_held {
            return (Vec::new(), Vec::new());
        } else if self.uses_nodes(holder) {
            let named = self.named(request);
            match named.map(|_| self.choose_from_pools(key, holder, current, demand)) {
                Some(moved) if !moved.0.is_empty() => moved,
                failed => {
                    let (given, refused) = self.choose_nodes(key, holder, demand.endpoints);
                    (given, [failed.unwrap_or_default().1, refused].concat())
                }
            }
        } else if self.pools.is_empty() {
            // Without pools, only the nodes' addresses are withdrawn.
            let kept = current.iter().filter(|it| !request.on_nodes.contains(*it));
            return (kept.copied().collect(), vec![Refused::Unmanaged]);
        } else {
            self.choose_from_pools(key, holder, current, demand)
        };
        if request.pool.is_some() && self.named(request).is_none() {
            refused.insert(0, Refused::NamedPool);
        }
        refused.dedup();
        self.hold(key, &given);
        (given, refused)
    }

    fn choose_from_pools(
        &self,
        key: &str,
        holder: &Holder,
        current: &[IpAddr],
        demand: &Demand<'_>,
    ) -> (Vec<IpAddr>, Vec<Refused>) {
        let request = &holder.request;
        let (mut given, mut refused) = (Vec::new(), Vec::new());
        for &family in &request.families {
            let mut kept = current.to_vec();
            kept.retain(|it| Family::of(*it) == family && self.may_keep(key, request, *it));
            match self.choose(key, holder, family, &kept, demand) {
                Ok(chosen) => given.extend(chosen),
                Err(Refused::NoRange(..)) if request.is_preference => {}
                Err(reason) => {
                    refused.push(reason);
                    given.extend(kept);
                }
            }
        }
        for address in &given {
            let pool = self.check_pool(request, *address, false);
            refused.extend(
                pool.and_then(|()| self.check_use(key, request, *address))
                    .err(),
            );
            if self.is_on_node(*address) {
                refused.extend(self.host_conflict(request, *address));
            }
        }
        (given, refused)
    }

    /// Sharers are edited one at a time, so a conflict of ports or policies moves no address.
    fn may_keep(&self, key: &str, request: &Request, address: IpAddr) -> bool {
        if self.is_on_node(address) {
            return request.node_port.is_none() && self.has_free_port(request, address);
        }
        self.contains(address)
            && !request.on_nodes.contains(&address)
            && self
                .check_owners(key, address, |other| request.consent(other))
                .is_ok()
    }

    fn choose(
        &self,
        key: &str,
        holder: &Holder,
        family: Family,
        kept: &[IpAddr],
        demand: &Demand<'_>,
    ) -> Result<Vec<IpAddr>, Refused> {
        let request = &holder.request;
        let mut fixed = Vec::from_iter(request.fixed.clone().map_err(Refused::Invalid)?);
        fixed.retain(|it| Family::of(*it) == family);
        for address in fixed.iter().filter(|it| !kept.contains(it)) {
            if let Some(own) = kept.first().filter(|_| !request.may_move) {
                return Err(Refused::Kept(*own, *address));
            }
            self.check(key, request, *address)?;
        }
        if !fixed.is_empty() {
            return Ok(fixed);
        }
        if let Some(address) = kept
            .iter()
            .find(|it| self.check_pool(request, **it, false).is_ok())
        {
            return Ok(vec![*address]);
        }
        let is_wanted = |it: &IpAddr| Family::of(*it) == family && !request.avoided.contains(it);
        let is_usable = |it: &IpAddr| self.check(key, request, *it).is_ok();
        // A write that failed may have been stored.
        let mut unwritten = holder
            .addresses
            .iter()
            .copied()
            .filter(|it| !request.on_nodes.contains(it));
        if let Some(address) = unwritten.find(|it| Family::of(*it) == family && is_usable(it)) {
            return Ok(vec![address]);
        }
        for address in request.preferred.iter().copied().filter(is_wanted) {
            let is_requested =
                |pool: &Pool| pool.contains(address) && (demand.is_requested)(address, pool);
            let is_free =
                self.owners.contains_key(&address) || !self.pools.iter().any(is_requested);
            match self.check(key, request, address) {
                Ok(()) if is_free => return Ok(vec![address]),
                // Services that share an address get it once the last of them is released.
                Err(held @ Refused::Held(..)) => return Err(held),
                _ => {}
            }
        }
        let pools = self.candidates(request, family)?;
        let shared = request
            .sharing_key
            .iter()
            .flat_map(|_| self.owners.keys().copied());
        let shared = shared.filter(|address| pools.iter().any(|it| it.contains(*address)));
        let free = pools.iter().flat_map(|pool| {
            let ranges = pool
                .addresses
                .iter()
                .filter(|it| Family::of(it.addr()) == family);
            let all =
                ranges.flat_map(|range| (0..u128::MAX).map_while(|index| cidr::nth(*range, index)));
            all.filter(move |it| {
                self.is_on_node(*it)
                    || !(self.owners.contains_key(it)
                        || (demand.is_requested)(*it, pool)
                        || self.is_doubtful(*it))
            })
        });
        if let Some(address) = shared.chain(free).filter(is_wanted).find(is_usable) {
            return Ok(vec![address]);
        }
        // A node's address is never exhausted: a port is in the way.
        let mut on_nodes = self.singles.iter().copied().filter(|address| {
            is_wanted(address)
                && self.is_on_node(*address)
                && pools.iter().any(|it| it.contains(*address))
        });
        let conflict = on_nodes.find_map(|it| self.check(key, request, it).err());
        Err(conflict.unwrap_or_else(|| Refused::Exhausted(family, describe(&pools))))
    }

    /// The pool that a Service names. As in 0.4.0, a cluster without named pools ignores that.
    fn named<'a>(&self, request: &'a Request) -> Option<&'a str> {
        let has_names = self.pools.iter().any(|it| !it.name.is_empty());
        request.pool.as_deref().filter(|_| has_names)
    }

    /// The pools from which a Service gets an address of this family without asking for a particular one.
    fn candidates(&self, request: &Request, family: Family) -> Result<Vec<&Pool>, Refused> {
        let pools: Vec<&Pool> = if let Some(name) = self.named(request) {
            let pool = self.pools.iter().find(|it| it.name == name);
            let pool = pool.ok_or_else(|| Refused::UnknownPool(name.to_owned()))?;
            check_access(pool, request, true)?;
            vec![pool]
        } else {
            let automatic = self.pools.iter().filter(|it| it.auto_assign != Some(false));
            automatic
                .filter(|it| check_access(it, request, true).is_ok())
                .collect()
        };
        let mut ranges = pools.iter().flat_map(|it| &it.addresses);
        if ranges.any(|it| Family::of(it.addr()) == family) {
            Ok(pools)
        } else if pools.is_empty() {
            Err(Refused::NoPool)
        } else {
            Err(Refused::NoRange(family, describe(&pools)))
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.pools.iter().any(|it| it.contains(address))
    }

    /// Whether a Service could be given an address now.
    fn check(&self, key: &str, request: &Request, address: IpAddr) -> Result<(), Refused> {
        self.check_pool(request, address, true)?;
        self.check_use(key, request, address)?;
        let reserves = |other: &Request| {
            other.is_held
                && !other.is_foreign
                && (other.preferred.contains(&address)
                    || other.fixed.as_ref().is_ok_and(|it| it.contains(&address)))
                && self.check_pool(other, address, false).is_ok()
        };
        match self.holders.iter().find(|(_, it)| reserves(&it.request)) {
            Some((other, _)) if !self.is_on_node(address) => Err(Refused::Held(
                address,
                describe_service(other, namespace_of(key)),
            )),
            _ => Ok(()),
        }
    }

    /// Whether a pool gives the address to this Service. Pools overlap only if a config file adds one that does.
    fn check_pool(&self, request: &Request, address: IpAddr, is_new: bool) -> Result<(), Refused> {
        let check = |pool: &Pool| {
            if let Some(name) = self.named(request).filter(|it| *it != pool.name) {
                return Err(if self.pools.iter().any(|it| it.name == name) {
                    Refused::OtherPool(address, name.to_owned())
                } else {
                    Refused::UnknownPool(name.to_owned())
                });
            }
            if pool.avoids(address) {
                return Err(Refused::Unusable(address, "excluded by avoidBuggyIPs"));
            }
            check_access(pool, request, is_new)
        };
        let verdicts = self
            .pools
            .iter()
            .filter(|it| it.contains(address))
            .map(check);
        verdicts
            .reduce(Result::or)
            .unwrap_or(Err(Refused::Foreign(address)))
    }

    /// Whether other Services or machines are in the way.
    fn check_use(&self, key: &str, request: &Request, address: IpAddr) -> Result<(), Refused> {
        if self.is_on_node(address) {
            return self.check_node(key, request, address);
        }
        self.check_owners(key, address, |other| request.fits(other))?;
        self.other_use(address)
            .map_or(Ok(()), |why| Err(Refused::Unusable(address, why)))
    }

    /// Applies `rule` to the Services that got an address before this one.
    fn check_owners(
        &self,
        key: &str,
        address: IpAddr,
        rule: impl Fn(&Request) -> Result<(), Conflict>,
    ) -> Result<(), Refused> {
        let owners = self.owners.get(&address).into_iter().flatten();
        let earlier = owners.take_while(|it| *it != key);
        for (owner, holder) in earlier.filter_map(|it| self.holders.get_key_value(it)) {
            rule(&holder.request).map_err(|why| {
                Refused::Taken(address, describe_service(owner, namespace_of(key)), why)
            })?;
        }
        Ok(())
    }

    fn has_entry(&self, address: IpAddr) -> bool {
        self.pools
            .iter()
            .any(|it| it.addresses.contains(&address.into()))
    }

    fn subnets(&self, address: IpAddr) -> impl Iterator<Item = &IpNet> {
        self.nodes
            .values()
            .flatten()
            .filter(move |it| it.contains(&address))
    }

    fn other_use(&self, address: IpAddr) -> Option<&'static str> {
        if self.api_address == Some(address) {
            return Some("the apiAddress");
        }
        let near = self.nodes.values();
        let mut near = near.filter(|subnets| subnets.iter().any(|it| it.contains(&address)));
        near.find_map(|subnets| {
            let subnets = subnets.iter();
            let subnets = subnets.filter(|it| it.addr().is_ipv4() == address.is_ipv4());
            let own = subnets.clone().map(|it| (it.addr(), "a node's address"));
            // RFC 3021 and RFC 6164 exempt subnets of two addresses; RFC 4291 section 2.6.1 gives routers the first.
            let edges = subnets
                .filter(|it| cidr::size(**it) > 2)
                .flat_map(|it| {
                    [
                        Some(it.network()),
                        address.is_ipv4().then(|| it.broadcast()),
                    ]
                })
                .flatten()
                .map(|it| (it, "the network or broadcast address of a node's subnet"));
            let mut seen = BTreeSet::new();
            own.chain(edges)
                .filter(|(it, _)| self.contains(*it) && seen.insert(*it))
                .take(RESERVED_PER_NODE)
                .find_map(|(it, why)| (it == address).then_some(why))
        })
    }

    /// Where no node reports the subnet, it is taken for a /24 or a /64, unless a range names just this address.
    fn is_doubtful(&self, address: IpAddr) -> bool {
        let is_edge = match address {
            IpAddr::V4(address) => matches!(address.octets()[3], 0 | 255),
            IpAddr::V6(address) => address.segments()[4..] == [0; 4],
        };
        is_edge && self.subnets(address).next().is_none() && !self.has_entry(address)
    }
}

fn check_access(pool: &Pool, request: &Request, is_new: bool) -> Result<(), Refused> {
    if !pool.admits(&request.applicant) {
        Err(Refused::NotAdmitted(pool.to_string()))
    } else if is_new && pool.disabled == Some(true) {
        Err(Refused::Disabled(pool.to_string()))
    } else {
        Ok(())
    }
}

fn describe(pools: &[&Pool]) -> String {
    let names: Vec<_> = pools.iter().take(5).map(ToString::to_string).collect();
    names.join(" or ")
}

#[cfg(test)]
mod tests;
