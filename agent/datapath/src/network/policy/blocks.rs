//! An index of the `ipBlock`s of some rules, so that a lookup visits only the CIDRs that contain its address. Pure.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use pintle_util::sort::CollectTree as _;

use super::rules::{Peer, Rule};
use crate::cidr;

/// A rule's position, and the block's in the rule if it has exceptions. Those without are interchangeable.
type BlockId = (usize, Option<usize>);

#[derive(Debug, Default, PartialEq, Eq)]
struct Mentions {
    allowed: BTreeSet<BlockId>,
    excepted: BTreeSet<BlockId>,
}

/// Every CIDR that the rules name, as a block or as an exception.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Blocks {
    cidrs: BTreeMap<IpNet, Mentions>,
    prefixes: BTreeSet<u8>,
}

impl Blocks {
    pub(super) fn of<'a>(rules: impl IntoIterator<Item = &'a Rule>) -> Self {
        let mut cidrs: BTreeMap<IpNet, Mentions> = BTreeMap::new();
        for (rule, Rule { peers, .. }) in rules.into_iter().enumerate() {
            for (position, peer) in peers.iter().enumerate() {
                let Peer::Block(block) = peer else { continue };
                let id = (rule, (!block.except.is_empty()).then_some(position));
                cidrs.entry(block.range).or_default().allowed.insert(id);
                for cidr in &block.except {
                    cidrs.entry(*cidr).or_default().excepted.insert(id);
                }
            }
        }
        let prefixes = cidrs.keys().map(IpNet::prefix_len).collect_tree();
        Self { cidrs, prefixes }
    }

    pub(super) fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.cidrs.keys().copied()
    }

    pub(super) fn names(&self, cidr: IpNet) -> bool {
        self.cidrs.contains_key(&cidr)
    }

    /// The positions of the rules with a block that contains `cidr`, outside that block's exceptions.
    pub(super) fn rules_for(&self, cidr: IpNet) -> BTreeSet<usize> {
        let prefixes = self.prefixes.range(..=cidr.prefix_len());
        let wider = prefixes.map(|prefix| cidr::around(cidr.network(), *prefix));
        let mentions: Vec<&Mentions> = wider.filter_map(|it| self.cidrs.get(&it)).collect();
        let allowed = mentions.iter().flat_map(|it| &it.allowed);
        allowed
            .filter(|id| !mentions.iter().any(|it| it.excepted.contains(id)))
            .map(|(rule, _)| *rule)
            .collect_tree()
    }
}
