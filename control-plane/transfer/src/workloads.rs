//! The pods that the cluster's controllers would create, and whether the scheduler could place them.
//!
//! An operation must not strand a workload that has no pod at that moment, such as a CronJob between its runs.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaimVolumeSource, Pod, PodSpec, PodTemplateSpec,
    ReplicationController, Volume,
};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, ListParams, object_key};
use pintle_kube_types::Status;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job;
use pintle_kube_types::placement::{RETIRING, Simulation};

/// The informers of a large cluster may have to decode all its pods first.
const SYNC_TIMEOUT: Duration = Duration::from_mins(1);

/// The namespace and name of a volume's claim.
pub fn claim_of(volume: &PersistentVolume) -> Option<(&str, &str)> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    (claim.namespace.as_deref().zip(claim.name.as_deref())).filter(|_| is_bound)
}

/// The scheduler, as the control plane wires it in.
#[derive(Clone, Copy)]
pub struct Scheduler(pub fn(Client) -> BoxFuture<'static, Box<dyn Simulation>>);

impl Scheduler {
    /// A simulation that starts from the present state.
    pub async fn simulate(self, client: &Client) -> Result<Box<dyn Simulation>, Status> {
        let copied = pintle_progress::timeout(SYNC_TIMEOUT, self.0(client.clone())).await;
        copied.map_err(|_stalled| Status::service_unavailable("timed out asking the scheduler"))
    }
}

/// A controller, or one ordinal of a StatefulSet.
pub struct Workload {
    /// `KIND NAMESPACE/NAME`.
    pub name: String,
    /// The controller's UID.
    pub uid: String,
    /// It is not meant to have a pod now.
    pub is_idle: bool,
    /// Its next pod.
    pub pod: Pod,
}

impl Workload {
    fn new(kind: &str, owner: &ObjectMeta, is_idle: bool, template: PodTemplateSpec) -> Self {
        let uid = owner.uid.clone().unwrap_or_default();
        let metadata = ObjectMeta {
            namespace: owner.namespace.clone(),
            name: owner.name.clone(),
            uid: Some(uid.clone()),
            ..template.metadata.unwrap_or_default()
        };
        Self {
            name: format!("{kind} {}", object_key(owner)),
            uid,
            is_idle,
            pod: Pod {
                metadata,
                spec: template.spec,
                status: None,
            },
        }
    }

    /// The `nodeName` of its template, with which its pods bypass the scheduler.
    pub fn node_name(&self) -> Option<&str> {
        let name = self.pod.spec.as_ref()?.node_name.as_deref();
        name.filter(|name| !name.is_empty())
    }

    /// Whether its next pod could start on `node`, or on any.
    pub fn check(&self, simulation: &mut dyn Simulation, node: Option<&str>) -> Result<(), String> {
        match self.node_name() {
            Some(name) if Some(name) == node => Ok(()),
            Some(name) => Err(format!("its template has `nodeName: {name}`")),
            None => (simulation.place(&self.pod, node)).map(|()| simulation.remove(&self.pod)),
        }
    }
}

/// The workloads of a namespace or of all, except DaemonSets. Their pods mount only claims that `volumes` are bound to.
pub async fn list(
    client: &Client,
    namespace: Option<&str>,
    volumes: &[&PersistentVolume],
) -> Result<Vec<Workload>, Status> {
    let (all, mut found) = (ListParams::default(), Vec::new());
    let claims = volumes.iter().filter_map(|volume| claim_of(volume));
    let mut bound = BTreeSet::new();
    bound.extend(claims);
    let mut add = |kind, owner: &ObjectMeta, is_idle, template: Option<PodTemplateSpec>| {
        found.extend(template.map(|template| Workload::new(kind, owner, is_idle, template)));
    };
    for Deployment { metadata, spec, .. } in client.list(namespace, &all).await?.0 {
        add(
            "Deployment",
            &metadata,
            spec.replicas == Some(0),
            Some(spec.template),
        );
    }
    for ReplicaSet { metadata, spec, .. } in client.list(namespace, &all).await?.0 {
        let is_idle = spec.replicas == Some(0);
        // An owned one without replicas is an old revision.
        if !is_idle || metadata.owner_references.iter().all(Vec::is_empty) {
            add("ReplicaSet", &metadata, is_idle, spec.template);
        }
    }
    for ReplicationController { metadata, spec, .. } in client.list(namespace, &all).await?.0 {
        let spec = spec.unwrap_or_default();
        add(
            "ReplicationController",
            &metadata,
            spec.replicas == Some(0),
            spec.template,
        );
    }
    for CronJob { metadata, spec, .. } in client.list(namespace, &all).await?.0 {
        let job = spec.job_template.spec;
        add("CronJob", &metadata, true, job.map(|job| job.template));
    }
    for Job {
        metadata,
        spec,
        status,
    } in client.list(namespace, &all).await?.0
    {
        let has_ended = job::finished(status.or_zero()).is_some();
        if let Some(spec) = spec.filter(|_| !has_ended) {
            add(
                "Job",
                &metadata,
                spec.suspend == Some(true),
                Some(spec.template),
            );
        }
    }
    for set in client.list(namespace, &all).await?.0 {
        found.extend(ordinals(&set, &bound));
    }
    let (classes, _) = client.list::<RuntimeClass>(None, &all).await?;
    for workload in &mut found {
        admit(workload.pod.spec.get_or_insert_default(), &classes);
        retain_claims(&mut workload.pod, &|claim| bound.contains(&claim));
    }
    Ok(found)
}

/// One workload for each ordinal that has a claim, also after a scale-down, or else one for the set.
fn ordinals(set: &StatefulSet, bound: &BTreeSet<(&str, &str)>) -> Vec<Workload> {
    let (spec, Some(namespace), Some(name)) =
        (&set.spec, &set.metadata.namespace, &set.metadata.name)
    else {
        return Vec::new();
    };
    let templates = spec.volume_claim_templates.iter().flatten();
    let templates: Vec<_> = templates
        .filter_map(|claim| claim.metadata.name.as_ref())
        .collect();
    let mut numbers = BTreeSet::new();
    for template in &templates {
        let prefix = format!("{template}-{name}-");
        let later = bound.range((namespace.as_str(), prefix.as_str())..);
        let suffixes =
            later.map_while(|(of, claim)| claim.strip_prefix(&prefix).filter(|_| of == namespace));
        numbers.extend(suffixes.filter_map(|suffix| suffix.parse::<i32>().ok()));
    }
    let first = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start);
    let first = first.unwrap_or(0);
    let running = first..first.saturating_add(spec.replicas.unwrap_or(1));
    if numbers.is_empty() {
        numbers.insert(first);
    }
    let workload = |number| {
        let is_idle = !running.contains(&number);
        let mut workload =
            Workload::new("StatefulSet", &set.metadata, is_idle, spec.template.clone());
        let pod = workload.pod.spec.get_or_insert_default();
        let volumes = pod.volumes.get_or_insert_default();
        volumes.retain(|volume| !templates.contains(&&volume.name));
        volumes.extend(templates.iter().map(|template| Volume {
            name: (*template).clone(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: format!("{template}-{name}-{number}"),
                read_only: None,
            }),
            ..Volume::default()
        }));
        workload
    };
    numbers.into_iter().map(workload).collect()
}

