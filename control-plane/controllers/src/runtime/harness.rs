//! Runs controllers: feeds informer events to handlers, hands keys to a bounded number of workers,
//! retries what failed, and drains on shutdown. Also holds what every controller is built from.
//!
//! The workers of each queue are one component. A panic in a handler or a worker ends only the work for that object.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use pintle_client::{
    Client, EventRecorder, Informer, InformerEvent, InformerEvents, PodView, UserInfo, View,
    object_key,
};
use pintle_kube_types::Status;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_supervisor::{Panicked, Registry, Supervisor, busy, contain, contain_sync};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::changes::{self, Changes};
use super::clock::Clock;
use super::queue::WorkQueue;

/// Why a key could not be brought in line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// The API refused or failed.
    #[error(transparent)]
    Api(#[from] Status),
    /// The controller has a bug.
    #[error(transparent)]
    Panicked(#[from] Panicked),
    /// Our caches do not show our own last writes yet.
    #[error("the informer cache has not observed the controller's writes yet")]
    Stale,
    /// Something we wait for has not happened.
    #[error("waiting for {what}")]
    Waiting {
        /// What we wait for.
        what: String,
    },
    /// An object could not be turned into the form needed.
    #[error("failed to encode {what}")]
    Encode {
        /// What could not be encoded.
        what: &'static str,
        /// Why.
        source: serde_json::Error,
    },
}

/// Brings the object of one key in line with its spec.
pub(crate) trait Reconcile: Send + Sync + 'static {
    /// The controller's name in logs and metrics, and the end of its component ID.
    const NAME: &'static str;

    /// Does all that can be done for `key` now. Must be safe to repeat.
    fn reconcile(&self, key: &str) -> impl Future<Output = Result<(), ReconcileError>> + Send;
}

type Handler<K> = Box<dyn FnMut(InformerEvent<K>) + Send>;

/// [`Reconcile`] without its type, so that the workers are compiled once.
trait DynReconcile: Send + Sync {
    fn boxed<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), ReconcileError>>;
}

impl<R: Reconcile> DynReconcile for R {
    fn boxed<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), ReconcileError>> {
        Box::pin(self.reconcile(key))
    }
}

/// An informer of any kind.
pub(crate) trait AnyInformer {
    fn initial_list(&self) -> BoxFuture<'static, ()>;
}

impl<K: View> AnyInformer for Informer<K> {
    fn initial_list(&self) -> BoxFuture<'static, ()> {
        let informer = self.clone();
        Box::pin(async move { informer.synced().await })
    }
}

/// Completes once every informer has its initial list.
pub(crate) fn synced(informers: &[&dyn AnyInformer]) -> BoxFuture<'static, ()> {
    Box::pin(join_all(informers.iter().map(|it| it.initial_list())).map(drop))
}

/// What controllers are made of, and where their tasks live.
pub(crate) struct Host {
    pub(crate) changes: Changes,
    client: Client,
    clock: Clock,
    supervisor: Supervisor,
    /// Stops the controllers if the component that runs them fails.
    _running: DropGuard,
    /// Most controllers watch pods. They share a subscription, so that a pod's change wakes one task.
    pod_events: InformerEvents<PodView>,
    pod_handlers: Vec<Handler<PodView>>,
}

impl Host {
    pub(crate) fn new(
        client: Client,
        clock: Clock,
        components: Registry,
        shutdown: &CancellationToken,
    ) -> Self {
        let shutdown = shutdown.child_token();
        Self {
            changes: Changes::default(),
            pod_events: client.informer().subscribe(),
            pod_handlers: Vec::new(),
            client,
            clock,
            supervisor: Supervisor::new(components, shutdown.clone()),
            _running: shutdown.drop_guard(),
        }
    }

    /// A client with the identity of one controller.
    pub(crate) fn client(&self, controller: &str) -> Client {
        self.client.impersonate(UserInfo::controller(controller))
    }

    /// A recorder of events that name `component` as their source.
    pub(crate) fn recorder(&self, controller: &str, component: &str) -> EventRecorder {
        EventRecorder::new(&self.client(controller), component)
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock.clone()
    }

