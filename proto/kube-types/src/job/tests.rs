//! Index sets against ordinary sets.

use proptest::collection::btree_set;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

#[test]
fn indexes_are_written_and_read_as_in_kubernetes() {
    let set: IndexSet = [9, 0, 1, 3, 4, 5].into_iter().collect();
    assert_eq!(set.to_string(), "0,1,3-5,9");
    for invalid in ["10", "0,0", "0-0", "1-2-3", "x", "1,", "-1", "2,1"] {
        assert!(IndexSet::parse(invalid, 10).is_err(), "{invalid}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn ranges_behave_as_sets(a in btree_set(0..30, 0..20), b in btree_set(0..30, 0..20), end in 0..35) {
        let [left, right] = [&a, &b].map(|set| set.iter().copied().collect::<IndexSet>());
        prop_assert!(left.union(&right).indexes().eq(&a | &b));
        prop_assert!(left.intersection(&right).indexes().eq(&a & &b));
        prop_assert!(left.complement(end).indexes().eq((0..end).filter(|index| !a.contains(index))));
        prop_assert!(IndexSet::stored(Some(&left.to_string()), end).indexes().eq(a.range(..end).copied()));
        prop_assert_eq!(left.contains(end), a.contains(&end));
        prop_assert_eq!(usize::try_from(left.count()), Ok(a.len()));
    }
}