/// What the API adds to a pod and not to a template: requests from limits, and the rules of its RuntimeClass.
fn admit(spec: &mut PodSpec, classes: &[RuntimeClass]) {
    let containers = spec.init_containers.iter_mut().flatten();
    for container in containers.chain(&mut spec.containers) {
        let resources = container.resources.get_or_insert_default();
        for (name, limit) in resources.limits.iter().flatten() {
            let requests = resources.requests.get_or_insert_default();
            requests.entry(name.clone()).or_insert(limit.clone());
        }
    }
    let is_named = |class: &&RuntimeClass| class.metadata.name == spec.runtime_class_name;
    let class = classes.iter().find(is_named);
    if let Some(rules) = class.and_then(|class| class.scheduling.clone()) {
        let selector = spec.node_selector.get_or_insert_default();
        selector.extend(rules.node_selector.into_iter().flatten());
        let tolerations = spec.tolerations.get_or_insert_default();
        tolerations.extend(rules.tolerations.into_iter().flatten());
    }
}

/// Removes a pod's generic ephemeral volumes, which are recreated for a new pod, and the claims that `keep` rejects.
pub fn retain_claims(pod: &mut Pod, keep: &dyn Fn((&str, &str)) -> bool) {
    let namespace = pod.metadata.namespace();
    if let Some(volumes) = pod.spec.as_mut().and_then(|spec| spec.volumes.as_mut()) {
        volumes.retain(|volume| {
            let claim = volume.persistent_volume_claim.as_ref();
            volume.ephemeral.is_none()
                && claim.is_none_or(|claim| keep((namespace, &claim.claim_name)))
        });
    }
}

/// The pod that a controller would create in place of this one.
pub fn replacement(pod: &Pod) -> Pod {
    let mut new = Pod {
        status: None,
        ..pod.clone()
    };
    new.spec.get_or_insert_default().node_name = None;
    retain_claims(&mut new, &|_| true);
    new
}

/// Places the pods, each as soon as those that its affinity needs are there. Returns the others, with the reasons.
pub fn place_all<'a>(
    simulation: &mut dyn Simulation,
    pods: &'a [Pod],
    node: Option<&str>,
) -> Vec<(&'a Pod, String)> {
    let mut left: Vec<_> = pods.iter().map(|pod| (pod, String::new())).collect();
    loop {
        let before = left.len();
        left.retain_mut(|(pod, reason)| {
            let placed = simulation.place(pod, node);
            placed.map_err(|refusal| *reason = refusal).is_err()
        });
        if left.len() == before {
            return left;
        }
    }
}

/// The node as it is when it is healthy and not cordoned.
pub fn in_service(node: &Node) -> Node {
    let mut node = node.clone();
    node.metadata
        .labels
        .get_or_insert_default()
        .remove(RETIRING);
    let spec = node.spec.get_or_insert_default();
    spec.unschedulable = None;
    let taints = spec.taints.get_or_insert_default();
    taints.retain(|taint| !taint.key.starts_with("node.kubernetes.io/"));
    node
}
