//! Parses CIDRs. `ipnet` reads leading zeros as decimal, as Kubernetes does in stored objects; new input may not have
//! them, because other programs read them as octal (KEP-4858).

use std::net::IpAddr;

use ipnet::IpAdd;

pub use ipnet::{IpNet, Ipv4Net, Ipv6Net};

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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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

    proptest! {
        #[test]
        fn every_printed_cidr_parses(address: IpAddr, prefix in 0..=128_u8) {
            let parsed = parse_strict(&format!("{address}/{prefix}"));
            prop_assert_eq!(parsed, IpNet::new(address, prefix).ok());
        }
    }
}
