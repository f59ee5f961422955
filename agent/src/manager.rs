//! Starts and stops workers.
//!
//! Watches the Pods of this node and the runtime's events; starts a worker for every pod that
//! has none, hands each worker its news, and makes workers for what an earlier agent left
//! behind of pods that are no more. Reacts next: the workers.
//!
//! After a restart of the machine nothing of a pod runs, and the pod may have been replaced on another
//! node meanwhile: it has no worker before the control plane has said that it is still there. Pods that
//! run are looked after at once, with or without a control plane.

mod admit;
mod resize;
mod static_pods;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_util::error::chain;
use pintle_view::pod::key;
use pintle_view::resources::allocation::Allocation;
use pintle_view::static_pod::is_static;
use pintle_view::{Health, PodChange};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::admit::{Held, Verdict};
use crate::pod::admission::Share;
use crate::pod::journey::Phase;
use crate::pod::{Message, record};
use crate::runtime::{ContainerStatus, RuntimeEvent, SandboxState};
use crate::worker::{Handles, Worker};

/// The owner of the workers.
pub struct Manager {
    handles: Arc<Handles>,
    /// Pressure and node shutdown, for admission.
    health: Health,
    workers: HashMap<String, Handle>,
    tasks: JoinSet<String>,
    synced: bool,
    /// Pods that ran when this agent started, by uid.
    adopted: BTreeSet<String>,
    /// Pods that wait for admission.
    held: Vec<Held>,
    /// Pods that ask for other resources than they have, longest waiting first.
    resizes: Vec<Arc<Pod>>,
}

struct Handle {
    key: String,
    inbox: mpsc::UnboundedSender<Message>,
    /// What the pod occupies, if it was admitted.
    share: Option<Share>,
    /// The resources behind that share.
    allocation: Allocation,
}

/// What a manager watches.
pub struct Inputs {
    /// The Pods of this node and what they use.
    pub changes: mpsc::UnboundedReceiver<PodChange>,
    /// What happens to sandboxes and containers.
    pub runtime: broadcast::Receiver<RuntimeEvent>,
    /// News for all workers, e.g. that the network is there.
    pub broadcast: mpsc::UnboundedReceiver<Message>,
    /// Everything the runtime has, for orphans and after missed events.
    pub list: Arc<dyn Fn() -> Vec<SandboxState> + Send + Sync>,
}

impl Manager {
    /// A manager without workers.
    pub fn new(handles: Arc<Handles>, health: Health) -> Self {
        Self {
            handles,
            health,
            workers: HashMap::new(),
            tasks: JoinSet::new(),
            synced: false,
            adopted: BTreeSet::new(),
            held: Vec::new(),
            resizes: Vec::new(),
        }
    }

