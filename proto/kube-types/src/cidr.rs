//! Parses CIDRs. `ipnet` reads leading zeros as decimal, as Kubernetes does in stored objects; new input may not have
//! them, because other programs read them as octal (KEP-4858).

use std::net::IpAddr;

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

    proptest! {
        #[test]
        fn every_printed_cidr_parses(address: IpAddr, prefix in 0..=128_u8) {
            let parsed = parse_strict(&format!("{address}/{prefix}"));
            prop_assert_eq!(parsed, IpNet::new(address, prefix).ok());
        }
    }
}
