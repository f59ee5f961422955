//! The record of a seed. Each module has one invariant: the clients that observe it, and a pure `check` of their
//! observations. A check returns what it counted, and fails if nothing was observed.

pub(super) mod backups;
pub(super) mod bystanders;
pub(super) mod convergence;
pub(super) mod devices;
mod durability;
pub(super) mod exclusivity;
pub(super) mod leaks;
mod linearizability;
pub(super) mod operations;
mod ownership;
pub(super) mod progress;
mod quota;
pub(super) mod revocation;
pub(super) mod routes;
pub(super) mod status;
mod volumes;
mod watches;
pub(super) mod writers;

// Shared with the test of the etcd API.
#[path = "../../../tests/cluster/linearizable/checker.rs"]
mod checker;
#[path = "../../../tests/cluster/linearizable/history.rs"]
#[allow(dead_code, reason = "the Kubernetes API has fewer outcomes")]
mod history;

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::Wait;

use super::client::{Client, NAMES, SERVERS, Site};
use super::lock;

/// The collection that clients write and watch.
const DATA: &str = "/api/v1/namespaces/data/configmaps";

type Step<'a> = Box<dyn FnMut() -> Result<()> + Send + 'a>;
type ApiStep = fn(&Record, &mut Client) -> Result<()>;

/// The clients of each server, with their mean pause in milliseconds.
const API_CLIENTS: [(u64, ApiStep); 9] = [
    (150, |it, client| {
        linearizability::step(&it.linearizability, &it.watches, client)
    }),
    (500, |it, client| {
        durability::step(&it.durability, &it.watches, client)
    }),
    (2000, |it, client| {
        exclusivity::step(&it.exclusivity, client)
    }),
    (1000, |it, client| devices::step(&it.devices, client)),
    (700, |it, client| quota::step(&it.quota, client)),
    (2000, |it, client| ownership::step(&it.ownership, client)),
    (2000, |it, client| {
        revocation::administer(&it.revocation, client)
    }),
    (700, |it, client| {
        revocation::use_tokens(&it.revocation, client)
    }),
    (2000, |it, client| {
        bystanders::read_nodes(&it.bystanders, client)
    }),
];

#[derive(Debug, Default)]
pub(super) struct Record {
    durability: Mutex<durability::Observed>,
    linearizability: Mutex<linearizability::Observed>,
    watches: Mutex<watches::Observed>,
    pub(super) exclusivity: Mutex<exclusivity::Observed>,
    quota: Mutex<quota::Observed>,
    pub(super) revocation: Mutex<revocation::Observed>,
    ownership: Mutex<ownership::Observed>,
    volumes: Mutex<volumes::Observed>,
    pub(super) bystanders: Mutex<bystanders::Observed>,
    pub(super) progress: Mutex<progress::Observed>,
    pub(super) convergence: Mutex<convergence::Observed>,
    pub(super) leaks: Mutex<leaks::Observed>,
    pub(super) devices: Mutex<devices::Observed>,
    pub(super) routes: Mutex<routes::Observed>,
    pub(super) status: Mutex<status::Observed>,
    pub(super) writers: Mutex<writers::Observed>,
}

impl Record {
    /// Each client as its mean pause and the step that it repeats.
    pub(super) fn clients<'a>(&'a self, site: &'a Site) -> Vec<(Duration, Step<'a>)> {
        let mut all = Vec::new();
        let mut add = |millis, step: Step<'a>| all.push((Duration::from_millis(millis), step));
        for server in 0..SERVERS {
            for (pause, step) in API_CLIENTS {
                let mut client = site.client(server);
                add(
                    pause,
                    Box::new(move || {
                        ensure!(site.is_current[server].load(Ordering::Relaxed));
                        step(self, &mut client)
                    }),
                );
            }
            let mut watcher = watches::Watcher::new(site, server > 0);
            add(200, Box::new(move || watcher.step(&self.watches)));
        }
        for node in 0..NAMES.len() {
            add(
                1000,
                Box::new(move || bystanders::probe(&self.bystanders, site, node)),
            );
            add(
                2000,
                Box::new(move || volumes::write(&self.volumes, site, node)),
            );
        }
        all
    }

    /// Reads the final state after the clients have ended. One failed read does not prevent the others.
    pub(super) fn finish(&self, site: &Site, wait: Wait) -> Result<()> {
        let mut results = vec![writers::read_all(&self.writers, site)];
        for server in 0..SERVERS {
            let client = &mut site.client(server).patient();
            results.push(wait.retry("the data", || {
                linearizability::read_all(&self.linearizability, client)?;
                durability::read_all(&self.durability, client)
            }));
        }
        for node in 0..NAMES.len() {
            results.push(wait.retry("a volume", || volumes::read(&self.volumes, site, node)));
        }
        let client = &mut site.client(0);
        results.push(wait.retry("garbage collection", || {
            ownership::read_all(&self.ownership, client)
        }));
        results.push(wait.retry("the release of the quota", || quota::release(client)));
        results.push(wait.retry("the release of addresses and ports", || {
            exclusivity::release(client)
        }));
        results.into_iter().collect()
    }

    pub(super) fn verdicts(&self) -> [(&'static str, Result<String>); 16] {
        [
            ("durability", durability::check(&lock(&self.durability))),
            (
                "linearizability",
                linearizability::check(&lock(&self.linearizability)),
            ),
            ("watches", watches::check(&lock(&self.watches))),
            ("exclusivity", exclusivity::check(&lock(&self.exclusivity))),
            ("quota", quota::check(&lock(&self.quota))),
            ("revocation", revocation::check(&lock(&self.revocation))),
            ("ownership", ownership::check(&lock(&self.ownership))),
            ("volumes", volumes::check(&lock(&self.volumes))),
            ("bystanders", bystanders::check(&lock(&self.bystanders))),
            ("progress", progress::check(&lock(&self.progress))),
            ("convergence", convergence::check(&lock(&self.convergence))),
            ("leaks", leaks::check(&lock(&self.leaks))),
            ("devices", devices::check(&lock(&self.devices))),
            ("routes", routes::check(&lock(&self.routes))),
            ("status", status::check(&lock(&self.status))),
            ("writers", writers::check(&lock(&self.writers))),
        ]
    }
}

#[cfg(test)]
#[track_caller]
fn assert_fails<T: std::fmt::Debug>(verdict: Result<T>, expected: &str) {
    let error = verdict.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn no_invariant_holds_without_observations() {
    for (_, verdict) in Record::default().verdicts() {
        assert_fails(verdict, "observed no");
    }
}
