//! Parses CIDRs. Kubernetes reads leading zeros as decimal in stored objects; new input may not have
//! them, because other programs read them as octal (KEP-4858).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::{IpAdd, Ipv4Subnets, Ipv6Subnets};

pub use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// A CIDR of a stored object, whose IPv4 address may have leading zeros. Host bits are kept.
pub fn parse_stored(text: &str) -> Option<IpNet> {
    if text.contains(':') {
        return text.parse().ok();
    }
    let (address, prefix) = text.split_once('/')?;
    IpNet::new(parse_stored_ipv4(address)?.into(), decimal(prefix)?).ok()
}

/// An IPv4 address that may have leading zeros.
pub fn parse_stored_ipv4(text: &str) -> Option<Ipv4Addr> {
    let octets: Vec<u8> = text.split('.').map(decimal).collect::<Option<_>>()?;
    <[u8; 4]>::try_from(octets).ok().map(Ipv4Addr::from)
}

/// Unlike Go's parser of addresses, `u8`'s accepts a sign.
fn decimal(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// A CIDR without leading zeros in an IPv4 address. Host bits are kept.
pub fn parse(text: &str) -> Option<IpNet> {
    let (address, _) = text.split_once('/')?;
    address.parse::<IpAddr>().ok()?;
    text.parse().ok()
}

/// The same, without leading zeros in the prefix length either.
pub fn parse_strict(text: &str) -> Option<IpNet> {
    parse(text).filter(|net| text.ends_with(&format!("/{}", net.prefix_len())))
}

/// The text is neither a CIDR nor `FIRST-LAST`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "invalid address range: expected a CIDR such as 192.0.2.240/28, or an ascending range such as 192.0.2.240-192.0.2.250"
)]
pub struct PoolParseError;

/// Parses a CIDR, whose host bits it clears, or a first-to-last range.
pub fn parse_pool(text: &str) -> Result<Vec<IpNet>, PoolParseError> {
    let cidr = parse(text).map(|net| vec![net.trunc()]);
    cidr.or_else(|| parse_range(text)).ok_or(PoolParseError)
}

/// The fewest CIDRs that cover `FIRST-LAST`, in order. As in MetalLB, both ends count and may have spaces around them.
pub fn parse_range(text: &str) -> Option<Vec<IpNet>> {
    let (first, last) = text.split_once('-')?;
    match (first.trim().parse().ok()?, last.trim().parse().ok()?) {
        (IpAddr::V4(first), IpAddr::V4(last)) if first <= last => {
            Some(Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect())
        }
        (IpAddr::V6(first), IpAddr::V6(last)) if first <= last => {
            Some(Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect())
        }
        _ => None,
    }
}

/// Why the kernel would not route a CIDR.
pub fn unroutable(net: IpNet) -> Option<String> {
    let special = [
        ("0.0.0.0/8", "reserved"),
        ("127.0.0.0/8", "loopback"),
        ("224.0.0.0/4", "multicast"),
        ("::/127", "loopback"),
        ("fe80::/10", "link-local"),
        ("ff00::/8", "multicast"),
    ];
    special.into_iter().find_map(|(other, kind)| {
        overlaps(parse(other)?, net).then(|| format!("it overlaps the {kind} range {other}"))
    })
}

/// The number of addresses, including the first and the last; that of `::/0` saturates.
pub fn size(net: IpNet) -> u128 {
    2_u128.saturating_pow((net.max_prefix_len() - net.prefix_len()).into())
}

/// The address `index` after the network address, if the CIDR has it.
pub fn nth(net: IpNet, index: u128) -> Option<IpAddr> {
    let address = match net.network() {
        IpAddr::V4(first) => IpAddr::V4(first.saturating_add(u32::try_from(index).ok()?)),
        IpAddr::V6(first) => IpAddr::V6(first.saturating_add(index)),
    };
    (index < size(net)).then_some(address)
}

/// The inverse of [`nth`].
pub fn index_of(net: IpNet, address: IpAddr) -> Option<u128> {
    let bits = |address| match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    };
    net.contains(&address)
        .then(|| bits(address) - bits(net.network()))
}

/// Whether two CIDRs have an address in common.
pub fn overlaps(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// The CIDRs of pods or of Services: one of IPv4 and, with dual stack, one of IPv6. As text, in that order with a comma
/// between them. Parsing clears host bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClusterCidr {
    /// The IPv4 CIDR.
    pub v4: Ipv4Net,
    /// The IPv6 CIDR.
    pub v6: Option<Ipv6Net>,
}

/// The text is not a [`ClusterCidr`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid CIDR: expected an IPv4 CIDR and, for dual stack, an IPv6 CIDR after a comma, such as 10.244.0.0/16,fd00:244::/48"
)]
pub struct CidrError;

impl ClusterCidr {
    /// The one or two CIDRs.
    pub fn iter(self) -> impl Iterator<Item = IpNet> + Clone {
        std::iter::once(IpNet::V4(self.v4)).chain(self.v6.map(IpNet::V6))
    }

    /// The same as a list.
    pub fn ranges(self) -> Vec<IpNet> {
        self.iter().collect()
    }

    /// The IPv4 address `index` after the network address, wrapping inside the CIDR.
    pub fn nth(self, index: u128) -> IpAddr {
        let net = IpNet::V4(self.v4);
        nth(net, index % size(net)).unwrap_or(net.network())
    }

