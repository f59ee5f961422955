//! Which part of the cluster's pod range each node has. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use pintle_kube_types::cidr::{self, Ipv4Net, Ipv6Net};

use crate::ControllersError;

/// The division of a range into equal parts, and who has which.
#[derive(Debug, Clone)]
pub(crate) struct NodeRanges {
    cidr: Ipv4Net,
    /// Of the range of IPv6, of which each node has a /64 with the same place as its other one.
    cidr_6: Option<Ipv6Net>,
    mask: u8,
    count: u32,
    by_node: BTreeMap<String, u32>,
    used: BTreeSet<u32>,
    /// Of nodes that are gone. One whose object was deleted while it runs comes back within seconds,
    /// and its pods still have the addresses.
    former: BTreeMap<String, u32>,
    /// The ranges that were released and are free, with their last nodes.
    released: BTreeMap<u32, String>,
    /// Every range below this is used or released.
    fresh: u32,
    /// The nodes that found no free range.
    waiting: BTreeSet<String>,
}

impl NodeRanges {
    /// Divides `cidr` into ranges of prefix length `mask`.
    pub(crate) fn new(cidrs: &str, mask: u8) -> Result<Self, ControllersError> {
        let (cidr, second) = match cidrs.split_once(',') {
            Some((cidr, second)) => (cidr, Some(second)),
            None => (cidrs, None),
        };
        let wrong = |reason| ControllersError::PodCidr {
            cidr: cidrs.to_owned(),
            mask,
            reason,
        };
        let cidr: Ipv4Net = cidr
            .parse()
            .ok()
            .ok_or_else(|| wrong("expected an IPv4 CIDR such as 10.244.0.0/16"))?;
        let prefix = cidr.prefix_len();
        if mask > 30 {
            return Err(wrong("a node needs at least two addresses"));
        }
        if prefix > mask {
            return Err(wrong("it is smaller than one node's podCIDR"));
        }
        if mask - prefix > 16 {
            return Err(wrong("it would yield more than 65536 subnets"));
        }
        let is_large = |net: &Ipv6Net| net.prefix_len() <= 64 - (mask - prefix);
        let cidr_6 = match second.map(|second| second.parse().ok().filter(is_large)) {
            Some(None) => {
                return Err(wrong(
                    "the second CIDR must be IPv6, with a /64 for each IPv4 subnet",
                ));
            }
            Some(net) => net,
            None => None,
        };
        Ok(Self {
            cidr,
            cidr_6,
            mask,
            count: 1 << (mask - prefix),
            by_node: BTreeMap::new(),
            used: BTreeSet::new(),
            former: BTreeMap::new(),
            released: BTreeMap::new(),
            fresh: 0,
            waiting: BTreeSet::new(),
        })
    }

    fn size(&self) -> u32 {
        1 << (32 - self.mask)
    }

    fn format(&self, index: u32) -> String {
        let address = Ipv4Addr::from(self.cidr.network().to_bits() + index * self.size());
        format!("{address}/{}", self.mask)
    }

    /// The range of IPv6 that goes with a node's other one, where the cluster has that.
    pub(crate) fn second(&self, cidr: &str) -> Option<String> {
        let index = self.index(cidr)?;
        let address = cidr::nth(self.cidr_6?.into(), u128::from(index) << 64)?;
        Some(format!("{address}/64"))
    }

    fn index(&self, cidr: &str) -> Option<u32> {
        let network = cidr.parse::<Ipv4Net>().ok()?.network();
        let offset = cidr::index_of(self.cidr.into(), network.into())?;
        Some(u32::try_from(offset).ok()? / self.size())
    }

    /// Notes that a node has a range already.
    pub(crate) fn occupy(&mut self, node: &str, cidr: &str) {
        if let Some(index) = self.index(cidr)
            && !self.used.contains(&index)
        {
            self.assign(node, index);
        }
    }

    fn assign(&mut self, node: &str, index: u32) {
        if let Some(last) = self.released.remove(&index)
            && self.former.get(&last) == Some(&index)
        {
            self.former.remove(&last);
        }
        self.waiting.remove(node);
        self.used.insert(index);
        self.by_node.insert(node.to_owned(), index);
    }

    /// A range for a node: the one it has, the one it had, or the first free one, those that
    /// nobody had before the others. `None` when all are taken.
    pub(crate) fn allocate(&mut self, node: &str) -> Option<String> {
        if let Some(index) = self.by_node.get(node) {
            return Some(self.format(*index));
        }
        while self.used.contains(&self.fresh) || self.released.contains_key(&self.fresh) {
            self.fresh += 1;
        }
        let fresh = (self.fresh < self.count).then_some(&self.fresh);
        let Some(&index) = self
            .former
            .get(node)
            .or(fresh)
            .or_else(|| self.released.keys().next())
        else {
            self.waiting.insert(node.to_owned());
            return None;
        };
        self.assign(node, index);
        Some(self.format(index))
    }

