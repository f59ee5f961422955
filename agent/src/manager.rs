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
mod finished;
mod preempt;
mod resize;
mod static_pods;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_supervisor::{contain, contain_sync};
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use pintle_view::pod::key;
use pintle_view::resources::allocation::Allocation;
use pintle_view::static_pod::is_static;
use pintle_view::{Health, PodChange};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::admit::{Held, Verdict};
use crate::pod::admission::Share;
use crate::pod::journey::Phase;
use crate::pod::{Message, record};
use crate::runtime::{ContainerStatus, RuntimeEvent, SandboxState};
use crate::worker::{Finished, Handles, Worker};

/// Between the panic of a worker and its successor.
const RESTART: Backoff = Backoff::from_millis(500, 60_000);

/// The owner of the workers. They keep running while it is not, so it can be run again after a panic.
pub struct Manager {
    handles: Arc<Handles>,
    /// Pressure and node shutdown, for admission.
    health: Health,
    workers: HashMap<String, Handle>,
    /// The finished pods that have no worker, by key.
    finished: HashMap<String, Arc<Pod>>,
    /// Each awaits a worker, and yields its pod's UID and how it ended.
    tasks: FuturesUnordered<BoxFuture<'static, (String, End)>>,
    /// The last delay after a panic of each pod, by UID.
    delays: HashMap<String, Duration>,
    /// Identifies this boot in the fencing record.
    boot: u64,
    has_started: bool,
    synced: bool,
    /// Pods that ran when this agent started, by uid.
    adopted: BTreeSet<String>,
    /// Pods that wait for admission.
    held: Vec<Held>,
    /// Pods that ask for other resources than they have, longest waiting first.
    resizes: Vec<Arc<Pod>>,
}

/// How a worker ended.
enum End {
    /// Nothing is left of the pod, or the agent is stopping.
    Done,
    /// The pod stays, and needs no worker for now.
    Finished(Finished),
    /// By a panic, after which this delay has passed.
    Panicked(Duration),
}

