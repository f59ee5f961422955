//! A cluster in virtual time: the real framework and policy, with the API replaced by maps.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::transport::Body;
use pintle_client::{Cacheable, DynamicObject, PodView};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::scheduling::{QUEUE_LABEL, group_name};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::claims::Claims;
use crate::cluster::Cluster;
use crate::framework::{Action, BoxFuture, Framework, Input, Policy};
use crate::gang::api::{Api, Update, Write};
use crate::gang::{Batch, progress};
use crate::test_objects::node;

pub(super) fn decode<K: Cacheable>(object: &Value) -> Arc<K> {
    Arc::new(K::decode(Body::from(object.to_string())).unwrap())
}

#[derive(Default)]
pub(super) struct Store {
    pub(super) updates: VecDeque<Update>,
    pub(super) groups: BTreeMap<String, Value>,
    pub(super) queues: BTreeMap<String, Value>,
    /// By group.
    pub(super) succeeded: BTreeMap<String, Vec<Arc<PodView>>>,
    /// `status.succeeded` by group and Job.
    jobs: BTreeMap<String, BTreeMap<String, usize>>,
    pub(super) writes: usize,
}

impl Api for Arc<Mutex<Store>> {
    fn synced(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn next(&mut self) -> Option<Update> {
        self.lock().unwrap().updates.pop_front()
    }

    fn succeeded(&self, group: &str) -> Vec<Arc<PodView>> {
        let store = self.lock().unwrap();
        store.succeeded.get(group).cloned().unwrap_or_default()
    }

    fn jobs(&self, group: &str) -> Vec<(String, usize)> {
        let store = self.lock().unwrap();
        Vec::from_iter(store.jobs.get(group).cloned().unwrap_or_default())
    }

    fn write(&mut self, write: Write) {
        let mut store = self.lock().unwrap();
        store.writes += 1;
        let update = match write {
            Write::Group(group, verdict, progress) => {
                let name = group.metadata.name.as_ref().unwrap();
                let group = store.groups.get_mut(name).unwrap();
                if let Some(progress) = progress {
                    group["metadata"]["annotations"][progress::ANNOTATION] = progress.into();
                }
                if let Some(verdict) = verdict {
                    group["status"] = json!({"conditions": [{
                        "type": "PodGroupScheduled",
                        "status": if verdict.is_scheduled() { "True" } else { "False" },
                        "reason": verdict.reason,
                        "message": verdict.message,
                        "lastTransitionTime": "2026-01-01T00:00:00Z",
                    }]});
                }
                Update::Group(decode(group), true)
            }
            Write::Queue(name, status) => {
                let queue = store.queues.get_mut(&*name).unwrap();
                queue["status"] = status;
                Update::Queue(decode(queue), true)
            }
        };
        store.updates.push_back(update);
    }
}

/// The pods of a workload. Their names are `NAME-NUMBER`.
#[derive(Debug, Clone, Default)]
pub(super) struct Job {
    pub(super) name: String,
    pub(super) queue: Option<String>,
    pub(super) gang: bool,
    pub(super) cpu: i64,
    pub(super) priority: i32,
    /// Whether its pods never finish.
    pub(super) service: bool,
    /// The kind and UID of the controller.
    pub(super) owner: Option<(&'static str, String)>,
    /// A claim that ties its pods to one node.
    pub(super) claim: Option<String>,
}

pub(super) struct Sim {
    pub(super) framework: Framework,
    batch: Batch,
    seed: u64,
    pub(super) store: Arc<Mutex<Store>>,
    nodes: Vec<Arc<Node>>,
    pub(super) pods: BTreeMap<String, (Job, Arc<PodView>)>,
    created: usize,
    /// The leader dies after so many further bindings.
    pub(super) binds_left: Option<usize>,
    pub(super) evictions: usize,
    /// The Event of the last one.
    pub(super) eviction: String,
    /// The last message for each pod, and the number of all.
    pub(super) messages: BTreeMap<String, String>,
    pub(super) reports: usize,
}

impl Sim {
    /// Nodes with 4 CPUs each.
    pub(super) fn new(nodes: usize, seed: u64) -> Self {
        let store = Arc::<Mutex<Store>>::default();
        let nodes = (0..nodes).map(|i| Arc::new(node(&format!("n{i}")).build()));
        let mut sim = Self {
            framework: Framework::new(Cluster::default(), seed, Instant::now()),
            batch: Batch::new(Box::new(store.clone())),
            seed,
            store,
            nodes: nodes.collect(),
            pods: BTreeMap::new(),
            created: 0,
            binds_left: None,
            evictions: 0,
            eviction: String::new(),
            messages: BTreeMap::new(),
            reports: 0,
        };
        sim.fail_over();
        sim
    }

