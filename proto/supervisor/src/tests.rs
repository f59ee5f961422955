//! The policies and health states, in virtual time.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{Health, Registry, STALL_TIMEOUT, Supervisor, busy, contain, spawn, work};

const TICK: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_mins(1);

fn start() -> (Supervisor, Registry) {
    let registry = Registry::default();
    (
        Supervisor::new(registry.clone(), CancellationToken::new()),
        registry,
    )
}

/// The health of the only component after `time`.
async fn health_after(time: Duration, registry: &Registry) -> Health {
    sleep(time).await;
    registry.reports().remove(0).health
}

#[tokio::test(start_paused = true)]
async fn a_restart_keeps_the_state_and_health_recovers() {
    let (supervisor, registry) = start();
    let ((requests, inbox), (outbox, mut responses)) = (mpsc::channel(1), mpsc::channel(1));
    supervisor
        .component("echo")
        .restart_with((inbox, outbox), |mut state| async move {
            while let Some(number) = state.0.recv().await {
                assert!(number != 0, "zero\n\x1b[2J");
                state.1.send(number).await.unwrap();
            }
        });
    requests.send(0).await.unwrap();
    let cause = "panicked: zero  [2J";
    assert_eq!(
        health_after(TICK, &registry).await,
        Health::Restarting(cause.into())
    );
    requests.send(7).await.unwrap();
    assert_eq!(responses.recv().await, Some(7));
    let degraded = Health::Degraded(format!("restarted after it {cause}"));
    assert_eq!(health_after(TICK, &registry).await, degraded);
    assert_eq!(health_after(MINUTE, &registry).await, Health::Running);

    supervisor.shutdown().cancel();
    assert_eq!(supervisor.drain().await, Ok(()));
    assert_eq!(registry.reports(), []);
}

#[tokio::test(start_paused = true)]
async fn a_crash_loop_backs_off_and_is_never_healthy() {
    let (supervisor, registry) = start();
    supervisor.component("loop").restart(|| async {
        sleep(Duration::from_secs(1)).await;
        Err(std::io::Error::other("no"))
    });
    sleep(Duration::from_secs(4)).await;
    for _ in 0..600 {
        let health = health_after(Duration::from_millis(500), &registry).await;
        assert!(
            health.to_string().starts_with("restarting: failed: no"),
            "{health}"
        );
    }
    // Nine delays double from 0.1 s, and the later ones are 30 s.
    assert_eq!(registry.reports()[0].failures, 17);
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_start_function_is_retried() {
    let (supervisor, registry) = start();
    let mut starts = 0;
    supervisor.component("start").restart(move || {
        starts += 1;
        assert_ne!(starts, 2);
        pending::<()>()
    });
    assert!(registry.inject_panic("start") && !registry.inject_panic("other"));
    assert_eq!(health_after(2 * MINUTE, &registry).await, Health::Running);
    assert_eq!(registry.reports()[0].failures, 2);
}

#[tokio::test(start_paused = true)]
async fn an_early_end_under_the_exit_policy_drains_the_others() {
    let (supervisor, registry) = start();
    let (shutdown, (drained, mut seen)) = (supervisor.shutdown(), mpsc::channel(1));
    supervisor
        .component("graceful")
        .graceful()
        .exit(async move {
            shutdown.cancelled().await;
            sleep(MINUTE).await;
            drained.send(()).await.unwrap();
        });
    supervisor.component("dropped").exit(pending::<()>());
    supervisor.component("early").exit(async {});
    let failure = supervisor.drain().await.unwrap_err();
    assert_eq!(failure.to_string(), "component early ended unexpectedly");
    assert_eq!(seen.try_recv(), Ok(()));
    assert_eq!(
        health_after(TICK, &registry).await,
        Health::Failed(failure.cause)
    );
}

#[tokio::test(start_paused = true)]
async fn a_childs_panic_restarts_the_component_without_its_siblings() {
    let (supervisor, registry) = start();
    let starts = Arc::new(AtomicU32::new(0));
    let shared = Arc::clone(&starts);
    supervisor.component("parent").restart(move || {
        let held = Arc::clone(&shared);
        async move {
            let is_first = held.fetch_add(1, Ordering::Relaxed) == 0;
            spawn(async move {
                pending::<()>().await;
                drop(held);
            });
            spawn(async move { assert!(!is_first, "child") });
            pending::<()>().await;
        }
    });
    let restarting = Health::Restarting("panicked: child".into());
    assert_eq!(health_after(TICK, &registry).await, restarting);
    assert_eq!(Arc::strong_count(&starts), 2, "the sibling was dropped");
    assert_eq!(health_after(2 * MINUTE, &registry).await, Health::Running);
    assert_eq!(starts.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn only_work_without_progress_is_a_stall_and_it_is_not_interrupted() {
    let (supervisor, registry) = start();
    supervisor.component("slow").exit(async {
        sleep(2 * STALL_TIMEOUT).await;
        let backlog = busy();
        for _ in 0..4 {
            let _unit = busy();
            sleep(STALL_TIMEOUT / 2).await;
        }
        sleep(2 * STALL_TIMEOUT).await;
        drop(backlog);
        pending::<()>().await;
    });
    sleep(TICK).await;
    for _ in 0..4 {
        assert_eq!(
            health_after(STALL_TIMEOUT, &registry).await,
            Health::Running
        );
    }
    let health = health_after(STALL_TIMEOUT, &registry).await;
    assert_eq!(health.to_string(), "stalled: no progress for 5 min");
    assert_eq!(
        health_after(STALL_TIMEOUT, &registry).await,
        Health::Running
    );
}

#[tokio::test(start_paused = true)]
async fn a_contained_panic_names_its_object() {
    let (supervisor, registry) = start();
    supervisor.component("objects").exit(async {
        contain(&"default/bad", async { panic!("bug") })
            .await
            .unwrap_err();
        assert_eq!(contain(&"default/good", async { 1 }).await, Ok(1));
        pending::<()>().await;
    });
    let degraded = Health::Degraded("the work for default/bad panicked: bug".into());
    assert_eq!(health_after(TICK, &registry).await, degraded);
    let report = registry.reports().remove(0);
    assert_eq!((report.failures, report.object_panics), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_future_is_work_only_until_it_ends() {
    let (supervisor, registry) = start();
    supervisor.component("waits").exit(async {
        work(sleep(2 * STALL_TIMEOUT)).await;
        pending::<()>().await;
    });
    for state in ["stalled", "running", "running"] {
        let health = health_after(STALL_TIMEOUT + TICK, &registry).await;
        assert_eq!(health.name(), state);
    }
}

#[tokio::test(start_paused = true)]
async fn a_child_that_blocks_its_thread_is_a_stall_whatever_else_finishes() {
    use futures_util::FutureExt as _;

    let (supervisor, registry) = start();
    let ((sender, seen), observer) = (tokio::sync::oneshot::channel(), registry.clone());
    supervisor.component("parent").exit(async {
        spawn(async move {
            // The time passes within one poll.
            tokio::time::advance(STALL_TIMEOUT).now_or_never();
            drop(busy());
            sender.send(observer.reports().remove(0).health).unwrap();
        });
        pending::<()>().await;
    });
    assert_eq!(seen.await.unwrap(), Health::Stalled(STALL_TIMEOUT));
    assert_eq!(health_after(TICK, &registry).await, Health::Running);
}
