//! The DaemonSet planner against simulated nodes.

use proptest::prelude::*;

use super::*;
use crate::workload::replica::testing::{OLD, STARTING, advance, any_replica, seeded};

fn wanted(pods: &[Replica]) -> Slot {
    Slot {
        fit: Fit::Wanted,
        pods: pods.to_vec(),
    }
}

fn any_slot() -> impl Strategy<Value = Slot> {
    let fit = prop::sample::select(vec![Fit::Wanted, Fit::Wanted, Fit::MayStay, Fit::Unwanted]);
    (fit, prop::collection::vec(any_replica(), 0..4)).prop_map(|(fit, pods)| Slot { fit, pods })
}

/// Runs to the end, and calls `observe` after each plan.
fn simulate(update: Update, slots: &mut [Slot], delays: &[bool], mut observe: impl FnMut(&[Slot])) {
    let mut delays = delays.iter();
    for _ in 0..100 {
        let step = plan(update, slots);
        for (node, at) in step.delete {
            let was = std::mem::replace(&mut slots[node].pods[at].state, State::Terminating);
            assert_ne!(was, State::Terminating);
        }
        for node in step.create {
            assert_eq!(slots[node].fit, Fit::Wanted);
            assert!(slots[node].pods.is_empty() || matches!(update, Update::MaxSurge(_)));
            slots[node].pods.push(STARTING);
        }
        observe(slots);
        for slot in &mut *slots {
            slot.pods
                .retain_mut(|pod| delays.next() == Some(&true) || advance(pod));
        }
    }
    assert_eq!(plan(update, slots), Plan::default());
}

#[test]
fn an_unavailable_pod_is_replaced_first_and_uses_the_budget() {
    let slots = [
        wanted(&[OLD]),
        wanted(&[Replica {
            updated: false,
            ..STARTING
        }]),
    ];
    assert_eq!(plan(Update::MaxUnavailable(1), &slots).delete, [(1, 0)]);
    assert_eq!(plan(Update::OnDelete, &slots), Plan::default());
}

#[test]
fn a_failed_surge_pod_is_removed_before_the_next_is_created() {
    let failed = Replica {
        state: State::Finished,
        updated: true,
    };
    let step = plan(
        Update::MaxSurge(1),
        &[wanted(&[OLD, failed]), wanted(&[OLD])],
    );
    assert_eq!((step.create.len(), step.delete), (0, vec![(0, 1)]));
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn any_state_converges_to_one_pod_per_node(
        mut slots in prop::collection::vec(any_slot(), 0..8),
        (strategy, limit) in (0..3_usize, 1..4_usize),
        delays in prop::collection::vec(any::<bool>(), 0..80),
    ) {
        let all = [Update::OnDelete, Update::MaxUnavailable(limit), Update::MaxSurge(limit)];
        let update = all[strategy];
        simulate(update, &mut slots, &delays, |_| {});
        for Slot { fit, pods } in slots {
            prop_assert!(pods.len() <= usize::from(fit != Fit::Unwanted));
            if fit == Fit::Wanted {
                prop_assert!(pods[0].is_available());
                prop_assert!(pods[0].updated || update == Update::OnDelete);
            }
        }
    }

    #[test]
    fn a_rollout_reaches_its_limit_and_never_exceeds_it(
        (nodes, limit, surge) in (1..8_usize, 1..4_usize, any::<bool>()),
        delays in prop::collection::vec(any::<bool>(), 0..80),
    ) {
        let update = if surge { Update::MaxSurge(limit) } else { Update::MaxUnavailable(limit) };
        let (mut down, mut doubled) = (0_usize, 0_usize);
        simulate(update, &mut vec![wanted(&[OLD]); nodes], &delays, |slots| {
            let is_down = |slot: &&Slot| !slot.pods.iter().any(|pod| pod.is_available());
            let has_two = |slot: &&Slot| slot.pods.iter().filter(|pod| pod.is_active()).count() > 1;
            down = down.max(slots.iter().filter(is_down).count());
            doubled = doubled.max(slots.iter().filter(has_two).count());
        });
        let expected = if surge { (0, limit.min(nodes)) } else { (limit.min(nodes), 0) };
        prop_assert_eq!((down, doubled), expected);
    }
}
