//! The hub on a store that stands still.

use std::sync::Arc;
use std::time::Duration;

use pintle_datastore::{Datastore, EtcdAddress, EtcdConfig, EtcdStore};
use pintle_store::{Op, Txn};
use tokio_util::sync::CancellationToken;

use super::{Hub, Keyring};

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
    let running = tokio::spawn(async move { running.run(store.into(), stop).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!running.is_finished() && !hub.failed());
    shutdown.cancel();
    running.await.unwrap();
}
