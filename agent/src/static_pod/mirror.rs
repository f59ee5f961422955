//! Keeps a mirror pod in the API for each static pod, and no other.
//!
//! Watches the static and the mirror pods in the node's state. Creates and deletes mirror pods, and hands the status
//! publisher each static pod's status under its mirror's UID.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pintle_kube_types::access::prelude::*;
use pintle_util::backoff::Backoff;
use pintle_view::static_pod::MIRROR;
use pintle_view::{ClusterState, ControlPlane as _, RequestError};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::pod::machine::terminal_phase;
use crate::session::SessionHandle;
use crate::status::StatusPublisher;

const RETRY: Backoff = Backoff::from_millis(1_000, 30_000);
/// The pause before a deleted mirror pod is recreated. `kubectl delete` waits until no pod has the name, and hangs if it
/// misses that moment.
const RECREATE_DELAY: Duration = Duration::from_secs(2);

/// A write that brings the API in line with one static pod.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The mirror of the static pod with this UID.
    Create(String),
    /// The pod of the API with this UID.
    Delete(String),
}

/// What is to be done about a name, given its static pod and its pod in the API.
pub(super) fn step(own: Option<&Pod>, stored: Option<&Pod>) -> Option<Step> {
    let uid = |pod: &Pod| pod.uid().to_owned();
    let Some(stored) = stored else {
        return own.map(|own| Step::Create(uid(own)));
    };
    let delete = Some(Step::Delete(uid(stored)));
    if stored.is_deleting() {
        return delete;
    }
    match (own, stored.annotation(MIRROR)) {
        // An ordinary pod. One that a static pod has displaced would stay Ready with a released address.
        (own, None) => own.and(delete),
        (Some(own), Some(of)) if of == uid(own) => {
            // A terminal phase is final in the API.
            let is_given_up = terminal_phase(stored).is_some() && terminal_phase(own).is_none();
            delete.filter(|_| is_given_up && own.status.is_some())
        }
        _ => delete,
    }
}

fn mirror_of(own: &Pod, node: &Node) -> Pod {
    let mut mirror = own.clone();
    mirror.status = None;
    let uid = mirror.metadata.uid.take().unwrap_or_default();
    let annotations = mirror.metadata.annotations.get_or_insert_default();
    annotations.insert(MIRROR.to_owned(), uid);
    mirror.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.name().to_owned(),
        uid: node.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: None,
    }]);
    mirror
}

/// The last write for a name. It is repeated until the node's state shows its effect.
struct Attempt {
    step: Step,
    pause: Duration,
    due: Instant,
    problem: Option<String>,
}

pub(crate) struct Mirrors {
    state: ClusterState,
    session: SessionHandle,
    status: StatusPublisher,
    /// By `namespace/name`.
    attempts: BTreeMap<String, Attempt>,
    /// The UIDs of the mirror pods that the publisher knows.
    published: HashSet<String>,
    /// The UIDs of the static pods that had a mirror pod at the last sync.
    mirrored: HashSet<String>,
}

impl Mirrors {
    pub(crate) fn new(
        state: ClusterState,
        session: SessionHandle,
        status: StatusPublisher,
    ) -> Self {
        Self {
            state,
            session,
            status,
            attempts: BTreeMap::new(),
            published: HashSet::new(),
            mirrored: HashSet::new(),
        }
    }

    /// Runs until it is dropped. `problems` gets a line for each write that the API refuses.
    pub(crate) async fn run(&mut self, problems: &watch::Sender<Vec<String>>) {
        let mut changes = self.state.watch_static_pods();
        loop {
            self.session.connected().await;
            changes.mark_unchanged();
            self.sync().await;
            let found = self.attempts.values().filter_map(|it| it.problem.clone());
            problems.send_replace(found.collect());
            let due = self.attempts.values().map(|it| it.due).min();
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    async fn sync(&mut self) {
        let _busy = pintle_supervisor::busy();
        let mut before = std::mem::take(&mut self.attempts);
        let node = self.state.node();
        let Some(node) = node.filter(|it| !it.is_deleting()) else {
            return;
        };
        let mut published = HashSet::new();
        let had_mirror = std::mem::take(&mut self.mirrored);
        for (key, [own, stored]) in self.state.static_pods() {
            let mirrored = stored.as_deref().and_then(|it| it.annotation(MIRROR));
            self.mirrored.extend(mirrored.map(str::to_owned));
            let Some(step) = step(own.as_deref(), stored.as_deref()) else {
                published.extend(own.zip(stored).and_then(|it| self.publish(&it.0, &it.1)));
                continue;
            };
            let attempt = match before.remove(&key).filter(|it| it.step == step) {
                Some(last) if Instant::now() < last.due => last,
                None if matches!(&step, Step::Create(uid) if had_mirror.contains(uid)) => Attempt {
                    step,
                    pause: RETRY.first,
                    due: Instant::now() + RECREATE_DELAY,
                    problem: None,
                },
                last => {
                    let pause = last.map_or(RETRY.first, |it| RETRY.after(it.pause));
                    let problem = self.write(&key, &step, own.as_deref(), &node).await;
                    let due = Instant::now() + pause;
                    Attempt {
                        step,
                        pause,
                        due,
                        problem,
                    }
                }
            };
            self.attempts.insert(key, attempt);
        }
        for uid in self.published.difference(&published) {
            self.status.forget(uid);
        }
        self.published = published;
    }

    /// Returns why the API refused, if it did.
    async fn write(
        &self,
        key: &str,
        step: &Step,
        own: Option<&Pod>,
        node: &Node,
    ) -> Option<String> {
        let (namespace, name) = key.split_once('/')?;
        let (verb, result) = match step {
            Step::Create(_) => {
                let mirror = mirror_of(own?, node);
                ("create", self.session.create_mirror_pod(&mirror).await)
            }
            Step::Delete(uid) => (
                "delete",
                self.session.finalize_pod(namespace, name, uid).await,
            ),
        };
        match result.err()? {
            RequestError::Disconnected => None,
            error => Some(format!("failed to {verb} the mirror pod {key}: {error}")),
        }
    }

    /// Returns the mirror's UID, unless the static pod has no status yet.
    fn publish(&self, own: &Pod, mirror: &Pod) -> Option<String> {
        let (meta, mut status) = (&mirror.metadata, own.status.clone()?);
        let (namespace, name, uid) = (
            meta.namespace.as_ref()?,
            meta.name.as_ref()?,
            meta.uid.clone()?,
        );
        // It is immutable, and a LimitRange may have given the mirror another one.
        status.qos_class = None;
        self.status.publish(namespace, name, &uid, status);
        if let Some(stored) = &mirror.status {
            self.status.compare(&uid, stored);
        }
        Some(uid)
    }
}
