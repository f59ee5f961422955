//! Confirms differences by replay, and removes the steps that they do not need. Pure, apart from the given player.
//!
//! A replay of many histories takes hardly longer than that of one, so each round tries all its candidates together.

use anyhow::Result;

use super::case::PINTLE;
use super::event::Event;
use super::history::History;
use super::trace::Trace;

/// The copies of a history that are replayed to confirm its difference.
const REPLAYS: usize = 3;
/// Each round replays twice.
const ROUNDS: usize = 3;

pub(super) type Play<'a> = &'a dyn Fn(&[History]) -> Result<Vec<Trace>>;

/// Plays groups of histories together, and returns the traces in the same groups.
fn play_groups(play: Play<'_>, groups: &[Vec<History>]) -> Result<Vec<Vec<Trace>>> {
    let mut traces = play(&groups.concat())?.into_iter();
    Ok(groups
        .iter()
        .map(|it| traces.by_ref().take(it.len()).collect())
        .collect())
}

/// Divides traces into those whose difference a replay shows again, and the others.
pub(super) fn confirm(play: Play<'_>, traces: Vec<Trace>) -> Result<[Vec<Trace>; 2]> {
    let copies: Vec<_> = traces.iter().map(|it| vec![it.played(); REPLAYS]).collect();
    let mut divided = [Vec::new(), Vec::new()];
    for (trace, replays) in traces.into_iter().zip(play_groups(play, &copies)?) {
        // Another history's data is proof in itself, and a replay would lack that history.
        let mut events = trace.records.iter().flat_map(|it| &it.outcomes[PINTLE]);
        let recurs = events.any(|it| matches!(it, Event::Foreign(_)))
            || replays.iter().any(|it| it.kind() == trace.kind());
        divided[usize::from(!recurs)].push(trace);
    }
    Ok(divided)
}

/// Replaces each trace by a shorter one with the same kind of difference. A round finds the steps that can each be
/// removed alone, and then removes as many of them together as it can.
pub(super) fn shrink(play: Play<'_>, traces: &mut [Trace]) -> Result<()> {
    let mut open: Vec<_> = traces.iter_mut().collect();
    for _ in 0..ROUNDS {
        let each_alone = |it: &&mut Trace| {
            (0..it.records.len() - 1)
                .map(|at| without(it, &[at]))
                .collect()
        };
        let singles = play_groups(play, &open.iter().map(each_alone).collect::<Vec<_>>())?;
        let together = |(trace, singles): (&&mut Trace, &Vec<Trace>)| {
            let spare: Vec<_> = (0..singles.len())
                .filter(|at| singles[*at].kind() == trace.kind())
                .collect();
            let prefixes = (2..=spare.len()).map(|count| without(trace, &spare[..count]));
            // Of two steps that can stand in for each other, one must stay.
            let but_one = (0..spare.len())
                .map(|at| without(trace, &[&spare[..at], &spare[at + 1..]].concat()));
            prefixes.chain(but_one).collect()
        };
        let combined = play_groups(
            play,
            &open.iter().zip(&singles).map(together).collect::<Vec<_>>(),
        )?;
        let mut results = singles.into_iter().zip(combined);
        open.retain_mut(|trace| {
            let candidates = results
                .next()
                .into_iter()
                .flat_map(|(one, other)| one.into_iter().chain(other));
            let best = candidates
                .filter(|it| it.kind() == trace.kind())
                .min_by_key(|it| it.records.len());
            best.map(|it| **trace = it).is_some()
        });
    }
    Ok(())
}

fn without(trace: &Trace, removed: &[usize]) -> History {
    let mut history = trace.played();
    for at in removed.iter().rev() {
        history.steps.remove(*at);
    }
    history
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::history::{Family, Protocol, Step};
    use super::super::trace::Record;
    use super::*;

    /// A history differs if it has the steps 3 and 7.
    fn trace(history: &History) -> Trace {
        let record = |step: &Step| Record {
            step: step.clone(),
            at: Duration::ZERO,
            client: None,
            outcomes: Default::default(),
            accepted: Vec::new(),
        };
        Trace {
            history: history.clone(),
            records: history.steps.iter().map(record).collect(),
            differs: [3, 7]
                .iter()
                .all(|it| history.steps.contains(&Step::Idle(*it))),
        }
    }

    fn failed(steps: &[u64]) -> Trace {
        let steps = steps.iter().copied().map(Step::Idle).collect();
        Trace {
            differs: true,
            ..trace(&History {
                seed: 0,
                protocol: Protocol::Udp,
                family: Family::V4,
                steps,
            })
        }
    }

    const PLAY: Play<'static> = &|histories| Ok(histories.iter().map(trace).collect());

    #[test]
    fn only_the_necessary_steps_remain() {
        let mut traces = [failed(&[1, 3, 2, 3, 4, 5, 6, 7]), failed(&[3, 7])];
        shrink(PLAY, &mut traces).unwrap();
        for trace in traces {
            assert_eq!(trace.history.steps, [3, 7].map(Step::Idle));
        }
    }

    #[test]
    fn a_difference_that_does_not_recur_is_set_apart() {
        let divided = confirm(PLAY, vec![failed(&[1]), failed(&[3, 7])]).unwrap();
        assert_eq!(divided.map(|it| it[0].records.len()), [2, 1]);
    }
}
