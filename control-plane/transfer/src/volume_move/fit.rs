//! Decides whether a node can take volumes and their pods, so that no move strands a workload. No I/O.

use k8s_openapi::api::core::v1::{ContainerPort, Node, PersistentVolume, Pod, PodAffinityTerm};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_client::object_key;
use pintle_kube_types::resource_list::{self, ResourceList};
use pintle_kube_types::storage::{self, LocalDisk};
use pintle_kube_types::volume_move::Move;
use pintle_kube_types::{LabelSelector, placement, snapshot};
use serde_json::json;

use super::pods::uses;

/// What moves together.
pub(super) struct Group {
    pub(super) volumes: Vec<PersistentVolume>,
    pub(super) pods: Vec<Pod>,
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
    /// Adds the pods that use the volumes, and their other built-in volumes on the node, until none is left.
    pub(super) fn close(&mut self, node: &str, mut pods: Vec<Pod>) {
        loop {
            let users = pods.extract_if(.., |pod| self.volumes.iter().any(|it| uses(pod, it)));
            self.pods.extend(users);
            let count = self.volumes.len();
            self.volumes.extend(self.others.extract_if(.., |it| {
                storage::local_node(it) == Some(node)
                    && self
                        .pods
                        .iter()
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

    /// The reason why a node with the pods `residents` cannot take the group.
    pub(super) fn obstacle(&self, node: &Node, residents: &[Pod]) -> Option<String> {
        let mut conditions = node
            .status
            .iter()
            .flat_map(|it| it.conditions.iter().flatten());
        if !conditions.any(|it| it.type_ == "Ready" && it.status == "True") {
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
            return Some(format!("has only {}Mi that no volume reserves", free >> 20));
        }
        let pods = self
            .pods
            .iter()
            .filter(|it| it.metadata.deletion_timestamp.is_none());
        for pod in pods.clone() {
            if let Some(reason) = self.rejects(node, residents, pod) {
                return Some(format!(
                    "cannot run pod {}: {reason}",
                    object_key(&pod.metadata)
                ));
            }
        }
        let (wanted, mut total) = (requests(pods), requests(residents.iter()));
        resource_list::add(&mut total, &wanted);
        let allocatable = resource_list::parse(&json!(node.status.as_ref()?.allocatable));
        let mut wanted = wanted.iter().filter(|(_, amount)| amount.value() > 0);
        let (short, _) = wanted.find(|(name, _)| total.get(*name) > allocatable.get(*name))?;
        Some(format!("has insufficient {short} for the volume's pods"))
    }

    /// Why a node is no default. Without a pod, as between the runs of a CronJob, the tolerations are unknown.
    pub(super) fn doubt(&self, node: &Node) -> Option<String> {
        let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
        let taint = taints.find(|it| it.effect != "PreferNoSchedule")?;
        let is_idle = (self.pods.iter()).all(|it| it.metadata.deletion_timestamp.is_some());
        is_idle.then(|| {
            format!(
                "has the taint {}; pass --to if the volume's pods tolerate it",
                taint.key
            )
        })
    }

    fn rejects(&self, node: &Node, residents: &[Pod], pod: &Pod) -> Option<String> {
        let (name, labels) = (
            node.metadata.name.as_deref()?,
            node.metadata.labels.as_ref(),
        );
        if !placement::allows(pod, name, labels) {
            return Some("its node selector or affinity does not match".to_owned());
        }
        let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
        if let Some(taint) =
            taints.find(|it| it.effect != "PreferNoSchedule" && !placement::tolerates(pod, it))
        {
            return Some(format!("it does not tolerate the taint {}", taint.key));
        }
        let mut staying = self
            .others
            .iter()
            .filter(|it| uses(pod, it) && !is_ephemeral(pod, it));
        if let Some(volume) = staying.find(|it| !storage::is_reachable_from(it, name, labels)) {
            return Some(format!(
                "its volume {} is not reachable from there",
                super::name_of(volume)
            ));
        }
        let repels = |one: &Pod, other: &Pod| {
            anti_affinity(one).into_iter().flatten().any(|term| {
                labels.is_some_and(|it| it.contains_key(&term.topology_key))
                    && selects(term, one, other)
            })
        };
        residents.iter().find_map(|other| {
            if repels(pod, other) || repels(other, pod) {
                return Some("a pod anti-affinity forbids it".to_owned());
            }
            let id = |it: &ContainerPort| (it.host_port, it.protocol.clone(), it.host_ip.clone());
            let port = host_ports(pod).find(|own| host_ports(other).any(|it| id(it) == id(own)))?;
            Some(format!("its hostPort {} is in use", port.host_port?))
        })
    }
}

fn requests<'a>(pods: impl Iterator<Item = &'a Pod>) -> ResourceList {
    let mut total = ResourceList::new();
    for pod in pods.filter_map(|it| pintle_client::to_object(it).ok()) {
        let spec = pintle_kube_types::lookup::at(&pod, "/spec");
        resource_list::add(&mut total, &resource_list::pod_requests(spec));
        resource_list::add(&mut total, &resource_list::parse(&json!({"pods": "1"})));
    }
    total
}

fn host_ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    let containers = pod.spec.iter().flat_map(|it| &it.containers);
    let ports = containers.flat_map(|it| it.ports.iter().flatten());
    ports.filter(|it| it.host_port > Some(0))
}

fn anti_affinity(pod: &Pod) -> Option<&Vec<PodAffinityTerm>> {
    let rules = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .pod_anti_affinity
        .as_ref()?;
    rules
        .required_during_scheduling_ignored_during_execution
        .as_ref()
}

/// A `namespaceSelector` is taken to select every namespace.
fn selects(term: &PodAffinityTerm, owner: &Pod, other: &Pod) -> bool {
    let in_scope = match term.namespaces.as_deref().unwrap_or_default() {
        _ if term.namespace_selector.is_some() => true,
        [] => owner.metadata.namespace == other.metadata.namespace,
        listed => other
            .metadata
            .namespace
            .as_ref()
            .is_some_and(|it| listed.contains(it)),
    };
    in_scope
        && term.label_selector.is_some()
        && LabelSelector::from_typed(term.label_selector.as_ref())
            .is_ok_and(|it| it.matches_labels(other.metadata.labels.as_ref()))
}
