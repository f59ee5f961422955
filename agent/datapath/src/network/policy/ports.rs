//! Sets of ports.
//!
//! Pure; watches and changes nothing.

use std::collections::BTreeSet;

use pintle_ebpf_abi::tiers::{OTHER_PROTOCOLS, listed_protocol};
use pintle_util::sort::CollectTree as _;

use crate::service::PortPrefix;

const LAST: u16 = u16::MAX;
/// All that a set can list, in order.
const PROTOCOLS: [u8; 4] = [OTHER_PROTOCOLS, 6, 17, 132];

/// Ports of one protocol that follow each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortRange {
    /// `IPPROTO_TCP`, `IPPROTO_UDP`, `IPPROTO_SCTP` or, with all ports, [`OTHER_PROTOCOLS`].
    pub(super) protocol: u8,
    pub(super) first: u16,
    pub(super) last: u16,
}

impl PortRange {
    /// Every port of a protocol.
    pub(super) fn all(protocol: u8) -> Self {
        Self {
            protocol,
            first: 0,
            last: LAST,
        }
    }

    pub(super) fn one(protocol: u8, port: u16) -> Self {
        Self {
            protocol,
            first: port,
            last: port,
        }
    }

    /// The few prefixes that are the same ports.
    fn prefixes(self) -> impl Iterator<Item = PortPrefix> {
        let (mut next, last) = (u32::from(self.first), u32::from(self.last));
        std::iter::from_fn(move || {
            if next > last {
                return None;
            }
            // As many ports as the first one is aligned for, and as are left.
            let aligned = next.trailing_zeros().min(16);
            let left = (last - next + 1).ilog2();
            let bits = aligned.min(left);
            let prefix = PortPrefix {
                protocol: self.protocol,
                port: u16::try_from(next).ok()?,
                prefix: u8::try_from(16 - bits).ok()?,
            };
            next += 1 << bits;
            Some(prefix)
        })
    }
}

impl From<PortPrefix> for PortRange {
    fn from(prefix: PortPrefix) -> Self {
        let rest = LAST.checked_shr(prefix.prefix.into()).unwrap_or_default();
        Self {
            protocol: prefix.protocol,
            first: prefix.port,
            last: prefix.port | rest,
        }
    }
}

/// What is allowed with an address. Equal sets are equal values, whatever they were made of.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ports {
    /// Everything, protocols without ports too.
    Every,
    /// These: in order, none touching the next one.
    These(Vec<PortRange>),
}

impl Ports {
    pub(super) const NONE: Self = Self::These(Vec::new());

    pub(super) fn of(ranges: impl IntoIterator<Item = PortRange>) -> Self {
        let mut ports = Self::NONE;
        ports.extend(ranges);
        ports
    }

    pub(super) fn extend(&mut self, ranges: impl IntoIterator<Item = PortRange>) {
        let Self::These(own) = self else { return };
        let ordered: BTreeSet<PortRange> = own.drain(..).chain(ranges).collect_tree();
        for range in ordered {
            match own.last_mut() {
                Some(before)
                    if before.protocol == range.protocol
                        && u32::from(range.first) <= u32::from(before.last) + 1 =>
                {
                    before.last = before.last.max(range.last);
                }
                _ => own.push(range),
            }
        }
        if *own == PROTOCOLS.map(PortRange::all) {
            *self = Self::Every;
        }
    }

    fn complement(&self) -> Self {
        let Self::These(own) = self else {
            return Self::NONE;
        };
        let mut gaps = Vec::new();
        for protocol in PROTOCOLS {
            let gap = |first, last| PortRange {
                protocol,
                first,
                last,
            };
            let mut next = Some(0);
            for range in own.iter().filter(|it| it.protocol == protocol) {
                let first = next.filter(|first| *first < range.first);
                gaps.extend(first.map(|first| gap(first, range.first - 1)));
                next = range.last.checked_add(1);
            }
            gaps.extend(next.map(|first| gap(first, LAST)));
        }
        Self::of(gaps)
    }

    /// The difference.
    pub(super) fn without(&self, other: &Self) -> Self {
        if *other == Self::Every {
            return Self::NONE;
        }
        let mut rest = self.complement();
        rest.join([other]);
        rest.complement()
    }

    /// The intersection.
    pub(super) fn within(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::Every, only) | (only, Self::Every) => only.clone(),
            _ => self.without(&other.complement()),
        }
    }

    /// Whether a port is in it.
    pub(super) fn has(&self, protocol: u8, port: u16) -> bool {
        match self {
            Self::Every => true,
            Self::These(ranges) => ranges.iter().any(|range| {
                range.protocol == listed_protocol(protocol)
                    && (range.first..=range.last).contains(&port)
            }),
        }
    }

    /// Adds what other sets have.
    pub(super) fn join<'a>(&mut self, others: impl IntoIterator<Item = &'a Self>) {
        let mut all = Vec::new();
        for other in others {
            match other {
                Self::Every => *self = Self::Every,
                Self::These(ranges) => all.extend_from_slice(ranges),
            }
        }
        self.extend(all);
    }

    pub(super) fn prefixes(&self) -> Vec<PortPrefix> {
        match self {
            Self::Every => Vec::new(),
            Self::These(ranges) => ranges.iter().flat_map(|range| range.prefixes()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range(protocol: u8, first: u16, last: u16) -> PortRange {
        PortRange {
            protocol,
            first,
            last,
        }
    }

    #[test]
    fn equal_sets_are_equal_values() {
        let ports = Ports::of([range(6, 80, 90), range(17, 53, 53), range(6, 91, 95)]);
        assert_eq!(ports, Ports::of([range(17, 53, 53), range(6, 80, 95)]));
        let mut all = ports.clone();
        all.join([&Ports::Every]);
        assert_eq!(all, Ports::Every);
        assert_eq!(Ports::of([PortRange::all(6)]).prefixes().len(), 1);
    }

    proptest! {
        #[test]
        fn prefixes_are_the_same_ports(first in any::<u16>(), length in any::<u16>()) {
            let whole = range(6, first, first.saturating_add(length));
            let prefixes: Vec<PortPrefix> = whole.prefixes().collect();
            prop_assert!(prefixes.len() <= 30);
            prop_assert_eq!(
                Ports::of(prefixes.iter().copied().map(PortRange::from)),
                Ports::of([whole])
            );
            let count: u32 = prefixes.iter().map(|prefix| 1 << (16 - prefix.prefix)).sum();
            prop_assert_eq!(count, u32::from(whole.last - whole.first) + 1);
        }
    }
}
