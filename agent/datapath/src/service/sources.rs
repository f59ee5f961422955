//! Whom a load balancer's address is for: `loadBalancerSourceRanges`.
//!
//! Pure. As with kube-proxy the ranges hold for that address only, not for node ports and external
//! addresses, and for clients inside the cluster too. Who reacts next: [`table`](super::table), which
//! compares them with the map.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServiceSpec;
use pintle_util::sort::CollectTree as _;

use super::desired::Family;
use crate::cidr;

/// Ranges of addresses, and whether clients from there are let in; the longest one counts.
pub(super) type Sources = BTreeMap<IpNet, bool>;

/// The clients of the Service's load balancer who come by a family; `None`: everybody. The unspecified
/// address stands for the node itself, whatever addresses it has.
pub(super) fn of(spec: &ServiceSpec, family: Family, node: Option<IpAddr>) -> Option<Sources> {
    let texts = spec.load_balancer_source_ranges.iter().flatten();
    // Ranges of one family restrict nobody who comes by the other.
    let is_ours = |text: &&String| text.contains(':') == (family == Family::V6);
    let texts: Vec<&String> = texts.filter(is_ours).collect();
    if texts.is_empty() {
        return None;
    }
    let mut sources: Sources = texts
        .into_iter()
        .filter_map(|text| cidr::around_text(text.trim()))
        .map(|range| (range, true))
        .collect_tree();
    let has_node = node.is_some_and(|node| sources.keys().any(|range| range.contains(&node)));
    sources.insert(IpNet::from(family.unspecified()), has_node);
    Some(sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(ranges: &[&str]) -> Option<Vec<(String, bool)>> {
        sources_of(Family::V4, ranges)
    }

    fn sources_of(family: Family, ranges: &[&str]) -> Option<Vec<(String, bool)>> {
        let spec = ServiceSpec {
            load_balancer_source_ranges: Some(ranges.iter().map(|&text| text.into()).collect()),
            ..ServiceSpec::default()
        };
        let sources = of(&spec, family, Some([192, 0, 2, 7].into()))?;
        let named = sources.into_iter();
        Some(
            named
                .map(|(range, is_in)| (range.to_string(), is_in))
                .collect(),
        )
    }

    #[test]
    fn the_node_is_let_in_where_its_address_is() {
        let named = |list: &[(&str, bool)]| {
            let own = list
                .iter()
                .map(|(range, is_in)| ((*range).to_owned(), *is_in));
            Some(own.collect())
        };
        assert_eq!(
            sources(&["192.0.2.9/24 "]),
            named(&[("0.0.0.0/32", true), ("192.0.2.0/24", true)])
        );
        assert_eq!(
            sources(&["0.0.0.0/1", "2001:db8::/64"]),
            named(&[("0.0.0.0/1", true), ("0.0.0.0/32", false)])
        );
        assert_eq!(
            sources_of(Family::V6, &["0.0.0.0/1", "2001:db8::1/64"]),
            named(&[("::/128", false), ("2001:db8::/64", true)])
        );
        assert_eq!(sources(&[]), None);
        assert_eq!(sources(&["2001:db8::/64"]), None);
        assert_eq!(
            sources(&["nonsense"]),
            named(&[("0.0.0.0/32", false)]),
            "what cannot be read lets nobody in"
        );
    }
}