    /// Runs a task until it ends or the host shuts down. Its panic restarts all controllers.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&mut self, task: BoxFuture<'static, ()>) {
        let task = self.supervisor.shutdown().run_until_cancelled_owned(task);
        pintle_supervisor::spawn(self.supervisor.requests().track_future(task.map(drop)));
    }

    /// Calls `handle` for every change of a kind, beginning with all that exists.
    pub(crate) fn watch<K: View>(
        &mut self,
        informer: &Informer<K>,
        handle: impl FnMut(InformerEvent<K>) + Send + 'static,
    ) {
        self.watch_boxed(informer, Box::new(handle));
    }

    /// As [`Self::watch`], with a method of `controller` as the handler.
    pub(crate) fn route<K: View, C: Send + Sync + 'static>(
        &mut self,
        informer: &Informer<K>,
        controller: &Arc<C>,
        handle: fn(&C, &InformerEvent<K>),
    ) {
        let controller = Arc::clone(controller);
        self.watch_boxed(informer, Box::new(move |event| handle(&controller, &event)));
    }

    /// Adds to `queue` the key that each change of a kind maps to, if any.
    pub(crate) fn enqueue<K: View>(
        &mut self,
        informer: &Informer<K>,
        queue: &WorkQueue,
        key: fn(&InformerEvent<K>) -> Option<String>,
    ) {
        let queue = queue.clone();
        self.watch(informer, move |event| {
            if let Some(key) = key(&event) {
                queue.add(key);
            }
        });
    }

    fn watch_boxed<K: View>(&mut self, informer: &Informer<K>, handle: Handler<K>) {
        match (&mut self.pod_handlers as &mut dyn Any).downcast_mut::<Vec<Handler<K>>>() {
            Some(shared) => shared.push(handle),
            None => self.spawn(dispatch(informer.subscribe(), vec![handle])),
        }
    }

    /// Calls `handle` with the cluster's settings before it returns, and again after each change.
    pub(crate) fn watch_settings(&mut self, handle: impl Fn(&Spec) + Send + 'static) {
        let informer = self.client.dyn_informer(&cluster_config::RESOURCE);
        let mut events = informer.subscribe();
        let read = move || {
            let config = informer.get(cluster_config::NAME);
            config.map_or_default(|it| Spec::of(&it.object))
        };
        let mut known = read();
        handle(&known);
        self.spawn(async move {
            while events.next().await.is_some() {
                if std::mem::replace(&mut known, read()) != known {
                    handle(&known);
                }
            }
        });
    }

    /// Starts `workers` workers on a queue, once `ready` has come true. On shutdown each finishes
    /// the key it is working on. Failed keys are retried when an input of admission changes.
    pub(crate) fn work<R: Reconcile>(
        &mut self,
        reconciler: &Arc<R>,
        queue: &WorkQueue,
        workers: usize,
        ready: impl Future<Output = ()> + Send + 'static,
    ) {
        let needed = CancellationToken::new();
        needed.cancel();
        self.work_once_needed(reconciler, queue, workers, needed, ready);
    }

    /// As [`Self::work`], but only once `needed` is cancelled. Waiting for that is no stall, as waiting for `ready` is.
    pub(crate) fn work_once_needed<R: Reconcile>(
        &mut self,
        reconciler: &Arc<R>,
        queue: &WorkQueue,
        workers: usize,
        needed: CancellationToken,
        ready: impl Future<Output = ()> + Send + 'static,
    ) {
        let (reconciler, ready) = (Arc::clone(reconciler), Box::pin(ready));
        self.start_workers(R::NAME, reconciler, queue.clone(), workers, needed, ready);
    }

    fn start_workers(
        &mut self,
        name: &'static str,
        reconciler: Arc<dyn DynReconcile>,
        queue: WorkQueue,
        workers: usize,
        needed: CancellationToken,
        ready: BoxFuture<'static, ()>,
    ) {
        let failed = queue.clone();
        self.changes.subscribe(move |resource, event| {
            if let Some(scope) = changes::admission_scope(resource, event) {
                failed.retry_failed(|key| scope.is_empty() || key.split('/').next() == Some(scope));
            }
        });
        let (shutdown, ready) = (self.supervisor.shutdown(), ready.shared());
        let component = self
            .supervisor
            .component(format!("server/controllers/{name}"));
        component.graceful().restart(move || {
            let (shutdown, needed, ready) = (shutdown.clone(), needed.clone(), ready.clone());
            let (reconciler, queue) = (Arc::clone(&reconciler), queue.clone());
            async move {
                if shutdown
                    .run_until_cancelled(needed.cancelled())
                    .await
                    .is_none()
                {
                    return;
                }
                let syncing = busy();
                if shutdown.run_until_cancelled(ready).await.is_none() {
                    return;
                }
                drop(syncing);
                queue.publish_metrics(name);
                let running = TaskTracker::new();
                for _ in 0..workers {
                    let worker = worker(Arc::clone(&reconciler), queue.clone());
                    pintle_supervisor::spawn(running.track_future(worker));
                }
                shutdown.cancelled().await;
                queue.close();
                running.close();
                running.wait().await;
            }
        });
    }

    /// Starts the pod handlers, and waits until every task has ended after the shutdown.
    pub(crate) async fn join(self) {
        let pods = dispatch(self.pod_events, self.pod_handlers);
        let pods = self.supervisor.shutdown().run_until_cancelled_owned(pods);
        pintle_supervisor::spawn(pods.map(drop));
        // The workers restart, so there is no failure.
        drop(self.supervisor.drain().await);
    }
}

