//! Sends pods' statuses: newest wins, and only what differs from what was sent.
//!
//! Watches what the pod workers hand in; changes `status` of Pod objects through the session.
//! A worker that must know its status arrived (before the object is removed) waits with
//! [`StatusPublisher::flushed`].

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::PodStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use pintle_kube_types::access::prelude::*;
use pintle_view::{ClusterState, ControlPlane, RequestError};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Wait after a write that failed for another reason than the session.
const RETRY: Duration = Duration::from_millis(500);
/// Wait before a refused status is sent again, as by the kubelet: an admission webhook may accept it later.
const REFUSED_RETRY: Duration = Duration::from_secs(10);
/// How long a running pod's status is held back after a change of its spec. The kubelet notices
/// container changes once a second, and clients that edit a pod twice in a row rely on that pause
/// to avoid a conflict. It also merges the steps of an in-place restart into one write.
const SPEC_CHANGE_DELAY: Duration = Duration::from_secs(1);
/// How long a new pod's status waits for its IP address, which usually follows within milliseconds. The address itself is
/// never held back: NetworkPolicies, hostPorts and DNS need it before the containers start.
const ADDRESS_DELAY: Duration = Duration::from_secs(1);

/// Statuses on their way. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StatusPublisher(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    entries: Mutex<HashMap<String, Entry>>,
    /// See [`StatusPublisher::withdraw`].
    withdrawn_at: OnceLock<Time>,
    wake: Notify,
    /// Counts finished writes, for those who wait.
    progress: watch::Sender<u64>,
}

#[derive(Debug)]
struct Entry {
    namespace: String,
    name: String,
    latest: Arc<PodStatus>,
    sent: Option<Arc<PodStatus>>,
    /// The control plane has no such pod (any more).
    gone: bool,
    /// Until when a `Running` status is not sent.
    held_until: Option<Instant>,
    /// Until when a `Pending` status without an address is not sent.
    new_until: Option<Instant>,
    /// When `sent` stops counting, because it was refused.
    refused_until: Option<Instant>,
}

impl Entry {
    fn is_pending(&self) -> bool {
        // Every report checks all pods, and `==` compares the contents even of one allocation.
        let is_latest = |sent| Arc::ptr_eq(sent, &self.latest) || *sent == self.latest;
        !self.gone && !self.sent.as_ref().is_some_and(is_latest)
    }

    fn is_held(&self) -> bool {
        match self.latest.phase.as_deref() {
            Some("Running") => self.held_until.is_some(),
            Some("Pending") => self.new_until.is_some() && self.latest.pod_ip.is_none(),
            _ => false,
        }
    }
}

fn mark_not_ready(status: &mut PodStatus, since: &Time) {
    let conditions = status.conditions.iter_mut().flatten();
    for ready in conditions.filter(|it| it.type_ == "Ready" && it.status == "True") {
        "False".clone_into(&mut ready.status);
        ready.message = Some("the node was stopped by `pintle down`".to_owned());
        ready.last_transition_time = Some(since.clone());
    }
}

impl Default for StatusPublisher {
    fn default() -> Self {
        Self::new()
    }
}

impl StatusPublisher {
    /// A publisher with nothing to send.
    pub fn new() -> Self {
        Self(Arc::new(Inner {
            entries: Mutex::new(HashMap::new()),
            withdrawn_at: OnceLock::new(),
            wake: Notify::new(),
            progress: watch::Sender::new(0),
        }))
    }

    /// Hands in the newest status of a pod.
    pub fn publish(&self, namespace: &str, name: &str, uid: &str, mut status: PodStatus) {
        let mut entries = self.0.entries.lock();
        if let Some(since) = self.0.withdrawn_at.get() {
            mark_not_ready(&mut status, since);
        }
        let status = Arc::new(status);
        if let Some(entry) = entries.get_mut(uid) {
            entry.latest = status;
        } else {
            let entry = Entry {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                latest: status,
                sent: None,
                new_until: Some(Instant::now() + ADDRESS_DELAY),
                gone: false,
                held_until: None,
                refused_until: None,
            };
            entries.insert(uid.to_owned(), entry);
        }
        drop(entries);
        self.0.wake.notify_one();
    }

