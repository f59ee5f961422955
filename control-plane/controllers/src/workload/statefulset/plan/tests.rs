//! The StatefulSet planner against simulated pods.

use proptest::prelude::*;

use super::*;
use crate::workload::replica::testing::{OLD, STARTING, advance, any_replica, seeded};

fn goal(ordinals: Range<usize>, ordered: bool, max_unavailable: Option<usize>) -> Goal {
    Goal {
        partition: ordinals.start,
        ordinals,
        ordered,
        rolling: true,
        max_unavailable,
    }
}

fn deleted(goal: &Goal, members: &[Replica]) -> Vec<usize> {
    plan(goal, &members.iter().copied().enumerate().collect()).delete
}

#[test]
fn an_ordered_scale_down_halts_for_unhealthy_pods() {
    assert_eq!(deleted(&goal(0..0, true, None), &[OLD, OLD, STARTING]), [2]);
    assert_eq!(deleted(&goal(0..0, true, None), &[STARTING; 3]), [0; 0]);
    assert_eq!(deleted(&goal(0..1, true, None), &[STARTING, OLD]), [0; 0]);
    assert_eq!(deleted(&goal(0..0, false, None), &[STARTING; 3]), [2, 1, 0]);
}

#[test]
fn max_unavailable_is_used_in_full_and_a_broken_revision_can_be_left() {
    let broken = Replica {
        updated: false,
        ..STARTING
    };
    let two = goal(0..4, false, Some(2));
    assert_eq!(deleted(&two, &[OLD; 4]), [3, 2]);
    assert_eq!(deleted(&two, &[OLD, OLD, OLD, STARTING]), [2]);
    assert_eq!(deleted(&two, &[broken; 4]), [3, 2]);
    assert_eq!(deleted(&goal(0..4, false, None), &[broken; 4]), [3]);
}

#[test]
fn a_huge_set_is_planned_one_burst_at_a_time() {
    for limit in [None, Some(1)] {
        let step = plan(&goal(0..usize::MAX, false, limit), &Members::new());
        assert_eq!(step.create.len(), BURST);
    }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn any_state_converges_within_the_guarantees(
        mut members in prop::collection::btree_map(0..10_usize, any_replica(), 0..10),
        (start, replicas, partition) in (0..3_usize, 0..8_usize, 0..4_usize),
        (ordered, rolling) in any::<(bool, bool)>(),
        limit in prop::option::of(1..4_usize),
        delays in prop::collection::vec(any::<bool>(), 0..200),
    ) {
        let goal = Goal {
            rolling,
            partition: start + partition,
            ..goal(start..start + replicas, ordered, limit)
        };
        let down = |members: &Members, range: Range<usize>| {
            range.filter(|at| !members.get(at).is_some_and(|m| m.is_available())).count()
        };
        let mut delays = delays.into_iter();
        for _ in 0..200 {
            let step = plan(&goal, &members);
            for ordinal in step.create {
                prop_assert!(goal.ordinals.contains(&ordinal));
                prop_assert!(!ordered || down(&members, start..ordinal) == 0);
                let new = Replica { updated: ordinal >= goal.partition, ..STARTING };
                prop_assert_eq!(members.insert(ordinal, new), None);
            }
            for ordinal in step.delete {
                let was = members[&ordinal];
                prop_assert_ne!(was.state, State::Terminating);
                members.insert(ordinal, Replica { state: State::Terminating, ..was });
                if !goal.ordinals.contains(&ordinal) {
                    let mut above = members.range(ordinal + 1..);
                    prop_assert!(!ordered || above.all(|(at, _)| goal.ordinals.contains(at)));
                } else if was.is_active() {
                    prop_assert!(rolling && !was.updated && ordinal >= goal.partition);
                    let from = if ordered || limit.is_some() { start } else { ordinal };
                    let unavailable = down(&members, from..goal.ordinals.end);
                    prop_assert!(!was.is_available() || unavailable <= limit.unwrap_or(1));
                }
            }
            members.retain(|_, member| delays.next() == Some(true) || advance(member));
        }
        prop_assert_eq!(plan(&goal, &members), Plan::default());
        prop_assert_eq!((members.len(), down(&members, goal.ordinals.clone())), (replicas, 0));
        prop_assert!(!rolling || members.range(goal.partition..).all(|(_, m)| m.updated));
    }
}
