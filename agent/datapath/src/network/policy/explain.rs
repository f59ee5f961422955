//! What NetworkPolicies say of one connection, policy by policy: for people.
//!
//! Pure, and by the same code as what is enforced. Watches and changes nothing.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_view::ClusterState;

use super::cluster::{Cluster, Touched};
use super::compile::Recipe;
use super::rules::{Direction, Policy};
use super::tiers::{Ruling, Tiers};

/// A policy that selects a pod, and whether it allows a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Opinion {
    /// Its name; the namespace is that of the pod.
    pub policy: String,
    /// One that does is enough.
    pub allows: bool,
    /// It also applies to the pod's own node.
    pub is_strict: bool,
}

/// The cluster, to be asked about several connections.
#[derive(Debug)]
pub struct Explainer(Cluster);

impl Explainer {
    /// Of the cluster as a node knows it now. Without `cluster_cidrs`, every pod address is trusted.
    pub fn of(state: &ClusterState, cluster_cidrs: Vec<IpNet>) -> Self {
        let mut cluster = Cluster::new(cluster_cidrs);
        for change in state.policies() {
            cluster.apply(change, &mut Touched::default());
        }
        Self(cluster)
    }

    /// The policies (`namespace/name`) that select no pod of any node, and so isolate none.
    pub fn idle_policies(&self) -> Vec<String> {
        self.0.idle_policies().cloned().collect()
    }

    /// What ClusterNetworkPolicies say of a connection; `None` if they have no rule for the pod. The arguments are those
    /// of [`opinions`](Self::opinions), and whether cluster DNS has given the pod `remote` for an entry of `domainNames`.
    pub(crate) fn ruling(
        &self,
        pod: &str,
        direction: Direction,
        (remote, port): (IpAddr, (u8, u16)),
        is_resolved: &dyn Fn(&str) -> bool,
    ) -> Option<Ruling> {
        let pod = self.0.member(pod)?;
        let is_isolated = self
            .0
            .policies(pod)
            .any(|(_, it)| it.rules(direction).is_some());
        let tiers = Tiers::of(&self.0, pod, direction, is_isolated)?;
        Some(tiers.ruling(&self.0, remote, port, is_resolved))
    }

    /// The address of cluster DNS, if the cluster has a ClusterNetworkPolicy.
    pub(crate) fn dns(&self) -> Option<IpAddr> {
        self.0.dns
    }

    /// What the policies that isolate a pod (`namespace/name`, of any node) in that direction say of
    /// `remote`, with the port of whoever is connected to. None of them: everything is allowed.
    pub fn opinions(
        &self,
        pod: &str,
        direction: Direction,
        remote: IpAddr,
        (protocol, port): (u8, u16),
    ) -> Vec<Opinion> {
        let Some(pod) = self.0.member(pod) else {
            return Vec::new();
        };
        let isolating = self.0.policies(pod).filter_map(|(key, policy)| {
            let recipe = Recipe::new(vec![policy], &self.0, pod, direction)?;
            let ports = recipe.allowed(&self.0, remote);
            Some(Opinion {
                policy: name(key).to_owned(),
                allows: ports.has(protocol, port),
                is_strict: recipe.is_strict(),
            })
        });
        isolating.collect()
    }
}

/// Names of those policies, of its namespace, that isolate a pod in one direction.
pub(crate) fn isolating(
    policies: &[Arc<NetworkPolicy>],
    pod: &Pod,
    direction: Direction,
) -> Vec<String> {
    let labels = pod.metadata.labels.as_ref();
    let isolating = policies.iter().filter(|object| {
        let policy = Policy::read(object);
        policy.pods.matches_labels(labels) && policy.rules(direction).is_some()
    });
    let names = isolating.filter_map(|object| object.metadata.name.clone());
    names.collect()
}

fn name(key: &str) -> &str {
    key.split_once('/').map_or(key, |(_, name)| name)
}
