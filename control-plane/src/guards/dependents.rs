//! The workloads that `strictNetworkPolicy` could cut off from cluster DNS, the API or their own node.
//!
//! Objects do not say which connections a pod makes, so every pod that lacks a rule counts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::{Client, Informer, PodView, object_key};
use pintle_kube_types::access::Workload;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_dns::{self, ClusterDns};
use pintle_kube_types::{LabelSelector, egress};
use pintle_util::sort::{CollectTree as _, Order as _};

use super::Server;

type Labels = BTreeMap<String, String>;

/// A pod, or the template of pods that do not exist now.
#[derive(Default)]
struct Subject {
    /// `KIND NAMESPACE/NAME`.
    name: String,
    labels: Labels,
    /// `None`: it may run on any.
    node: Option<String>,
    /// The address of its node, if a container is given that.
    host: Option<IpAddr>,
}

impl Subject {
    fn of_pod(pod: &PodView) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        if pod.host_network() || pod.has_ended() {
            return None;
        }
        let containers = spec.all_containers();
        let mut variables = containers.flat_map(|it| it.env.iter().flatten());
        let knows_host = variables.any(|variable| {
            let field = variable
                .value_from
                .as_ref()
                .and_then(|it| it.field_ref.as_ref());
            field.is_some_and(|it| it.field_path.starts_with("status.hostIP"))
        });
        let host = || pod.whole().ok()?.status?.host_ip?.parse().ok();
        Some(Self {
            name: format!("pod {}", object_key(&pod.metadata)),
            labels: Option::clone(&pod.metadata.labels).unwrap_or_default(),
            node: spec.node_name.clone(),
            host: knows_host.then(host).flatten(),
        })
    }

    fn of_workload(kind: &str, owner: &ObjectMeta, workload: &dyn Workload) -> Option<Self> {
        let template = workload.template();
        let labels = template.metadata.as_ref().and_then(|it| it.labels.clone());
        (template.spec.as_ref()?.host_network != Some(true)).then(|| Self {
            name: format!("{kind} {}", object_key(owner)),
            labels: labels.unwrap_or_default(),
            ..Self::default()
        })
    }
}

/// The informers that the answer needs.
pub(super) struct Workloads {
    policies: Informer<NetworkPolicy>,
    namespaces: Informer<Namespace>,
    pods: Informer<PodView>,
    cron_jobs: Informer<CronJob>,
    deployments: Informer<Deployment>,
    stateful_sets: Informer<StatefulSet>,
}

impl Workloads {
    pub(super) fn of(client: &Client) -> Self {
        Self {
            policies: client.informer(),
            namespaces: client.informer(),
            pods: client.informer(),
            cron_jobs: client.informer(),
            deployments: client.informer(),
            stateful_sets: client.informer(),
        }
    }

    pub(super) async fn synced(&self) {
        self.policies.synced().await;
        self.namespaces.synced().await;
        self.pods.synced().await;
        self.cron_jobs.synced().await;
        self.deployments.synced().await;
        self.stateful_sets.synced().await;
    }

    fn has_synced(&self) -> bool {
        self.policies.has_synced()
            && self.namespaces.has_synced()
            && self.pods.has_synced()
            && self.cron_jobs.has_synced()
            && self.deployments.has_synced()
            && self.stateful_sets.has_synced()
    }

    fn subjects(&self, namespace: &str) -> Vec<Subject> {
        let pods = self.pods.list_namespace(namespace);
        let mut all: Vec<_> = pods.iter().filter_map(|it| Subject::of_pod(it)).collect();
        for job in self.cron_jobs.list_namespace(namespace) {
            all.extend(Subject::of_workload("cronjob", &job.metadata, &*job));
        }
        for idle in self.deployments.list_namespace(namespace) {
            if idle.spec.replicas == Some(0) {
                all.extend(Subject::of_workload("deployment", &idle.metadata, &*idle));
            }
        }
        for idle in self.stateful_sets.list_namespace(namespace) {
            if idle.spec.replicas == Some(0) {
                all.extend(Subject::of_workload("statefulset", &idle.metadata, &*idle));
            }
        }
        all
    }

