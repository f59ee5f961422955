//! Allocates ClusterIPs: from `--service-cidr` while it has any, then from the other ready ServiceCIDRs.

use std::net::IpAddr;

use ipnet::IpNet;
use pintle_api::storage::key;
use pintle_api::storage::persist::{Effects, Storage};
use pintle_kube_types::external::Reserved;
use pintle_kube_types::{Status, cidr};
use pintle_store::Compare;
use rand::RngExt;

use super::{claim, family, taken};
use crate::admission::service_addresses::has_valid_size;
use crate::kinds::networking::{ip_address, service_cidr};

/// Of a larger IPv6 CIDR, only the addresses of the first /108 are chosen at random.
const MAX_V6_SIZE: u32 = 1 << 20;

/// A CIDR of ClusterIPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ServiceRange(pub(super) IpNet);

impl ServiceRange {
    /// Parses `10.96.0.0/16` or `fd00:96::/108`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        Self::new(cidr::parse(text)?)
    }

    /// `None` if the CIDR is too large, or has fewer than four addresses.
    fn new(net: IpNet) -> Option<Self> {
        has_valid_size(net).then(|| Self(net.trunc()))
    }

    fn size(self) -> u32 {
        let size = u32::try_from(cidr::size(self.0)).unwrap_or(u32::MAX);
        match self.0 {
            IpNet::V4(_) => size,
            IpNet::V6(_) => size.min(MAX_V6_SIZE),
        }
    }

    /// The address of the `kubernetes` Service.
    pub(crate) fn api_address(self) -> IpAddr {
        self.at(1)
    }

    /// The address of cluster DNS, if the CIDR has that many.
    pub(crate) fn dns_address(self) -> Option<IpAddr> {
        (self.size() > 10).then(|| self.at(10))
    }

    pub(super) fn family(self) -> &'static str {
        family(self.0.network())
    }

    pub(super) fn at(self, offset: u32) -> IpAddr {
        cidr::nth(self.0, offset.into()).expect("offsets are below the size")
    }

    /// IPv6 has no broadcast address.
    fn contains(self, ip: IpAddr) -> bool {
        self.0.contains(&ip) && ip != self.0.network() && (ip.is_ipv6() || ip != self.0.broadcast())
    }

    /// The first offset that is chosen at random; those below are kept for static addresses (KEP-3070).
    fn dynamic_from(self) -> u32 {
        let band = (self.size() / 16).clamp(16, 256);
        if band >= self.size() - 2 { 1 } else { band }
    }

    /// Every address: the dynamic ones from `start` on, then the static ones.
    fn candidates(self, start: u32) -> impl Iterator<Item = IpAddr> {
        let from = self.dynamic_from();
        let span = self.size() - 1 - from;
        (0..span)
            .map(move |step| from + (start + step) % span)
            .chain(1..from)
            .map(move |offset| self.at(offset))
    }
}

/// Allocates for one Service. `first` is always the part of `--service-cidr` of the wanted IP family.
pub(super) struct Allocator<'a> {
    pub(super) storage: &'a Storage,
    pub(super) reserved: &'a Reserved,
    /// The Service's key.
    pub(super) owner: &'a str,
}

