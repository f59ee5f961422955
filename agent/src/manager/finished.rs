//! Keeps finished pods without a worker, and gives one a worker again when its object changes or is deleted.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use tokio_util::sync::CancellationToken;

use super::{Manager, tell};
use crate::pod::Message;
use crate::worker::Finished;

impl Manager {
    /// Takes a pod back from its worker. If the worker has missed news about the object, the next one starts at once.
    pub(super) fn keep_finished(
        &mut self,
        key: String,
        finished: Finished,
        has_vanished: bool,
        shutdown: &CancellationToken,
    ) {
        let Finished { pod, mut inbox } = finished;
        let mut newer = None;
        let mut is_gone = false;
        while let Ok(message) = inbox.try_recv() {
            match message {
                Message::Spec(pod) => newer = Some(pod),
                Message::Gone | Message::Vanished => is_gone = true,
                // The others are about containers, volumes and devices, which the pod no longer has.
                _ => {}
            }
        }
        if newer.is_none() && !is_gone {
            let key = crate::sys::apart(|| {
                self.handles.table.reallocate(&key, pod.uid());
                key.clone()
            });
            self.finished.insert(key, pod);
            return;
        }
        let pod = newer.unwrap_or(pod);
        self.start(pod.uid().to_owned(), key, &pod, None, shutdown);
        if let Some(handle) = self.workers.get_mut(pod.uid()).filter(|_| is_gone) {
            handle.has_vanished = has_vanished;
            tell(handle, Message::Gone);
        }
    }

    /// Whether this is a finished pod without a worker.
    pub(super) fn is_finished(&self, key: &str, uid: &str) -> bool {
        self.finished.get(key).is_some_and(|pod| pod.uid() == uid)
    }

    /// Starts a worker for a finished pod, with this version of its object. It occupies nothing, so it needs no admission.
    pub(super) fn resume_finished(
        &mut self,
        key: String,
        pod: &Arc<Pod>,
        shutdown: &CancellationToken,
    ) {
        self.finished.remove(&key);
        self.start(pod.uid().to_owned(), key, pod, None, shutdown);
    }

    pub(super) fn resume_all_finished(&mut self, shutdown: &CancellationToken) {
        for (key, pod) in std::mem::take(&mut self.finished) {
            self.resume_finished(key, &pod, shutdown);
        }
    }
}
