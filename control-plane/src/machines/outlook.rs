//! What runs and is stored on a node, and which of it the scheduler could not place on the others.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use pintle_client::object_key;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::{self, State, Volume};
use pintle_kube_types::storage;
use pintle_session::caller::unavailable;
use pintle_transfer::workloads::{self, Workload, claim_of};
use tonic::Status;

use super::{Machines, SCHEDULER};

impl Machines {
    /// The pods and volumes of one node. With `moves_volumes`, its built-in volumes follow their pods.
    pub(super) async fn workloads(
        &self,
        node: &str,
        nodes: &[Node],
        moves_volumes: bool,
    ) -> Result<State, Status> {
        let all = self.volumes().await?;
        let mut state = State::default();
        state.volumes.extend(all.iter().map(Volume::of));
        state.volumes.retain(|volume| {
            volume.node() == Some(node) && (volume.is_retained || !volume.is_released)
        });
        let mut leaving = Vec::new();
        for pod in self.pods(node).await? {
            // A generic ephemeral volume ends with its pod.
            let namespace = pod.namespace();
            for (_, claim) in
                storage::pod_claims(&pod).filter(|(volume, _)| volume.ephemeral.is_some())
            {
                let claim = Some(format!("{namespace}/{claim}"));
                state.volumes.retain(|volume| volume.claim != claim);
            }
            let Some(found) = impact::Pod::of(&pod, node) else {
                continue;
            };
            if !found.belongs_to_node() {
                leaving.push(pod);
            }
            state.pods.push(found);
        }
        if let Some(node) = nodes.iter().find(|other| other.name() == node) {
            Box::pin(self.rehearse(&mut state, node, &leaving, &all, moves_volumes)).await?;
        }
        Ok(state)
    }

    /// Simulates the cluster without the node, and records the pods and idle workloads that fit nowhere then.
    async fn rehearse(
        &self,
        state: &mut State,
        node: &Node,
        leaving: &[Pod],
        volumes: &[PersistentVolume],
        moves_volumes: bool,
    ) -> Result<(), Status> {
        let volumes: Vec<_> = volumes.iter().collect();
        let all = workloads::list(&self.client, None, &volumes).await;
        let (mut idle, busy): (Vec<_>, Vec<_>) =
            (all.map_err(unavailable)?.into_iter()).partition(|workload| workload.is_idle);
        if leaving.is_empty() && idle.is_empty() {
            return Ok(());
        }
        let mut simulation = SCHEDULER
            .simulate(&self.client)
            .await
            .map_err(unavailable)?;
        let (simulation, node_name) = (&mut *simulation, node.name());
        for pod in leaving {
            simulation.remove(pod);
        }
        simulation.set_node(node_name, Some(&workloads::in_service(node)));
        idle.retain(|workload| workload.check(simulation, Some(node_name)).is_ok());
        simulation.set_node(node_name, None);

        let is_moved = |volume: &&&PersistentVolume| {
            moves_volumes && storage::local_node(volume) == Some(node_name)
        };
        let mut moved = BTreeSet::new();
        moved.extend(
            volumes
                .iter()
                .filter(is_moved)
                .filter_map(|volume| claim_of(volume)),
        );
        let stays = |claim: (&str, &str)| !moved.contains(&claim);
        let (mut obstacles, mut replacements) = (HashMap::new(), Vec::new());
        for pod in leaving {
            let key = object_key(&pod.metadata);
            let Some(owner) = pod.controller() else {
                continue;
            };
            let is_pinned = |workload: &&Workload| {
                workload.uid == owner.uid && workload.node_name() == Some(node_name)
            };
            if let Some(workload) = busy.iter().find(is_pinned) {
                obstacles.extend(workload.check(simulation, None).err().map(|why| (key, why)));
            } else if !pod.is_deleting() {
                if !pintle_kube_types::device_claims::entries(pod).is_empty() {
                    state
                        .unchecked
                        .push(format!("the device claims of pod {key}"));
                }
                let mut replacement = workloads::replacement(pod);
                workloads::retain_claims(&mut replacement, &stays);
                replacements.push(replacement);
            }
        }
        // An idle workload may exclude the replacements or need them, so it is tried before and after them.
        for workload in &mut idle {
            workloads::retain_claims(&mut workload.pod, &stays);
        }
        idle.retain(|workload| workload.check(simulation, None).is_err());
        let unplaced = workloads::place_all(simulation, &replacements, None).into_iter();
        obstacles.extend(unplaced.map(|(pod, reason)| (object_key(&pod.metadata), reason)));
        for pod in &mut state.pods {
            pod.obstacle = obstacles.remove(&pod.key);
        }
        for workload in idle {
            if let Err(reason) = workload.check(simulation, None) {
                state.tied_workloads.push((workload.name, reason));
            }
        }
        state
            .tied_workloads
            .dedup_by(|next, first| next.0 == first.0);
        Ok(())
    }
}
