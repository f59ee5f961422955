//! `pintle why`: follows an object to the root cause of its state.
//!
//! ```text
//!   Ingress ─▶ Service ─┐
//!   CronJob ─▶ Job ─────┼─▶ pods, grouped by symptom ─▶ node, claim, ConfigMap, PodGroup, Queue, log
//!   Deployment ─▶ ReplicaSet ─▶ refused pods ─▶ ResourceQuota, Namespace, webhook ─▶ Service
//! ```
//!
//! Each kind has a function that returns the causes below one object; its caller puts its own object in front of
//! their chains. An object's status decides whether something is wrong. Events, matched by UID, only add what no
//! status holds. A read that fails is recorded as not checked.
//!
//! A [`survey()`] runs the same functions on every object, and groups the causes by the fault at which they end.

mod admission;
mod advice;
mod announcement;
mod answer;
mod autoscaler;
mod balancer;
mod budget;
mod catalog;
mod cluster_policy;
mod connection;
mod container;
mod deletion;
mod dependencies;
mod devices;
mod disk;
mod document;
mod eviction;
mod filters;
mod foreign;
mod generic;
mod hints;
mod ingress;
mod inquiry;
mod isolation;
mod job;
mod loss;
mod matching;
mod missing_rules;
mod monitoring;
mod networks;
mod node;
mod optional;
mod pod;
mod ports;
mod probe;
mod rbac;
mod recovery;
mod references;
mod referent;
mod refusal;
mod report;
mod restart;
mod rollout;
mod running;
mod sandbox;
mod scheduling;
mod server;
mod service;
mod settings;
mod snapshot;
mod storage;
mod survey;
mod symptom;
#[cfg(test)]
mod tests;
mod topology;
mod verdicts;
mod words;
mod workload;

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use pintle_rest::{Api, ApiError, Target};

pub use self::answer::{Answer, Cause, Code, Link, NotChecked, Severity, Step, Verdict};
pub use self::connection::{Connection, Destination, InvalidDestination, Observation, connection};
use self::document::Document;
use self::inquiry::Inquiry;
pub use self::report::{Report, RootCause};
pub use self::survey::survey;
pub use self::verdicts::{Judgment, verdicts};

/// Explains the state of an object at the time `now`. Fails only if that object cannot be read.
pub async fn why(api: &dyn Api, target: &Target, now: Timestamp) -> Result<Answer, ApiError> {
    let object = api.object(&target.path()).await?;
    let document = Document::new(&target.resource, &object)?;
    let mut inquiry = Inquiry::new(api, now).inspecting();
    let mut finding = explain(&mut inquiry, &document).await;
    advice::review(&mut inquiry, &mut finding.causes).await;
    Ok(Answer::new(
        document.link(),
        finding.summary,
        finding.causes,
        inquiry.into_not_checked(),
    ))
}

/// The state of one object in a line, and what is behind it.
struct Finding {
    summary: String,
    causes: Vec<Cause>,
}

impl Finding {
    fn new(summary: impl Into<String>, causes: impl IntoIterator<Item = Cause>) -> Self {
        Self {
            summary: summary.into(),
            causes: causes.into_iter().collect(),
        }
    }
}

/// Explains any object. The chains of the causes start with it.
fn explain<'a>(inquiry: &'a mut Inquiry<'_>, object: &'a Document) -> BoxFuture<'a, Finding> {
    Box::pin(async move {
        // A webhook can refuse the pods of its own Service.
        if !inquiry.enter(object) {
            return Finding::new("", None);
        }
        let mut finding = match (&*object.resource.group, object.kind()) {
            ("", "Pod") => pod::explain(inquiry, object).await,
            _ if object.is_deleted() => deletion::explain(inquiry, object).await,
            ("", "Service") => service::explain(inquiry, object).await,
            ("", "Node") => node::explain(inquiry, object).await,
            ("", "PersistentVolumeClaim") => storage::claim(inquiry, object).await,
            ("", "PersistentVolume") => storage::volume(inquiry, object).await,
            ("snapshot.storage.k8s.io", "VolumeSnapshot") => snapshot::explain(inquiry, object),
            ("apps", "Deployment") => workload::deployment(inquiry, object).await,
            ("apps", "ReplicaSet") | ("", "ReplicationController") => {
                workload::replica_set(inquiry, object).await
            }
            ("apps", "StatefulSet") => workload::stateful_set(inquiry, object).await,
            ("apps", "DaemonSet") => workload::daemon_set(inquiry, object).await,
            ("batch", "Job") => job::job(inquiry, object).await,
            ("batch", "CronJob") => job::cron_job(inquiry, object).await,
            ("networking.k8s.io", "Ingress") => ingress::explain(inquiry, object).await,
            ("networking.k8s.io", "NetworkPolicy") => isolation::policy(inquiry, object).await,
            ("policy.networking.k8s.io", "ClusterNetworkPolicy") => {
                cluster_policy::explain(inquiry, object).await
            }
            ("policy", "PodDisruptionBudget") => budget::explain(inquiry, object).await,
            ("resource.k8s.io", "ResourceClaim") => devices::claim(inquiry, object).await,
            ("scheduling.k8s.io", "PodGroup") => scheduling::pod_group(inquiry, object).await,
            ("scheduling.pintle.io", "Queue") => scheduling::queue(object),
            ("config.pintle.io", "BGPNeighbor") => announcement::neighbor(inquiry, object),
            _ => generic::explain(inquiry, object).await,
        };
        let ignored = foreign::ignored(inquiry, object).await;
        if let Some(cause) = ignored.iter().find(|it| it.severity == Severity::Problem) {
            finding.summary.clone_from(&cause.summary);
        }
        finding.causes.extend(ignored);
        inquiry.leave();
        finding.causes = under(&object.link(), finding.causes);
        finding
    })
}

/// Puts an object in front of the chains.
fn under(link: &Link, mut causes: Vec<Cause>) -> Vec<Cause> {
    for cause in &mut causes {
        if cause.chain.first() != Some(link) {
            cause.chain.insert(0, link.clone());
        }
    }
    causes
}

/// Whether any of the causes is a problem.
fn has_problem(causes: &[Cause]) -> bool {
    causes.iter().any(|it| it.severity == Severity::Problem)
}

/// Whether the causes account for an object that is not in its desired state.
fn is_explained(causes: &[Cause]) -> bool {
    causes.iter().any(|it| it.severity != Severity::Note)
}
