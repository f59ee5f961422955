//! Summarises the sessions that nodes report in the status of each BGPNeighbor. It watches Nodes only while one exists.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use pintle_client::{Client, DynamicObject, Informer, Patch};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::bgp::{Neighbor, RESOURCE, SessionState, is_affected, session_state};
use pintle_kube_types::cluster_config::Spec;
use pintle_kube_types::lookup::{at, entries};
use pintle_util::sort::Order as _;
use serde_json::{Value, json};

use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

const MAX_FAILURES: usize = 10;
/// Batches the reports of many nodes.
const DELAY: Duration = Duration::from_millis(250);

pub(crate) struct BgpNeighbors {
    client: Client,
    neighbors: Informer<DynamicObject>,
    nodes: Informer<Node>,
    queue: WorkQueue,
}

impl BgpNeighbors {
    pub(crate) fn start(host: &mut Host) {
        let client = host.client("service-controller");
        let this = Arc::new(Self {
            neighbors: client.dyn_informer(&RESOURCE),
            nodes: client.informer(),
            queue: WorkQueue::new(),
            client,
        });
        host.spawn(Arc::clone(&this).follow());
        host.work(&this, &this.queue, 1, synced(&[&this.nodes]));
    }

    async fn follow(self: Arc<Self>) {
        let (mut neighbors, mut nodes) = (self.neighbors.subscribe(), None);
        loop {
            if self.neighbors.list().is_empty() {
                nodes = None;
                neighbors.next().await;
                continue;
            }
            let nodes = nodes.get_or_insert_with(|| self.nodes.subscribe());
            tokio::time::sleep(DELAY).await;
            while nodes.try_next().is_some() || neighbors.try_next().is_some() {}
            for neighbor in self.neighbors.list() {
                self.queue.add(neighbor.name().to_owned());
            }
            loop {
                tokio::select! {
                    _ = neighbors.next() => break,
                    Some(event) = nodes.next() => match objects::sides(&event) {
                        (Some(old), Some(new)) if !is_affected(old, new) => {}
                        _ => break,
                    }
                }
            }
        }
    }

    /// As a merge patch.
    fn status(&self, name: &str, neighbor: &Neighbor) -> Value {
        let nodes = self.nodes.list();
        let selected = nodes.iter().filter(|it| neighbor.selects(it));
        let mut states: Vec<_> = selected
            .map(|it| (it.name(), session_state(it, name)))
            .collect();
        states.order();
        let established = states
            .iter()
            .filter(|(_, state)| state.is_established())
            .count();
        let failures = states
            .iter()
            .filter(|(_, state)| *state != SessionState::Established)
            .take(MAX_FAILURES);
        let failures: Vec<_> = failures
            .map(|(node, state)| json!({"node": node, "message": state.to_string()}))
            .collect();
        let failures = Some(failures).filter(|it| !it.is_empty());
        json!({"nodes": states.len(), "established": established, "failures": failures})
    }
}

impl Reconcile for BgpNeighbors {
    const NAME: &'static str = "bgp-neighbor";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(stored) = self.neighbors.get(key) else {
            return Ok(());
        };
        let neighbor = Neighbor::resolve(at(&stored.object, "/spec"), &Spec::default());
        let status = neighbor.map_or_default(|it| self.status(key, &it));
        if entries(&status).any(|(field, value)| at(&stored.object, "/status")[field] != *value) {
            let patch = Patch::Merge(json!({"status": status}));
            self.client
                .dyn_patch(&RESOURCE, None, key, &patch, Some("status"))
                .await?;
        }
        Ok(())
    }
}
