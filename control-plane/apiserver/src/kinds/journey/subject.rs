//! The workloads and pods that a request selects, with their timelines.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pintle_api::registry::{Attributes, Context};
use pintle_api::storage::key;
use pintle_api::storage::timeline::{PODS, Step, Timeline, WORKLOADS, project};
use pintle_api::storage::watch::Filter;
use pintle_kube_types::Status;
use pintle_kube_types::access::controller_among;
use serde::Deserialize;

/// The most owners above an object that `root` looks at; ownerReferences can form a cycle.
const MAX_DEPTH: usize = 8;

/// A workload or pod.
pub(super) struct Subject {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) metadata: Metadata,
    /// Empty for a workload, and for a pod that is not bound.
    pub(super) node: String,
    pub(super) phase: String,
    /// The UID that the request selects by, or the object's own.
    pub(super) root: String,
    pub(super) timeline: Arc<Timeline>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Head {
    api_version: String,
    kind: String,
    metadata: Metadata,
    spec: Spec,
    status: Phase,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) creation_timestamp: Option<jiff::Timestamp>,
    pub(super) labels: BTreeMap<String, String>,
    owner_references: Vec<OwnerReference>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Phase {
    phase: String,
}

/// The workloads and then the pods of the request's namespace, or of all.
pub(super) async fn all(
    context: &dyn Context,
    attributes: &Attributes,
) -> Result<Vec<Subject>, Status> {
    context.storage().catch_up().await?;
    let mut subjects = Vec::new();
    for prefix in WORKLOADS.into_iter().chain([PODS]) {
        let scope = key::scope(prefix, attributes.namespace.as_deref());
        let snapshot = context.storage().hub().resource(prefix).snapshot(&scope);
        for entry in snapshot.entries {
            if let Some((head, timeline)) =
                project::<Head>(&entry.resident()).zip(Timeline::of(&entry))
            {
                subjects.push(Subject {
                    api_version: head.api_version,
                    kind: head.kind,
                    root: head.metadata.uid.clone(),
                    metadata: head.metadata,
                    node: head.spec.node_name,
                    phase: head.status.phase,
                    timeline,
                });
            }
            tokio::task::coop::consume_budget().await;
        }
    }
    Ok(subjects)
}

/// Keeps the object with the UID `root`, and those that it controls directly or through the others.
pub(super) fn keep_below(subjects: &mut Vec<Subject>, root: &str) {
    let owners: HashMap<&str, &str> = subjects
        .iter()
        .filter_map(|it| Some((&*it.metadata.uid, &*it.owner()?.uid)))
        .collect();
    let is_below = |subject: &Subject| {
        let own = Some(&*subject.metadata.uid);
        let chain = std::iter::successors(own, |uid| owners.get(uid).copied());
        chain.take(MAX_DEPTH + 1).any(|uid| uid == root)
    };
    let below: Vec<_> = subjects.iter().map(is_below).collect();
    let mut below = below.into_iter();
    subjects.retain(|_| below.next() == Some(true));
    for subject in subjects {
        root.clone_into(&mut subject.root);
    }
}

impl Subject {
    /// The controller.
    pub(super) fn owner(&self) -> Option<&OwnerReference> {
        controller_among(&self.metadata.owner_references)
    }

    /// Microseconds since the Unix epoch before which the pod did not exist.
    pub(super) fn not_before(&self) -> i64 {
        if let Timeline::Pod(steps) = &*self.timeline
            && let Step::At(created) = steps.created
        {
            return created;
        }
        let stamped = self.metadata.creation_timestamp;
        stamped.map_or(0, jiff::Timestamp::as_microsecond)
    }

    /// The time of the pod's last step up to Ready or finished, in microseconds since the Unix epoch.
    pub(super) fn newest_step(&self) -> Option<i64> {
        let Timeline::Pod(steps) = &*self.timeline else {
            return None;
        };
        let steps = [steps.bound, steps.running, steps.ready, steps.finished];
        let times = steps.into_iter().filter_map(|step| match step {
            Step::At(micros) => Some(micros),
            Step::Unknown | Step::Pending => None,
        });
        times.max()
    }

    /// Whether the selectors match this object's Journey, so that nodes are not asked about others.
    pub(super) fn matches(&self, filter: &Filter) -> bool {
        let field = |name: &str| match name {
            "metadata.name" => Some(&*self.metadata.uid),
            "metadata.namespace" => Some(&*self.metadata.namespace),
            "root" => Some(&*self.root),
            "object.kind" => Some(&*self.kind),
            "object.name" => Some(&*self.metadata.name),
            _ => None,
        };
        let (labels, fields) = (filter.labels.as_ref(), filter.fields.as_ref());
        labels.is_none_or(|it| it.matches_labels(Some(&self.metadata.labels)))
            && fields.is_none_or(|it| it.matches_by(field))
    }
}
