//! The CIDRs in a cluster's settings. Their host bits are cleared when they are parsed.

pub use pintle_kube_types::cidr::{
    CidrError, ClusterCidr, IpNet, Ipv4Net, overlaps, parse_pool, unroutable,
};
pub use pintle_kube_types::nat::is_endpoint;

/// The text is not `ADDRESS/PREFIX`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("invalid CIDR: expected one such as 10.96.0.0/16")]
pub struct CidrParseError;

/// Parses a CIDR and clears its host bits.
pub fn parse(text: &str) -> Result<IpNet, CidrParseError> {
    let net = pintle_kube_types::cidr::parse(text).ok_or(CidrParseError)?;
    Ok(net.trunc())
}

/// The CIDRs of one entry of an address pool.
pub type Pool = Vec<IpNet>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cidr_is_normalised_and_ordered() {
        let cidr = parse("10.1.2.3/16").unwrap();
        assert_eq!(cidr.to_string(), "10.1.0.0/16");
        assert!(overlaps(parse("0.0.0.0/0").unwrap(), cidr));
        assert_eq!(parse("fd00::1/108").unwrap().to_string(), "fd00::/108");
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
