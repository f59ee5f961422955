//! Constructors for `ipnet`'s CIDRs, and a trait for code that handles either family. Pure.
//!
//! `ipnet` keeps host bits and compares them. CIDRs are map keys here, so every constructor clears or refuses them.

use std::fmt;
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use pintle_kube_types::cidr;
pub use pintle_kube_types::cidr::{CidrError, ClusterCidr};

/// `0.0.0.0/0`, which sorts before every other CIDR.
pub(crate) const ALL_V4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// `::/0`.
pub(crate) const ALL_V6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// An address of one of the two families.
pub(crate) trait Address:
    Copy + Eq + Ord + Hash + fmt::Display + fmt::Debug + Into<IpAddr>
{
    /// A CIDR of this family.
    type Net: Copy + Eq + fmt::Display + fmt::Debug + From<Self> + Into<IpNet>;
    /// Its length.
    const BITS: u8;
    const UNSPECIFIED: Self;
    /// An address, if it is of this family.
    fn try_from_ip(address: IpAddr) -> Option<Self>;
    /// The CIDR around the address. The prefix length is capped at [`BITS`](Self::BITS).
    fn net(self, prefix: u8) -> Self::Net;

    /// A CIDR, if it is of this family.
    fn try_from_net(net: IpNet) -> Option<Self::Net> {
        Some(Self::try_from_ip(net.addr())?.net(net.prefix_len()))
    }

    /// The address at an offset in a CIDR.
    fn nth(net: Self::Net, index: u128) -> Option<Self> {
        Self::try_from_ip(cidr::nth(net.into(), index)?)
    }
}

impl Address for Ipv4Addr {
    type Net = Ipv4Net;
    const BITS: u8 = 32;
    const UNSPECIFIED: Self = Self::UNSPECIFIED;

    fn try_from_ip(address: IpAddr) -> Option<Self> {
        match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }
    }

    fn net(self, prefix: u8) -> Ipv4Net {
        Ipv4Net::new_assert(self, prefix.min(32)).trunc()
    }
}

impl Address for Ipv6Addr {
    type Net = Ipv6Net;
    const BITS: u8 = 128;
    const UNSPECIFIED: Self = Self::UNSPECIFIED;

    fn try_from_ip(address: IpAddr) -> Option<Self> {
        match address {
            IpAddr::V6(address) => Some(address),
            IpAddr::V4(_) => None,
        }
    }

    fn net(self, prefix: u8) -> Ipv6Net {
        Ipv6Net::new_assert(self, prefix.min(128)).trunc()
    }
}

/// [`Address::net`] for either family.
pub(crate) fn around(address: IpAddr, prefix: u8) -> IpNet {
    IpNet::new(address, prefix).map_or(address.into(), |net| net.trunc())
}

/// The CIDR that a text means in which host bits may be set.
pub(crate) fn around_text(text: &str) -> Option<IpNet> {
    Some(cidr::parse_stored(text)?.trunc())
}

/// A CIDR without host bits.
pub(crate) fn parse(text: &str) -> Option<IpNet> {
    cidr::parse(text).filter(|net| *net == net.trunc())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_are_cleared_or_refused() {
        for (text, cleared, second) in [
            ("10.244.1.9/24", "10.244.1.0/24", "10.244.1.1"),
            ("fd00::9/64", "fd00::/64", "fd00::1"),
        ] {
            let (given, net) = (text.parse::<IpNet>().unwrap(), parse(cleared).unwrap());
            assert_eq!((parse(text), around_text(text)), (None, Some(net)));
            assert_eq!(around(given.addr(), given.prefix_len()), net);
            assert_eq!(around(given.addr(), 200), IpNet::from(given.addr()));
            assert_eq!(cidr::nth(net, 1), second.parse().ok());
            assert_ne!(ALL_V4.contains(&net), ALL_V6.contains(&net));
            assert!(ALL_V4 < net);
        }
    }
}