    /// Reports every pod as not ready from now on, which takes it out of its Services. Returns the UIDs of those that
    /// were ready.
    pub fn withdraw(&self, now: Time) -> Vec<String> {
        let mut entries = self.0.entries.lock();
        let since = self.0.withdrawn_at.get_or_init(|| now);
        let mut uids = Vec::new();
        for (uid, entry) in entries.iter_mut().filter(|(_, it)| it.latest.is_ready()) {
            mark_not_ready(Arc::make_mut(&mut entry.latest), since);
            uids.push(uid.clone());
        }
        self.0.wake.notify_one();
        uids
    }

    /// Notes what the control plane has, so that it is not sent again after a restart.
    pub fn known(&self, namespace: &str, name: &str, uid: &str, status: PodStatus) {
        let status = Arc::new(status);
        self.0
            .entries
            .lock()
            .entry(uid.to_owned())
            .or_insert_with(|| Entry {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                latest: status.clone(),
                sent: Some(status),
                new_until: None,
                gone: false,
                held_until: None,
                refused_until: None,
            });
    }

    /// The newest status of a pod, sent or not.
    pub fn latest(&self, uid: &str) -> Option<PodStatus> {
        let latest = self.0.entries.lock().get(uid)?.latest.clone();
        Some(Arc::unwrap_or_clone(latest))
    }

    /// Holds back the pod's status for a second. Further changes do not extend the delay.
    pub fn spec_changed(&self, uid: &str) {
        if let Some(entry) = self.0.entries.lock().get_mut(uid)
            && entry.held_until.is_none()
            && entry.latest.phase.as_deref() == Some("Running")
        {
            entry.held_until = Some(Instant::now() + SPEC_CHANGE_DELAY);
        }
    }

    /// Waits for a new status, or for the end of a delay.
    async fn changed(&self) {
        let delays = |entries: &HashMap<String, Entry>| {
            let ends = entries.values();
            ends.flat_map(|entry| [entry.held_until, entry.new_until, entry.refused_until])
                .flatten()
                .min()
        };
        let due = delays(&self.0.entries.lock());
        match due {
            Some(due) => drop(tokio::time::timeout_at(due, self.0.wake.notified()).await),
            None => self.0.wake.notified().await,
        }
    }

    /// Looks at what the control plane has. When somebody there wrote that the pod does not serve (its
    /// node was thought lost) and it does, the status is sent again.
    pub fn compare(&self, uid: &str, stored: &PodStatus) {
        let mut entries = self.0.entries.lock();
        let Some(entry) = entries.get_mut(uid) else {
            return;
        };
        let is_outdated = entry.latest.is_ready() && !stored.is_ready();
        if entry.gone || entry.is_pending() || !is_outdated {
            return;
        }
        entry.sent = None;
        drop(entries);
        self.0.wake.notify_one();
    }

    /// After each resync, sends the statuses again that differ from the stored ones.
    pub fn follow_resyncs(self, state: ClusterState) -> impl Future<Output = ()> {
        let mut resyncs = state.watch_resyncs();
        async move {
            while resyncs.changed().await.is_ok() {
                let pods = state.api_pods();
                let mut entries = self.0.entries.lock();
                for pod in pods {
                    let uid = pod.uid();
                    if let Some(entry) = entries.get_mut(uid) {
                        entry.gone = false;
                        entry
                            .sent
                            .take_if(|sent| pod.status.as_ref() != Some(&**sent));
                    }
                }
                self.0.wake.notify_one();
            }
        }
    }

    /// Waits until the newest status of a pod has arrived, or the control plane has said that
    /// there is no such pod.
    pub async fn flushed(&self, uid: &str) {
        let mut progress = self.0.progress.subscribe();
        loop {
            progress.borrow_and_update();
            let pending = self
                .0
                .entries
                .lock()
                .get(uid)
                .is_some_and(Entry::is_pending);
            if !pending || progress.changed().await.is_err() {
                return;
            }
        }
    }

