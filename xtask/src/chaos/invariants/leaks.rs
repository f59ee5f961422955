//! Nothing has leaked once the cluster has converged: each process, cgroup, link and directory on a machine
//! that carries a UID belongs to a pod of that node or to a claim.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::{Instance, Node, cgroup};

use super::convergence::State;
use crate::chaos::client::{NAMES, text};
use crate::chaos::cluster::{self, Cluster};
use crate::chaos::lock;

/// Below a machine's directory.
const DIRECTORIES: [&str; 7] = [
    "run/pods",
    "run/volumes",
    "data/agent/pods",
    "data/agent/ipam/leases",
    "data/agent/var-log/pods",
    "data/kubelet/pods",
    "data/volumes",
];

/// The last inventory after each healing, by its time and the machine.
pub(crate) type Observed = BTreeMap<(Duration, usize), Inventory>;

#[derive(Debug)]
pub(crate) struct Inventory {
    owners: BTreeSet<String>,
    /// Names by kind. Each machine has some of every kind.
    found: BTreeMap<&'static str, Vec<String>>,
}

/// Fails while anything is left over.
pub(crate) fn sample(
    observed: &Mutex<Observed>,
    cluster: &Cluster,
    state: &State,
    healed: Duration,
) -> Result<()> {
    for (at, node) in cluster.nodes.iter().enumerate() {
        let pods = state
            .pods
            .iter()
            .filter(|it| it["spec"]["nodeName"] == NAMES[at]);
        let owners = pods
            .chain(&state.claims)
            .map(|it| text(&it["metadata"]["uid"]).to_owned());
        let inventory = Inventory {
            owners: owners.collect(),
            found: scan(node)?,
        };
        lock(observed).insert((healed, at), inventory);
    }
    check(&lock(observed)).map(drop)
}

fn scan(node: &Node) -> Result<BTreeMap<&'static str, Vec<String>>> {
    let machine = &node.machine;
    let mut found: BTreeMap<_, Vec<String>> = BTreeMap::from([
        (
            "process",
            cluster::containers(node)
                .into_iter()
                .map(|it| it.uid)
                .collect(),
        ),
        (
            "cgroup",
            cgroup::walk(machine.cgroup())
                .iter()
                .map(|it| it.display().to_string())
                .collect(),
        ),
        (
            "link",
            machine
                .netns()
                .ip("link show")?
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
        ),
        (
            "netns",
            Instance::pod_namespaces(&machine.dir().join("run")),
        ),
    ]);
    for directory in DIRECTORIES {
        let entries = fs::read_dir(machine.dir().join(directory))
            .into_iter()
            .flatten()
            .flatten();
        found.insert(
            directory,
            entries
                .map(|it| it.file_name().display().to_string())
                .collect(),
        );
    }
    for names in found.values_mut() {
        names.retain(|it| uid(it).is_some());
    }
    Ok(found)
}

/// The first UID in a name.
fn uid(name: &str) -> Option<&str> {
    (0..name.len())
        .filter_map(|at| name.get(at..at + 36))
        .find(|it| {
            it.bytes().enumerate().all(|(at, byte)| match at {
                8 | 13 | 18 | 23 => byte == b'-',
                _ => byte.is_ascii_hexdigit(),
            })
        })
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let mut count = 0;
    for ((healed, machine), Inventory { owners, found }) in observed {
        let machine = NAMES[*machine];
        for (kind, names) in found {
            ensure!(!names.is_empty(), "observed no {kind} on {machine}");
            for name in names {
                ensure!(
                    uid(name).is_some_and(|it| owners.contains(it)),
                    "{machine} still has {kind} {name} after the healing at {healed:.1?}"
                );
            }
            count += names.len();
        }
    }
    ensure!(count > 0, "observed no machine");
    Ok(format!(
        "{count} host resources in {} inventories",
        observed.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_cgroup_without_a_pod_fails() {
        const UID: &str = "0a1b2c3d-0000-4000-8000-123456789abc";
        let with = |owner: &str, names: &[String]| {
            let inventory = Inventory {
                owners: [owner.to_owned()].into(),
                found: [("cgroup", names.to_vec())].into(),
            };
            check(&[((Duration::ZERO, 3), inventory)].into())
        };
        let names = [format!("besteffort/pod{UID}/main")];
        with(UID, &names).unwrap();
        assert_fails(with("another", &names), "worker1 still has cgroup");
        assert_fails(with(UID, &[]), "observed no cgroup");
    }
}
