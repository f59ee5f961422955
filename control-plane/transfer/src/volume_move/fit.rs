//! Decides whether a node can take volumes and their pods, so that no move strands a workload. No I/O.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_client::object_key;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::placement::{RETIRING, Simulation};
use pintle_kube_types::snapshot;
use pintle_kube_types::storage::{self, LOCAL_NODE, LocalDisk};
use pintle_kube_types::volume_move::{MOVE, Move};

use super::pods::uses;
use crate::workloads::{self, Workload};

/// What moves together.
pub(super) struct Group {
    pub(super) volumes: Vec<PersistentVolume>,
    pub(super) pods: Vec<Pod>,
    /// Those whose templates mount the volumes.
    pub(super) workloads: Vec<Workload>,
    /// The cluster's other volumes.
    pub(super) others: Vec<PersistentVolume>,
    pub(super) classes: Vec<StorageClass>,
}

/// Whether a volume is the generic ephemeral one of a pod, and so ends with it.
pub(super) fn is_ephemeral(pod: &Pod, volume: &PersistentVolume) -> bool {
    let claim = super::claim_of(volume).map(|it| it.1);
    uses(pod, volume)
        && storage::pod_claims(pod)
            .any(|(it, name)| it.ephemeral.is_some() && Some(&*name) == claim)
}

impl Group {
    /// Takes the pods and workloads that use the volumes.
    pub(super) fn add_users(&mut self, pods: &mut Vec<Pod>, workloads: &mut Vec<Workload>) {
        let is_user = |pod: &Pod| self.volumes.iter().any(|volume| uses(pod, volume));
        self.pods.extend(pods.extract_if(.., |pod| is_user(pod)));
        let users = workloads.extract_if(.., |workload| is_user(&workload.pod));
        self.workloads.extend(users);
    }

    /// Adds the users of the volumes, and their other built-in volumes on the node, until none is left.
    pub(super) fn close(&mut self, node: &str, mut pods: Vec<Pod>, mut workloads: Vec<Workload>) {
        loop {
            self.add_users(&mut pods, &mut workloads);
            let templates = self.workloads.iter().map(|workload| &workload.pod);
            let users = self.pods.iter().chain(templates);
            let count = self.volumes.len();
            self.volumes.extend(self.others.extract_if(.., |it| {
                storage::local_node(it) == Some(node)
                    && users
                        .clone()
                        .any(|pod| uses(pod, it) && !is_ephemeral(pod, it))
            }));
            if self.volumes.len() == count {
                return;
            }
        }
    }

    /// The bytes of a node's disk that no volume reserves, nor one on its way there.
    pub(super) fn unreserved(&self, node: &Node) -> Option<i64> {
        let name = node.metadata.name.as_deref()?;
        let there = self.others.iter().filter(|it| {
            storage::local_node(it) == Some(name)
                || matches!(Move::of(it), Ok(Some(it)) if it.to == name)
        });
        Some(
            there
                .map(storage::capacity)
                .fold(LocalDisk::of(node)?.bytes, i64::saturating_sub),
        )
    }

    /// Why a node cannot take the volumes.
    fn obstacle(&self, node: &Node) -> Option<String> {
        if !node.is_ready() {
            return Some("is not Ready".to_owned());
        }
        if node
            .spec
            .as_ref()
            .is_some_and(|it| it.unschedulable == Some(true))
        {
            return Some("is cordoned".to_owned());
        }
        let mut needed = 0_i64;
        for volume in &self.volumes {
            let name = storage::volume_class(volume);
            let class = self
                .classes
                .iter()
                .find(|it| it.metadata.name.as_deref() == Some(name));
            if class.is_some_and(|it| !storage::allows_topology(it, node.metadata.labels.as_ref()))
            {
                return Some(format!("is not in the allowedTopologies of class {name}"));
            }
            if class.map_or(!snapshot::is_snapshot(volume), storage::reserves_disk) {
                needed = needed.saturating_add(storage::capacity(volume));
            }
        }
        if let Some(free) = self.unreserved(node).map(|it| it.max(0))
            && needed > free
        {
            return Some(format!(
                "has only {}Mi that no volume or planned move reserves, and {}Mi are needed",
                free >> 20,
                needed >> 20
            ));
        }
        None
    }

    /// Why a node is no default. Without a pod or a template, the tolerations are unknown.
    pub(super) fn doubt(&self, node: &Node) -> Option<String> {
        let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
        let taint = taints.find(|it| it.effect != "PreferNoSchedule")?;
        (self.replacements().is_empty() && self.workloads.is_empty()).then(|| {
            format!(
                "has the taint {}; pass --to if the volume's pods tolerate it",
                taint.key
            )
        })
    }