    /// Forgets a pod.
    pub fn forget(&self, uid: &str) {
        self.0.entries.lock().remove(uid);
    }

    /// Forgets a pod as soon as no status of it remains to be sent. A refused one still does.
    pub async fn forget_once_stored(&self, uid: &str) {
        let mut progress = self.0.progress.subscribe();
        let forget = |_writes: &u64| {
            let mut entries = self.0.entries.lock();
            let is_unsent = |entry: &Entry| entry.is_pending() || entry.refused_until.is_some();
            let is_stored = !entries.get(uid).is_some_and(is_unsent);
            if is_stored {
                entries.remove(uid);
            }
            is_stored
        };
        // `self` holds the sender.
        drop(progress.wait_for(forget).await);
    }

    /// Sends until `shutdown`.
    pub async fn run(self, control_plane: Arc<dyn ControlPlane>, shutdown: CancellationToken) {
        loop {
            let batch = self.pending();
            if batch.is_empty() {
                if shutdown.run_until_cancelled(self.changed()).await.is_none() {
                    return;
                }
                continue;
            }
            let round = self.round(control_plane.as_ref(), batch);
            match shutdown.run_until_cancelled(round).await {
                None => return,
                Some(None) => {}
                Some(Some(RequestError::Disconnected)) => {
                    if shutdown
                        .run_until_cancelled(control_plane.connected())
                        .await
                        .is_none()
                    {
                        return;
                    }
                }
                Some(Some(error)) => {
                    tracing::debug!(%error, "failed to update pod status; retrying");
                    if shutdown
                        .run_until_cancelled(tokio::time::sleep(RETRY))
                        .await
                        .is_none()
                    {
                        return;
                    }
                }
            }
        }
    }

    fn pending(&self) -> Vec<(String, String, String, Arc<PodStatus>)> {
        let now = Instant::now();
        let mut entries = self.0.entries.lock();
        for entry in entries.values_mut() {
            entry
                .new_until
                .take_if(|until| *until <= now || entry.sent.is_some());
            entry.held_until.take_if(|until| *until <= now);
            if entry.refused_until.take_if(|until| *until <= now).is_some() {
                entry.sent = None;
            }
        }
        entries
            .iter()
            .filter(|(_, entry)| entry.is_pending() && !entry.is_held())
            .map(|(uid, entry)| {
                (
                    uid.clone(),
                    entry.namespace.clone(),
                    entry.name.clone(),
                    entry.latest.clone(),
                )
            })
            .collect()
    }

    /// Writes all of a batch at once; the last retryable error comes back.
    async fn round(
        &self,
        control_plane: &dyn ControlPlane,
        batch: Vec<(String, String, String, Arc<PodStatus>)>,
    ) -> Option<RequestError> {
        let _busy = pintle_supervisor::busy();
        let writes = batch
            .into_iter()
            .map(|(uid, namespace, name, status)| async move {
                let result = control_plane
                    .update_pod_status(&namespace, &name, &uid, &status)
                    .await;
                self.finished(&uid, status, &result);
                result.err().filter(RequestError::is_retryable)
            });
        futures_util::future::join_all(writes)
            .await
            .into_iter()
            .flatten()
            .last()
    }