    /// Manages until `shutdown`, which leaves the pods running.
    pub async fn run(mut self, mut inputs: Inputs, shutdown: CancellationToken) {
        let running = (inputs.list)().into_iter().filter(|sandbox| sandbox.alive);
        self.adopted = running.map(|sandbox| sandbox.spec.pod_uid).collect();
        self.stop_stale_static_pods(&shutdown);
        loop {
            let due = self.next_verdict();
            tokio::select! {
                () = shutdown.cancelled() => break,
                change = inputs.changes.recv() => match change {
                    Some(change) => self.changed(change, inputs.list.as_ref(), &shutdown),
                    None => break,
                },
                event = inputs.runtime.recv() => match event {
                    Ok(event) => self.happened(event),
                    Err(RecvError::Lagged(_)) => self.reread(inputs.list.as_ref()),
                    Err(RecvError::Closed) => break,
                },
                Some(message) = inputs.broadcast.recv() => {
                    for handle in self.workers.values() {
                        tell(handle, message.clone());
                    }
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.admit_held(&shutdown);
                }
                Some(ended) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.ended(ended, &shutdown);
                }
            }
        }
        // The workers see the same signal.
        while self.tasks.join_next().await.is_some() {}
    }

    fn ended(
        &mut self,
        ended: Result<String, tokio::task::JoinError>,
        shutdown: &CancellationToken,
    ) {
        match ended {
            Ok(uid) => {
                if let Some(handle) = self.workers.remove(&uid) {
                    tracing::debug!(uid, pod = handle.key, "pod cleanup finished");
                    self.start_successor(&handle.key, &uid, shutdown);
                }
            }
            Err(error) => {
                tracing::error!(%error, "a pod worker died");
                // Its pod is taken up again from the record.
                self.workers.retain(|_, handle| !handle.inbox.is_closed());
                for pod in self.admission_order() {
                    self.pod(&pod, shutdown);
                }
                self.admit_resizes();
            }
        }
    }

    fn changed(
        &mut self,
        change: PodChange,
        list: &dyn Fn() -> Vec<SandboxState>,
        shutdown: &CancellationToken,
    ) {
        match change {
            PodChange::Pod(_, Some(pod)) => self.pod(&pod, shutdown),
            PodChange::Pod(key, None) => {
                self.handles.table.journeys().remove(&key);
                for handle in self.workers.values().filter(|handle| handle.key == key) {
                    tell(handle, Message::Gone);
                }
            }
            PodChange::Secret(key) => self.source("Secret", &key),
            PodChange::ConfigMap(key) => self.source("ConfigMap", &key),
            PodChange::Synced => {
                if !self.synced {
                    self.synced = true;
                    for pod in self.admission_order() {
                        self.pod(&pod, shutdown);
                    }
                    self.orphans(list, shutdown);
                }
            }
            PodChange::Node(_) => self.admit_held(shutdown),
        }
        self.admit_resizes();
    }

    fn pod(&mut self, pod: &Arc<Pod>, shutdown: &CancellationToken) {
        let Some(uid) = pod.metadata.uid.clone().filter(|uid| is_file_name(uid)) else {
            tracing::warn!(pod = ?pod.metadata.name, "ignoring a pod with an invalid UID");
            return;
        };
        if let Some(handle) = self.workers.get(&uid) {
            tell(handle, Message::Spec(pod.clone()));
            self.queue_resize(pod);
            return;
        }
        let journey = self.handles.table.journeys().receive(pod, || {
            let now = self.handles.cluster.clock.now();
            (self.synced || !self.is_exempt(&uid, pod)).then_some(now)
        });
        let key = key(&pod.metadata);
        if !self.synced && !self.adopted.contains(&uid) && !is_static(pod) {
            tracing::info!(
                pod = key,
                "pod is not running; deferring its start until the control plane confirms that it still exists"
            );
            return;
        }
        // Another pod had the name: its object is gone, even if nobody said so.
        for handle in self.workers.values().filter(|handle| handle.key == key) {
            tell(handle, Message::Gone);
        }
        if self.defers_static_pod(&key, pod) {
            return;
        }
        journey.begin(Phase::Admission, self.handles.cluster.clock.now());
        match self.admit(&uid, pod) {
            Verdict::Admit(share) => {
                journey.end(Phase::Admission, self.handles.cluster.clock.now());
                self.start(uid, key, pod, Some(share), shutdown);
            }
            Verdict::Reject(message) => {
                journey.fail(Phase::Admission, &message);
                self.start(uid, key, pod, None, shutdown);
            }
            Verdict::Hold => {}
        }
    }

    fn start(
        &mut self,
        uid: String,
        key: String,
        pod: &Arc<Pod>,
        share: Option<Share>,
        shutdown: &CancellationToken,
    ) {
        let (inbox, messages) = mpsc::unbounded_channel();
        let worker = Worker::build(self.handles.clone(), pod, messages);
        let allocation = worker.allocation();
        // A pod that was resized while no agent ran still has its old share.
        let share = match share {
            Some(_) if !allocation.matches(pod) => {
                Some(Share::of(&allocation.applied_to(pod.clone())))
            }
            share => share,
        };
        let (name, shutdown) = (uid.clone(), shutdown.clone());
        self.tasks.spawn(async move {
            Box::pin(worker.run(shutdown)).await;
            name
        });
        let handle = Handle {
            key,
            inbox,
            share,
            allocation,
        };
        self.workers.insert(uid, handle);
        self.queue_resize(pod);
    }

    /// Pods that are no more, but of which something is left: a record or a sandbox.
    fn orphans(&mut self, list: &dyn Fn() -> Vec<SandboxState>, shutdown: &CancellationToken) {
        let recorded = match record::list(&self.handles.dirs.pods_dir) {
            Ok(uids) => uids,
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to list orphaned pods");
                return;
            }
        };
        let sandboxes = list();
        let mut uids: BTreeSet<String> = recorded.into_iter().collect();
        uids.extend(sandboxes.iter().map(|state| state.spec.pod_uid.clone()));
        uids.extend(self.handles.backends.volumes.managed_pods());
        uids.extend(self.handles.backends.devices.pods());
        uids.extend(self.handles.backends.secondary.pods());
        for uid in uids {
            if self.workers.contains_key(&uid) || !is_file_name(&uid) {
                continue;
            }
            let (pod, _) = record::read(&self.handles.dirs.pod(&uid));
            let sandbox = sandboxes.iter().find(|state| state.spec.pod_uid == uid);
            let logs = &self.handles.dirs.logs_dir;
            let pod = Arc::new(pod.unwrap_or_else(|| remains(&uid, sandbox, logs)));
            let key = key(&pod.metadata);
            tracing::info!(pod = key, uid, "cleaning up an orphaned pod");
            self.start(uid.clone(), key, &pod, None, shutdown);
            if let Some(handle) = self.workers.get(&uid) {
                tell(handle, Message::Gone);
            }
        }
    }

    fn source(&self, kind: &'static str, key: &str) {
        let Some((namespace, name)) = key.split_once('/') else {
            return;
        };
        for handle in self.workers.values() {
            if handle.key.split('/').next() == Some(namespace) {
                let name = name.to_owned();
                tell(handle, Message::Source { kind, name });
            }
        }
    }

    fn happened(&self, event: RuntimeEvent) {
        let (uid, message) = match event {
            RuntimeEvent::ContainerExited {
                pod_uid,
                container_id,
                exit,
            } => (
                pod_uid,
                Message::Exited {
                    id: container_id,
                    exit,
                },
            ),
            RuntimeEvent::SandboxGone { pod_uid } => (pod_uid, Message::SandboxGone),
        };
        if let Some(handle) = self.workers.get(&uid) {
            tell(handle, message);
        }
    }

    /// Events were missed: every end there is is told again.
    fn reread(&self, list: &dyn Fn() -> Vec<SandboxState>) {
        for state in list() {
            let Some(handle) = self.workers.get(&state.spec.pod_uid) else {
                continue;
            };
            for container in state.containers {
                if let ContainerStatus::Exited(exit) = container.state {
                    let id = container.id;
                    tell(handle, Message::Exited { id, exit });
                }
            }
            if !state.alive {
                tell(handle, Message::SandboxGone);
            }
        }
    }
}