    /// The pods that need the volumes after the move. A running one without a controller ends with it.
    fn replacements(&self) -> Vec<Pod> {
        let returns = |pod: &&Pod| {
            !pod.is_deleting() && (pod.node_name().is_empty() || pod.controller().is_some())
        };
        let pods = self.pods.iter().filter(returns);
        pods.map(workloads::replacement).collect()
    }

    fn set_volumes(&self, simulation: &mut dyn Simulation, node: &Node) {
        let name = object_key(&node.metadata);
        simulation.set_node(&name, Some(node));
        for volume in &self.volumes {
            simulation.set_volume(&relocated(volume, &name));
        }
    }

    /// Simulates the stop of the pods. An idle workload that could not start on the old node either, even with room
    /// there, loses nothing and is dropped.
    pub(super) fn leave(&mut self, simulation: &mut dyn Simulation, from: &Node, is_retired: bool) {
        let name = object_key(&from.metadata);
        for pod in &self.pods {
            simulation.remove(pod);
        }
        let mut roomy = workloads::in_service(from);
        let status = roomy.status.get_or_insert_default();
        for amount in status
            .allocatable
            .iter_mut()
            .flat_map(|all| all.values_mut())
        {
            "1P".clone_into(&mut amount.0);
        }
        self.set_volumes(simulation, &roomy);
        let mut refusals = self.start_on(simulation, &name).1.into_iter();
        self.undo(simulation);
        self.workloads
            .retain(|workload| refusals.next().flatten().is_none() || !workload.is_idle);
        // A node that stays counts for spread constraints.
        let mut labels = from.metadata.labels.iter();
        let stays = !is_retired && !labels.any(|labels| labels.contains_key(RETIRING));
        simulation.set_node(&name, stays.then_some(from));
    }

    /// Simulates the start of the pods on a node, after [`Self::leave`]. Returns the idle workloads that could not start
    /// there, each with the reason. Another attempt needs [`Self::undo`] first.
    pub(super) fn arrive(
        &self,
        simulation: &mut dyn Simulation,
        to: &Node,
    ) -> Result<Vec<String>, String> {
        let name = object_key(&to.metadata);
        if let Some(reason) = self.obstacle(to) {
            return Err(format!("node {name} {reason}"));
        }
        self.set_volumes(simulation, to);
        let (unplaced, refusals) = self.start_on(simulation, &name);
        if let Some(pod) = unplaced {
            return Err(format!("node {name} cannot run pod {pod}"));
        }
        let mut stranded = Vec::new();
        for (workload, refusal) in self.workloads.iter().zip(refusals) {
            match refusal.map(|reason| format!("{}: {reason}", workload.name)) {
                Some(line) if workload.is_idle => stranded.push(line),
                Some(line) => return Err(format!("node {name} cannot run {line}")),
                None => {}
            }
        }
        Ok(stranded)
    }

    /// Places the pods on a node. Returns the first that does not fit, and why each workload could not start there.
    fn start_on(
        &self,
        simulation: &mut dyn Simulation,
        node: &str,
    ) -> (Option<String>, Vec<Option<String>>) {
        // A workload may exclude the pods, as by a hostPort, or need them, as by an affinity.
        let alone = |workload: &Workload| workload.check(simulation, Some(node)).err();
        let mut refusals: Vec<_> = self.workloads.iter().map(alone).collect();
        let pods = self.replacements();
        let unplaced = workloads::place_all(simulation, &pods, Some(node));
        for (workload, refusal) in self.workloads.iter().zip(&mut refusals) {
            refusal.take_if(|_| workload.check(simulation, Some(node)).is_ok());
        }
        let describe =
            |(pod, reason): &(&Pod, String)| format!("{}: {reason}", object_key(&pod.metadata));
        (unplaced.first().map(describe), refusals)
    }

    pub(super) fn undo(&self, simulation: &mut dyn Simulation) {
        for pod in &self.pods {
            simulation.remove(pod);
        }
    }
}

/// The volume as it is after a move to `node`.
pub(super) fn relocated(volume: &PersistentVolume, node: &str) -> PersistentVolume {
    let mut volume = volume.clone();
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.remove(MOVE);
    annotations.insert(LOCAL_NODE.to_owned(), node.to_owned());
    volume.spec.get_or_insert_default().node_affinity = None;
    volume
}

/// The refusal of a node on which these idle workloads could not start.
pub(super) fn strands(node: &str, workloads: &[String]) -> String {
    let all = workloads.join(", and ");
    format!("a move to node {node} strands {all}; --force accepts that")
}
