//! A private copy of the scheduler cache, for operations that ask where pods could run. It writes nothing.
//!
//! It has the scheduler's filters except that of device claims; one that is loaded from objects also lacks that of
//! volumes. It does not preempt.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, Pod};
use k8s_openapi::api::resource::v1::DeviceClass;
use pintle_client::{Client, PodView, object_key};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::placement::Simulation;
use tokio::time::Instant;

use self::rejection::{Rejection, Scope};
use super::inputs::Inputs;
use crate::cluster::{Cluster, NodeId};
use crate::core::{self, Prepared};
use crate::devices::extended_resources;
use crate::framework::{BoxFuture, Framework, Input, Plugin as _};
use crate::plugins::{Unfit, node_rules};
use crate::pod::PodInfo;
use crate::volumes::Volumes;

pub(crate) mod rejection;
#[cfg(test)]
mod tests;

/// The state of a cluster, as the scheduler's filters see it.
pub struct Snapshot {
    cluster: Cluster,
    scope: Scope,
}

/// The result of the filters for a pod on one node.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The node.
    pub node: Arc<Node>,
    /// `None` if it passes the filters that the snapshot's [`Scope`] suffices for.
    pub rejection: Option<Rejection>,
}

/// Copies the present state of the cluster. Any server can do that.
pub fn simulate(client: Client) -> BoxFuture<'static, Box<dyn Simulation>> {
    Box::pin(async move {
        let mut inputs = Inputs::synced(&client).await;
        let mut volumes = Volumes::new(&client);
        volumes.synced().await;
        let mut cluster = Cluster::default();
        cluster.plugins.push(Box::new(volumes));
        let mut framework = Framework::new(cluster, 0, Instant::now());
        while let Some(input) = inputs.try_next() {
            framework.apply(input, None);
            tokio::task::consume_budget().await;
        }
        Box::new(Snapshot::of(framework.cluster)) as Box<dyn Simulation>
    })
}

/// A cluster without nodes, for a caller that has no informers. It knows no volumes and no labels of namespaces.
pub fn simulate_empty() -> Box<dyn Simulation> {
    Box::new(Snapshot::of(Cluster::default()))
}

impl Snapshot {
    fn of(cluster: Cluster) -> Self {
        Self {
            cluster,
            scope: Scope::Namespaces,
        }
    }

    /// A snapshot of these objects. `None` stands for a list that the caller could not read, which narrows the scope.
    pub fn load(
        nodes: Vec<Node>,
        pods: Option<Vec<PodView>>,
        namespaces: Option<Vec<Namespace>>,
    ) -> Self {
        let scope = match (&pods, &namespaces) {
            (None, _) => Scope::Nodes,
            (Some(_), None) => Scope::Pods,
            (Some(_), Some(_)) => Scope::Namespaces,
        };
        let namespaces = namespaces
            .into_iter()
            .flatten()
            .map(|namespace| Input::Namespace {
                name: namespace.name().to_owned(),
                labels: Some(namespace.labels().clone()),
            });
        let nodes = nodes.into_iter().map(|node| Input::Node(Arc::new(node)));
        let pods = pods
            .into_iter()
            .flatten()
            .map(|pod| Input::Pod(Arc::new(pod)));
        // The framework decides which pods count on a node. Pods come last, since they refer to the others.
        let mut framework = Framework::new(Cluster::default(), 0, Instant::now());
        for input in namespaces.chain(nodes).chain(pods) {
            framework.apply(input, None);
        }
        Self {
            cluster: framework.cluster,
            scope,
        }
    }

    /// Leaves the extended resources of these classes to device claims, on the nodes that do not provide them.
    pub fn set_device_classes(&mut self, classes: Vec<DeviceClass>) {
        let claimed = extended_resources(classes);
        if claimed != self.cluster.claimed {
            self.cluster.claimed = claimed;
            self.cluster.trim();
        }
    }

    /// The objects that it has. A filter that needs more misses some of its rejections, but reports no false one.
    pub fn scope(&self) -> Scope {
        self.scope
    }

    /// The verdict on each node for an unbound pod; only that on its own node, if its affinity names one.
    pub fn verdicts(&mut self, pod: &PodView) -> Vec<Verdict> {
        let prepared = self.prepare(pod);
        let ids: Vec<NodeId> = match node_rules::only_node(pod) {
            Some(name) => self.cluster.node_id(name).into_iter().collect(),
            None => self.cluster.nodes().map(|(id, _)| id).collect(),
        };
        let verdicts = ids.into_iter().filter_map(|id| {
            Some(Verdict {
                node: self.cluster.node(id).node.clone()?,
                rejection: match &prepared {
                    Ok(prepared) => self.rejection(prepared, id),
                    Err(reason) => Some(Rejection::Other(reason.clone())),
                },
            })
        });
        verdicts.collect()
    }