    /// A new leader, which knows only what is stored.
    pub(super) fn fail_over(&mut self) {
        self.binds_left = None;
        self.framework = Framework::new(Cluster::default(), self.seed, self.framework.now);
        self.framework.cluster.plugins = vec![Box::<Claims>::default()];
        self.batch = Batch::new(Box::new(self.store.clone()));
        let mut store = self.store.lock().unwrap();
        let groups = store.groups.values().map(decode::<PodGroup>);
        let queues = store.queues.values().map(decode::<DynamicObject>);
        let updates = groups.map(|it| Update::Group(it, true));
        store.updates = updates
            .chain(queues.map(|it| Update::Queue(it, true)))
            .collect();
        drop(store);
        self.batch.refresh(&mut self.framework);
        let nodes = self.nodes.iter().cloned().map(Input::Node);
        let pods = self.pods.values().map(|(_, pod)| Input::Pod(pod.clone()));
        for input in nodes.chain(pods).collect::<Vec<_>>() {
            self.apply(input);
        }
    }

    pub(super) fn apply(&mut self, input: Input) {
        self.framework.apply(input, Some(&mut self.batch));
    }

    pub(super) fn queue(&mut self, name: &str, spec: &Value) {
        let queue = json!({"metadata": {"name": name}, "spec": spec});
        let mut store = self.store.lock().unwrap();
        store.updates.push_back(Update::Queue(decode(&queue), true));
        store.queues.insert(name.to_owned(), queue);
    }

    pub(super) fn group(&mut self, name: &str, spec: &Value) {
        let group = json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec});
        let mut store = self.store.lock().unwrap();
        store.updates.push_back(Update::Group(decode(&group), true));
        store.groups.insert(name.to_owned(), group);
    }

    pub(super) fn gang(&mut self, job: &Job, min_count: usize, pods: usize) {
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": min_count}}});
        self.group(&job.name, &spec);
        let job = Job {
            gang: true,
            ..job.clone()
        };
        self.create(&job, pods);
    }

    pub(super) fn create(&mut self, job: &Job, pods: usize) {
        for _ in 0..pods {
            self.created += 1;
            let name = format!("{}-{}", job.name, self.created);
            let mut pod = json!({
                "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"job": job.name}},
                "spec": {
                    "priority": job.priority,
                    "restartPolicy": if job.service { "Always" } else { "Never" },
                    "containers": [{"name": "c", "resources": {"requests": {"cpu": job.cpu.to_string()}}}],
                },
            });
            if job.gang {
                pod["spec"]["schedulingGroup"] = json!({"podGroupName": job.name});
            }
            if let Some(queue) = &job.queue {
                pod["metadata"]["labels"][QUEUE_LABEL] = queue.as_str().into();
            }
            if let Some((kind, uid)) = &job.owner {
                let owner = json!({"apiVersion": "v1", "kind": kind, "name": uid, "uid": uid, "controller": true});
                pod["metadata"]["ownerReferences"] = json!([owner]);
            }
            if let Some(claim) = &job.claim {
                let source = json!({"claimName": claim});
                pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": source}]);
            }
            let pod = decode::<PodView>(&pod);
            self.pods.insert(name, (job.clone(), pod.clone()));
            self.apply(Input::Pod(pod));
        }
    }

    pub(super) fn change(&mut self, name: &str, change: impl FnOnce(&mut Pod)) {
        let (_, pod) = self.pods.get_mut(name).unwrap();
        let mut whole = pod.whole().unwrap();
        change(&mut whole);
        *pod = Arc::new(PodView::of(&whole).unwrap());
        let input = Input::Pod(pod.clone());
        self.apply(input);
    }

    pub(super) fn delete(&mut self, name: &str) -> Job {
        let (job, pod) = self.pods.remove(name).unwrap();
        self.apply(Input::PodDeleted(pod));
        job
    }

