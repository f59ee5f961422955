//! Which Service has which of the addresses for load balancers. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use pintle_kube_types::cidr::{self, IpNet};

/// A family of addresses; a Service has an address for load balancers of each of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// That of an address.
    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// As `spec.ipFamilies` has it.
    pub(crate) fn named(name: &str) -> Self {
        if name == "IPv6" { Self::V6 } else { Self::V4 }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// All routers of a link answer for its first address of IPv6 (RFC 4291 section 2.6.1).
fn is_anycast(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.segments()[4..] == [0; 4])
}

/// The addresses there are, and who has which.
#[derive(Debug, Default)]
pub(crate) struct AddressPool {
    ranges: Vec<IpNet>,
    owners: BTreeMap<IpAddr, String>,
}

/// Why a Service gets no address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    /// There are none.
    #[error(
        "failed to allocate a LoadBalancer address: set `loadBalancerRanges` with `kubectl edit clusterconfig cluster`, or run a load balancer controller"
    )]
    Unmanaged,
    /// There are none of this family.
    #[error("`loadBalancerRanges` has no {0} CIDR")]
    NoRange(Family),
    /// All are taken.
    #[error("all {0} addresses in `loadBalancerRanges` are allocated")]
    Exhausted(Family),
    /// It was asked for and is none of these.
    #[error("spec.loadBalancerIP {0} is not in `loadBalancerRanges` for the Service's IP families")]
    Foreign(String),
    /// It was asked for and somebody has it.
    #[error("spec.loadBalancerIP {address} is already allocated to Service {owner}")]
    Taken {
        /// What was asked for.
        address: IpAddr,
        /// Who has it.
        owner: String,
    },
}

impl AddressPool {
    /// Replaces the ranges. An address outside them keeps its owner until it is released, so that a range which is
    /// removed and added again gives no address to two Services.
    pub(crate) fn set_ranges(&mut self, ranges: &[IpNet]) {
        self.ranges = ranges.to_vec();
    }

    /// Whether a Service may keep an address. Without ranges, none is withdrawn.
    pub(crate) fn may_keep(&self, key: &str, address: IpAddr) -> bool {
        self.is_unmanaged() || (self.contains(address) && self.is_owner(key, address))
    }

