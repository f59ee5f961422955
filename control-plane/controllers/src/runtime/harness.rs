//! Runs controllers: feeds informer events to handlers, hands keys to a bounded number of workers,
//! retries what failed, and drains on shutdown. Also holds what every controller is built from.

use std::any::Any;
use std::future::Future;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use pintle_client::{
    Client, EventRecorder, Informer, InformerEvent, InformerEvents, Kind, UserInfo,
};
use pintle_kube_types::Status;
use pintle_kube_types::cluster_config::{self, Spec};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::changes::{self, Changes};
use super::clock::Clock;
use super::queue::WorkQueue;

/// Why a key could not be brought in line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// The API refused or failed.
    #[error(transparent)]
    Api(#[from] Status),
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
    /// The controller's name in logs.
    const NAME: &'static str;

    /// Does all that can be done for `key` now. Must be safe to repeat.
    fn reconcile(&self, key: &str) -> impl Future<Output = Result<(), ReconcileError>> + Send;
}

type Handler<K> = Box<dyn FnMut(InformerEvent<K>) + Send>;

/// What controllers are made of, and where their tasks live.
pub(crate) struct Host {
    pub(crate) changes: Changes,
    client: Client,
    clock: Clock,
    shutdown: CancellationToken,
    tasks: JoinSet<()>,
    /// Most controllers watch pods. They share a subscription, so that a pod's change wakes one task.
    pod_events: InformerEvents<Pod>,
    pod_handlers: Vec<Handler<Pod>>,
}

impl Host {
    pub(crate) fn new(client: Client, clock: Clock, shutdown: &CancellationToken) -> Self {
        Self {
            changes: Changes::default(),
            pod_events: client.informer().subscribe(),
            pod_handlers: Vec::new(),
            client,
            clock,
            // Of our own, because a controller that panics stops the others too.
            shutdown: shutdown.child_token(),
            tasks: JoinSet::new(),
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

    /// Runs a task until it ends or the host shuts down.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Calls `handle` for every change of a kind, beginning with all that exists.
    pub(crate) fn watch<K: Kind>(
        &mut self,
        informer: &Informer<K>,
        mut handle: impl FnMut(InformerEvent<K>) + Send + 'static,
    ) {
        if let Some(shared) =
            (&mut self.pod_handlers as &mut dyn Any).downcast_mut::<Vec<Handler<K>>>()
        {
            shared.push(Box::new(handle));
            return;
        }
        let mut events = informer.subscribe();
        self.spawn(async move {
            while let Some(event) = events.next().await {
                handle(event);
                tokio::task::coop::consume_budget().await;
            }
        });
    }

    /// Calls `handle` with the cluster's settings before it returns, and again after each change.
    pub(crate) fn watch_settings(&mut self, handle: impl Fn(&Spec) + Send + 'static) {
        let informer = self.client.dyn_informer(&cluster_config::RESOURCE);
        let mut events = informer.subscribe();
        let read = move || {
            let config = informer.get(cluster_config::NAME);
            config.map(|it| Spec::of(&it.object)).unwrap_or_default()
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
        let shutdown = self.shutdown.clone();
        let failed = queue.clone();
        self.changes.subscribe(move |resource, event| {
            if let Some(scope) = changes::admission_scope(resource, event) {
                failed.retry_failed(|key| scope.is_empty() || key.split('/').next() == Some(scope));
            }
        });
        let reconciler = Arc::clone(reconciler);
        let queue = queue.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = ready => {}
            }
            queue.publish_metrics(R::NAME);
            let mut running = JoinSet::new();
            for _ in 0..workers {
                running.spawn(worker(Arc::clone(&reconciler), queue.clone()));
            }
            tokio::select! {
                () = shutdown.cancelled() => {}
                // Workers end only by panicking before the queue is closed.
                Some(Err(error)) = running.join_next() => {
                    tracing::error!(controller = R::NAME, %error, "a controller worker failed");
                    if let Ok(panic) = error.try_into_panic() {
                        std::panic::resume_unwind(panic);
                    }
                }
            }
            queue.close();
            while let Some(ended) = running.join_next().await {
                if let Err(error) = ended {
                    tracing::error!(controller = R::NAME, %error, "a controller worker failed");
                }
            }
        });
    }

    /// Starts the pod handlers, and waits until every task has ended after the shutdown; `false` if one panicked.
    pub(crate) async fn join(mut self) -> bool {
        let (mut events, mut handlers) = (self.pod_events, self.pod_handlers);
        let dispatch = self.shutdown.clone().run_until_cancelled_owned(async move {
            while let Some(event) = events.next().await {
                for handle in &mut handlers {
                    handle(event.clone());
                }
                tokio::task::coop::consume_budget().await;
            }
        });
        self.tasks.spawn(async {
            dispatch.await;
        });
        let mut clean = true;
        while let Some(ended) = self.tasks.join_next().await {
            if let Err(error) = ended {
                tracing::error!(%error, "a controller task failed");
                clean = false;
                self.shutdown.cancel();
            }
        }
        clean
    }
}

async fn worker<R: Reconcile>(reconciler: Arc<R>, queue: WorkQueue) {
    while let Some(key) = queue.get().await {
        match reconciler.reconcile(&key).await {
            Ok(()) => queue.forget(&key),
            Err(error) => {
                match &error {
                    ReconcileError::Api(status) if !status.is_conflict() => {
                        tracing::warn!(controller = R::NAME, key, %error, "failed to reconcile; retrying");
                    }
                    _ => {
                        tracing::debug!(controller = R::NAME, key, %error, "failed to reconcile; retrying");
                    }
                }
                queue.add_rate_limited(key.clone());
            }
        }
        queue.done(&key);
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

        async fn reconcile(&self, _key: &str) -> Result<(), ReconcileError> {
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
        tokio::spawn(worker(Arc::clone(&synced), queue));
        let other = tokio::spawn(async move { synced.load(Ordering::Relaxed) });
        let before_other = other.await.unwrap();
        assert!((1..1000).contains(&before_other), "{before_other}");
    }
}