struct Handle {
    key: String,
    inbox: mpsc::UnboundedSender<Message>,
    /// What the pod occupies, if it was admitted.
    share: Option<Share>,
    /// The resources behind that share.
    allocation: Allocation,
    /// It is being stopped for a critical pod.
    is_preempted: bool,
    /// Its object is gone, and it still has its own grace period.
    has_vanished: bool,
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
            finished: HashMap::new(),
            tasks: FuturesUnordered::new(),
            delays: HashMap::new(),
            boot: 0,
            has_started: false,
            synced: false,
            adopted: BTreeSet::new(),
            held: Vec::new(),
            resizes: Vec::new(),
        }
    }

    /// Sets the identity of this boot. Protected pods do not start while the Node's fencing record is about another.
    #[must_use]
    pub fn on_boot(mut self, boot: u64) -> Self {
        self.boot = boot;
        self
    }

    /// Manages until `shutdown`, which leaves the pods running.
    pub async fn run(&mut self, inputs: &mut Inputs, shutdown: CancellationToken) {
        if !std::mem::replace(&mut self.has_started, true) {
            let running = (inputs.list)().into_iter().filter(|sandbox| sandbox.alive);
            self.adopted = running.map(|sandbox| sandbox.spec.pod_uid).collect_tree();
            self.stop_stale_static_pods(&shutdown);
        }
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
                Some((uid, end)) = self.tasks.next() => {
                    self.ended(&uid, end, inputs.list.as_ref(), &shutdown);
                }
            }
        }
        // The workers see the same signal.
        while self.tasks.next().await.is_some() {}
    }

    fn ended(
        &mut self,
        uid: &str,
        end: End,
        list: &dyn Fn() -> Vec<SandboxState>,
        shutdown: &CancellationToken,
    ) {
        let Some(Handle {
            key, has_vanished, ..
        }) = self.workers.remove(uid)
        else {
            return;
        };
        let delay = match end {
            End::Panicked(delay) => delay,
            End::Finished(finished) => {
                self.delays.remove(uid);
                return self.keep_finished(key, finished, has_vanished, shutdown);
            }
            End::Done => {
                tracing::debug!(uid, pod = key, "pod cleanup finished");
                self.delays.remove(uid);
                return self.start_successor(&key, uid, has_vanished, shutdown);
            }
        };
        self.delays.insert(uid.to_owned(), delay);
        // The next worker takes the pod up from its record.
        let pod = self.handles.cluster.state.pod(&key);
        match pod.filter(|it| it.metadata.uid.as_deref() == Some(uid)) {
            Some(pod) => self.pod(&pod, shutdown),
            None => self.orphan(uid, &list(), shutdown),
        }
        if let Some(handle) = self.workers.get_mut(uid) {
            handle.has_vanished = has_vanished;
        }
        self.admit_resizes();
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
                self.gone(&key, shutdown);
            }
            PodChange::Vanished(uid) => self.vanished(&uid),
            PodChange::Secret(key) => self.source("Secret", &key),
            PodChange::ConfigMap(key) => self.source("ConfigMap", &key),
            PodChange::Certificates(uid) => {
                if let Some(handle) = self.workers.get(&uid) {
                    tell(handle, Message::Certificates);
                }
            }
            PodChange::Synced => {
                if !self.synced {
                    self.synced = true;
                    // What follows takes a pod without a worker for an orphan.
                    self.resume_all_finished(shutdown);
                    self.stop_vanished(list, shutdown);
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

    /// A pod that panics here delays no other, and is tried again when it changes.
    fn pod(&mut self, pod: &Arc<Pod>, shutdown: &CancellationToken) {
        drop(contain_sync(&key(&pod.metadata), || {
            self.sync_pod(pod, shutdown);
        }));
    }

    fn sync_pod(&mut self, pod: &Arc<Pod>, shutdown: &CancellationToken) {
        let Some(uid) = pod.metadata.uid.clone().filter(|uid| is_file_name(uid)) else {
            tracing::warn!(pod = ?pod.metadata.name, "ignoring a pod with an invalid UID");
            return;
        };
        if let Some(handle) = self.workers.get(&uid) {
            tell(handle, Message::Spec(pod.clone()));
            self.queue_resize(pod);
            return;
        }
        let key = key(&pod.metadata);
        if self.is_finished(&key, &uid) {
            return self.resume_finished(key, pod, shutdown);
        }
        let journey = self.handles.table.journeys().receive(pod, || {
            let now = self.handles.cluster.clock.now();
            (self.synced || !self.is_exempt(&uid, pod)).then_some(now)
        });
        if !self.synced && !self.adopted.contains(&uid) && !is_static(pod) {
            tracing::info!(
                pod = key,
                "pod is not running; deferring its start until the control plane confirms that it still exists"
            );
            return;
        }
        // Admission would not reject it, and a worker would start what the teardown stops.
        if self.health.now().is_shutting_down && self.is_exempt(&uid, pod) {
            return;
        }
        // Another pod had the name: its object is gone, even if nobody said so.
        self.gone(&key, shutdown);
        // The two would write to the same volumes for as long as the other one's grace period lasts.
        let is_stopping = |handle: &Handle| handle.key == key && handle.has_vanished;
        let must_wait = self.workers.values().any(is_stopping) && !self.adopted.contains(&uid);
        if must_wait || self.defers_static_pod(&key, pod) {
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
        let worker = contain_sync(&key, || Worker::build(self.handles.clone(), pod, messages));
        let allocation =
            (worker.as_ref()).map_or_else(|_| Allocation::desired(pod), Worker::allocation);
        // A pod that was resized while no agent ran still has its old share.
        let share = match share {
            Some(_) if !allocation.matches(pod) => {
                Some(Share::of(&allocation.applied_to(pod.clone())))
            }
            share => share,
        };
        let (name, shutdown) = (uid.clone(), shutdown.clone());
        let last = self.delays.get(&uid).copied().unwrap_or_default();
        let began = Instant::now();
        let task = worker.map(|worker| {
            let task = AbortOnDropHandle::new(tokio::spawn(Box::pin(worker.run(shutdown.clone()))));
            async move {
                match task.await.map_err(JoinError::try_into_panic) {
                    Ok(Some(finished)) => End::Finished(finished),
                    Ok(None) | Err(Err(_)) => End::Done,
                    Err(Ok(panic)) => std::panic::resume_unwind(panic),
                }
            }
        });
        let pod_key = key.clone();
        self.tasks.push(Box::pin(async move {
            if let Ok(task) = task
                && let Ok(end) = contain(&pod_key, task).await
            {
                return (name, end);
            }
            // The pod keeps its handle meanwhile, and with it its share of the node.
            let has_recovered = began.elapsed() > RESTART.max;
            let delay = RESTART.after(if has_recovered { Duration::ZERO } else { last });
            shutdown.run_until_cancelled(sleep(delay)).await;
            (name, End::Panicked(delay))
        }));
        let handle = Handle {
            key,
            inbox,
            share,
            allocation,
            is_preempted: false,
            has_vanished: false,
        };
        self.workers.insert(uid, handle);
        self.queue_resize(pod);
    }

    /// Tells the workers of the pods with this key that their objects are gone.
    fn gone(&mut self, key: &str, shutdown: &CancellationToken) {
        if let Some(pod) = self.finished.get(key).cloned() {
            self.resume_finished(key.to_owned(), &pod, shutdown);
        }
        for handle in self.workers.values().filter(|handle| handle.key == key) {
            tell(handle, Message::Gone);
        }
    }

    /// A finished pod has no grace period left, so it waits for the removal of its key, which follows.
    fn vanished(&mut self, uid: &str) {
        if let Some(handle) = self.workers.get_mut(uid) {
            handle.has_vanished = true;
            tell(handle, Message::Vanished);
        }
    }

    /// Stops the running pods that had vanished before this manager looked, as when a restored server starts.
    fn stop_vanished(
        &mut self,
        list: &dyn Fn() -> Vec<SandboxState>,
        shutdown: &CancellationToken,
    ) {
        let state = &self.handles.cluster.state;
        // Another machine runs this node, so they are orphans, which stop at once.
        if state.revision() == 0 {
            return;
        }
        let mut uids = self.adopted.clone();
        for uid in state
            .pods()
            .iter()
            .filter_map(|it| it.metadata.uid.as_ref())
        {
            uids.remove(uid);
        }
        uids.retain(|uid| !self.workers.contains_key(uid) && is_file_name(uid));
        let sandboxes = list();
        for uid in uids {
            self.start_from_record(&uid, &sandboxes, shutdown);
            self.vanished(&uid);
        }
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
        let mut uids: BTreeSet<String> = recorded.into_iter().collect_tree();
        uids.extend(sandboxes.iter().map(|state| state.spec.pod_uid.clone()));
        uids.extend(self.handles.backends.volumes.managed_pods());
        uids.extend(self.handles.backends.devices.pods());
        uids.extend(self.handles.backends.secondary.pods());
        for uid in uids {
            if !self.workers.contains_key(&uid) && is_file_name(&uid) {
                self.orphan(&uid, &sandboxes, shutdown);
            }
        }
    }

    fn orphan(&mut self, uid: &str, sandboxes: &[SandboxState], shutdown: &CancellationToken) {
        self.start_from_record(uid, sandboxes, shutdown);
        if let Some(handle) = self.workers.get(uid) {
            tell(handle, Message::Gone);
        }
    }

    fn start_from_record(
        &mut self,
        uid: &str,
        sandboxes: &[SandboxState],
        shutdown: &CancellationToken,
    ) {
        let (pod, _) = record::read(&self.handles.dirs.pod(uid));
        let sandbox = sandboxes.iter().find(|state| state.spec.pod_uid == uid);
        let logs = &self.handles.dirs.logs_dir;
        let pod = Arc::new(pod.unwrap_or_else(|| remains(uid, sandbox, logs)));
        let key = key(&pod.metadata);
        tracing::info!(pod = key, uid, "cleaning up an orphaned pod");
        self.start(uid.to_owned(), key, &pod, None, shutdown);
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
