//! While machines are merely slow, writes complete through every server, and no node is marked NotReady.

use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Request, Wait, load};
use serde_json::json;

use crate::chaos::client::{NAMES, Site, name, ready, text};
use crate::chaos::lock;

/// The longest time without a write. It allows for an election at 2 s per sync.
const LIMIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct Observed {
    attempts: Vec<Attempt>,
    /// The start of each fault, and the nodes before it and after convergence.
    faults: Vec<(Duration, [Readiness; 2])>,
}

/// The time from one acknowledged write to the next, or to giving up.
#[derive(Debug)]
struct Attempt {
    server: usize,
    since: Duration,
    took: Duration,
    /// The last error, if no write was acknowledged in time.
    error: Option<String>,
}

/// By machine, since when its node is Ready.
pub(crate) type Readiness = [Option<String>; NAMES.len()];

/// Writes through a server until a write is acknowledged after `end`, or none is for too long.
pub(crate) fn write(observed: &Mutex<Observed>, site: &Site, server: usize, end: Duration) {
    let mut client = site.client(server).patient();
    let path = format!("/api/v1/namespaces/default/configmaps/{}", NAMES[server]);
    let mut since = client.now();
    loop {
        let data = json!({"data": {"number": site.number().to_string()}});
        let result = client.call(&Request::patch(&path, &data));
        let now = client.now();
        let took = now.saturating_sub(since);
        let is_late = took > load::allow(LIMIT);
        if result.is_ok() || is_late {
            let error = result.map_or_else(|it| format!("{it:#}"), |_| "too late".to_owned());
            lock(observed).attempts.push(Attempt {
                server,
                since,
                took,
                error: is_late.then_some(error),
            });
            if is_late || now >= end {
                return;
            }
            since = now;
        }
        thread::sleep(PAUSE);
    }
}

/// For a converged cluster.
pub(crate) fn readiness(site: &Site) -> Result<Readiness> {
    let nodes = Wait::default().retry("the nodes", || site.client(0).list("/api/v1/nodes"))?;
    Ok(NAMES.map(|wanted| {
        let condition = nodes.iter().find(|it| name(it) == wanted).and_then(ready);
        condition.map(|it| text(&it["lastTransitionTime"]).to_owned())
    }))
}

pub(crate) fn add_fault(observed: &Mutex<Observed>, began: Duration, nodes: [Readiness; 2]) {
    lock(observed).faults.push((began, nodes));
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let Observed { attempts, faults } = observed;
    for it in attempts {
        ensure!(
            it.error.is_none(),
            "from {:.1?} no write through {} completed for {:.0?}: {}",
            it.since,
            NAMES[it.server],
            it.took,
            it.error.as_deref().unwrap_or_default()
        );
    }
    for (began, [before, after]) in faults {
        for (at, name) in NAMES.into_iter().enumerate() {
            ensure!(
                after[at].is_some() && before[at] == after[at],
                "{name} was marked NotReady during the fault at {began:.1?}"
            );
        }
    }
    let longest = attempts.iter().map(|it| it.took).max();
    Ok(format!(
        "{} faults of slowness; {} writes, at most {:.1?} apart",
        faults.len(),
        attempts.len(),
        longest.context("observed no write")?
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_stalled_write_or_a_node_that_was_not_ready_fails() {
        let with = |error: Option<&str>, since: Option<&str>| {
            let before = NAMES.map(|_| Some("noon".to_owned()));
            let mut after = before.clone();
            after[3] = since.map(str::to_owned);
            check(&Observed {
                attempts: vec![Attempt {
                    server: 1,
                    since: Duration::ZERO,
                    took: LIMIT,
                    error: error.map(str::to_owned),
                }],
                faults: vec![(Duration::ZERO, [before, after])],
            })
        };
        with(None, Some("noon")).unwrap();
        assert_fails(with(Some("503"), Some("noon")), "no write through server2");
        assert_fails(with(None, Some("later")), "worker1 was marked NotReady");
        assert_fails(with(None, None), "worker1 was marked NotReady");
    }
}