    /// Takes back the range of a node that is gone. Returns the nodes that should ask again.
    pub(crate) fn release(&mut self, node: &str) -> BTreeSet<String> {
        if let Some(index) = self.by_node.remove(node) {
            self.used.remove(&index);
            self.former.insert(node.to_owned(), index);
            self.released.insert(index, node.to_owned());
        }
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ranges_are_handed_out_and_taken_back() {
        let mut ranges = NodeRanges::new("10.244.0.0/16", 24).expect("valid");
        ranges.occupy("old", "10.244.0.0/24");
        assert_eq!(ranges.allocate("a").as_deref(), Some("10.244.1.0/24"));
        assert_eq!(ranges.allocate("b").as_deref(), Some("10.244.2.0/24"));
        assert_eq!(ranges.allocate("a").as_deref(), Some("10.244.1.0/24"));
        ranges.release("old");
        ranges.release("a");
        assert_eq!(ranges.allocate("c").as_deref(), Some("10.244.3.0/24"));
        assert_eq!(ranges.allocate("a").as_deref(), Some("10.244.1.0/24"));
        assert_eq!(ranges.allocate("old").as_deref(), Some("10.244.0.0/24"));
    }

    #[test]
    fn with_ipv6_a_node_has_two_ranges() {
        let mut ranges = NodeRanges::new("10.244.0.0/16,fd00:244::/48", 24).expect("valid");
        assert_eq!(ranges.allocate("a").as_deref(), Some("10.244.0.0/24"));
        assert_eq!(
            ranges.second("10.244.0.0/24").as_deref(),
            Some("fd00:244::/64")
        );
        assert_eq!(
            ranges.second("10.244.18.0/24").as_deref(),
            Some("fd00:244:0:12::/64")
        );
        assert!(NodeRanges::new("10.244.0.0/16,fd00:244::/57", 24).is_err());
        let one = NodeRanges::new("10.244.0.0/16", 24).expect("valid");
        assert_eq!(one.second("10.244.0.0/24"), None);
    }

    #[test]
    fn a_range_somebody_had_is_given_away_when_there_is_no_other() {
        let mut ranges = NodeRanges::new("10.1.2.0/23", 24).expect("valid");
        ranges.allocate("a");
        ranges.release("a");
        assert_eq!(ranges.allocate("b").as_deref(), Some("10.1.3.0/24"));
        assert_eq!(ranges.allocate("c").as_deref(), Some("10.1.2.0/24"));
        assert_eq!(ranges.allocate("a"), None);
    }

    #[test]
    fn a_range_as_large_as_a_nodes_serves_one_node() {
        let mut ranges = NodeRanges::new("10.1.2.0/24", 24).expect("valid");
        assert_eq!(ranges.allocate("a").as_deref(), Some("10.1.2.0/24"));
        assert_eq!(ranges.allocate("b"), None);
    }

    #[test]
    fn unusable_ranges_are_refused() {
        for (cidr, mask) in [
            ("10.0.0.0", 24),
            ("10.0.0.0/33", 24),
            ("x/16", 24),
            ("10.0.0.0/25", 24),
            ("10.0.0.0/16", 31),
            ("10.0.0.0/4", 24),
        ] {
            assert!(NodeRanges::new(cidr, mask).is_err(), "{cidr} {mask}");
        }
    }

    proptest! {
        #[test]
        fn no_two_nodes_share_a_range(steps in prop::collection::vec((any::<bool>(), 0_u8..12), 0..60)) {
            let mut ranges = NodeRanges::new("10.0.0.0/21", 24).expect("valid");
            let mut held: BTreeMap<u8, String> = BTreeMap::new();
            for (take, node) in steps {
                let name = format!("n{node}");
                if take {
                    if let Some(cidr) = ranges.allocate(&name) {
                        held.insert(node, cidr);
                    } else {
                        prop_assert_eq!(held.len(), 8);
                    }
                } else {
                    ranges.release(&name);
                    held.remove(&node);
                }
                let distinct: BTreeSet<&String> = held.values().collect();
                prop_assert_eq!(distinct.len(), held.len());
            }
        }
    }

    #[test]
    fn a_release_concerns_only_the_nodes_that_wait() {
        let mut ranges = NodeRanges::new("10.0.0.0/8", 24).unwrap();
        let all: BTreeSet<_> = (0..65_536)
            .filter_map(|node| ranges.allocate(&node.to_string()))
            .collect();
        assert_eq!(all.len(), 65_536);
        assert_eq!(ranges.allocate("late"), None);
        assert_eq!(ranges.release("7"), ["late".to_owned()].into());
        assert!(ranges.release("8").is_empty());
        ranges.occupy("preset", "10.0.7.0/24");
        assert_eq!(ranges.allocate("late").unwrap(), "10.0.8.0/24");
        assert_eq!([ranges.allocate("7"), ranges.allocate("8")], [None, None]);
    }
}
