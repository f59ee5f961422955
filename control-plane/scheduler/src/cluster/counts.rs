//! Numbers by node or topology domain.

use std::collections::BTreeMap;

const PAGE: usize = 32;

/// An array of zeros that allocates only the pages that were written, so a small workload stays
/// small in a large cluster.
#[derive(Debug, Default)]
pub(crate) struct Paged<T> {
    pages: Vec<Option<Box<[T; PAGE]>>>,
}

impl<T: Copy + Default> Paged<T> {
    pub(crate) fn get(&self, index: usize) -> T {
        match self.pages.get(index / PAGE) {
            Some(Some(page)) => page[index % PAGE],
            _ => T::default(),
        }
    }

    pub(crate) fn get_mut(&mut self, index: usize) -> &mut T {
        if self.pages.len() <= index / PAGE {
            self.pages.resize_with(index / PAGE + 1, || None);
        }
        let page = self.pages[index / PAGE].get_or_insert_with(|| Box::new([T::default(); PAGE]));
        &mut page[index % PAGE]
    }
}

/// A count for each domain, which knows its minimum without a scan.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    by_domain: Paged<i32>,
    /// How many domains have each count other than zero.
    histogram: BTreeMap<i32, i32>,
    occupied: i32,
}

impl Counts {
    pub(crate) fn get(&self, domain: usize) -> i32 {
        self.by_domain.get(domain)
    }

    pub(crate) fn add(&mut self, domain: usize, amount: i32) {
        let count = self.by_domain.get_mut(domain);
        let before = *count;
        *count += amount;
        for (count, change) in [(before, -1), (before + amount, 1)] {
            if count != 0 {
                self.occupied += change;
                let domains = self.histogram.entry(count).or_default();
                *domains += change;
                if *domains == 0 {
                    self.histogram.remove(&count);
                }
            }
        }
    }

    /// The number of domains whose count is not zero.
    pub(crate) fn occupied(&self) -> i32 {
        self.occupied
    }

    /// The smallest count, if there are `domains` in all.
    pub(crate) fn minimum(&self, domains: i32) -> i32 {
        match self.histogram.first_key_value() {
            Some((count, _)) if self.occupied >= domains => *count,
            _ => 0,
        }
    }
}
