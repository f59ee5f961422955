//! This server's own registration: its lease, and what it says.
//!
//! Renewals never wait for a write. The lease's TTL grows while the datastore is slow.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use pintle_api::serving::State;
use pintle_datastore::Datastore;
use pintle_store::{LeaseId, Op, Priority, Rejection, StoreError, Txn};
use pintle_util::slow::Slow;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Announced, BEAT, LIFE, PREFIX, RETRY, SPACE, known};

/// How often one of several servers compares its registration with its state.
const POLL: Duration = Duration::from_secs(1);

/// The lease of the registration, and its TTL.
type Held = Option<(LeaseId, Duration)>;

/// Keeps this server's key alive and equal to `current()` until `shutdown`, then removes it. It expires while the server
/// is unavailable.
pub(crate) async fn announce(
    store: &Datastore,
    states: watch::Receiver<State>,
    own: SocketAddr,
    current: impl Fn() -> Announced,
    shutdown: CancellationToken,
) {
    let held = watch::Sender::new(None);
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = renew(store, states.clone(), &held) => {}
        () = publish(store, states, &held, own, current) => {}
    }
    let held = *held.borrow();
    let limit = store.timeout(RETRY).min(BEAT);
    // A single server is there again at its next start, before anybody could mind.
    if known(store, own).await.is_ok_and(|all| all.len() > 1)
        && let Some((lease, _)) = held
        && let Ok(Err(error)) = tokio::time::timeout(limit, store.revoke_lease(lease)).await
    {
        tracing::debug!(%error, "failed to deregister this server");
    }
}

/// A server with a stalled disk or a one-way link could still renew its lease.
async fn available(states: &mut watch::Receiver<State>) {
    let is_available = |state: &State| !matches!(state, State::Unavailable(_));
    drop(states.wait_for(is_available).await);
}

/// Never returns.
async fn renew(store: &Datastore, mut states: watch::Receiver<State>, held: &watch::Sender<Held>) {
    let mut grants = held.subscribe();
    loop {
        available(&mut states).await;
        let (mut due, renewed) = (Instant::now() + BEAT, *grants.borrow_and_update());
        if let Some((lease, _)) = renewed
            && let Err(error) = store.keep_lease_alive(lease).await
        {
            tracing::debug!(%error, "failed to renew this server's registration");
            due = Instant::now() + RETRY;
            // Else it may be there still, and a server whose disk is full gets no other one.
            if matches!(error, StoreError::Rejected(Rejection::LeaseNotFound { .. })) {
                held.send_if_modified(|now| now.take_if(|it| it.0 == lease).is_some());
            }
        }
        tokio::select! {
            () = sleep_until(due) => {}
            Ok(()) = grants.changed() => {}
            Ok(()) = states.changed() => {}
        }
    }
}

/// Never returns.
async fn publish(
    store: &Datastore,
    mut states: watch::Receiver<State>,
    held: &watch::Sender<Held>,
    own: SocketAddr,
    current: impl Fn() -> Announced,
) {
    let mut losses = held.subscribe();
    let mut slow = Vec::new();
    loop {
        available(&mut states).await;
        let (wanted, before) = (ttl(store.timeout(BEAT)), *held.borrow());
        let is_full = store.own().is_some_and(|it| it.condition().full.is_some());
        let mut pause = if store.is_alone() { BEAT } else { POLL };
        if before.is_none_or(|(_, ttl)| ttl != wanted && !is_full) {
            match store.grant_lease(0, wanted).await {
                Ok(lease) => {
                    held.send_replace(Some((lease, wanted)));
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to register this server");
                    pause = RETRY;
                }
            }
        }
        // A figure that drifts would cost a write per poll, just when writes are slow.
        let observed = store.own().map(|it| crate::slow::parts(&it.timing()));
        if let Some(observed) = observed.filter(|it| !Slow::are_alike(it, &slow)) {
            slow = observed;
        }
        let announced = Announced {
            slow: slow.clone(),
            ..current()
        };
        let now = *losses.borrow_and_update();
        if let Some((lease, _)) = now
            && let Err(error) = write(store, own, lease, &announced, is_full).await
        {
            tracing::debug!(%error, "failed to write this server's registration");
            pause = RETRY;
        }
        tokio::select! {
            () = sleep(pause) => {}
            Ok(()) = losses.changed() => {}
            Ok(()) = states.changed() => {}
        }
    }
}

/// Outlasts two renewals that take `timeout`. It doubles, so that it seldom changes.
fn ttl(timeout: Duration) -> Duration {
    let mut ttl = LIFE;
    while ttl < BEAT + timeout * 2 {
        ttl *= 2;
    }
    ttl
}

/// Writes the keys that differ from the local state.
pub(super) async fn write(
    store: &Datastore,
    own: SocketAddr,
    lease: LeaseId,
    announced: &Announced,
    is_full: bool,
) -> Result<(), StoreError> {
    let commit = |success| {
        let txn = Txn {
            success,
            ..Txn::default()
        };
        store.txn_with(txn, Priority::Update)
    };
    let space = Bytes::from(format!("{PREFIX}{own}{SPACE}"));
    let json = serde_json::to_vec(announced).unwrap_or_default();
    let mut wanted = vec![(Bytes::from(format!("{PREFIX}{own}")), Bytes::from(json))];
    if !is_full {
        wanted.push((space, Bytes::new()));
    } else if store.get(&space)?.is_some() {
        // By itself, because a put may be refused.
        commit(vec![Op::delete(space)]).await?;
    }
    let mut puts = Vec::new();
    for (key, value) in wanted {
        let stored = store.get(&key)?;
        if stored.is_none_or(|kv| kv.lease != lease || kv.value != value) {
            puts.push(Op::Put { key, value, lease });
        }
    }
    if !puts.is_empty() {
        commit(puts).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::api_servers::heartbeat_delay;
    use crate::testing::TestApi;

    #[test]
    fn the_ttl_grows_only_on_a_slow_datastore() {
        let ttl = |timeout| ttl(Duration::from_secs(timeout)).as_secs();
        assert_eq!([5, 8, 16, 30].map(ttl), [15, 30, 60, 120]);
    }

    #[tokio::test]
    async fn the_leader_learns_of_a_backlog_also_after_a_lease_was_lost() {
        const OWN: &str = "192.0.2.2:6443";
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let (state, is_backlogged) = (watch::Sender::new(State::Ready), AtomicBool::new(true));
        let current = || Announced {
            is_backlogged: is_backlogged.load(Ordering::Relaxed),
            heartbeat_delay_seconds: 8,
            ..Announced::by("2".to_owned())
        };
        let until = async |delay: Option<u64>| {
            while heartbeat_delay(&store, OWN) != delay.map(Duration::from_secs) {
                // Spares the wait for the next poll.
                state.send_replace(State::Ready);
                sleep(Duration::from_millis(10)).await;
            }
        };
        let story = async {
            until(None).await;
            is_backlogged.store(false, Ordering::Relaxed);
            until(Some(8)).await;
            let key = format!("{PREFIX}{OWN}");
            let lease = store.get(key.as_bytes()).unwrap().unwrap().lease;
            store.revoke_lease(lease).await.unwrap();
            is_backlogged.store(true, Ordering::Relaxed);
            until(None).await;
        };
        let (own, shutdown) = (OWN.parse().unwrap(), CancellationToken::new());
        tokio::select! {
            () = announce(&store, state.subscribe(), own, current, shutdown) => panic!("it ended"),
            ended = tokio::time::timeout(Duration::from_mins(1), story) => ended.unwrap(),
        }
    }
}
