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

    /// `of` the count of each of the first `domains`.
    pub(crate) fn map<T: Clone>(&self, domains: usize, of: impl Fn(i32) -> T) -> Vec<T> {
        let mut values = vec![of(0); domains];
        for (values, page) in values.chunks_mut(PAGE).zip(&self.by_domain.pages) {
            let Some(page) = page else { continue };
            for (value, count) in values.iter_mut().zip(page.iter()) {
                *value = of(*count);
            }
        }
        values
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_equals_get_across_missing_pages() {
        let mut counts = Counts::default();
        for (domain, amount) in [(0, 1), (PAGE - 1, 2), (2 * PAGE + 1, 3)] {
            counts.add(domain, amount);
        }
        for domains in 0..4 * PAGE {
            let expected: Vec<_> = (0..domains).map(|it| counts.get(it) + 7).collect();
            assert_eq!(counts.map(domains, |it| it + 7), expected);
        }
    }
}
