//! Every key is a linearizable register: there is an order of the operations on it that respects
//! real time and in which every read sees the write before it. Found by Wing and Gong's search
//! with memory, without a look at revisions: what the store says of its own order is not
//! believed here.

use std::collections::{BTreeMap, HashSet};
use std::hash::Hash;

use bytes::Bytes;

use super::transactions::written;
use crate::key_value::{Op, OpResponse};
use crate::simulation::history::{Chronicle, Record};

/// Steps of the search before it is given up; [`super::transactions`] has the last word then.
const LIMIT: usize = 200_000;

#[derive(Debug, Clone)]
pub(crate) struct Operation<V = Bytes> {
    pub(crate) began: u64,
    /// `u64::MAX` if the outcome is unknown: it happened at any time after it began, or never.
    pub(crate) ended: u64,
    pub(crate) action: Action<V>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::option_option, reason = "unknown, or known to be nothing")]
pub(crate) enum Action<V = Bytes> {
    Read(Option<V>),
    /// A comparison with this value failed.
    Differs(Option<V>),
    /// Put or deleted; with what was there before, where it is known.
    Write(Option<V>, Option<Option<V>>),
}

/// Checks every key.
pub(in crate::simulation) fn check(
    records: &[Record],
    chronicle: &Chronicle,
) -> Result<(), String> {
    let mut keys: BTreeMap<Bytes, Vec<Operation>> = BTreeMap::new();
    for record in records.iter().filter(|record| record.current) {
        for (key, action) in actions(record, chronicle) {
            let ended = if record.response.is_some() {
                record.ended
            } else {
                u64::MAX
            };
            keys.entry(key).or_default().push(Operation {
                began: record.began,
                ended,
                action,
            });
        }
    }
    for (key, mut operations) in keys {
        operations.sort_by_key(|operation| operation.began);
        if !search(&operations, LIMIT) {
            return Err(format!("no order explains {key:?}: {operations:#?}"));
        }
    }
    Ok(())
}

/// What a record did to each key.
fn actions(record: &Record, chronicle: &Chronicle) -> Vec<(Bytes, Action)> {
    let Some(response) = &record.response else {
        // One that is nowhere in the history never happened; each writes a value of its own.
        let mut puts = record.txn.success.iter().filter_map(written);
        let happened = puts.any(|(key, value)| {
            let mut events = chronicle.values().flatten();
            events.any(|event| event.kv.key == *key && event.kv.value == *value)
        });
        if !happened {
            return Vec::new();
        }
        let ops = record.txn.success.iter();
        return ops
            .filter_map(|op| match op {
                Op::Put { key, value, .. } => {
                    Some((key.clone(), Action::Write(Some(value.clone()), None)))
                }
                Op::Delete { start, .. } => Some((start.clone(), Action::Write(None, None))),
                _ => None,
            })
            .collect();
    };
    let branch = record.txn.branch(response.succeeded);
    let mut actions = Vec::new();
    // What was read in the same transaction.
    let mut read: BTreeMap<&Bytes, Option<Bytes>> = BTreeMap::new();
    for (op, told) in branch.iter().zip(&response.responses) {
        match (op, told) {
            (Op::Put { key, value, .. }, OpResponse::Put) => {
                let action = Action::Write(Some(value.clone()), read.remove(key));
                actions.push((key.clone(), action));
            }
            (Op::Delete { start, .. }, OpResponse::Delete { prev }) => {
                let before = prev.first().map(|kv| kv.value.clone());
                actions.push((start.clone(), Action::Write(None, Some(before))));
            }
            (Op::Range(range), OpResponse::Range(told)) if range.end.is_empty() => {
                let value = told.kvs.first().map(|kv| kv.value.clone());
                if record.txn.writes() {
                    // With writes it is no action of its own.
                    read.insert(&range.start, value);
                } else {
                    actions.push((range.start.clone(), Action::Read(value)));
                }
            }
            _ => {}
        }
    }
    actions
}