    /// Each dependent with the rules that it lacks, such as `pod shop/web (DNS, API)`; `None` until the informers have synced.
    pub(super) fn dependents(&self, dns: ClusterDns, servers: &[Server]) -> Option<Vec<String>> {
        if !self.has_synced() {
            return None;
        }
        let system = self.namespaces.get(cluster_dns::NAMESPACE);
        let needs = Needs {
            dns,
            system_labels: system.as_ref().and_then(|it| it.metadata.labels.as_ref()),
            servers,
        };
        let mut by_namespace: BTreeMap<String, Vec<Isolating>> = BTreeMap::new();
        for policy in self.policies.list() {
            if let Some(pods) = egress::selector(&policy) {
                let namespace = policy.namespace().to_owned();
                by_namespace
                    .entry(namespace)
                    .or_default()
                    .push((pods, policy));
            }
        }
        let mut found = Vec::new();
        for (namespace, policies) in &by_namespace {
            found.extend(needs.unmet_in(policies, &self.subjects(namespace)));
        }
        found.order();
        Some(found)
    }
}

/// An egress policy, with the pods that it selects.
type Isolating = (LabelSelector, Arc<NetworkPolicy>);

/// What a pod reaches without a rule while the setting is off.
struct Needs<'a> {
    dns: ClusterDns,
    system_labels: Option<&'a Labels>,
    servers: &'a [Server],
}

impl Needs<'_> {
    /// The dependents of one namespace.
    fn unmet_in(&self, policies: &[Isolating], subjects: &[Subject]) -> Vec<String> {
        let selecting = |labels: &Labels| -> BTreeSet<usize> {
            let selects = |at: &usize| policies[*at].0.matches_labels(Some(labels));
            (0..policies.len()).filter(selects).collect_tree()
        };
        let unmet = |subject: &Subject, indexes: &BTreeSet<usize>| {
            let own: Vec<_> = indexes.iter().map(|at| &*policies[*at].1).collect();
            self.unmet(subject, &own)
        };
        let (mut found, mut used) = (Vec::new(), BTreeSet::new());
        for subject in subjects {
            let indexes = selecting(&subject.labels);
            found.extend(unmet(subject, &indexes));
            used.extend(indexes);
        }
        // An operator or a CI runner may create the pods that such a policy is meant for.
        for (at, (_, policy)) in policies
            .iter()
            .enumerate()
            .filter(|(at, _)| !used.contains(at))
        {
            let selector = policy.spec.as_ref().and_then(|it| it.pod_selector.as_ref());
            let subject = Subject {
                name: format!(
                    "future pods of networkpolicy {}",
                    object_key(&policy.metadata)
                ),
                labels: selector
                    .and_then(|it| it.match_labels.clone())
                    .unwrap_or_default(),
                ..Subject::default()
            };
            let mut indexes = selecting(&subject.labels);
            indexes.insert(at);
            found.extend(unmet(&subject, &indexes));
        }
        found
    }

    /// Names the subject if its policies lack a rule.
    fn unmet(&self, subject: &Subject, policies: &[&NetworkPolicy]) -> Option<String> {
        let lacks = |allows: &dyn Fn(&NetworkPolicy) -> bool| {
            !policies.is_empty() && !policies.iter().any(|it| allows(it))
        };
        // Only a server on the pod's own node is exempt.
        let mut exempt = (self.servers.iter()).filter(|(_, server)| {
            subject
                .node
                .as_ref()
                .is_none_or(|node| *node == server.node)
        });
        let rules = [
            (
                "DNS",
                lacks(&|it| self.dns.is_allowed(it, "UDP", self.system_labels)),
            ),
            (
                "API",
                exempt.any(|(api, _)| lacks(&|it| egress::allows_tcp(it, *api))),
            ),
            (
                "its node",
                subject
                    .host
                    .is_some_and(|host| lacks(&|it| egress::provides_for(it, host))),
            ),
        ];
        let missing: Vec<&str> = rules.iter().filter(|it| it.1).map(|it| it.0).collect();
        (!missing.is_empty()).then(|| format!("{} ({})", subject.name, missing.join(", ")))
    }
}
