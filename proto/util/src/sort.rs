//! Sorting, compiled once.
//!
//! The standard library compiles its sort again for each closure, and for each `collect()` into a B-tree. The methods
//! here share one sort, of indices. They call the comparison indirectly, so a measured hot path may prefer the standard ones.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

/// Stable sorts with the results of `sort`, `sort_by`, `sort_by_key` and `sort_by_cached_key`.
pub trait Order<T> {
    /// Sorts by a comparison.
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts in ascending order.
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }

    /// Sorts by a key, which is computed for each comparison.
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|left, right| key(left).cmp(&key(right)));
    }

    /// Sorts by a key, which is computed once for each item.
    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let mut compare = |left: usize, right: usize| compare(&self[left], &self[right]);
        let sources = sorted_indices(self.len(), &mut compare);
        permute(sources, &mut |left, right| self.swap(left, right));
    }

    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        let sources = sorted_indices(keys.len(), &mut |left, right| keys[left].cmp(&keys[right]));
        permute(sources, &mut |left, right| self.swap(left, right));
    }
}

/// For each position, the index of the item that belongs there. Empty, and not allocated, if no item has to move.
#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if (1..len).all(|index| compare(index - 1, index).is_le()) {
        return Vec::new();
    }
    let mut indices: Vec<usize> = (0..len).collect();
    indices.sort_by(|left, right| compare(*left, *right));
    indices
}

/// Moves each item to its position, one cycle of the permutation at a time.
#[inline(never)]
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;
        loop {
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

/// A B-tree that is built by insertion, which needs no sort. Its nodes can stay half empty, so a large and long-lived
/// one is smaller with `collect()`.
pub trait Tree<Item>: Sized {
    /// As `from_iter`: the last value of a key wins.
    fn from_items(items: impl IntoIterator<Item = Item>) -> Self;
}

fn extended<C: Default + Extend<I::Item>, I: IntoIterator>(items: I) -> C {
    let mut tree = C::default();
    tree.extend(items);
    tree
}

impl<K: Ord, V> Tree<(K, V)> for BTreeMap<K, V> {
    fn from_items(items: impl IntoIterator<Item = (K, V)>) -> Self {
        extended(items)
    }
}

impl<T: Ord> Tree<T> for BTreeSet<T> {
    fn from_items(items: impl IntoIterator<Item = T>) -> Self {
        extended(items)
    }
}

impl Tree<(String, Value)> for Map<String, Value> {
    fn from_items(items: impl IntoIterator<Item = (String, Value)>) -> Self {
        extended(items)
    }
}

impl<Item, E, C: Tree<Item>> Tree<Result<Item, E>> for Result<C, E> {
    fn from_items(items: impl IntoIterator<Item = Result<Item, E>>) -> Self {
        let mut failure = None;
        let items = items.into_iter();
        let tree =
            C::from_items(items.map_while(|item| item.map_err(|error| failure = Some(error)).ok()));
        failure.map_or(Ok(tree), Err)
    }
}

/// `collect()` into a [`Tree`].
pub trait CollectTree: Iterator + Sized {
    /// Inserts the items one by one.
    fn collect_tree<C: Tree<Self::Item>>(self) -> C {
        C::from_items(self)
    }
}

impl<I: Iterator> CollectTree for I {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_results_are_those_of_the_standard_library(pairs in prop::collection::vec((0..8_u8, any::<u8>()), 0..60)) {
            let sorted = |sort: fn(&mut [(u8, u8)])| {
                let mut pairs = pairs.clone();
                sort(&mut pairs);
                pairs
            };
            prop_assert_eq!(sorted(Order::order), sorted(<[_]>::sort_unstable));
            let stable = sorted(|pairs| pairs.sort_by_key(|pair| pair.0));
            prop_assert_eq!(&sorted(|pairs| pairs.order_by_key(|pair| pair.0)), &stable);
            prop_assert_eq!(&sorted(|pairs| pairs.order_by_cached_key(|pair| pair.0)), &stable);

            let items = || pairs.iter().copied();
            prop_assert_eq!(items().collect_tree::<BTreeMap<_, _>>(), items().collect::<BTreeMap<_, _>>());
            let checked = || items().map(|pair| if pair.1 < 5 { Err(pair) } else { Ok(pair) });
            let expected: Result<BTreeSet<_>, _> = checked().collect();
            prop_assert_eq!(checked().collect_tree::<Result<BTreeSet<_>, _>>(), expected);
        }
    }
}
