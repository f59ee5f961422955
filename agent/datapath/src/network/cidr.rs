//! Address ranges in CIDR notation, of either family.
//!
//! Pure; watches and changes nothing.

use std::fmt;
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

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
    #[error("`{0}` has bits set after its prefix; the range is {1}")]
    HostBits(String, String),
}

/// An address of one of the two families.
pub trait Address: Copy + Eq + Ord + Hash + fmt::Display + fmt::Debug + Into<IpAddr> {
    /// Its length.
    const BITS: u8;
    /// The family's name as Kubernetes has it.
    const FAMILY: &'static str;
    /// As a number, in the lowest [`BITS`](Self::BITS).
    fn number(self) -> u128;
    /// The address with a number; higher bits do not count.
    fn of(number: u128) -> Self;
    /// An address, if it is of this family.
    fn try_from_ip(address: IpAddr) -> Option<Self>;
}

impl Address for Ipv4Addr {
    const BITS: u8 = 32;
    const FAMILY: &'static str = "IPv4";

    fn number(self) -> u128 {
        self.to_bits().into()
    }

    fn of(number: u128) -> Self {
        let [.., a, b, c, d] = number.to_be_bytes();
        Self::new(a, b, c, d)
    }

    fn try_from_ip(address: IpAddr) -> Option<Self> {
        match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }
    }
}

impl Address for Ipv6Addr {
    const BITS: u8 = 128;
    const FAMILY: &'static str = "IPv6";

    fn number(self) -> u128 {
        self.to_bits()
    }

    fn of(number: u128) -> Self {
        Self::from_bits(number)
    }

    fn try_from_ip(address: IpAddr) -> Option<Self> {
        match address {
            IpAddr::V4(_) => None,
            IpAddr::V6(address) => Some(address),
        }
    }
}

/// Network address and prefix length.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Cidr<A = Ipv4Addr> {
    network: A,
    prefix: u8,
}

/// The same of IPv6.
pub type Cidr6 = Cidr<Ipv6Addr>;

impl Cidr {
    /// Every address; the first range in order.
    pub const ALL: Self = Self {
        network: Ipv4Addr::UNSPECIFIED,
        prefix: 0,
    };

    /// The netmask as an address.
    pub fn netmask(&self) -> Ipv4Addr {
        self.mask()
    }

    /// Last address of the range.
    pub fn broadcast(&self) -> Ipv4Addr {
        Ipv4Addr::of(self.network.number() | !mask(32, self.prefix))
    }
}

impl Cidr6 {
    /// Every address; the first range in order.
    pub const ALL_6: Self = Self {
        network: Ipv6Addr::UNSPECIFIED,
        prefix: 0,
    };
}

impl<A: Address> Cidr<A> {
    /// The range of `prefix` bits around `address`; prefixes longer than an address count as that.
    pub fn around(address: A, prefix: u8) -> Self {
        let prefix = prefix.min(A::BITS);
        Self {
            network: A::of(address.number() & mask(A::BITS, prefix)),
            prefix,
        }
    }

    /// One address alone.
    pub fn one(address: A) -> Self {
        Self::around(address, A::BITS)
    }

    /// First address of the range.
    pub fn network(&self) -> A {
        self.network
    }

    /// Prefix length.
    pub fn prefix(&self) -> u8 {
        self.prefix
    }

    /// The bits of the prefix, all set, as an address.
    pub fn mask(&self) -> A {
        A::of(mask(A::BITS, self.prefix))
    }

    /// Number of addresses, the first and the last included; of more than can be counted, that many.
    pub fn size(&self) -> u64 {
        1_u64
            .checked_shl((A::BITS - self.prefix).into())
            .unwrap_or(u64::MAX)
    }

    /// The `index`th address of the range.
    pub fn nth(&self, index: u64) -> Option<A> {
        (index < self.size()).then(|| A::of(self.network.number() | u128::from(index)))
    }

    /// Whether `address` is in the range.
    pub fn contains(&self, address: A) -> bool {
        address.number() & mask(A::BITS, self.prefix) == self.network.number()
    }

    /// Position of `address` in the range, if that can be counted.
    pub fn index_of(&self, address: A) -> Option<u64> {
        let index = address.number().checked_sub(self.network.number())?;
        u64::try_from(index).ok().filter(|_| self.contains(address))
    }

    /// Whether the two ranges have an address in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other.network) || other.contains(self.network)
    }

    /// Whether everything in the other range is in this one too.
    pub fn covers(&self, other: &Self) -> bool {
        self.prefix <= other.prefix && self.contains(other.network)
    }
}

fn mask(bits: u8, prefix: u8) -> u128 {
    let rest = u128::MAX
        .checked_shl((bits - prefix).into())
        .unwrap_or_default();
    rest & (u128::MAX >> (128 - bits))
}

impl<A: Address> FromStr for Cidr<A> {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let (address, prefix) = pintle_kube_types::cidr::parse(text)
            .and_then(|net| Some((A::try_from_ip(net.addr())?, net.prefix_len())))
            .ok_or_else(|| CidrError::Malformed {
                text: text.to_owned(),
                family: A::FAMILY,
                most: A::BITS,
            })?;
        let cidr = Self::around(address, prefix);
        if cidr.network != address {
            return Err(CidrError::HostBits(text.to_owned(), cidr.to_string()));
        }
        Ok(cidr)
    }
}

impl<A: Address> fmt::Display for Cidr<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)
    }
}

impl<A: Address> fmt::Debug for Cidr<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A range of either family; those of IPv4 come first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum IpRange {
    /// Of IPv4.
    V4(Cidr),
    /// Of IPv6.
    V6(Cidr6),
}

impl<A: Address> From<Cidr<A>> for IpRange {
    fn from(range: Cidr<A>) -> Self {
        Self::around(range.network.into(), range.prefix)
    }
}

