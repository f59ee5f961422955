//! Which of several Pintle servers on one etcd leads.
//!
//! Watches the key of the leader, `/pintle/leader`, and writes it when it is free, bound to a lease
//! that is then kept alive; controllers and scheduler start and stop with what is announced. A
//! server that cannot keep its lease alive stops leading before etcd lets go of the key; were it
//! late all the same, its writes are refused by the fence that each leader raises.
//!
//! The leader also has etcd forget what is old, as kube-apiserver does.

use std::time::Duration;

use bytes::Bytes;
use pintle_store::{Compare, LeaseId, Op, Revision, StoreError, Txn, WatchRequest};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{EtcdStore, RETRY, Watcher};

const KEY: &[u8] = b"/pintle/leader";
/// The TTL of the leader's lease on a fast etcd.
const LIFE: Duration = Duration::from_secs(10);
/// How often it says something.
const BEAT: Duration = Duration::from_secs(3);

/// Leadership that was won.
struct Term {
    lease: LeaseId,
    ttl: Duration,
    /// When the key was written.
    revision: Revision,
    /// Until when it is surely held.
    until: Instant,
}

/// Stands for election until `stop`, then hands over.
pub(super) async fn run(store: EtcdStore, server: String, stop: CancellationToken) {
    let own = Bytes::from(server);
    // A run that panicked may have led.
    store.inner.leads.send_replace(false);
    loop {
        let term = match stop.run_until_cancelled(Box::pin(win(&store, &own))).await {
            None => return,
            Some(Ok(term)) => term,
            Some(Err(error)) => {
                tracing::debug!(%error, "failed to campaign for leadership");
                if stop.run_until_cancelled(sleep(RETRY)).await.is_none() {
                    return;
                }
                continue;
            }
        };
        let lease = term.lease;
        tracing::info!("acquired leadership");
        store.inner.leads.send_replace(true);
        let lead = async {
            tokio::select! {
                () = hold(&store, term) => {}
                () = forget(&store) => {}
            }
        };
        stop.run_until_cancelled(Box::pin(lead)).await;
        store.inner.leads.send_replace(false);
        // What the lead hangs on ends with the store as well, perhaps a moment earlier.
        if stop.is_cancelled() {
            // Who is next need not wait for the lease to end.
            let resigned = timeout(RETRY, store.revoke_lease(lease)).await;
            tracing::debug!(?resigned, "lost leadership");
            return;
        }
        tracing::warn!("lost leadership");
    }
}

/// Waits until nobody else leads, and takes the key.
async fn win(store: &EtcdStore, own: &Bytes) -> Result<Term, StoreError> {
    loop {
        let seen = store.linearizable().await?;
        let present = store.get(KEY);
        // Its own is of an earlier term or process: only the holder of the server's claim gets a lease.
        if present.as_ref().is_some_and(|kv| kv.value != *own) {
            drop(changes(store, seen)?.next().await);
            continue;
        }
        // The lease must outlast its grant, the write of the key and the first renewal.
        let ttl = LIFE.max(BEAT + store.latency() * 4);
        let until = Instant::now() + ttl;
        let lease = store.grant_lease(0, ttl).await?;
        let taken = store
            .txn(&Txn {
                compares: vec![Compare::mod_revision(
                    KEY,
                    present.map_or(0, |kv| kv.mod_revision),
                )],
                success: vec![Op::Put {
                    key: Bytes::from_static(KEY),
                    value: own.clone(),
                    lease,
                }],
                failure: Vec::new(),
            })
            .await?;
        if taken.succeeded {
            return Ok(Term {
                lease,
                ttl,
                revision: taken.revision,
                until,
            });
        }
        store.revoke_lease(lease).await?;
    }
}

/// Keeps the lease alive as long as it can be, and the key is this server's.
async fn hold(store: &EtcdStore, mut term: Term) {
    let Ok(mut changes) = changes(store, term.revision) else {
        return;
    };
    let taken = async { drop(changes.next().await) };
    let keep = async {
        let mut pause = BEAT;
        loop {
            let beat = async {
                sleep(pause).await;
                let begun = Instant::now();
                store.keep_lease_alive(term.lease).await.map(|_left| begun)
            };
            match timeout_at(term.until, beat).await {
                Ok(Ok(begun)) => {
                    term.until = begun + term.ttl;
                    pause = BEAT;
                }
                Ok(Err(StoreError::Rejected(_))) | Err(_) => return,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "failed to renew the leader lease");
                    pause = RETRY;
                }
            }
        }
    };
    tokio::select! {
        () = taken => {}
        () = keep => {}
    }
}

fn changes(store: &EtcdStore, seen: Revision) -> Result<Watcher, StoreError> {
    store.watch(WatchRequest {
        start: Bytes::from_static(KEY),
        from_revision: Some(seen + 1),
        ..WatchRequest::default()
    })
}

/// Has etcd forget, again and again, what is older than the history that is to be kept.
async fn forget(store: &EtcdStore) {
    loop {
        let revision = store.revision();
        sleep(store.inner.history).await;
        match store.compact(revision).await {
            Ok(()) => tracing::debug!(revision, "etcd was compacted"),
            // Somebody else compacted further.
            Err(StoreError::Compacted { .. }) => {}
            Err(error) => tracing::warn!(%error, revision, "failed to compact etcd"),
        }
    }
}
