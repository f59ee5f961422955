//! Within a minute of healing the cluster has converged: all servers vote and serve, all nodes and workloads are
//! Ready, the API agrees with the running processes, and traffic flows through every node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::bystanders;
use crate::chaos::client::{Client, NAMES, SERVERS, address, items, name, ready, text};
use crate::chaos::cluster::{self, Cluster, Container};

pub(crate) const LIMIT: Duration = Duration::from_mins(1);
/// As in workloads.yaml: the label `app`, the replicas, and whether a Service selects them.
const WORKLOADS: [(&str, usize, bool); 4] = [
    ("front", 5, true),
    ("backend", 2, true),
    ("db", 5, true),
    ("roaming", 3, false),
];

/// By the time of healing: how much later the last attempt ended, and what was wrong then.
pub(crate) type Observed = BTreeMap<Duration, (Duration, Option<String>)>;

pub(crate) struct State {
    pub(super) nodes: Vec<Value>,
    pub(super) pods: Vec<Value>,
    pub(super) claims: Vec<Value>,
    slices: Vec<Value>,
    /// By machine.
    containers: Vec<Vec<Container>>,
}

/// Fails unless the cluster has converged. Takes a client of each server.
pub(crate) fn observe(cluster: &Cluster, clients: &mut [Client]) -> Result<State> {
    for client in &mut *clients {
        client.text("/readyz")?;
    }
    let state = State {
        nodes: clients[0].list("/api/v1/nodes")?,
        pods: clients[1].list("/api/v1/pods")?,
        claims: clients[2].list("/api/v1/persistentvolumeclaims")?,
        slices: clients[2].list("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")?,
        containers: cluster.nodes.iter().map(cluster::containers).collect(),
    };
    state.check_nodes()?;
    state.check_workloads(&WORKLOADS)?;
    state.check_endpoints(
        "kubernetes",
        &(0..SERVERS).map(|it| address(it).to_string()).collect(),
    )?;
    for (node, name) in NAMES.into_iter().enumerate() {
        bystanders::request(clients[0].site, node)
            .with_context(|| format!("no traffic through {name}"))?;
    }
    let members = cluster::members(&cluster.nodes[0])?;
    ensure!(
        members.len() == SERVERS && members.iter().all(|it| it["voter"] == true),
        "the members are {}",
        Value::from(members)
    );
    Ok(state)
}

/// An evicted pod stays in the API.
fn has_ended(pod: &Value) -> bool {
    matches!(text(&pod["status"]["phase"]), "Failed" | "Succeeded")
}

impl State {
    fn check_nodes(&self) -> Result<()> {
        let names: Vec<_> = self.nodes.iter().map(name).collect();
        ensure!(names == NAMES, "the nodes are {names:?}");
        for node in &self.nodes {
            ensure!(ready(node).is_some(), "{} is not Ready", name(node));
            if let [taint, ..] = items(&node["spec"]["taints"]) {
                bail!("{} has the taint {}", name(node), taint["key"]);
            }
        }
        Ok(())
    }

    pub(super) fn live_pods(&self, app: &str) -> impl Iterator<Item = &Value> {
        (self.pods.iter())
            .filter(move |it| it["metadata"]["labels"]["app"] == app && !has_ended(it))
    }

    pub(super) fn check_workloads(&self, workloads: &[(&str, usize, bool)]) -> Result<()> {
        for (app, replicas, has_service) in workloads {
            let mut addresses = BTreeSet::new();
            for pod in self
                .pods
                .iter()
                .filter(|it| it["metadata"]["labels"]["app"] == *app)
            {
                let (name, node, ip) = (
                    name(pod),
                    text(&pod["spec"]["nodeName"]),
                    text(&pod["status"]["podIP"]),
                );
                ensure!(
                    pod["metadata"]["deletionTimestamp"].is_null(),
                    "{name} on {node} is terminating"
                );
                if has_ended(pod) {
                    continue;
                }
                ensure!(!node.is_empty(), "{name} is not scheduled");
                ensure!(ready(pod).is_some(), "{name} on {node} is not Ready");
                let mut running = NAMES
                    .iter()
                    .zip(&self.containers)
                    .filter(|it| *it.0 == node)
                    .flat_map(|it| it.1);
                ensure!(
                    running.any(|it| pod["metadata"]["uid"] == it.uid && it.ip == ip),
                    "{name} is Ready, but does not run at {ip} on {node}"
                );
                addresses.insert(ip.to_owned());
            }
            ensure!(
                addresses.len() == *replicas,
                "{app} has {} of {replicas} pods",
                addresses.len()
            );
            if *has_service {
                self.check_endpoints(app, &addresses)?;
            }
        }
        Ok(())
    }

    fn check_endpoints(&self, service: &str, expected: &BTreeSet<String>) -> Result<()> {
        let found: BTreeSet<_> = self
            .slices
            .iter()
            .filter(|it| it["metadata"]["labels"]["kubernetes.io/service-name"] == service)
            .flat_map(|it| items(&it["endpoints"]))
            .filter(|it| it["conditions"]["ready"] != false)
            .map(|it| text(&it["addresses"][0]).to_owned())
            .collect();
        ensure!(
            found == *expected,
            "the Service {service} has the endpoints {found:?}"
        );
        Ok(())
    }
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    for (healed, (waited, obstacle)) in observed {
        if let Some(obstacle) = obstacle {
            bail!("{waited:.0?} after the healing at {healed:.1?}: {obstacle}");
        }
    }
    let slowest = observed
        .values()
        .map(|it| it.0)
        .max()
        .context("observed no healing")?;
    Ok(format!(
        "{} times, in at most {slowest:.1?}",
        observed.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_stale_pod_status_or_endpoint_fails() {
        let pod = serde_json::json!({
            "metadata": {"name": "db-0", "uid": "u", "labels": {"app": "db"}},
            "spec": {"nodeName": "server1"},
            "status": {"podIP": "10.244.0.2", "conditions": [{"type": "Ready", "status": "True"}]},
        });
        let with = |ip: &str, replicas, has_service| {
            let containers = vec![vec![Container {
                pod: "db-0".into(),
                uid: "u".into(),
                ip: ip.into(),
            }]];
            let state = State {
                nodes: Vec::new(),
                pods: vec![pod.clone()],
                claims: Vec::new(),
                slices: Vec::new(),
                containers,
            };
            let obstacle = state
                .check_workloads(&[("db", replicas, has_service)])
                .err();
            check(&[(Duration::ZERO, (LIMIT, obstacle.map(|it| it.to_string())))].into())
        };
        with("10.244.0.2", 1, false).unwrap();
        assert_fails(with("10.244.0.3", 1, false), "does not run at 10.244.0.2");
        assert_fails(with("10.244.0.2", 2, false), "1 of 2 pods");
        assert_fails(with("10.244.0.2", 1, true), "has the endpoints {}");
    }
}