    /// The rejection of an unbound pod, if `node` replaced the node of its name. The snapshot stays as it is.
    pub fn rejection_on(&mut self, pod: &PodView, node: Node) -> Option<Rejection> {
        let name = node.name().to_owned();
        let id = self.cluster.intern_node(&name);
        let actual = self.cluster.node(id).node.clone();
        self.cluster.set_node(&name, Some(Arc::new(node)));
        let rejection = match self.prepare(pod) {
            Ok(prepared) => self.rejection(&prepared, id),
            Err(reason) => Some(Rejection::Other(reason)),
        };
        self.cluster.set_node(&name, actual);
        rejection
    }

    /// Whether copies of an unbound pod could replace the pods with these UIDs one after another, each on the node of
    /// the pod that it replaces. `None` if the snapshot lacks one of those, or a filter's objects. It stays as it is.
    pub fn fits_in_place_of(&mut self, pod: &PodView, uids: &[&str]) -> Option<bool> {
        if self.scope < Scope::Namespaces {
            return None;
        }
        let mut others = Vec::new();
        for uid in uids {
            let (other, node) = self.cluster.pod(uid)?;
            others.push((Arc::clone(other), node));
        }
        let Ok(prepared) = self.prepare(pod) else {
            return Some(false);
        };
        let mut replaced = 0;
        for (other, node) in &others {
            self.cluster.count(other, *node, -1);
            if core::check(&mut self.cluster, &prepared, *node).is_some() {
                self.cluster.count(other, *node, 1);
                break;
            }
            self.cluster.count(&prepared.pod, *node, 1);
            replaced += 1;
        }
        for (other, node) in &others[..replaced] {
            self.cluster.count(&prepared.pod, *node, -1);
            self.cluster.count(other, *node, 1);
        }
        Some(replaced == others.len())
    }

    fn prepare(&mut self, pod: &PodView) -> Result<Prepared, String> {
        let pod = Arc::new(PodInfo::new(Arc::new(pod.clone())));
        core::prepare(&mut self.cluster, &pod).map_err(|failure| failure.message)
    }

    fn rejection(&mut self, prepared: &Prepared, node: NodeId) -> Option<Rejection> {
        let unfit = core::check(&mut self.cluster, prepared, node)?;
        match Rejection::of(&mut self.cluster, prepared, node, unfit) {
            // Pod affinity, for one, fails on every node of a snapshot without pods.
            Rejection::Topology { rule, .. } if rule.scope() > self.scope => None,
            rejection => Some(rejection),
        }
    }

    /// Only a device claim can serve a resource that no node has.
    fn ignore_claimed(&mut self, pod: &PodInfo) {
        for name in pod.requests.scalar.keys() {
            let is_offered =
                (self.cluster.nodes()).any(|(_, node)| node.allocatable.scalar.contains_key(name));
            if !is_offered && name.contains('/') && self.cluster.claimed.insert(name.clone()) {
                self.cluster.trim();
            }
        }
    }

    fn check(&mut self, prepared: &Prepared, name: &str) -> Result<NodeId, String> {
        let node = self
            .cluster
            .node_id(name)
            .ok_or("the node does not exist")?;
        let Some(unfit) = core::check(&mut self.cluster, prepared, node) else {
            return Ok(node);
        };
        let taint = node_rules::untolerated(&prepared.pod, self.cluster.node(node));
        Err(match (unfit, taint) {
            (Unfit::Taint, Some(taint)) => format!("it does not tolerate the taint {}", taint.key),
            _ => rejection::reasons(prepared, unfit),
        })
    }
}

impl Simulation for Snapshot {
    fn set_node(&mut self, name: &str, node: Option<&Node>) {
        self.cluster.set_node(name, node.cloned().map(Arc::new));
    }

    fn set_volume(&mut self, volume: &PersistentVolume) {
        for plugin in &mut self.cluster.plugins {
            plugin.suppose_volume(object_key(&volume.metadata), Arc::new(volume.clone()));
        }
    }

    fn remove(&mut self, pod: &Pod) {
        let uid = pod.uid();
        if let Some((pod, _)) = self.cluster.remove_pod(uid) {
            self.cluster.unreserve(&pod);
        }
    }

    fn place(&mut self, pod: &Pod, node: Option<&str>) -> Result<(), String> {
        let view = PodView::of(pod).map_err(|error| error.to_string())?;
        let pod = Arc::new(PodInfo::new(Arc::new(view)));
        self.cluster.clear_nomination(pod.uid());
        self.ignore_claimed(&pod);
        let prepared = core::prepare(&mut self.cluster, &pod).map_err(|failure| failure.message)?;
        let node = match node {
            Some(name) => self.check(&prepared, name)?,
            None => {
                core::select(&mut self.cluster, &prepared, 0).map_err(|failure| failure.message)?
            }
        };
        self.cluster.reserve(&prepared.states, &pod, node)?;
        self.cluster.add_pod(pod, node);
        Ok(())
    }
}
