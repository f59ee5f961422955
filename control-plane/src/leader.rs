//! What only the leader does: controllers, the scheduler and the `kubernetes` Service.
//!
//! Watches the datastore's leadership; starts the work when this server leads, stops it when it
//! does not, and starts it again after a pause when it failed. Who leads Pintle's own
//! store leads the cluster; on an etcd, the servers elect one among them. Each start raises a
//! [`Fence`] at `/pintle/leader/NAME`, so that what an earlier leader still writes is refused: the work
//! is given no client but one behind it.
//! A leader that was replaced may raise its own late, when another one leads already: that one
//! sees it, and starts anew behind a newer one.

use std::future::Future;
use std::time::Duration;

use pintle_api::storage::fence::Fence;
use pintle_client::Client;
use pintle_datastore::Datastore;
use pintle_store::StoreError;
use pintle_supervisor::Blocked;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Pause before work that ended by itself is started again.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// Work that has run this long after an error counts as progress.
const RECOVERY: Duration = Duration::from_mins(1);
/// The [grace period](Candidate::grace) of work whose restart reads every pod again and resets its timers. It is
/// the lease duration of Kubernetes' controllers.
pub(crate) const GRACE: Duration = Duration::from_secs(15);

/// Who would do which work.
pub(crate) struct Candidate {
    /// Knows who leads, and holds the fence.
    pub(crate) store: Datastore,
    /// Names this server.
    pub(crate) server: String,
    /// Names the work.
    pub(crate) work: &'static str,
    /// As whom the work is done.
    pub(crate) client: Client,
    /// How long the work continues without leadership, unless a new leader's fence ends it first; longer on a slow
    /// datastore. Must be zero for work that writes other than through the fenced client.
    pub(crate) grace: Duration,
}

/// Keeps `work` running while this server leads, until `shutdown`, with a client behind a fence. The
/// work must end soon after its token is cancelled.
pub(crate) async fn while_leading<F, Fut, E>(
    candidate: Candidate,
    shutdown: CancellationToken,
    work: F,
) where
    F: Fn(CancellationToken, Client) -> Fut,
    Fut: Future<Output = Result<(), E>>,
    E: std::error::Error + 'static,
{
    let name = candidate.work;
    let key = pintle_api::storage::key::fence(name);
    let (store, key, own, work) = (&candidate.store, &key, &candidate.server, &work);
    let (client, leads) = (&candidate.client, store.leadership());
    let grace = || match candidate.grace {
        Duration::ZERO => Duration::ZERO,
        // An election takes several writes.
        usual => store.timeout(usual / 2) * 2,
    };
    follow(leads, grace, shutdown, name, |stop| async move {
        let fence = Fence::raise(store, key, own).await;
        let fence = fence.map_err(Ended::Fence)?;
        let replaced = stop.child_token();
        let watch_fence = async {
            fence.fallen(store).await;
            replaced.cancel();
            std::future::pending::<()>().await;
        };
        let ended = tokio::select! {
            ended = work(replaced.clone(), client.fenced(fence.clone())) => ended,
            () = watch_fence => return Err(Ended::Replaced),
        };
        if replaced.is_cancelled() && !stop.is_cancelled() {
            return Err(Ended::Replaced);
        }
        if !stop.is_cancelled() {
            // ComponentStatus reports the failure until the restart.
            stop.run_until_cancelled(fence.lower(store)).await;
        }
        ended.map_err(Ended::Work)
    })
    .await;
}

/// Why work ended by itself.
#[derive(Debug, thiserror::Error)]
enum Ended<E: std::error::Error + 'static> {
    #[error("failed to claim leadership")]
    Fence(#[source] StoreError),
    #[error("another server has already claimed leadership")]
    Replaced,
    #[error(transparent)]
    Work(E),
}

/// Waits until this server has not led for `grace`, or the store has closed.
async fn deposed(mut leads: watch::Receiver<bool>, grace: &impl Fn() -> Duration) {
    while leads.wait_for(|leads| !*leads).await.is_ok() && !grace().is_zero() {
        let regained = async { leads.wait_for(|leads| *leads).await.map(drop) };
        let regained = pintle_progress::timeout(grace(), regained);
        if !matches!(regained.await, Ok(Ok(()))) {
            return;
        }
    }
}

/// Never completes.
async fn recover(failing: &mut Option<Blocked>) {
    if failing.is_some() {
        tokio::time::sleep(RECOVERY).await;
        *failing = None;
    }
    std::future::pending::<()>().await;
}

