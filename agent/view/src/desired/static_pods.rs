//! Merges the static pods with those of the API into the pods that the node runs.
//!
//! A mirror pod is never run, and a static pod hides the API's pod of the same name. Only the API's pods are part of
//! the checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use pintle_util::sort::CollectTree as _;
use tokio::sync::watch;

use super::{Inner, News};
use crate::ClusterState;
use crate::pod::key;
use crate::static_pod::{is_mirror, mirrored};

#[derive(Debug, Default)]
pub(super) struct StaticPods {
    /// With the status that their workers reported.
    pods: BTreeMap<String, Arc<Pod>>,
    /// The keys that have a static or a mirror pod.
    keys: BTreeSet<String>,
    changed: watch::Sender<()>,
}

impl StaticPods {
    /// For a change of the Node or of the session, on which mirror pods depend too.
    pub(super) fn wake(&self) {
        if !self.keys.is_empty() {
            self.changed.send_replace(());
        }
    }
}

impl ClusterState {
    /// Replaces the static pods. One whose UID stays keeps its status.
    pub fn set_static_pods(&self, mut pods: BTreeMap<String, Arc<Pod>>) {
        let mut inner = self.0.lock();
        let old = std::mem::take(&mut inner.static_pods.pods);
        for (key, pod) in &mut pods {
            if let Some(known) = old
                .get(key)
                .filter(|it| it.metadata.uid == pod.metadata.uid)
            {
                *pod = known.clone();
            }
        }
        let keys: BTreeSet<String> = old.into_keys().chain(pods.keys().cloned()).collect_tree();
        inner.static_pods.pods = pods;
        inner.merge_and_notify(keys);
    }

    /// Takes the mirror pods for the static pods, for a reader of the checkpoint.
    pub fn infer_static_pods(&self) {
        let stored = self.0.lock().api_pods.clone().into_iter();
        let pods = stored.filter_map(|(key, pod)| Some((key, Arc::new(mirrored(&pod)?))));
        self.set_static_pods(pods.collect_tree());
    }

    /// Takes the status of a static pod from its worker, as the API would.
    pub fn set_static_status(&self, pod: &Pod, mut status: PodStatus) {
        let (mut inner, key) = (self.0.lock(), key(&pod.metadata));
        let known = inner.static_pods.pods.get_mut(&key);
        if let Some(known) = known.filter(|it| it.metadata.uid == pod.metadata.uid) {
            if let Some(conditions) = &mut status.conditions {
                conditions.retain(|it| !is_gate(pod, it));
            }
            Arc::make_mut(known).status = Some(status);
            inner.merge_and_notify([key]);
        }
    }

    /// Each name that has a static or a mirror pod, with its static pod and its pod in the API. Empty until a server
    /// has sent its state.
    pub fn static_pods(&self) -> Vec<(String, [Option<Arc<Pod>>; 2])> {
        let inner = self.0.lock();
        let sources = [&inner.static_pods.pods, &inner.api_pods];
        let keys = inner.static_pods.keys.iter().filter(|_| inner.is_current);
        keys.map(|key| (key.clone(), sources.map(|it| it.get(key).cloned())))
            .collect()
    }

    /// Sees each change of [`static_pods`](Self::static_pods).
    pub fn watch_static_pods(&self) -> watch::Receiver<()> {
        self.0.lock().static_pods.changed.subscribe()
    }
}

impl Inner {
    /// Updates the pod that the node runs under a key, after a change of either source.
    pub(super) fn merge_pod(&mut self, key: String, news: &mut News) {
        let (own, stored) = (self.static_pods.pods.get(&key), self.api_pods.get(&key));
        let mirror = stored.filter(|it| is_mirror(it));
        let is_concerned = if own.or(mirror).is_some() {
            self.static_pods.keys.insert(key.clone());
            true
        } else {
            self.static_pods.keys.remove(&key)
        };
        let pod = match (own, mirror) {
            (Some(own), Some(mirror)) => Some(with_gates(own, mirror)),
            (None, Some(_)) => None,
            _ => own.or(stored).cloned(),
        };
        if is_concerned {
            self.static_pods.changed.send_replace(());
            if self.pods.get(&key) == pod.as_ref() {
                return;
            }
        }
        match &pod {
            Some(pod) => self.pods.insert(key.clone(), pod.clone()),
            None => self.pods.remove(&key),
        };
        news.pod(key, pod);
    }

    fn merge_and_notify(&mut self, keys: impl IntoIterator<Item = String>) {
        let mut news = News::default();
        for key in keys {
            self.merge_pod(key, &mut news);
        }
        self.notify(news, false);
    }
}

fn is_gate(pod: &Pod, condition: &PodCondition) -> bool {
    let mut gates = pod
        .spec
        .iter()
        .flat_map(|it| it.readiness_gates.iter().flatten());
    gates.any(|gate| gate.condition_type == condition.type_)
}

/// The static pod with the conditions of its readiness gates, which controllers set on its mirror.
fn with_gates(own: &Arc<Pod>, mirror: &Pod) -> Arc<Pod> {
    let mut pod = own.clone();
    let conditions = mirror
        .status
        .iter()
        .flat_map(|it| it.conditions.iter().flatten());
    for gate in conditions.filter(|it| is_gate(own, it)) {
        let status = Arc::make_mut(&mut pod).status.get_or_insert_default();
        let conditions = status.conditions.get_or_insert_default();
        conditions.retain(|it| it.type_ != gate.type_);
        conditions.push(gate.clone());
    }
    pod
}