async fn dispatch<K: View>(mut events: InformerEvents<K>, mut handlers: Vec<Handler<K>>) {
    while let Some(event) = events.next().await {
        let object = fmt::from_fn(|f| match &event {
            InformerEvent::Added(it)
            | InformerEvent::Updated { new: it, .. }
            | InformerEvent::Deleted(it) => write!(f, "{} {}", K::KIND, object_key(it.metadata())),
            InformerEvent::Synced => f.write_str(K::KIND),
        });
        for handle in &mut handlers {
            drop(contain_sync(&object, || handle(event.clone())));
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// A key that a worker has taken. It returns to the queue for a retry unless it succeeded, also if the worker is dropped.
struct Taken<'a> {
    queue: &'a WorkQueue,
    key: String,
    has_succeeded: bool,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            self.queue.forget(&self.key);
        } else {
            self.queue.add_rate_limited(self.key.clone());
        }
        self.queue.done(&self.key);
    }
}

async fn worker(reconciler: Arc<dyn DynReconcile>, queue: WorkQueue) {
    while let Some(key) = queue.get().await {
        let mut taken = Taken {
            queue: &queue,
            key,
            has_succeeded: false,
        };
        let (key, busy) = (&taken.key, busy());
        let outcome = contain(key, reconciler.boxed(key)).await;
        match outcome.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(()) => taken.has_succeeded = true,
            Err(ReconcileError::Api(error)) if !error.is_conflict() => {
                tracing::warn!(key, %error, "failed to reconcile; retrying");
            }
            Err(error) => tracing::debug!(key, %error, "failed to reconcile; retrying"),
        }
        drop((taken, busy));
        // Neither a ready key nor a sync without a write suspends the task, and the API shares its threads.
        tokio::task::coop::consume_budget().await;
    }
}

/// Whether the API refused a create because the namespace is going away; there is no point in
/// trying again.
pub(crate) fn is_namespace_terminating(error: &Status) -> bool {
    error.details.as_ref().is_some_and(|details| {
        details
            .causes
            .iter()
            .any(|cause| cause.reason == "NamespaceTerminating")
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    impl Reconcile for AtomicUsize {
        const NAME: &'static str = "count";

        async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
            assert_ne!(key, "poison");
            self.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_long_queue_does_not_starve_other_tasks() {
        let (synced, queue) = (Arc::new(AtomicUsize::new(0)), WorkQueue::new());
        for key in 0..10_000 {
            queue.add(key.to_string());
        }
        tokio::spawn(worker(synced.clone(), queue));
        let other = tokio::spawn(async move { synced.load(Ordering::Relaxed) });
        let before_other = other.await.unwrap();
        assert!((1..1000).contains(&before_other), "{before_other}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_object_that_panics_delays_no_other_and_is_retried_with_backoff() {
        let (synced, queue) = (Arc::new(AtomicUsize::new(0)), WorkQueue::new());
        for key in ["poison", "a", "b"] {
            queue.add(key.to_owned());
        }
        let registry = Registry::default();
        let supervisor = Supervisor::new(registry.clone(), CancellationToken::new());
        supervisor
            .component("count")
            .exit(worker(synced.clone(), queue));
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        assert_eq!(synced.load(Ordering::Relaxed), 2);
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        let report = registry.reports().remove(0);
        assert!((2..20).contains(&report.object_panics), "{report:?}");
        assert!(
            report
                .health
                .to_string()
                .starts_with("degraded: the work for poison panicked")
        );
        assert_eq!(report.failures, 0);
    }
}
