//! The CIDRs in a cluster's settings. Their host bits are cleared when they are parsed.

use std::net::IpAddr;
use std::str::FromStr;

pub use pintle_kube_types::cidr::{IpNet, overlaps, unroutable};
use pintle_kube_types::cidr::{nth, size};

/// What pods, or Services, have addresses of: a range of IPv4 and, in a cluster with both families, one of
/// IPv6. As text they have a comma between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClusterCidr {
    /// The one that counts where there can be only one address.
    pub first: IpNet,
    /// The other one.
    pub second: Option<IpNet>,
}

impl From<IpNet> for ClusterCidr {
    fn from(first: IpNet) -> Self {
        Self {
            first,
            second: None,
        }
    }
}

impl ClusterCidr {
    /// Those that there are.
    pub fn iter(self) -> impl Iterator<Item = IpNet> {
        [self.first].into_iter().chain(self.second)
    }

    /// Length of the network prefix of the first.
    pub fn prefix(self) -> u8 {
        self.first.prefix_len()
    }

    /// The `index`-th address of the first, wrapping inside it.
    pub fn nth(self, index: u128) -> IpAddr {
        nth(self.first, index % size(self.first)).unwrap_or(self.first.network())
    }

    /// Whether `address` lies in one of them.
    pub fn contains(self, address: IpAddr) -> bool {
        self.iter().any(|range| range.contains(&address))
    }
}

impl std::fmt::Display for ClusterCidr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.second {
            Some(second) => write!(f, "{},{second}", self.first),
            None => self.first.fmt(f),
        }
    }
}

impl FromStr for ClusterCidr {
    type Err = CidrParseError;

    fn from_str(text: &str) -> Result<Self, CidrParseError> {
        let (first, second) = match text.split_once(',') {
            Some((first, second)) => (first, Some(parse(second)?)),
            None => (text, None),
        };
        Ok(Self {
            first: parse(first)?,
            second,
        })
    }
}

/// The text is not `ADDRESS/PREFIX`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid CIDR: expected one such as 10.96.0.0/16")]
pub struct CidrParseError;

/// Parses a CIDR and clears its host bits.
pub fn parse(text: &str) -> Result<IpNet, CidrParseError> {
    let net = pintle_kube_types::cidr::parse(text).ok_or(CidrParseError)?;
    Ok(net.trunc())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cidr_is_normalised_and_ordered() {
        let cidr = parse("10.1.2.3/16").unwrap();
        assert_eq!(cidr.to_string(), "10.1.0.0/16");
        assert!(ClusterCidr::from(cidr).contains("10.1.255.255".parse().unwrap()));
        assert!(!ClusterCidr::from(cidr).contains("10.2.0.0".parse().unwrap()));
        assert!(overlaps(parse("0.0.0.0/0").unwrap(), cidr));
        assert_eq!(size(parse("fd00::1/108").unwrap()), 1 << 20);
        for bad in [
            "",
            "10.0.0.0",
            "10.0.0.0/33",
            "x/8",
            "10.0.0.0/+8",
            "10.0.0.0/",
        ] {
            assert_eq!(parse(bad), Err(CidrParseError), "{bad}");
        }
    }
}
