//! Starts components and applies their policies.

use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pintle_util::backoff::Backoff;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::registry::{Component, Policy, Registry};
use crate::task::{Panicked, RUN, Run, watch_polls};

const BACKOFF: Backoff = Backoff::from_millis(100, 30_000);

/// The failure of a component with [`Policy::Exit`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("component {id} {cause}")]
pub struct Failure {
    /// The component.
    pub id: String,
    /// What it did, such as `panicked: MESSAGE`.
    pub cause: String,
}

/// What a component's future may return.
pub trait Outcome {
    /// The message of its error.
    fn error(self) -> Option<String>;
}

impl Outcome for () {
    fn error(self) -> Option<String> {
        None
    }
}

impl<E: Into<Box<dyn Error + Send + Sync>>> Outcome for Result<(), E> {
    fn error(self) -> Option<String> {
        self.err().map(|it| pintle_util::error::chain(&*it.into()))
    }
}

/// Components that shut down together. Clones share it.
#[derive(Clone, Debug)]
pub struct Supervisor {
    registry: Registry,
    shutdown: CancellationToken,
    tasks: TaskTracker,
    /// The component is kept, so that the registry shows the failure during the shutdown.
    failure: Arc<OnceLock<(Failure, Arc<Component>)>>,
}

impl Supervisor {
    /// Its components stop when `shutdown` is cancelled. A failure under [`Policy::Exit`] cancels it.
    pub fn new(registry: Registry, shutdown: CancellationToken) -> Self {
        Self {
            registry,
            shutdown,
            tasks: TaskTracker::new(),
            failure: Arc::default(),
        }
    }

    /// The token that [graceful](Builder::graceful) components watch.
    pub fn shutdown(&self) -> CancellationToken {
        self.shutdown.clone()
    }

    /// For the tasks of single requests and connections, which [`Self::drain`] then waits for. A panic ends only that task.
    pub fn requests(&self) -> &TaskTracker {
        &self.tasks
    }

    /// Describes a component. Its ID appears in status, logs and metrics, so it must not change between releases.
    pub fn component(&self, id: impl Into<String>) -> Builder {
        Builder {
            supervisor: self.clone(),
            id: id.into(),
            is_graceful: false,
            runtime: None,
        }
    }

    /// Waits for the shutdown, and then until every component has ended.
    pub async fn drain(&self) -> Result<(), Failure> {
        self.shutdown.cancelled().await;
        self.tasks.close();
        self.tasks.wait().await;
        let failure = self.failure.get();
        failure.map_or(Ok(()), |(failure, _)| Err(failure.clone()))
    }
}

/// One run of a component. It yields the message of its error.
type Task = BoxFuture<'static, Option<String>>;

fn erase(future: impl Future<Output: Outcome> + Send + 'static) -> Task {
    Box::pin(future.map(Outcome::error))
}

/// A component that starts once it has a policy.
#[derive(Debug)]
#[must_use = "the component starts with `restart`, `restart_with` or `exit`"]
pub struct Builder {
    supervisor: Supervisor,
    id: String,
    is_graceful: bool,
    runtime: Option<Handle>,
}

impl Builder {
    /// The future watches the shutdown token and ends by itself. Any other is dropped at the shutdown.
    pub fn graceful(mut self) -> Self {
        self.is_graceful = true;
        self
    }

    /// Runs it on this runtime instead of the current one.
    pub fn on(mut self, runtime: Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Starts it with [`Policy::Restart`]. `start` is called for each run, the first time before this returns.
    pub fn restart<F>(self, mut start: impl FnMut() -> F + Send + 'static)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        self.start(erase(start()), Some(Box::new(move || erase(start()))));
    }

    /// Like [`Self::restart`], with state that outlives a panic, such as a channel's receiver.
    pub fn restart_with<S, F>(
        self,
        state: S,
        start: impl Fn(OwnedMutexGuard<S>) -> F + Send + Sync + 'static,
    ) where
        S: Send + 'static,
        F: Future<Output: Outcome> + Send + 'static,
    {
        let (state, start) = (Arc::new(Mutex::new(state)), Arc::new(start));
        self.restart(move || {
            let start = Arc::clone(&start);
            Arc::clone(&state).lock_owned().then(move |it| start(it))
        });
    }

    /// Starts it with [`Policy::Exit`].
    pub fn exit(self, future: impl Future<Output: Outcome> + Send + 'static) {
        self.start(erase(future), None);
    }

    fn start(self, mut task: Task, mut restart: Option<Box<dyn FnMut() -> Task + Send>>) {
        let Self {
            supervisor,
            id,
            is_graceful,
            runtime,
        } = self;
        // The highest level, so that no log filter hides which component a line is from.
        let span = tracing::error_span!(parent: None, "component", id);
        let policy = restart.as_ref().map_or(Policy::Exit, |_| Policy::Restart);
        let component = supervisor.registry.register(id, policy);
        let Supervisor {
            shutdown,
            tasks,
            failure,
            ..
        } = supervisor;
        let supervise = async move {
            loop {
                let run = run(&component, task, &shutdown, is_graceful);
                let Some((cause, earlier)) = run.await else {
                    return;
                };
                let Some(start) = &mut restart else {
                    tracing::error!("the component {cause}; shutting down");
                    let id = component.id.clone();
                    failure.get_or_init(|| (Failure { id, cause }, component));
                    return shutdown.cancel();
                };
                let delay = BACKOFF.delay(earlier);
                tracing::error!("the component {cause}; restarting it in {delay:?}");
                let pause = shutdown.run_until_cancelled(tokio::time::sleep(delay));
                if pause.await.is_none() {
                    return;
                }
                component.restart();
                // A panic of `start` itself is a failure like any other.
                task =
                    std::panic::catch_unwind(AssertUnwindSafe(start)).unwrap_or_else(|payload| {
                        Box::pin(async { std::panic::resume_unwind(payload) })
                    });
            }
        };
        let runtime = runtime.unwrap_or_else(Handle::current);
        tasks.spawn_on(supervise.instrument(span), &runtime);
    }
}

/// Runs `task` and its children to their end. After a failure, returns the cause and the number of failures directly before.
async fn run(
    component: &Arc<Component>,
    task: Task,
    shutdown: &CancellationToken,
    is_graceful: bool,
) -> Option<(String, u32)> {
    let run = Arc::new(Run {
        component: Arc::clone(component),
        children: TaskTracker::new(),
        ended: CancellationToken::new(),
        child_panic: OnceLock::new(),
    });
    let work = async {
        tokio::select! {
            biased;
            () = shutdown.cancelled(), if !is_graceful => None,
            () = run.ended.cancelled() => None,
            () = component.fault.notified() => panic!("injected fault"),
            error = watch_polls(task) => error,
        }
    };
    let outcome = AssertUnwindSafe(RUN.scope(Arc::clone(&run), work))
        .catch_unwind()
        .await;
    let cause = match (outcome, run.child_panic.get()) {
        (Err(payload), _) => Some(Panicked::new(&*payload).to_string()),
        (Ok(_), Some(panic)) => Some(panic.to_string()),
        (Ok(Some(error)), None) => Some(format!("failed: {error}")),
        (Ok(None), None) => (!shutdown.is_cancelled()).then(|| "ended unexpectedly".to_owned()),
    };
    let failure = cause.map(|cause| (cause.clone(), component.fail(cause)));
    run.ended.cancel();
    run.children.close();
    run.children.wait().await;
    failure
}
