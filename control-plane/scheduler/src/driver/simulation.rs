//! A private copy of the scheduler cache, for operations that ask where pods could run. It writes nothing.
//!
//! It has the scheduler's filters except that of device claims. It does not preempt.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use pintle_client::{Client, PodView, object_key};
use pintle_kube_types::placement::{self, Simulation};
use tokio::time::Instant;

use super::inputs::Inputs;
use crate::cluster::{Cluster, NodeId};
use crate::core::{self, Prepared, Reasons};
use crate::framework::{BoxFuture, Framework, Plugin as _};
use crate::plugins::Unfit;
use crate::pod::PodInfo;
use crate::volumes::Volumes;

struct Snapshot(Cluster);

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
        Box::new(Snapshot(framework.cluster)) as Box<dyn Simulation>
    })
}

/// A cluster without nodes, for a caller that has no informers. It knows no volumes and no labels of namespaces.
pub fn simulate_empty() -> Box<dyn Simulation> {
    Box::new(Snapshot(Cluster::default()))
}

impl Snapshot {
    /// Only a device claim can serve a resource that no node has.
    fn ignore_claimed(&mut self, pod: &PodInfo) {
        for name in pod.requests.scalar.keys() {
            let is_offered =
                (self.0.nodes()).any(|(_, node)| node.allocatable.scalar.contains_key(name));
            if !is_offered && name.contains('/') && self.0.claimed.insert(name.clone()) {
                self.0.trim();
            }
        }
    }

    fn check(&mut self, prepared: &Prepared, name: &str) -> Result<NodeId, String> {
        let node = self.0.node_id(name).ok_or("the node does not exist")?;
        let Some(unfit) = core::check(&mut self.0, prepared, node) else {
            return Ok(node);
        };
        let mut taints = self.0.node(node).taints().iter();
        let taint = taints.find(|taint| {
            taint.effect != "PreferNoSchedule" && !placement::tolerates(&prepared.pod.pod, taint)
        });
        if let (Unfit::Taint, Some(taint)) = (unfit, taint) {
            return Err(format!("it does not tolerate the taint {}", taint.key));
        }
        let mut reasons = Reasons::default();
        reasons.extend(Some(unfit));
        let counted = reasons.describe(prepared, &[]).replace(", 1 ", ", ");
        Err(counted.trim_start_matches("1 ").to_owned())
    }
}

impl Simulation for Snapshot {
    fn set_node(&mut self, name: &str, node: Option<&Node>) {
        self.0.set_node(name, node.cloned().map(Arc::new));
    }

    fn set_volume(&mut self, volume: &PersistentVolume) {
        for plugin in &mut self.0.plugins {
            plugin.suppose_volume(object_key(&volume.metadata), Arc::new(volume.clone()));
        }
    }

    fn remove(&mut self, pod: &Pod) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        if let Some((pod, _)) = self.0.remove_pod(uid) {
            self.0.unreserve(&pod);
        }
    }

    fn place(&mut self, pod: &Pod, node: Option<&str>) -> Result<(), String> {
        let view = PodView::of(pod).map_err(|error| error.to_string())?;
        let pod = Arc::new(PodInfo::new(Arc::new(view)));
        self.0.clear_nomination(pod.uid());
        self.ignore_claimed(&pod);
        let prepared = core::prepare(&mut self.0, &pod).map_err(|failure| failure.message)?;
        let node = match node {
            Some(name) => self.check(&prepared, name)?,
            None => core::select(&mut self.0, &prepared, 0).map_err(|failure| failure.message)?,
        };
        self.0.reserve(&prepared.states, &pod, node)?;
        self.0.add_pod(pod, node);
        Ok(())
    }
}