impl Allocator<'_> {
    /// Claims any free address.
    pub(super) fn next(
        &self,
        first: ServiceRange,
        effects: &mut Effects,
    ) -> Result<IpAddr, Status> {
        if let Some(ip) = self.next_in(first, effects)? {
            return Ok(ip);
        }
        for (range, unchanged) in self.added(first)? {
            if let Some(ip) = self.next_in(range, effects)? {
                effects.compares.push(unchanged);
                return Ok(ip);
            }
        }
        Err(Status::internal_error(
            "failed to allocate a serviceIP: range is full",
        ))
    }

    /// Claims this address, or returns why that is refused.
    pub(super) fn take(
        &self,
        first: Option<ServiceRange>,
        ip: IpAddr,
        effects: &mut Effects,
    ) -> Result<Option<&'static str>, Status> {
        const OUTSIDE: &str = "the provided network does not match the current range";
        let Some(first) = first else {
            return Ok(Some(OUTSIDE));
        };
        if !first.contains(ip) {
            let mut added = self.added(first)?.into_iter();
            let Some((_, unchanged)) = added.find(|(range, _)| range.contains(ip)) else {
                return Ok(Some(OUTSIDE));
            };
            effects.compares.push(unchanged);
        }
        let is_claimed = self.claim(ip, effects)?;
        Ok((!is_claimed).then_some("provided IP is already allocated"))
    }

    fn added(&self, first: ServiceRange) -> Result<Vec<(ServiceRange, Compare)>, Status> {
        let ready = service_cidr::ready(self.storage)?.into_iter();
        let ranges =
            ready.filter_map(|(net, unchanged)| Some((ServiceRange::new(net)?, unchanged)));
        let ranges = ranges.filter(|(range, _)| range.family() == first.family());
        Ok(ranges.collect())
    }

    fn next_in(
        &self,
        range: ServiceRange,
        effects: &mut Effects,
    ) -> Result<Option<IpAddr>, Status> {
        for ip in range.candidates(rand::rng().random_range(0..range.size())) {
            if self.claim(ip, effects)? {
                return Ok(Some(ip));
            }
        }
        Ok(None)
    }

    /// False if the address is in use. An IPAddress that was restored before its Service passes to that Service.
    fn claim(&self, ip: IpAddr, effects: &mut Effects) -> Result<bool, Status> {
        let (storage, owner) = (self.storage, self.owner);
        let claim_key = key::service_ip(ip);
        if self.reserved.check_cluster_ip(owner, ip).is_err() || taken(storage.store(), &claim_key)?
        {
            return Ok(false);
        }
        let object_key = ip_address::store_key(ip);
        let mut revision = 0;
        if let Some(current) = storage.read(&object_key)? {
            if ip_address::service(&current.object()?).as_deref() != Some(owner) {
                return Ok(false);
            }
            revision = current.revision;
        }
        claim(effects, claim_key, owner);
        effects
            .compares
            .push(Compare::mod_revision(object_key, revision));
        effects.ops.push(ip_address::put(ip, owner, storage.now()));
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ranges() {
        let range = ServiceRange::parse("10.96.0.0/16").expect("a range");
        assert_eq!(range.api_address().to_string(), "10.96.0.1");
        assert_eq!(range.dynamic_from(), 256);
        assert!(!range.contains("10.96.0.0".parse().expect("an address")));
        assert!(!range.contains("10.96.255.255".parse().expect("an address")));
        assert!(!range.contains("10.97.0.1".parse().expect("an address")));
        for bad in ["", "10.96.0.0", "10.96.0.0/31", "10.96.0.0/x", "fd00::/48"] {
            assert_eq!(ServiceRange::parse(bad), None, "{bad}");
        }
        let range = ServiceRange::parse("fd00:96::/108").expect("a range");
        assert_eq!(range.api_address().to_string(), "fd00:96::1");
        assert!(range.contains("fd00:96::f:ffff".parse().expect("an address")));
        assert!(!range.contains("fd00:96::10:1".parse().expect("an address")));
        let range = ServiceRange::parse("fd00:96::/64").expect("a range");
        assert!(range.contains("fd00:96::1:2:3:4".parse().expect("an address")));
        assert_eq!(range.size(), MAX_V6_SIZE);
    }

    proptest! {
        #[test]
        fn candidates_are_every_usable_address_once(bits in 22u32..=30, start in 0u32..5000) {
            let range = ServiceRange::parse(&format!("10.0.0.0/{bits}")).expect("a range");
            let all: Vec<IpAddr> = range.candidates(start).collect();
            let distinct: BTreeSet<IpAddr> = all.iter().copied().collect();
            prop_assert_eq!(all.len(), distinct.len());
            prop_assert_eq!(u32::try_from(distinct.len()), Ok(range.size() - 2));
            prop_assert!(distinct.iter().all(|ip| range.contains(*ip)));
        }
    }
}
