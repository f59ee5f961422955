//! Reads and compare-and-swap are linearizable. A register is a ConfigMap, and a swap is an update at the newest
//! resourceVersion that any server returned. So a 404 or 409 from stale state is a violation too.

use std::sync::Mutex;

use anyhow::{Result, bail, ensure};
use pintle_lab::{ApiError, Request};
use serde_json::{Value, json};

use super::history::{Done, Operation, Outcome};
use super::{DATA, checker, watches};
use crate::chaos::client::{Client, revision, text};
use crate::chaos::lock;

/// As in workloads.yaml.
const REGISTERS: usize = 2;

/// A resourceVersion and its value. Values are unique, so comparing one is comparing the other.
type Version = (i64, Option<u32>);

#[derive(Debug, Default)]
pub(super) struct Observed {
    operations: Vec<Operation>,
    newest: [Option<Version>; REGISTERS],
}

pub(super) fn step(
    observed: &Mutex<Observed>,
    watches: &Mutex<watches::Observed>,
    client: &mut Client,
) -> Result<()> {
    let register = fastrand::usize(..REGISTERS);
    let from = lock(observed).newest[register].filter(|_| fastrand::bool());
    watches::expect(watches, &operate(observed, client, register, from)?)?;
    if from.is_some() && fastrand::u8(..8) == 0 {
        // This one must conflict.
        operate(observed, client, register, from)?;
    }
    Ok(())
}

pub(super) fn read_all(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    (0..REGISTERS).try_for_each(|register| operate(observed, client, register, None).map(drop))
}

/// Swaps `from` a version, or else reads.
fn operate(
    observed: &Mutex<Observed>,
    client: &mut Client,
    register: usize,
    from: Option<Version>,
) -> Result<Value> {
    let (number, name) = (client.site.number(), format!("register-{register}"));
    let path = format!("{DATA}/{name}");
    let request = match from {
        Some((version, _)) => {
            let metadata = json!({"name": name, "resourceVersion": version.to_string()});
            Request::put(
                &path,
                &json!({"metadata": metadata, "data": {"value": number.to_string()}}),
            )
        }
        None => Request::get(path),
    };
    let began = client.now().as_nanos().try_into()?;
    let response = client.exchange(&request);
    let ended = client.now().as_nanos().try_into()?;
    let done = |held, seen, revision| {
        Outcome::Done(Done {
            ended,
            held,
            seen,
            revision,
        })
    };
    let mut observed = lock(observed);
    let outcome = match &response {
        Ok((200, object)) => {
            let (revision, value) = (
                revision(object)?,
                text(&object["data"]["value"]).parse().ok(),
            );
            observed.newest[register] = observed.newest[register].max(Some((revision, value)));
            done(true, Some([value, None]), revision)
        }
        Ok((404, _)) => done(from.is_none(), Some([None, None]), 0),
        Ok((409, _)) => done(false, None, 0),
        Ok((code, body)) => Outcome::Unknown {
            words: format!("{code} {}", body["message"]),
        },
        Err(error @ ApiError::NotSent(..)) => bail!("{error}"),
        Err(error) => Outcome::Unknown {
            words: format!("{error:#}"),
        },
    };
    observed.operations.push(Operation {
        server: client.server,
        group: register,
        number,
        serializable: false,
        began,
        compares: Vec::from_iter(from.map(|(_, value)| (0, value))),
        writes: Vec::from_iter(from.map(|_| (0, Some(number)))),
        outcome,
    });
    let (code, object) = response?;
    ensure!(code == 200, "{object}");
    Ok(object)
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let all = || observed.operations.iter();
    for register in 0..REGISTERS {
        let operations: Vec<_> = all().filter(|it| it.group == register).collect();
        if let Err(fault) = checker::check(&operations) {
            bail!(
                "register-{register} is not linearizable (times in ns, servers from 0): {fault:?}"
            );
        }
    }
    let swaps = |held| {
        all()
            .filter(|it| it.is_write() && it.done().map(|it| it.held) == held)
            .count()
    };
    let [swapped, conflicts, unknown] = [Some(true), Some(false), None].map(swaps);
    ensure!(swapped > 0, "observed no successful swap");
    let reads = all()
        .filter(|it| !it.is_write() && it.done().is_some())
        .count();
    Ok(format!(
        "{reads} reads, {swapped} swaps, {conflicts} conflicts, {unknown} unknown outcomes"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_lost_update_and_a_stale_conflict_fail() {
        let swap = |number: u32, from, held| Operation {
            server: 0,
            group: 1,
            number,
            serializable: false,
            began: number.into(),
            compares: vec![(0, from)],
            writes: vec![(0, Some(number))],
            outcome: Outcome::Done(Done {
                ended: number.into(),
                held,
                seen: None,
                revision: 0,
            }),
        };
        let then = |second| {
            check(&Observed {
                operations: vec![swap(1, None, true), second],
                ..Observed::default()
            })
        };
        then(swap(2, Some(1), true)).unwrap();
        then(swap(2, None, false)).unwrap();
        assert_fails(then(swap(2, None, true)), "not linearizable");
        assert_fails(then(swap(2, Some(1), false)), "not linearizable");
    }
}
