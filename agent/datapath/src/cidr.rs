//! Constructors for `ipnet`'s CIDRs, and a trait for code that handles either family. Pure.
//!
//! `ipnet` keeps host bits and compares them. CIDRs are map keys here, so every constructor clears or refuses them.

use std::fmt;
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use pintle_kube_types::cidr;

/// `0.0.0.0/0`, which sorts before every other CIDR.
pub(crate) const ALL_V4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// `::/0`.
pub(crate) const ALL_V6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// Why a text is no CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    /// The text is malformed, or of the other family.
    #[error(
        "invalid CIDR `{text}`: expected an {family} address, `/` and a prefix length up to {most}"
    )]
    Malformed {
        /// What was given.
        text: String,
        /// `IPv4` or `IPv6`.
        family: &'static str,
        /// Bits of an address.
        most: u8,
    },
    /// Bits after the prefix are set.
    #[error("invalid CIDR `{0}`: host bits are set; the network is {1}")]
    HostBits(String, String),
}

/// An address of one of the two families.
pub(crate) trait Address:
    Copy + Eq + Ord + Hash + fmt::Display + fmt::Debug + Into<IpAddr>
{
    /// A CIDR of this family.
    type Net: Copy + Eq + fmt::Display + fmt::Debug + From<Self> + Into<IpNet>;
    /// Its length.
    const BITS: u8;
    /// The family's name as Kubernetes has it.
    const FAMILY: &'static str;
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
    const FAMILY: &'static str = "IPv4";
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
    const FAMILY: &'static str = "IPv6";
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
    Some(text.parse::<IpNet>().ok()?.trunc())
}

/// A CIDR without host bits.
pub(crate) fn parse(text: &str) -> Option<IpNet> {
    cidr::parse(text).filter(|net| *net == net.trunc())
}

fn parse_family<A: Address>(text: &str) -> Result<A::Net, CidrError> {
    let given = cidr::parse(text);
    match given.and_then(A::try_from_net) {
        Some(net) if given == Some(net.into()) => Ok(net),
        Some(net) => Err(CidrError::HostBits(text.to_owned(), net.to_string())),
        None => Err(CidrError::Malformed {
            text: text.to_owned(),
            family: A::FAMILY,
            most: A::BITS,
        }),
    }
}

/// The ranges of a whole cluster: one of IPv4 and, where it has that too, one of IPv6. As text, in that
/// order with a comma between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterCidr {
    /// Of IPv4.
    pub v4: Ipv4Net,
    /// Of IPv6.
    pub v6: Option<Ipv6Net>,
}

impl ClusterCidr {
    /// Those that there are.
    pub fn ranges(&self) -> Vec<IpNet> {
        let second = self.v6.map(IpNet::V6);
        [IpNet::V4(self.v4)].into_iter().chain(second).collect()
    }
}

impl FromStr for ClusterCidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let (v4, v6) = match text.split_once(',') {
            Some((v4, v6)) => (v4, Some(parse_family::<Ipv6Addr>(v6)?)),
            None => (text, None),
        };
        Ok(Self {
            v4: parse_family::<Ipv4Addr>(v4)?,
            v6,
        })
    }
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

    #[test]
    fn a_cluster_has_one_range_or_two() {
        let one: ClusterCidr = "10.244.0.0/16".parse().unwrap();
        assert_eq!(one.ranges(), ["10.244.0.0/16".parse().unwrap()]);
        let both: ClusterCidr = "10.244.0.0/16,fd00:244::/48".parse().unwrap();
        assert_eq!(both.ranges().len(), 2);
        assert!("fd00:244::/48".parse::<ClusterCidr>().is_err());
    }

    #[test]
    fn bad_ranges_say_what_is_wrong() {
        let error = |text: &str| text.parse::<ClusterCidr>().unwrap_err().to_string();
        for text in ["10.0.0.0", "10.0.0/8", "10.0.0.0/33", "fd00::/8"] {
            assert!(error(text).ends_with("an IPv4 address, `/` and a prefix length up to 32"));
        }
        assert!(error("10.0.0.1/24").contains("the network is 10.0.0.0/24"));
        assert!(error("10.0.0.0/8,fd00::1/64").contains("the network is fd00::/64"));
    }
}
