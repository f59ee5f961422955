//! A running sum by namespace and priority. Its cost depends only on the number of distinct priorities. Pure.

use std::collections::{BTreeMap, HashMap};

/// Counts by priority. None is 0.
type Counts = BTreeMap<i32, usize>;

#[derive(Debug, Default)]
pub(super) struct Tally {
    total: usize,
    namespaces: HashMap<String, Counts>,
    /// The number of namespaces, by the highest priority that each has.
    highest: Counts,
}

fn increase(counts: &mut Counts, priority: i32, count: usize) {
    *counts.entry(priority).or_default() += count;
}

fn decrease(counts: &mut Counts, priority: i32, count: usize) {
    let left = counts.remove(&priority).unwrap_or(0).saturating_sub(count);
    if left > 0 {
        counts.insert(priority, left);
    }
}

fn at_least(counts: &Counts, priority: i32) -> usize {
    counts.range(priority..).map(|(_, count)| count).sum()
}

impl Tally {
    pub(super) fn total(&self) -> usize {
        self.total
    }

    pub(super) fn add(&mut self, namespace: &str, priority: i32, count: usize) {
        if count > 0 {
            self.total += count;
            self.edit(namespace, |counts| increase(counts, priority, count));
        }
    }

    /// Undoes an [`add`](Self::add).
    pub(super) fn subtract(&mut self, namespace: &str, priority: i32, count: usize) {
        if count > 0 {
            self.total -= count;
            self.edit(namespace, |counts| decrease(counts, priority, count));
        }
    }

    fn edit(&mut self, namespace: &str, edit: impl FnOnce(&mut Counts)) {
        let mut counts = self.namespaces.remove(namespace).unwrap_or_default();
        if let Some((priority, _)) = counts.last_key_value() {
            decrease(&mut self.highest, *priority, 1);
        }
        edit(&mut counts);
        if let Some((priority, _)) = counts.last_key_value() {
            increase(&mut self.highest, *priority, 1);
            self.namespaces.insert(namespace.to_owned(), counts);
        }
    }

    /// Of what has at least this priority: the sum in a namespace, and the number of other namespaces that have any.
    pub(super) fn split(&self, namespace: &str, priority: i32) -> (usize, usize) {
        let own = self.namespaces.get(namespace);
        let own = own.map_or(0, |counts| at_least(counts, priority));
        (
            own,
            at_least(&self.highest, priority) - usize::from(own > 0),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_split_reads_one_count_for_each_priority_however_many_workloads_wait() {
        let mut tally = Tally::default();
        for workload in 0..10_000 {
            tally.add(&(workload % 100).to_string(), workload / 5000, 1);
        }
        assert_eq!(tally.split("7", 1), (50, 99));
        assert_eq!((tally.namespaces["7"].len(), tally.highest.len()), (2, 1));
    }

    proptest! {
        #[test]
        fn the_sums_are_those_of_a_scan(mut entries in vec(("[abc]", -1..2, 0..3_usize), 0..20)) {
            let mut tally = Tally::default();
            for (namespace, priority, count) in &entries {
                tally.add(namespace, *priority, *count);
            }
            while let Some((home, least, count)) = entries.pop() {
                tally.subtract(&home, least, count);
                let (mut total, mut own, mut others) = (0, 0, HashSet::new());
                for (namespace, priority, count) in &entries {
                    total += count;
                    if *priority >= least && *namespace == home {
                        own += count;
                    } else if *priority >= least && *count > 0 {
                        others.insert(namespace);
                    }
                }
                prop_assert_eq!(tally.total(), total);
                prop_assert_eq!(tally.split(&home, least), (own, others.len()));
            }
            prop_assert!(tally.namespaces.is_empty() && tally.highest.is_empty());
        }
    }
}