    pub(super) fn succeed(&mut self, name: &str) {
        let (job, pod) = &self.pods[name];
        if let Some(group) = group_name(pod) {
            let (mut store, key) = (self.store.lock().unwrap(), format!("default/{group}"));
            if let Some(("Job", uid)) = &job.owner {
                let jobs = store.jobs.entry(key.clone()).or_default();
                *jobs.entry(uid.clone()).or_default() += 1;
            }
            store.succeeded.entry(key).or_default().push(pod.clone());
        }
        self.delete(name);
    }

    pub(super) fn delete_succeeded(&mut self) {
        self.store.lock().unwrap().succeeded.clear();
    }

    /// Schedules until nothing is left to do or the leader dies.
    pub(super) fn run(&mut self) {
        for _ in 0..100_000 {
            self.batch.refresh(&mut self.framework);
            let worked = self.framework.step(Some(&mut self.batch));
            let actions = self.framework.take_actions();
            if !worked && actions.is_empty() {
                let Some(next_round) = self.batch.lines.deadline() else {
                    return;
                };
                self.framework.now = self.framework.now.max(next_round);
            }
            for action in actions {
                if !self.perform(action) {
                    return;
                }
            }
        }
        panic!("the scheduler never becomes idle");
    }

    fn perform(&mut self, action: Action) -> bool {
        match action {
            Action::Bind(bindings) => {
                for binding in bindings {
                    match &mut self.binds_left {
                        Some(0) => return false,
                        Some(left) => *left -= 1,
                        None => {}
                    }
                    self.change(binding.pod.name(), |pod| {
                        pod.spec.as_mut().unwrap().node_name = Some(binding.node);
                    });
                }
            }
            Action::Evict { victim, event, .. } => {
                self.eviction = event;
                self.evictions += 1;
                self.change(victim.name(), |pod| {
                    let now = "2026-01-01T00:00:00Z".parse().unwrap();
                    pod.metadata.deletion_timestamp = Some(Time(now));
                });
            }
            Action::Report { pod, message, .. } => {
                self.reports += 1;
                self.messages.insert(pod.name().to_owned(), message);
                self.change(pod.name(), |_| {});
            }
            Action::Abort { .. } => {}
        }
        true
    }

    /// Lets seconds pass.
    pub(super) fn wait(&mut self, seconds: u64) {
        self.run();
        let end = self.framework.now + Duration::from_secs(seconds);
        while self.framework.now < end && self.binds_left != Some(0) {
            self.framework.now = self.batch.deadline().map_or(end, |at| at.min(end));
            self.run();
        }
    }

    /// Ends the terminating pods and replaces them. Returns how many.
    pub(super) fn replace_victims(&mut self) -> usize {
        let leaving = self.pods.iter();
        let leaving = leaving.filter(|(_, (_, pod))| pod.is_deleting());
        let names: Vec<_> = leaving.map(|(name, _)| name.clone()).collect();
        for name in &names {
            // As with a ReplicaSet, the replacement is there first.
            self.create(&self.pods[name].0.clone(), 1);
        }
        for name in &names {
            self.delete(name);
            if self.binds_left.is_none() {
                self.run();
            }
        }
        names.len()
    }

    /// Runs until no pod is preempted any more.
    pub(super) fn converge(&mut self) {
        for _ in 0..50 {
            self.wait(3);
            if self.replace_victims() == 0 {
                return;
            }
        }
        panic!("preemption never ends");
    }

    /// The pods on nodes, including terminating ones.
    pub(super) fn bound(&self) -> impl Iterator<Item = (&Job, &PodView, &str)> {
        let pods = self.pods.values();
        pods.filter_map(|(job, pod)| Some((job, &**pod, pod.spec.as_ref()?.node_name.as_deref()?)))
    }

    /// The names of a job's pods that are on nodes and not terminating.
    pub(super) fn running(&self, job: &str) -> Vec<String> {
        self.bound()
            .filter(|(it, pod, _)| it.name == job && !pod.is_deleting())
            .filter_map(|(_, pod, _)| pod.metadata.name.clone())
            .collect()
    }

    pub(super) fn counts<const N: usize>(&self, jobs: [&str; N]) -> [usize; N] {
        jobs.map(|job| self.running(job).len())
    }

    /// The condition of a PodGroup, as `REASON: MESSAGE`.
    pub(super) fn condition(&self, group: &str) -> String {
        let store = self.store.lock().unwrap();
        let condition = &store.groups[group]["status"]["conditions"][0];
        let text = |field: &str| condition[field].as_str().unwrap_or_default().to_owned();
        format!("{}: {}", text("reason"), text("message"))
    }
}
