//! The async runtime that openraft runs on: tokio, without openraft's ticks.
//!
//! Watches and changes nothing. openraft would wake a few times per second for heartbeats and
//! elections, in a group of one too, and holds its timing fixed from its start; this store
//! drives both itself (see [`super::pulse`]), only while there are other members. openraft's
//! ticker is the one user of [`AsyncRuntime::sleep_until`], so that sleep simply never ends. Nor do openraft's
//! fixed timeouts of appends and votes: the transport fails a call when its connection makes no progress.

use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use futures_util::FutureExt;
use openraft::{AsyncRuntime, TokioRuntime};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Longer than any process lives, and within what the timer takes.
const NEVER: Duration = Duration::from_hours(24 * 365);

/// The timeouts that follow from openraft's configuration are shorter than this, and no other is.
const CONFIGURED: Duration = Duration::from_millis(10);

thread_local! {
    /// Cancelled when a task of the member on this thread panics.
    pub(crate) static PANICKED: CancellationToken = CancellationToken::new();
}

/// Makes a panic of `future` end the store's thread. The member cannot run without one of its tasks.
pub(crate) fn essential<T: Future>(future: T) -> impl Future<Output = T::Output> {
    AssertUnwindSafe(future).catch_unwind().map(|outcome| {
        outcome.unwrap_or_else(|panic| {
            PANICKED.with(CancellationToken::cancel);
            resume_unwind(panic)
        })
    })
}

/// Starts a task of this member.
pub(crate) fn spawn<T>(future: T) -> tokio::task::JoinHandle<T::Output>
where
    T: Future + Send + 'static,
    T::Output: Send + 'static,
{
    // What a simulated member starts crashes and pauses with it.
    #[cfg(test)]
    let future = crate::simulation::gate::within(future);
    tokio::spawn(essential(future))
}

/// Tokio without ticks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Untimed;

impl AsyncRuntime for Untimed {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(_deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(Instant::now() + NEVER)
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let is_lifted = duration < CONFIGURED;
        TokioRuntime::timeout(if is_lifted { NEVER } else { duration }, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: Send>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
