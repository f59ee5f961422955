//! What the manager does differently for static pods.
//!
//! They start without a control plane and are admitted even if the node is full. Two with the same name never run at
//! once, since they are likely to use the same host ports and directories.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_view::pod::key;
use pintle_view::static_pod::is_static;
use tokio_util::sync::CancellationToken;

use super::{Manager, is_file_name, tell};
use crate::pod::admission::{Rejection, Share};
use crate::pod::{Message, record};

impl Manager {
    /// Stops the static pods whose files were removed or changed while no agent ran.
    pub(super) fn stop_stale_static_pods(&mut self, shutdown: &CancellationToken) {
        let uids = record::list(&self.handles.dirs.pods_dir).unwrap_or_default();
        for uid in uids.into_iter().filter(|uid| is_file_name(uid)) {
            let (pod, _) = record::read(&self.handles.dirs.pod(&uid));
            let Some(pod) = pod.filter(is_static) else {
                continue;
            };
            let key = key(&pod.metadata);
            let current = self.handles.cluster.state.pod(&key);
            if current.is_none_or(|it| it.metadata.uid != pod.metadata.uid) {
                self.start(uid.clone(), key, &Arc::new(pod), None, shutdown);
                if let Some(handle) = self.workers.get(&uid) {
                    tell(handle, Message::Gone);
                }
            }
        }
    }

    /// Whether the pod is static and may not start yet. One that a node shutdown rejected would never run.
    pub(super) fn defers_static_pod(&self, key: &str, pod: &Pod) -> bool {
        is_static(pod)
            && (self.workers.values().any(|handle| handle.key == key)
                || self.health.now().is_shutting_down)
    }

    /// As [`Self::fit`], but a static pod needs neither free resources nor the Node.
    pub(super) fn fit_any(&self, pod: &Pod, share: &Share) -> Option<Result<(), Rejection>> {
        if is_static(pod) {
            return self.fit(pod, &share.without_requests()).or(Some(Ok(())));
        }
        self.fit(pod, share)
    }

    /// Starts the pod that waited for a worker with this key to end: a static one, or any if the worker's pod
    /// `has_vanished`. Also starts the worker's own pod if a restore has brought it back during the cleanup.
    pub(super) fn start_successor(
        &mut self,
        key: &str,
        uid: &str,
        has_vanished: bool,
        shutdown: &CancellationToken,
    ) {
        let pod = self.handles.cluster.state.pod(key);
        let has_waited =
            |pod: &Pod| has_vanished || is_static(pod) || pod.metadata.uid.as_deref() == Some(uid);
        if let Some(pod) = pod.filter(|pod| has_waited(pod) && !shutdown.is_cancelled()) {
            self.pod(&pod, shutdown);
        }
    }
}