fn tell(handle: &Handle, message: Message) {
    if handle.inbox.send(message).is_err() {
        tracing::trace!(pod = handle.key, "the pod worker has exited");
    }
}

/// A uid becomes the name of directories.
fn is_file_name(uid: &str) -> bool {
    !uid.is_empty()
        && uid.len() <= 64
        && uid
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || letter == '-')
}

/// A Pod that stands for a sandbox without a record.
fn remains(uid: &str, sandbox: Option<&SandboxState>, logs: &std::path::Path) -> Pod {
    let spec = sandbox.map(|state| &state.spec);
    // After a power loss only the logs may have the name, without which they would never be removed.
    let (namespace, name) = spec
        .map(|spec| (spec.namespace.clone(), spec.name.clone()))
        .or_else(|| pintle_volumes::logs::pod_name(logs, uid))
        .unzip();
    Pod {
        metadata: ObjectMeta {
            uid: Some(uid.to_owned()),
            name: Some(name.unwrap_or_else(|| uid.to_owned())),
            namespace,
            deletion_grace_period_seconds: Some(1),
            ..ObjectMeta::default()
        },
        spec: Some(k8s_openapi::api::core::v1::PodSpec {
            host_network: spec.map(|spec| spec.host_network),
            ..k8s_openapi::api::core::v1::PodSpec::default()
        }),
        ..Pod::default()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_orphan_without_record_or_sandbox_is_named_after_its_logs() {
        let logs = tempfile::tempdir().unwrap();
        for record in ["shop_db-0_u1", "shop_web_xu1"] {
            std::fs::create_dir(logs.path().join(record)).unwrap();
        }
        let name = |uid| super::key(&super::remains(uid, None, logs.path()).metadata);
        assert_eq!(["u1", "u2"].map(name), ["shop/db-0", "/u2"]);
    }
}