    /// Whether there are no addresses to give: then another controller may do so.
    pub(crate) fn is_unmanaged(&self) -> bool {
        self.ranges.is_empty()
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(&address))
    }

    fn is_free_for(&self, address: IpAddr, key: &str) -> bool {
        self.owners.get(&address).is_none_or(|owner| owner == key)
    }

    /// Notes that a Service has an address already.
    pub(crate) fn occupy(&mut self, key: &str, address: IpAddr) {
        if self.contains(address) {
            self.owners.entry(address).or_insert_with(|| key.to_owned());
        }
    }

    /// An address of a family for a Service: the one it asks for, else the one it has, else the first
    /// free one.
    pub(crate) fn allocate(
        &mut self,
        key: &str,
        family: Family,
        asked: Option<IpAddr>,
        current: Option<IpAddr>,
    ) -> Result<IpAddr, Refused> {
        if !self
            .ranges
            .iter()
            .any(|range| Family::of(range.addr()) == family)
        {
            return Err(Refused::NoRange(family));
        }
        let address = match asked {
            Some(address) if !self.contains(address) => {
                return Err(Refused::Foreign(address.to_string()));
            }
            Some(address) => match self.owners.get(&address).filter(|owner| *owner != key) {
                Some(owner) => {
                    let owner = owner.clone();
                    return Err(Refused::Taken { address, owner });
                }
                None => address,
            },
            None => current
                .filter(|address| self.contains(*address) && self.is_free_for(*address, key))
                .or_else(|| self.allocated(key, family))
                .or_else(|| self.first_free(family))
                .ok_or(Refused::Exhausted(family))?,
        };
        self.owners.insert(address, key.to_owned());
        Ok(address)
    }

    /// Whether a Service has this address.
    pub(crate) fn is_owner(&self, key: &str, address: IpAddr) -> bool {
        self.owners.get(&address).is_some_and(|owner| owner == key)
    }

    /// The address that a Service was given, which its cached status may not show yet.
    fn allocated(&self, key: &str, family: Family) -> Option<IpAddr> {
        let own = self.owners.iter().filter(|(_, owner)| *owner == key);
        own.map(|(address, _)| *address)
            .find(|address| Family::of(*address) == family && self.contains(*address))
    }

    fn first_free(&self, family: Family) -> Option<IpAddr> {
        let ranges = self
            .ranges
            .iter()
            .filter(|range| Family::of(range.addr()) == family);
        ranges
            .flat_map(|range| (0..u128::MAX).map_while(|index| cidr::nth(*range, index)))
            .filter(|address| !is_anycast(*address))
            .find(|address| !self.owners.contains_key(address))
    }

    /// Takes back what a Service has besides `kept`; whether it had anything.
    pub(crate) fn release(&mut self, key: &str, kept: &[IpAddr]) -> bool {
        let before = self.owners.len();
        self.owners
            .retain(|address, owner| owner != key || kept.contains(address));
        self.owners.len() < before
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(last: u8) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, last).into()
    }

    fn pool_of(ranges: &[String]) -> AddressPool {
        AddressPool {
            ranges: ranges.iter().map(|it| it.parse().unwrap()).collect(),
            ..AddressPool::default()
        }
    }

    #[test]
    fn a_service_keeps_its_address_and_gets_the_one_it_asks_for() {
        let ranges = ["192.0.2.240/31".to_owned(), "192.0.2.8/32".to_owned()];
        let mut pool = pool_of(&ranges);
        let v4 = Family::V4;
        pool.occupy("old", address(240));
        pool.occupy("old", address(1));
        assert_eq!(pool.allocate("a", v4, None, None), Ok(address(241)));
        let stale = pool.allocate("a", v4, None, None);
        assert_eq!(stale, Ok(address(241)), "before its status is cached");
        assert_eq!(
            pool.allocate("a", v4, None, Some(address(241))),
            Ok(address(241))
        );
        assert_eq!(
            pool.allocate("b", v4, None, Some(address(240))),
            Ok(address(8))
        );
        assert_eq!(
            pool.allocate("c", v4, None, None),
            Err(Refused::Exhausted(v4))
        );
        assert_eq!(
            pool.allocate("c", v4, Some(address(9)), None),
            Err(Refused::Foreign("192.0.2.9".to_owned()))
        );
        assert_eq!(
            pool.allocate("c", v4, Some(address(8)), None),
            Err(Refused::Taken {
                address: address(8),
                owner: "b".to_owned()
            })
        );
        assert!(pool.is_owner("b", address(8)) && !pool.is_owner("c", address(8)));
        assert!(pool.release("b", &[]) && !pool.release("b", &[]));
        let asked = pool.allocate("a", v4, Some(address(8)), Some(address(241)));
        assert_eq!(asked, Ok(address(8)));
        assert!(pool.release("a", &[address(8)]), "the one it had before");
        assert_eq!(pool.allocate("c", v4, None, None), Ok(address(241)));
    }

    #[test]
    fn each_family_has_ranges_of_its_own() {
        let ranges = ["2001:db8::/64".to_owned(), "192.0.2.8/32".to_owned()];
        let mut pool = pool_of(&ranges);
        let first: IpAddr = "2001:db8::1".parse().unwrap();
        assert_eq!(pool.allocate("a", Family::V6, None, None), Ok(first));
        assert_eq!(pool.allocate("a", Family::V4, None, None), Ok(address(8)));
        assert!(!pool.release("a", &[first, address(8)]));
        let second: IpAddr = "2001:db8::2".parse().unwrap();
        assert_eq!(pool.allocate("b", Family::V6, None, None), Ok(second));
        assert_eq!(
            pool_of(&ranges[..1]).allocate("a", Family::V4, None, None),
            Err(Refused::NoRange(Family::V4))
        );
    }
}