impl IpRange {
    /// The first range in order.
    pub const FIRST: Self = Self::V4(Cidr::ALL);

    /// The range of `prefix` bits around `address`.
    pub fn around(address: IpAddr, prefix: u8) -> Self {
        match address {
            IpAddr::V4(address) => Self::V4(Cidr::around(address, prefix)),
            IpAddr::V6(address) => Self::V6(Cidr::around(address, prefix)),
        }
    }

    /// One address alone.
    pub fn one(address: IpAddr) -> Self {
        Self::around(address, 128)
    }

    /// The range that a text means in which bits may be set after the prefix.
    pub fn around_text(text: &str) -> Option<Self> {
        let net: pintle_kube_types::cidr::IpNet = text.parse().ok()?;
        Some(Self::around(net.addr(), net.prefix_len()))
    }

    /// Prefix length.
    pub fn prefix(&self) -> u8 {
        match self {
            Self::V4(range) => range.prefix(),
            Self::V6(range) => range.prefix(),
        }
    }

    /// First address of the range.
    pub fn network(&self) -> IpAddr {
        match self {
            Self::V4(range) => range.network.into(),
            Self::V6(range) => range.network.into(),
        }
    }

    /// The range, if it is of this family.
    pub fn of<A: Address>(&self) -> Option<Cidr<A>> {
        Some(Cidr::around(A::try_from_ip(self.network())?, self.prefix()))
    }

    /// Whether `address` is in the range.
    pub fn contains(&self, address: IpAddr) -> bool {
        match (self, address) {
            (Self::V4(range), IpAddr::V4(address)) => range.contains(address),
            (Self::V6(range), IpAddr::V6(address)) => range.contains(address),
            _ => false,
        }
    }

    /// Whether everything in the other range is in this one too.
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::V4(range), Self::V4(other)) => range.covers(other),
            (Self::V6(range), Self::V6(other)) => range.covers(other),
            _ => false,
        }
    }
}

/// The ranges of a whole cluster: one of IPv4 and, where it has that too, one of IPv6. As text, in that
/// order with a comma between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterCidr {
    /// Of IPv4.
    pub v4: Cidr,
    /// Of IPv6.
    pub v6: Option<Cidr6>,
}

impl ClusterCidr {
    /// Those that there are.
    pub fn ranges(&self) -> Vec<IpRange> {
        let second = self.v6.map(IpRange::V6);
        [IpRange::V4(self.v4)].into_iter().chain(second).collect()
    }
}

impl FromStr for ClusterCidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let (v4, v6) = match text.split_once(',') {
            Some((v4, v6)) => (v4, Some(v6.parse()?)),
            None => (text, None),
        };
        Ok(Self {
            v4: v4.parse()?,
            v6,
        })
    }
}

impl FromStr for IpRange {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        if text.contains(':') {
            text.parse().map(Self::V6)
        } else {
            text.parse().map(Self::V4)
        }
    }
}

impl fmt::Display for IpRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(range) => range.fmt(f),
            Self::V6(range) => range.fmt(f),
        }
    }
}

impl fmt::Debug for IpRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_and_counted() {
        let cidr: Cidr = "10.244.1.0/24".parse().unwrap();
        assert_eq!(cidr.size(), 256);
        assert_eq!(cidr.nth(1), Some(Ipv4Addr::new(10, 244, 1, 1)));
        assert_eq!(cidr.nth(256), None);
        assert_eq!(cidr.broadcast(), Ipv4Addr::new(10, 244, 1, 255));
        assert!(cidr.contains(Ipv4Addr::new(10, 244, 1, 77)));
        assert!(!cidr.contains(Ipv4Addr::new(10, 244, 2, 1)));
        assert_eq!(cidr.index_of(Ipv4Addr::new(10, 244, 1, 9)), Some(9));
        let all: Cidr = "0.0.0.0/0".parse().unwrap();
        assert!(all.contains(Ipv4Addr::BROADCAST));
        assert!(all.overlaps(&cidr) && cidr.overlaps(&all));
        let one: Cidr = "10.0.0.1/32".parse().unwrap();
        assert_eq!((one.size(), one.nth(0)), (1, Some(one.network())));
    }

    #[test]
    fn ranges_of_ipv6_are_read_and_counted() {
        let cidr: Cidr6 = "fd00:244:0:1::/64".parse().unwrap();
        assert_eq!(cidr.size(), u64::MAX);
        assert_eq!(cidr.nth(2).unwrap().to_string(), "fd00:244:0:1::2");
        assert_eq!(cidr.index_of("fd00:244:0:1::a".parse().unwrap()), Some(10));
        assert_eq!(cidr.index_of("fd00:244:0:2::a".parse().unwrap()), None);
        let services: Cidr6 = "fd00:96::/108".parse().unwrap();
        assert_eq!(services.size(), 1 << 20);
        let all: IpRange = "::/0".parse().unwrap();
        assert!(all.covers(&IpRange::V6(cidr)) && !all.covers(&IpRange::FIRST));
        assert!(all.contains("::1".parse().unwrap()) && !all.contains("1.1.1.1".parse().unwrap()));
        let error = "fd00::1/64".parse::<IpRange>().unwrap_err().to_string();
        assert!(error.contains("the range is fd00::/64"), "{error}");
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
        let error = |text: &str| text.parse::<Cidr>().unwrap_err().to_string();
        for text in ["10.0.0.0", "10.0.0/8", "10.0.0.0/33", "fd00::/8"] {
            assert!(error(text).ends_with("an IPv4 address, `/` and a prefix length up to 32"));
        }
        assert!(error("10.0.0.1/24").contains("the range is 10.0.0.0/24"));
    }
}
