//! No device is allocated to two claims in a list, or prepared for two in a driver's log, and no pod has two claims.
//! Once the cluster has converged, the claims and the prepared devices are exactly those of the running pods.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::Value;

use super::convergence::State;
use crate::chaos::client::{Client, NAMES, items, name, text};
use crate::chaos::cluster::Cluster;
use crate::chaos::equipment::driver_log;
use crate::chaos::lock;

pub(crate) const CLAIMS: &str = "/apis/resource.k8s.io/v1/resourceclaims";
const PODS: &str = "/api/v1/namespaces/default/pods";

#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// Each list of claims that differs from the one before.
    lists: Vec<(Duration, Vec<Claim>)>,
    /// The drivers' logs, by machine.
    logs: Vec<String>,
    /// What was wrong at the last attempt to converge.
    obstacle: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
struct Claim {
    uid: String,
    /// The UID of its pod.
    owner: String,
    /// `POOL/DEVICE`.
    device: Option<String>,
}

fn list(observed: &Mutex<Observed>, client: &mut Client) -> Result<Vec<Claim>> {
    let parse = |claim: &Value| Claim {
        uid: text(&claim["metadata"]["uid"]).to_owned(),
        owner: text(&claim["metadata"]["ownerReferences"][0]["uid"]).to_owned(),
        device: (items(&claim["status"]["allocation"]["devices"]["results"]).first())
            .map(|it| format!("{}/{}", text(&it["pool"]), text(&it["device"]))),
    };
    let claims: Vec<_> = client.list(CLAIMS)?.iter().map(parse).collect();
    let lists = &mut lock(observed).lists;
    if lists.last().is_none_or(|it| it.1 != claims) {
        lists.push((client.now(), claims.clone()));
    }
    Ok(claims)
}

pub(super) fn step(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    list(observed, client).map(drop)
}

/// Deletes two pods. The API frees the device of the force-deleted one while its node still has it prepared.
pub(crate) fn replace_pods(client: &mut Client) -> Result<()> {
    let running = "labelSelector=app%3Dgpu&fieldSelector=status.phase%3DRunning";
    let mut pods = client.list(&format!("{PODS}?{running}"))?;
    fastrand::shuffle(&mut pods);
    let mut victims = pods.iter().zip(["", "?gracePeriodSeconds=0"]);
    victims.try_for_each(|(pod, query)| client.delete(&format!("{PODS}/{}{query}", name(pod))))
}

/// Fails while a pod lacks its device, or a claim or a preparation is left over.
pub(crate) fn sample(
    observed: &Mutex<Observed>,
    cluster: &Cluster,
    state: &State,
    client: &mut Client,
) -> Result<()> {
    let claims = list(observed, client)?;
    let logs = cluster
        .nodes
        .iter()
        .map(|it| fs::read_to_string(driver_log(it)));
    let logs = logs.collect::<Result<Vec<_>, _>>()?;
    let pods = state
        .live_pods("gpu")
        .map(|it| (text(&it["metadata"]["uid"]), text(&it["spec"]["nodeName"])));
    let outcome = (state.check_workloads(&[("gpu", NAMES.len(), false)]))
        .and_then(|()| compare(&pods.collect(), &claims, &logs));
    let mut observed = lock(observed);
    observed.logs = logs;
    observed.obstacle = outcome.as_ref().err().map(ToString::to_string);
    outcome
}

/// `pods` has the node of each running pod, by its UID.
fn compare(pods: &BTreeMap<&str, &str>, claims: &[Claim], logs: &[String]) -> Result<()> {
    let node_of = |claim: &Claim| pods.get(claim.owner.as_str()).copied();
    ensure!(
        claims.len() == pods.len() && claims.iter().all(|it| node_of(it).is_some()),
        "the running pods are not the owners of the {} claims",
        claims.len()
    );
    for (node, log) in NAMES.into_iter().zip(logs) {
        let expected: BTreeMap<_, _> = (claims.iter())
            .filter(|it| node_of(it) == Some(node))
            .map(|it| (it.device.as_deref().unwrap_or_default(), it.uid.as_str()))
            .collect();
        let prepared = replay(log)?;
        ensure!(
            prepared == expected && prepared.keys().all(|it| it.starts_with(node)),
            "{node} has prepared {prepared:?}, and its pods have {expected:?}"
        );
    }
    Ok(())
}

/// The claim of each device that is prepared at the end of a log.
fn replay(log: &str) -> Result<BTreeMap<&str, &str>> {
    let mut prepared = BTreeMap::new();
    for line in log.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["prepare", claim, device] => {
                let holder = *prepared.entry(device).or_insert(claim);
                ensure!(
                    holder == claim,
                    "{device} was prepared for both {holder} and {claim}"
                );
            }
            ["unprepare", claim] => prepared.retain(|_, holder| *holder != claim),
            _ => bail!("invalid line in a driver's log: {line:?}"),
        }
    }
    Ok(prepared)
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let mut allocated = BTreeSet::new();
    for (at, claims) in &observed.lists {
        let mut seen = BTreeMap::new();
        for Claim { uid, owner, device } in claims {
            allocated.extend(device.as_ref().map(|_| uid));
            for pod_or_device in device.iter().chain([owner]) {
                if let Some(other) = seen.insert(pod_or_device, uid) {
                    bail!("at {at:.1?} {pod_or_device} had both claims {other} and {uid}");
                }
            }
        }
    }
    if let Some(obstacle) = &observed.obstacle {
        bail!("{obstacle}");
    }
    let calls = observed.logs.iter().flat_map(|it| it.lines()).count();
    ensure!(calls > 0 && !allocated.is_empty(), "observed no device");
    Ok(format!(
        "{} allocations, {calls} calls of the drivers",
        allocated.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    fn claim(uid: &str, owner: &str, is_allocated: bool) -> Claim {
        Claim {
            uid: uid.into(),
            owner: owner.into(),
            device: is_allocated.then(|| "server1/gpu".into()),
        }
    }

    #[test]
    fn a_second_claim_of_a_device_or_pod_fails() {
        let with = |other| {
            check(&Observed {
                lists: vec![(Duration::ZERO, vec![claim("a", "p", true), other])],
                logs: vec!["unprepare a".into()],
                obstacle: None,
            })
        };
        with(claim("b", "q", false)).unwrap();
        assert_fails(with(claim("b", "q", true)), "server1/gpu had both");
        assert_fails(with(claim("b", "p", false)), "p had both");
    }

    #[test]
    fn an_overlapping_or_leaked_preparation_fails() {
        let (a, b) = ("prepare a server1/gpu", "prepare b server1/gpu");
        let with = |pod, log: &[&str]| {
            compare(
                &[(pod, "server1")].into(),
                &[claim("b", "p", true)],
                &[log.join("\n")],
            )
        };
        with("p", &[a, a, "unprepare a", b]).unwrap();
        assert_fails(with("p", &[a, b, "unprepare a"]), "for both a and b");
        assert_fails(with("p", &[a]), "server1 has prepared");
        assert_fails(with("q", &[b]), "not the owners");
    }
}