/// What was done, and the value then.
type Seen<V> = (Vec<u64>, Option<V>);

/// Whether an order exists, or `limit` steps did not refute it. `operations` are sorted by their beginnings.
pub(crate) fn search<V: Clone + Eq + Hash>(operations: &[Operation<V>], limit: usize) -> bool {
    let words = operations.len().div_ceil(64);
    let mut all = vec![0_u64; words];
    for (at, operation) in operations.iter().enumerate() {
        if operation.ended != u64::MAX {
            all[at / 64] |= 1 << (at % 64);
        }
    }
    let mut seen: HashSet<Seen<V>> = HashSet::new();
    let mut stack: Vec<Seen<V>> = vec![(vec![0; words], None)];
    while let Some((done, value)) = stack.pop() {
        if done.iter().zip(&all).all(|(done, all)| done & all == *all) {
            return true;
        }
        if !seen.insert((done.clone(), value.clone())) {
            continue;
        }
        if seen.len() > limit {
            return true;
        }
        let mut first_end = u64::MAX;
        let mut candidates = Vec::new();
        for (at, operation) in operations.iter().enumerate() {
            // Nothing that began after another one ended can come before it.
            if operation.began > first_end {
                break;
            }
            if done[at / 64] & 1 << (at % 64) == 0 {
                first_end = first_end.min(operation.ended);
                candidates.push(at);
            }
        }
        // Those whose end is known are tried first.
        candidates.sort_by_key(|at| std::cmp::Reverse(operations[*at].ended));
        for at in candidates {
            let operation = &operations[at];
            if operation.began > first_end {
                continue;
            }
            let next = match &operation.action {
                Action::Read(told) if *told == value => value.clone(),
                Action::Differs(other) if *other != value => value.clone(),
                Action::Write(new, None) => new.clone(),
                Action::Write(new, Some(before)) if *before == value => new.clone(),
                Action::Read(_) | Action::Differs(_) | Action::Write(..) => continue,
            };
            let mut done = done.clone();
            done[at / 64] |= 1 << (at % 64);
            stack.push((done, next));
        }
    }
    false
}

#[test]
fn possible_and_impossible_are_told_apart() {
    let search = |operations: &[Operation]| search(operations, usize::MAX);
    let value = |text: &str| Some(Bytes::from(text.to_owned()));
    let at = |began, ended, action| Operation {
        began,
        ended,
        action,
    };
    let write = |text: &str| Action::Write(value(text), None);
    let read = |text: &str| Action::Read(value(text));
    assert!(search(&[at(0, 1, write("1")), at(2, 3, read("1"))]));
    assert!(!search(&[
        at(0, 1, write("1")),
        at(2, 3, Action::Read(None))
    ]));
    assert!(search(&[
        at(0, 3, write("1")),
        at(1, 2, Action::Read(None))
    ]));
    assert!(!search(&[
        at(0, 9, write("1")),
        at(1, 2, read("1")),
        at(3, 4, Action::Read(None))
    ]));
    assert!(search(&[
        at(0, u64::MAX, write("1")),
        at(5, 6, Action::Read(None)),
        at(7, 8, read("1"))
    ]));
    assert!(!search(&[
        at(0, u64::MAX, write("1")),
        at(5, 6, read("1")),
        at(7, 8, Action::Read(None))
    ]));
    let never = [at(0, u64::MAX, write("1")), at(5, 6, Action::Read(None))];
    assert!(search(&never));
    let refused = |old| [at(0, 1, write("1")), at(2, 3, Action::Differs(old))];
    assert!(search(&refused(None)) && !search(&refused(value("1"))));
    let swap = |old: Option<&str>, new| Action::Write(value(new), Some(old.and_then(value)));
    assert!(search(&[
        at(0, 1, swap(None, "1")),
        at(2, 3, swap(Some("1"), "2"))
    ]));
    assert!(!search(&[
        at(0, 1, swap(None, "1")),
        at(2, 3, swap(None, "2"))
    ]));
}
