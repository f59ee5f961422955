//! The hub on a store that stands still.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use pintle_datastore::{Datastore, EtcdAddress, EtcdConfig, EtcdStore};
use pintle_store::{Op, Txn};
use tokio_util::sync::CancellationToken;

use super::{Hub, Keyring};
use crate::clock::{Clock, SystemClock};
use crate::storage::timeline::{CommitClock, Step};

#[path = "../../../../datastore/src/tests/server.rs"]
mod etcd;

/// What the hub has not seen is compacted away, and the store has not heard of it either.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_lags_behind_is_waited_for() {
    let Some(etcd) = etcd::Etcd::start() else {
        return;
    };
    let open = || {
        EtcdStore::open(EtcdConfig {
            address: etcd.address("etcd"),
            tls: None,
            patience: Duration::from_mins(1),
            history: Duration::from_mins(5),
        })
    };
    let (store, other) = (open().await.unwrap(), open().await.unwrap());
    let hub = Arc::new(
        Hub::load(&store.clone().into(), Keyring::default())
            .await
            .unwrap(),
    );
    store.shutdown().await;
    let put = Txn {
        success: vec![Op::put("/a", "1")],
        ..Txn::default()
    };
    let written = Datastore::from(other).txn(put).await.unwrap().revision;
    store.compact(written).await.unwrap();

    let shutdown = CancellationToken::new();
    let (running, stop) = (Arc::clone(&hub), shutdown.clone());
    let running =
        tokio::spawn(async move { running.run(store.into(), Arc::new(SystemClock), stop).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!running.is_finished() && !hub.failed());
    shutdown.cancel();
    running.await.unwrap();
}

/// Seconds that pass only when the test says so.
#[derive(Debug, Default)]
struct Stalls(AtomicI64);

impl Clock for Stalls {
    fn now(&self) -> Timestamp {
        Timestamp::from_second(self.0.load(Ordering::Relaxed)).unwrap()
    }
}

/// Commits from before the hub followed the store, or from while it was stalled or cut off, arrive late.
#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_has_no_commit_times() {
    let Some(mut etcd) = etcd::Etcd::start() else {
        return;
    };
    let store = EtcdStore::open(EtcdConfig {
        address: etcd.address("etcd"),
        tls: None,
        patience: Duration::from_mins(1),
        history: Duration::from_mins(5),
    });
    let store = Datastore::from(store.await.unwrap());
    let write = async || loop {
        let put = Txn {
            success: vec![Op::put("/a", "1")],
            ..Txn::default()
        };
        if let Ok(written) = store.txn(put).await {
            break written.revision;
        }
    };
    let stalls = Arc::new(Stalls::default());
    let clock = CommitClock::new(stalls.clone());
    let is_timed = |revision| clock.now().of(revision) != Step::Unknown;
    let until_timing = async |timing: bool| {
        while is_timed(u64::MAX) != timing {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let before = write().await;
    let scenario = async {
        until_timing(true).await;
        let live = write().await;
        assert!(!is_timed(before) && is_timed(live));
        stalls.0.fetch_add(6, Ordering::Relaxed);
        while is_timed(live) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        until_timing(true).await;
        let live = write().await;
        assert!(is_timed(live));
        etcd.kill();
        until_timing(false).await;
        etcd.up();
        until_timing(true).await;
        assert!(!is_timed(live) && is_timed(write().await));
    };
    tokio::select! {
        () = clock.track(&store, tokio::sync::watch::channel(0).1) => unreachable!(),
        done = tokio::time::timeout(Duration::from_mins(1), scenario) => done.unwrap(),
    }
}
