//! What code inside a component can do: start children, mark its work, and contain a panic to one object.

use std::any::Any;
use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::registry::Component;

tokio::task_local! {
    pub(crate) static RUN: Arc<Run>;
}

/// A component from one start to its end or failure.
pub(crate) struct Run {
    pub(crate) component: Arc<Component>,
    pub(crate) children: TaskTracker,
    /// Ends the children. A child's panic cancels it too, and so ends the component.
    pub(crate) ended: CancellationToken,
    pub(crate) child_panic: OnceLock<Panicked>,
}

/// A panic that was caught.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("panicked: {0}")]
pub struct Panicked(String);

impl Panicked {
    /// A message can hold users' text of any size, and ends up in terminals.
    pub(crate) fn new(payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
        let chars = text.unwrap_or("no message").chars().take(200);
        Self(
            chars
                .map(|it| if it.is_control() { ' ' } else { it })
                .collect(),
        )
    }
}

/// Starts a child of the current component. It may end at any time and is dropped when the component ends. Its panic is
/// the component's failure.
pub fn spawn(child: impl Future<Output = ()> + Send + 'static) {
    spawn_boxed(Box::pin(child));
}

fn spawn_boxed(child: BoxFuture<'static, ()>) {
    let Ok(run) = RUN.try_with(Arc::clone) else {
        tokio::spawn(child);
        return;
    };
    let children = run.children.clone();
    let task = RUN.scope(Arc::clone(&run), async move {
        let child = AssertUnwindSafe(watch_polls(child)).catch_unwind();
        if let Some(Err(payload)) = run.ended.run_until_cancelled(child).await {
            run.child_panic.get_or_init(|| Panicked::new(&*payload));
            run.ended.cancel();
        }
    });
    children.spawn(task.in_current_span());
}

/// A unit of work in flight. Dropping it counts as progress.
#[derive(Debug)]
#[must_use = "the work ends when this is dropped"]
pub struct Busy(Option<Arc<Component>>);

/// Marks a unit of work. The current component is stalled if it has some and finishes none for
/// [`STALL_TIMEOUT`](crate::STALL_TIMEOUT).
pub fn busy() -> Busy {
    let component = RUN.try_with(|run| Arc::clone(&run.component)).ok();
    Busy(component.inspect(|it| it.begin_work()))
}

impl Drop for Busy {
    fn drop(&mut self) {
        if let Some(component) = &self.0 {
            component.end_work();
        }
    }
}

/// Marks a future as a unit of work, from this call until it ends. See [`busy`].
pub fn work<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let busy = busy();
    future.inspect(move |_| drop(busy))
}

/// A state that must end, whatever work finishes meanwhile.
#[derive(Debug)]
#[must_use = "the state ends when this is dropped"]
pub struct Blocked(Option<(Instant, Arc<Component>)>);

/// The current component is stalled once the result has lived for [`STALL_TIMEOUT`](crate::STALL_TIMEOUT).
pub fn blocked() -> Blocked {
    let begin = |run: &Arc<Run>| (run.component.block(), Arc::clone(&run.component));
    Blocked(RUN.try_with(begin).ok())
}

impl Drop for Blocked {
    fn drop(&mut self) {
        if let Some((since, component)) = &self.0 {
            component.unblock(*since);
        }
    }
}

/// Makes a task that blocks its thread stall the current component.
pub(crate) fn watch_polls<T>(mut task: BoxFuture<'static, T>) -> impl Future<Output = T> {
    poll_fn(move |context| {
        let _polling = blocked();
        task.poll_unpin(context)
    })
}

/// Does the work of one object. A panic ends only that work, and degrades the current component.
pub async fn contain<T>(
    object: &(dyn Display + Sync),
    work: impl Future<Output = T>,
) -> Result<T, Panicked> {
    let outcome = AssertUnwindSafe(work).catch_unwind().await;
    outcome.map_err(|payload| record(object, &*payload))
}

/// [`contain`] for work that does not wait.
pub fn contain_sync<T>(object: &dyn Display, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| record(object, &*payload))
}

fn record(object: &dyn Display, payload: &(dyn Any + Send)) -> Panicked {
    let panic = Panicked::new(payload);
    let cause = format!("the work for {object} {panic}");
    tracing::error!("{cause}");
    if let Ok(run) = RUN.try_with(Arc::clone) {
        run.component.record_object_panic(cause);
    }
    panic
}
