//! A ResourceQuota holds while clients on all servers compete for its last unit.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::Request;
use serde_json::json;

use crate::chaos::client::{Client, name, text};
use crate::chaos::lock;

const SECRETS: &str = "/api/v1/namespaces/contended/secrets";
/// As in workloads.yaml.
const LIMIT: usize = 3;
/// Clients create at multiples of this, so that their requests race.
const TICK_MILLIS: u32 = 500;

#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The lengths of consistent lists.
    counts: Vec<(Duration, usize)>,
    refusals: usize,
}

fn creation() -> Request {
    Request::post(SECRETS, &json!({"metadata": {"generateName": "unit-"}}))
}

pub(super) fn step(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let until_tick = TICK_MILLIS - client.now().subsec_millis() % TICK_MILLIS;
    std::thread::sleep(Duration::from_millis(until_tick.into()));
    let (_, response) = client.exchange(&creation())?;
    let secrets = client.list(SECRETS)?;
    lock(observed).counts.push((client.now(), secrets.len()));
    if text(&response["message"]).contains("exceeded quota") {
        lock(observed).refusals += 1;
        if let Some(first) = secrets.first() {
            client.delete(&format!("{SECRETS}/{}", name(first)))?;
        }
    }
    Ok(())
}

/// Fails if a unit stays charged without its object.
pub(super) fn release(client: &mut Client) -> Result<()> {
    for _ in client.list(SECRETS)?.len()..LIMIT {
        client.call(&creation())?;
    }
    Ok(())
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let Observed { counts, refusals } = observed;
    for (at, count) in counts {
        ensure!(
            *count <= LIMIT,
            "at {at:.1?} there were {count} Secrets under a quota of {LIMIT}"
        );
    }
    ensure!(
        *refusals > 0 && counts.iter().any(|it| it.1 == LIMIT),
        "observed no exhausted quota"
    );
    Ok(format!("{} lists, {refusals} refusals", counts.len()))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn one_object_too_many_fails() {
        let with = |count| {
            check(&Observed {
                counts: vec![(Duration::ZERO, count)],
                refusals: 1,
            })
        };
        with(3).unwrap();
        assert_fails(with(4), "4 Secrets");
        assert_fails(with(2), "observed no");
    }
}
