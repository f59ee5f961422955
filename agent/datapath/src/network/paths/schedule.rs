//! The probes that are due, in a background and an urgent class. Pure.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use tokio::time::Instant;

/// At most one probe for each target.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// When it is due, and whether it is urgent.
    probes: BTreeMap<IpNet, (Instant, bool)>,
    classes: [BTreeSet<(Instant, IpNet)>; 2],
}

impl Schedule {
    /// Replaces or cancels a target's probe.
    pub(super) fn set(&mut self, target: IpNet, probe: Option<(Instant, bool)>) {
        if let Some((due, is_urgent)) = self.probes.remove(&target) {
            self.classes[usize::from(is_urgent)].remove(&(due, target));
        }
        if let Some((due, is_urgent)) = probe {
            self.probes.insert(target, (due, is_urgent));
            self.classes[usize::from(is_urgent)].insert((due, target));
        }
    }

    /// When to start which probe, given the `earliest` start of each class that may start one.
    pub(super) fn first(&self, earliest: [Option<Instant>; 2]) -> Option<(Instant, IpNet)> {
        let starts = self
            .classes
            .iter()
            .zip(earliest)
            .filter_map(|(class, earliest)| {
                let &(due, target) = class.first()?;
                Some((due.max(earliest?), due, target))
            });
        starts.min().map(|(start, _, target)| (start, target))
    }
}