async fn follow<F, Fut, E>(
    mut leads: watch::Receiver<bool>,
    grace: impl Fn() -> Duration,
    shutdown: CancellationToken,
    name: &'static str,
    work: F,
) where
    F: Fn(CancellationToken) -> Fut,
    Fut: Future<Output = Result<(), E>>,
    E: std::error::Error + 'static,
{
    // Errors are normal while leadership changes. If they never end, the component is stalled.
    let mut failing = None;
    loop {
        failing.take_if(|_| !*leads.borrow());
        let elected = shutdown
            .run_until_cancelled(leads.wait_for(|leads| *leads))
            .await
            .is_some_and(|leads| leads.is_ok());
        if !elected {
            return;
        }
        let stop = shutdown.child_token();
        let watch_leadership = async {
            deposed(leads.clone(), &grace).await;
            stop.cancel();
            std::future::pending::<()>().await;
        };
        tracing::debug!(name, "started");
        let ended = tokio::select! {
            ended = work(stop.clone()) => ended,
            () = watch_leadership => return,
            () = recover(&mut failing) => return,
        };
        if shutdown.is_cancelled() {
            return;
        }
        if stop.is_cancelled() || !*leads.borrow() {
            tracing::info!(name, "stopped: this member lost leadership");
            failing = None;
            continue;
        }
        let Err(error) = ended else {
            return;
        };
        tracing::error!(
            name,
            error = &error as &dyn std::error::Error,
            "leader task failed"
        );
        pintle_supervisor::retrying(
            &format!("run the leader task {name}"),
            &pintle_util::error::chain(&error),
            RESTART_PAUSE,
        );
        failing.get_or_insert_with(pintle_supervisor::blocked);
        let pause = tokio::time::sleep(RESTART_PAUSE);
        if shutdown.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use k8s_openapi::api::core::v1::Namespace;
    use pintle_supervisor::{Registry, STALL_TIMEOUT, Supervisor};
    use serde_json::json;

    use super::*;
    use crate::testing::TestApi;

    #[tokio::test]
    async fn work_of_a_leader_that_was_replaced_writes_nothing() {
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let candidate = Candidate {
            store: store.clone(),
            server: "1".to_owned(),
            work: "test",
            client: api.client(),
            grace: GRACE,
        };
        let namespace = |name: &str| -> Namespace {
            serde_json::from_value(json!({"metadata": {"name": name}})).unwrap()
        };
        let shutdown = CancellationToken::new();
        let work = |_stop, client: Client| {
            let (store, shutdown) = (&store, &shutdown);
            async move {
                client.create(&namespace("in-time")).await.unwrap();
                let other = Fence::raise(store, "/pintle/leader/test", "2").await;
                other.unwrap();
                let late = client.create(&namespace("late")).await.unwrap_err();
                let why = "a former leader";
                assert!(late.message.contains(why), "{late}");
                shutdown.cancel();
                Ok::<(), Infallible>(())
            }
        };
        while_leading(candidate, shutdown.clone(), work).await;
    }

    #[tokio::test]
    async fn work_follows_leadership() {
        let (leader, leads) = watch::channel(false);
        let shutdown = CancellationToken::new();
        let (running, mut seen) = watch::channel(0_usize);
        let starts = AtomicUsize::new(0);
        let work = |stop: CancellationToken| {
            let starts = &starts;
            let running = &running;
            async move {
                starts.fetch_add(1, Ordering::Relaxed);
                running.send_modify(|n| *n += 1);
                stop.cancelled().await;
                running.send_modify(|n| *n -= 1);
                Ok::<(), Infallible>(())
            }
        };
        let drive = async {
            leader.send_replace(true);
            seen.wait_for(|n| *n == 1).await.unwrap();
            leader.send_replace(false);
            seen.wait_for(|n| *n == 0).await.unwrap();
            leader.send_replace(true);
            seen.wait_for(|n| *n == 1).await.unwrap();
            shutdown.cancel();
        };
        tokio::join!(
            follow(leads, || Duration::ZERO, shutdown.clone(), "work", work),
            drive
        );
        assert_eq!((*running.borrow(), starts.load(Ordering::Relaxed)), (0, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_keeps_failing_is_stalled_only_while_this_server_leads() {
        let (leader, leads) = watch::channel(true);
        let (registry, shutdown) = (Registry::default(), CancellationToken::new());
        let work = |_stop| pintle_supervisor::work(async { Err(std::fmt::Error) });
        let follow = follow(leads, || Duration::ZERO, shutdown.clone(), "work", work);
        Supervisor::new(registry.clone(), shutdown)
            .component("work")
            .exit(follow);
        for (leads, state) in [(true, "stalled"), (false, "running")] {
            leader.send_replace(leads);
            tokio::time::sleep(STALL_TIMEOUT + RESTART_PAUSE / 2).await;
            assert_eq!(registry.reports()[0].health.name(), state);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn short_lapses_of_leadership_do_not_restart_the_work() {
        let (leader, leads) = watch::channel(true);
        let shutdown = CancellationToken::new();
        let (starts, stops) = (&AtomicUsize::new(0), &AtomicUsize::new(0));
        let work = |stop: CancellationToken| async move {
            starts.fetch_add(1, Ordering::Relaxed);
            stop.cancelled().await;
            stops.fetch_add(1, Ordering::Relaxed);
            Ok::<(), Infallible>(())
        };
        let hold = async |leads, time| {
            leader.send_replace(leads);
            tokio::time::sleep(time).await;
            [starts, stops].map(|it| it.load(Ordering::Relaxed))
        };
        let drive = async {
            for _ in 0..10 {
                assert_eq!(hold(true, GRACE / 100).await, [1, 0]);
                assert_eq!(hold(false, GRACE * 3 / 4).await, [1, 0]);
            }
            assert_eq!(hold(false, GRACE / 2).await, [1, 1]);
            assert_eq!(hold(true, GRACE / 100).await, [2, 1]);
            shutdown.cancel();
        };
        tokio::join!(
            follow(leads, || GRACE, shutdown.clone(), "work", work),
            drive
        );
    }
}