    fn finished(&self, uid: &str, status: Arc<PodStatus>, result: &Result<(), RequestError>) {
        if let Some(entry) = self.0.entries.lock().get_mut(uid) {
            match result {
                Ok(()) => (entry.sent, entry.refused_until) = (Some(status), None),
                Err(error) if error.is_gone() => entry.gone = true,
                Err(error) if error.is_retryable() => {}
                Err(error) => {
                    tracing::warn!(pod = entry.name, %error, "the control plane rejected the pod status");
                    entry.sent = Some(status);
                    entry.refused_until = Some(Instant::now() + REFUSED_RETRY);
                }
            }
        }
        self.0.progress.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodCondition;

    use super::*;

    fn status(ready: &str) -> PodStatus {
        PodStatus {
            conditions: Some(vec![PodCondition {
                type_: "Ready".to_owned(),
                status: ready.to_owned(),
                ..PodCondition::default()
            }]),
            ..PodStatus::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_the_spec_delays_only_a_running_status() {
        let status = |phase: &str, ready| PodStatus {
            phase: Some(phase.to_owned()),
            ..status(ready)
        };
        let publisher = StatusPublisher::new();
        for (uid, phase) in [("restarts", "Running"), ("ends", "Failed")] {
            publisher.known("default", uid, uid, status("Running", "True"));
            publisher.spec_changed(uid);
            publisher.publish("default", uid, uid, status(phase, "False"));
        }
        assert_eq!(publisher.pending().len(), 1);
        assert_eq!(publisher.pending()[0].0, "ends");

        let start = Instant::now();
        while publisher.pending().len() < 2 {
            publisher.changed().await;
            publisher.spec_changed("restarts");
        }
        assert_eq!(start.elapsed(), SPEC_CHANGE_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_status_is_sent_again_later() {
        let publisher = StatusPublisher::new();
        publisher.publish("default", "web", "u", status("True"));
        let denied = RequestError::Refused {
            code: 400,
            reason: String::new(),
            message: "denied".to_owned(),
        };
        publisher.finished("u", Arc::new(status("True")), &Err(denied));
        publisher.flushed("u").await;
        let start = Instant::now();
        while publisher.pending().is_empty() {
            publisher.changed().await;
        }
        assert_eq!(start.elapsed(), REFUSED_RETRY);
    }

    #[test]
    fn a_pod_that_others_call_unready_is_told_of_again() {
        let publisher = StatusPublisher::new();
        publisher.known("default", "web", "u", status("True"));
        publisher.compare("u", &status("True"));
        assert!(publisher.pending().is_empty());
        publisher.compare("u", &status("False"));
        assert_eq!(publisher.pending().len(), 1);

        publisher.known("default", "down", "v", status("False"));
        publisher.compare("v", &status("True"));
        publisher.compare("none", &status("False"));
        assert_eq!(publisher.pending().len(), 1, "only what serves");
    }

    #[tokio::test]
    async fn statuses_that_a_restore_has_undone_are_sent_again() {
        use pintle_proto::node::{Change, Delta, Resource};

        let pod = |uid: &str| Change {
            resource: Resource::Pod.into(),
            key: format!("default/{uid}"),
            object: serde_json::json!({"metadata": {"uid": uid}, "status": status("True")})
                .to_string()
                .into(),
            ..Change::default()
        };
        let snapshot = Delta {
            revision: 1,
            snapshot: true,
            changes: ["same", "undone", "undeleted"].map(pod).into(),
            ..Delta::default()
        };
        let (publisher, state) = (StatusPublisher::new(), ClusterState::new());
        let mut follow = std::pin::pin!(publisher.clone().follow_resyncs(state.clone()));
        state.apply(&snapshot);
        for (uid, ready) in [
            ("same", "True"),
            ("undone", "False"),
            ("undeleted", "False"),
        ] {
            publisher.known("default", uid, uid, status(ready));
        }
        let not_found = RequestError::refused(br#"{"code": 404}"#);
        publisher.finished("undeleted", Arc::default(), &Err(not_found));
        assert!(futures_util::poll!(&mut follow).is_pending());
        assert!(publisher.pending().is_empty());

        // The node's copy does not change: the writes were acknowledged, but their deltas never arrived.
        state.apply(&snapshot);
        assert!(futures_util::poll!(&mut follow).is_pending());
        let mut pending: Vec<_> = publisher.pending().into_iter().map(|it| it.0).collect();
        pending.sort();
        assert_eq!(pending, ["undeleted", "undone"]);
    }
}