    /// Whether one of the CIDRs contains `address`.
    pub fn contains(self, address: IpAddr) -> bool {
        self.iter().any(|net| net.contains(&address))
    }
}

impl From<Ipv4Net> for ClusterCidr {
    fn from(v4: Ipv4Net) -> Self {
        Self { v4, v6: None }
    }
}

impl fmt::Display for ClusterCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.v4)?;
        self.v6.map_or(Ok(()), |v6| write!(f, ",{v6}"))
    }
}

impl FromStr for ClusterCidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let mut nets = text.split(',').map(|it| parse(it).map(|net| net.trunc()));
        match (nets.next().flatten(), nets.next(), nets.next()) {
            (Some(IpNet::V4(v4)), None, _) => Ok(v4.into()),
            (Some(IpNet::V4(v4)), Some(Some(IpNet::V6(v6))), None) => Ok(Self { v4, v6: Some(v6) }),
            _ => Err(CidrError),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_stored_cidr_may_have_leading_zeros() {
        for (text, meant) in [("010.00.0.1/08", "10.0.0.1/8"), ("fd00::/8", "fd00::/8")] {
            assert_eq!(parse_stored(text), Some(meant.parse().unwrap()));
        }
        for text in [
            "10.0.0/8",
            "10.0.0.+1/8",
            "10.0.0.256/8",
            "10.0.0.0/33",
            "10.0.0.0",
        ] {
            assert_eq!(parse_stored(text), None, "{text}");
        }
    }

    #[test]
    fn ambiguous_and_malformed_text_is_refused() {
        for text in [
            "",
            "10.0.0.0",
            "10.0.0.0/",
            "10.0.0/8",
            "010.0.0.0/8",
            "10.0.0.0/+8",
            "10.0.0.0/33",
            "10.0.0.0/8/8",
            " 10.0.0.0/8",
            "fd00::/129",
            "fe80::%eth0/64",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse("10.0.0.0/08"), parse_strict("10.0.0.0/8"));
        assert_eq!(parse_strict("10.0.0.0/08"), None);
    }

    #[test]
    fn a_range_becomes_the_cidrs_that_cover_exactly_it() {
        for (text, expected) in [
            (
                "192.0.2.240-192.0.2.250",
                "[192.0.2.240/29, 192.0.2.248/31, 192.0.2.250/32]",
            ),
            ("192.0.2.255 - 192.0.3.1", "[192.0.2.255/32, 192.0.3.0/31]"),
            ("192.0.2.7-192.0.2.7", "[192.0.2.7/32]"),
            ("255.255.255.254-255.255.255.255", "[255.255.255.254/31]"),
            ("fd00::10-fd00::2f", "[fd00::10/124, fd00::20/124]"),
        ] {
            assert_eq!(format!("{:?}", parse_range(text).unwrap()), expected);
        }
        for text in [
            "192.0.2.9-192.0.2.8",
            "192.0.2.1-fd00::1",
            "192.0.2.1-9",
            "192.0.2.1-",
            "192.0.2.0/28-192.0.2.99",
            "192.0.2.1-192.0.2.2-192.0.2.3",
        ] {
            assert_eq!(parse_range(text), None, "{text}");
        }
    }

    #[test]
    fn addresses_are_counted_from_the_network_address() {
        let nets = ["255.255.255.253/30", "fd00::5/126"].map(|it| parse(it).unwrap());
        for (net, other) in [(nets[0], nets[1]), (nets[1], nets[0])] {
            assert_eq!((nth(net, 3), nth(net, 4)), (Some(net.broadcast()), None));
            assert_eq!(index_of(net, net.addr()), Some(1));
            assert_eq!(index_of(net, other.addr()), None);
            let host = net.addr().into();
            assert!(overlaps(net, host) && overlaps(host, net) && !overlaps(net, other));
        }
    }

    #[test]
    fn a_cluster_has_an_ipv4_cidr_and_perhaps_an_ipv6_one() {
        let both: ClusterCidr = "10.1.2.3/16,fd00::1/48".parse().unwrap();
        assert_eq!(both.to_string(), "10.1.0.0/16,fd00::/48");
        assert_eq!(both.nth(65_537).to_string(), "10.1.0.1");
        let addresses = ["10.1.255.255", "fd00::9", "10.2.0.0"];
        let inside = addresses.map(|it| both.contains(it.parse().unwrap()));
        assert_eq!(inside, [true, true, false]);
        let one: ClusterCidr = "10.1.0.0/16".parse().unwrap();
        assert_eq!(one.ranges(), [IpNet::V4(both.v4)]);
        for text in [
            "",
            "10.0.0.0",
            "10.0.0.0/8,",
            "fd00::/48",
            "fd00::/48,10.0.0.0/8",
            "10.1.0.0/16,10.2.0.0/16",
            "10.0.0.0/8,fd00::/48,fd01::/48",
        ] {
            assert_eq!(text.parse::<ClusterCidr>(), Err(CidrError), "{text}");
        }
    }

    proptest! {
        #[test]
        fn every_printed_cidr_parses(address: IpAddr, prefix in 0..=128_u8) {
            let parsed = parse_strict(&format!("{address}/{prefix}"));
            prop_assert_eq!(parsed, IpNet::new(address, prefix).ok());
        }
    }
}
