//! Which Services hold which load-balancer addresses. Pure.
//!
//! The pool covers every address in a Service's status, in the ranges or not, and every address that a write in flight
//! may add. An address is free again only once no status has it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use pintle_kube_types::cidr::{self, IpNet};
use pintle_kube_types::external::{describe_service, namespace_of};

use super::request::{Conflict, Family, Invalid, Request};

/// How many addresses of the ranges one node's report can keep from Services, for each IP family.
const RESERVED_PER_NODE: usize = 4;

/// Why a Service does not get what it requests, or what is wrong with an address that it keeps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    #[error(
        "failed to allocate a LoadBalancer address: set `loadBalancerRanges` with `kubectl edit clusterconfig cluster`, or run a load balancer controller"
    )]
    Unmanaged,
    #[error("`loadBalancerRanges` has no {0} CIDR")]
    NoRange(Family),
    #[error("all usable {0} addresses in `loadBalancerRanges` are allocated")]
    Exhausted(Family),
    #[error(transparent)]
    Invalid(Invalid),
    #[error("the requested address {0} is not in `loadBalancerRanges`")]
    Foreign(IpAddr),
    #[error("address {0} is unusable: it is {1}; request another with spec.loadBalancerIP")]
    Unusable(IpAddr, &'static str),
    #[error("address {0} is already allocated to {1}, and cannot be shared: {2}")]
    Taken(IpAddr, String, Conflict),
    #[error(
        "the address-pool annotation is ignored: `loadBalancerRanges` has no named pools; request an address with metallb.io/loadBalancerIPs"
    )]
    NamedPool,
    #[error(
        "the Service keeps {0}, which was allocated without regard to its annotation; to move it to {1}, remove the annotation and add it again"
    )]
    Kept(IpAddr, IpAddr),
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
    pub(super) ranges: Vec<IpNet>,
    pub(super) api_address: Option<IpAddr>,
    /// The addresses of each node, with their prefix lengths.
    pub(super) nodes: BTreeMap<String, Vec<IpNet>>,
    holders: BTreeMap<String, Holder>,
    /// The keys of the Services, in the order in which they got the address.
    owners: BTreeMap<IpAddr, Vec<String>>,
}

impl AddressPool {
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
        let (addresses, is_allocated) = before
            .map(|it| (it.addresses, it.is_allocated))
            .unwrap_or_default();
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

    /// Chooses and holds the addresses of an observed Service. One that `is_requested` goes only to its requester.
    pub(super) fn allocate(
        &mut self,
        key: &str,
        current: &[IpAddr],
        is_requested: &dyn Fn(IpAddr) -> bool,
    ) -> (Vec<IpAddr>, Vec<Refused>) {
        // Without ranges, no address is withdrawn.
        let Some(holder) = self.holders.get(key).filter(|_| !self.ranges.is_empty()) else {
            return (current.to_vec(), vec![Refused::Unmanaged]);
        };
        let request = &holder.request;
        let mut given = Vec::new();
        let mut refused = Vec::from_iter(request.names_pool.then_some(Refused::NamedPool));
        for &family in &request.families {
            // Sharers are edited one at a time, so a conflict of ports or policies moves no address.
            let mut kept = current.to_vec();
            kept.retain(|it| {
                Family::of(*it) == family
                    && self.contains(*it)
                    && self
                        .check_owners(key, *it, |other| request.consent(other))
                        .is_ok()
            });
            match self.choose(key, holder, family, &kept, is_requested) {
                Ok(chosen) => given.extend(chosen),
                Err(Refused::NoRange(_)) if request.is_preference => {}
                Err(reason) => {
                    refused.push(reason);
                    given.extend(kept);
                }
            }
        }
        refused.extend(
            given
                .iter()
                .filter_map(|it| self.check(key, request, *it).err()),
        );
        refused.dedup();
        self.hold(key, &given);
        (given, refused)
    }

    fn choose(
        &self,
        key: &str,
        holder: &Holder,
        family: Family,
        kept: &[IpAddr],
        is_requested: &dyn Fn(IpAddr) -> bool,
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
        if let Some(address) = kept.first() {
            return Ok(vec![*address]);
        }
        let mut ranges = self
            .ranges
            .iter()
            .filter(|it| Family::of(it.addr()) == family)
            .peekable();
        ranges.peek().ok_or(Refused::NoRange(family))?;
        let shared = request.sharing_key.iter().flat_map(|_| self.owners.keys());
        let free = ranges
            .flat_map(|range| (0..u128::MAX).map_while(|index| cidr::nth(*range, index)))
            .filter(|it| {
                !self.owners.contains_key(it) && !is_requested(*it) && !self.is_doubtful(*it)
            });
        let preferred = request.preferred.iter();
        let preferred = preferred.filter(|it| self.owners.contains_key(it) || !is_requested(**it));
        let others = preferred.chain(shared).copied().chain(free);
        let others = others.filter(|it| !request.avoided.contains(it));
        // Its own come first: a write that failed may have been stored.
        let mut candidates = holder.addresses.iter().copied().chain(others);
        let found = candidates
            .find(|it| Family::of(*it) == family && self.check(key, request, *it).is_ok());
        Ok(vec![found.ok_or(Refused::Exhausted(family))?])
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(&address))
    }

    /// Whether a Service could be given an address now.
    fn check(&self, key: &str, request: &Request, address: IpAddr) -> Result<(), Refused> {
        if !self.contains(address) {
            return Err(Refused::Foreign(address));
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
        is_edge && self.subnets(address).next().is_none() && !self.ranges.contains(&address.into())
    }
}

#[cfg(test)]
mod tests;
